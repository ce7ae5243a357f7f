"""The proxy's queue of large requests."""

from collections.abc import Callable

from replica_manager.protocol.identifiers import ClientId
from replica_manager.protocol.large_values import LARGE_BYTES
from replica_manager.protocol.requests import Outcome
from replica_manager.proxy.http.port import LargeUploads

LARGE = bytes(LARGE_BYTES + 1)


class Sender:
    """Remembers what it is to send, and what the queue tells its callers."""

    def __init__(self, *payloads: bytes) -> None:
        """Submit the payloads to a queue for three large ones; the client of each is its index."""
        self.sent: dict[int, Callable[[Outcome, bytes], None]] = {}
        self.told: dict[int, Outcome] = {}
        queue = LargeUploads(self, 3 * len(LARGE), lambda call: call())
        for index, payload in enumerate(payloads):
            queue.submit(
                ClientId(bytes([index])), payload, lambda outcome, _, at=index: self.told.update({at: outcome})
            )

    def submit(self, client: ClientId, payload: bytes, on_decided: Callable[[Outcome, bytes], None]) -> None:
        """Remember it."""
        self.sent[client[0]] = on_decided


def test_large_requests_take_turns_and_small_ones_pass() -> None:
    sender = Sender(LARGE, LARGE, b"small", LARGE, LARGE)
    assert (list(sender.sent), sender.told) == ([0, 2], {4: Outcome.UNAVAILABLE})
    sender.sent[0](Outcome.ANSWERED, b"")
    assert (list(sender.sent), sender.told[0]) == ([0, 2, 1], Outcome.ANSWERED)


def test_when_a_deadline_passes_waiting_requests_are_reported_as_not_executed() -> None:
    sender = Sender(LARGE, LARGE)
    sender.sent[0](Outcome.UNDECIDED, b"")
    assert (list(sender.sent), sender.told) == ([0], {0: Outcome.UNDECIDED, 1: Outcome.UNAVAILABLE})
