"""The proxy executes a framed client's request at most once, however often it is repeated."""

import itertools

import pytest

from replica_manager.protocol.identifiers import ClientId
from replica_manager.protocol.large_values import LARGE_BYTES
from replica_manager.protocol.requests import Outcome, Submission
from replica_manager.proxy.http import voting_ports
from replica_manager.proxy.http.port import OnDecided
from replica_manager.proxy.http.voting_ports import FramedClients, VotingPort


class Connection:
    """A `ReplySink` in front of a client table for two ids."""

    def __init__(self) -> None:
        self.submitted: list[OnDecided] = []
        self.replies: list[tuple[Outcome, bytes]] = []
        self.ids: list[ClientId] = []
        numbers = itertools.count()
        self.port = VotingPort(
            lambda _payload, on_decided: self.submitted.append(on_decided), lambda action: action(), 2**30
        )
        self.clients = FramedClients(self.port, 2, lambda: b"%d" % next(numbers))
        for _ in range(2):
            self.clients.open_client(self, 0)

    def client_opened(self, token: int, client: ClientId | None) -> None:
        assert client is not None
        self.ids.append(client)

    def replied(self, client: ClientId, number: int, outcome: Outcome, reply: bytes) -> None:
        self.replies.append((outcome, reply))

    def send(self, index: int, number: int, payload: bytes = b"a") -> None:
        self.clients.submit(self, Submission(self.ids[index], number, payload))


def test_a_repetition_gets_the_reply_of_the_one_execution() -> None:
    connection = Connection()
    connection.send(0, 1)
    connection.send(0, 1)
    connection.submitted[0](Outcome.ANSWERED, b"A")
    connection.send(0, 1)
    assert (len(connection.submitted), connection.replies) == (1, [(Outcome.ANSWERED, b"A")] * 2)
    assert (connection.port.open_count, connection.port.counts[Outcome.ANSWERED]) == (0, 1)


@pytest.mark.parametrize(("outcome", "count"), [(Outcome.UNAVAILABLE, 2), (Outcome.UNDECIDED, 1)])
def test_only_a_request_that_was_surely_not_executed_is_submitted_again(outcome: Outcome, count: int) -> None:
    connection = Connection()
    connection.send(0, 1)
    connection.submitted[0](outcome, b"")
    connection.send(0, 1)
    assert len(connection.submitted) == count


def test_old_numbers_changed_payloads_and_evicted_ids_are_refused() -> None:
    connection = Connection()
    connection.send(0, 2)
    connection.clients.open_client(connection, 0)
    connection.send(0, 1)
    connection.send(0, 2, b"other")
    connection.send(1, 1)
    outcomes = [outcome for outcome, _ in connection.replies]
    assert (len(connection.submitted), outcomes) == (1, [*[Outcome.SUPERSEDED] * 2, Outcome.UNKNOWN_CLIENT])


def test_large_requests_take_turns_and_small_ones_pass_them() -> None:
    connection = Connection()
    for payload in (bytes(LARGE_BYTES + 1), bytes(LARGE_BYTES + 1), b"a"):
        connection.port.submit(connection, Submission(connection.ids[0], 1, payload))
    assert len(connection.submitted) == 2
    connection.submitted[0](Outcome.ANSWERED, b"")
    assert len(connection.submitted) == 3


def test_the_oldest_kept_reply_makes_room(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(voting_ports, "KEPT_REPLY_BYTES_MAX", 3)
    connection = Connection()
    for index in range(2):
        connection.send(index, 1)
        connection.submitted[index](Outcome.ANSWERED, b"AB")
    connection.send(0, 1)
    connection.send(1, 1)
    assert connection.replies[2:] == [(Outcome.REPLY_LOST, b""), (Outcome.ANSWERED, b"AB")]
