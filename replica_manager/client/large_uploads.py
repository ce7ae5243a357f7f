"""Makes the proxy send large requests one at a time.

All requests to a server share one connection. Large requests sent concurrently would delay small ones, and would miss
their own deadlines while they wait for each other.
"""

from collections import deque
from collections.abc import Callable
from typing import NamedTuple

from replica_manager.client.proxy.port import RequestSender
from replica_manager.protocol.identifiers import ClientId
from replica_manager.protocol.large_values import LARGE_BYTES
from replica_manager.protocol.requests import Outcome

OnDecided = Callable[[Outcome, bytes], None]


class _Upload(NamedTuple):
    client: ClientId
    payload: bytes
    on_decided: OnDecided


class LargeUploads:
    """A `RequestSender` that queues large requests in front of another sender."""

    def __init__(
        self, sender: RequestSender, bytes_max: int, call_soon: Callable[[Callable[[], None]], object]
    ) -> None:
        """Queue at most `bytes_max` bytes. `call_soon` schedules a callback in the same thread."""
        self._sender = sender
        self._bytes_max = bytes_max
        self._call_soon = call_soon
        self._uploads: deque[_Upload] = deque()
        """The queue of large requests. Only the first one has been sent."""

    def open_client(self, on_opened: Callable[[ClientId | None], None]) -> None:
        """Request a client id."""
        self._sender.open_client(on_opened)

    def retire(self, client: ClientId) -> None:
        """Stop using a client id."""
        self._sender.retire(client)

    def submit(self, client: ClientId, payload: bytes, on_decided: OnDecided) -> None:
        """Send a small request immediately, or queue a large one. If the queue is full, the outcome is
        `UNAVAILABLE`.
        """
        if len(payload) <= LARGE_BYTES:
            self._sender.submit(client, payload, on_decided)
        elif self._uploads and len(payload) + sum(len(one.payload) for one in self._uploads) > self._bytes_max:
            self._call_soon(lambda: on_decided(Outcome.UNAVAILABLE, b""))
        else:
            self._uploads.append(_Upload(client, payload, on_decided))
            if len(self._uploads) == 1:
                self._sender.submit(client, payload, self._on_decided)

    def _on_decided(self, outcome: Outcome, reply: bytes) -> None:
        decided = [(self._uploads.popleft(), outcome, reply)]
        if outcome in (Outcome.UNAVAILABLE, Outcome.UNDECIDED):
            # The cell did not answer before the deadline. Refuse the queued requests, which were never sent, instead of
            # letting each one wait for its own deadline.
            decided += [(upload, Outcome.UNAVAILABLE, b"") for upload in self._uploads]
            self._uploads.clear()
        if self._uploads:
            self._sender.submit(self._uploads[0].client, self._uploads[0].payload, self._on_decided)
        for upload, its_outcome, its_reply in decided:
            upload.on_decided(its_outcome, its_reply)
