"""Large results travel between servers in parts, a few at a time."""

import pytest

from replica_manager.core.execution.request_log import RequestLog, RequestRecord
from replica_manager.core.fragmentation import FragmentSettings
from replica_manager.core.output import CoreOutput
from replica_manager.core.transfer.results import ATTEMPTS_MAX, QUEUED_MAX, RESEND_MS, ResultTransfer
from replica_manager.protocol.identifiers import ClientId
from replica_manager.protocol.large_values import MemoryBuffer
from replica_manager.protocol.peer_messages import FetchResult, ManagerMessage, Result, ResultPart, ResultReceived

SETTINGS = FragmentSettings(entry_bytes_max=8, fragment_bytes=4, in_flight_max=2)
PEER, RUN_ID, NOW_MS = 1, 100, 10_000
RESULT = Result(1, b"abcdef", b"0123456789")
PARTS = [(0, b"abcd"), (4, b"ef"), (6, b"0123"), (10, b"4567"), (14, b"89")]


class Bench:
    """One server that lacks the results of requests 1 and 2."""

    def __init__(self) -> None:
        self.requests = RequestLog()
        self.records = [RequestRecord(sequence, ClientId(bytes(24)), 1, 1, bytes(32), b"p") for sequence in (1, 2)]
        for record in self.records:
            self.requests.append(record.sequence, record)
        self.transfer = ResultTransfer(SETTINGS, self.requests, RUN_ID, MemoryBuffer)

    def send(self, *messages: ManagerMessage) -> list[ManagerMessage]:
        output = CoreOutput(sends=[(PEER, message) for message in messages])
        self.transfer.divert(NOW_MS, output)
        return sent(output)

    def acknowledge(self, byte_count: int, transfer: int = RUN_ID + 1, now_ms: int = NOW_MS) -> list[ManagerMessage]:
        output = CoreOutput()
        self.transfer.on_received(PEER, ResultReceived(transfer, byte_count), now_ms, output)
        return sent(output)

    def tick(self, now_ms: int) -> list[ManagerMessage]:
        output = CoreOutput()
        self.transfer.on_timer(now_ms, output)
        return sent(output)

    def receive(self, *received: ResultPart) -> tuple[list[int], Result | None]:
        """Return the acknowledged byte counts, and the result after the last part."""
        output = CoreOutput()
        results = [self.transfer.on_part(PEER, part, output) for part in received]
        assert not any(results[:-1])
        return [message.byte_count for message in sent(output) if isinstance(message, ResultReceived)], results[-1]


def sent(output: CoreOutput) -> list[ManagerMessage]:
    assert all(server == PEER for server, _ in output.sends)
    return [message for _, message in output.sends]


def parts(*indexes: int, transfer: int = RUN_ID + 1, sequence: int = 1) -> list[ResultPart]:
    return [ResultPart(transfer, sequence, 6, 16, *PARTS[index]) for index in indexes]


def result(sequence: int) -> Result:
    return Result(sequence, RESULT.reply, RESULT.update)


# -- sending -------------------------------------------------------------------------------------------------------


def test_small_results_and_other_messages_are_sent_whole() -> None:
    messages = Result(1, b"abcd", b"0123"), FetchResult(1, bytes(32))
    assert Bench().send(*messages) == list(messages)


def test_the_sender_stays_a_few_parts_ahead_of_the_acknowledgements() -> None:
    bench = Bench()
    assert bench.send(RESULT) == parts(0, 1, 2)
    assert bench.acknowledge(4) == parts(3)
    assert bench.acknowledge(6) == []
    assert bench.acknowledge(10) == parts(4)
    assert bench.acknowledge(16) == bench.acknowledge(16) == bench.tick(2 * NOW_MS) == []


def test_results_for_one_peer_are_sent_one_after_another_and_each_once() -> None:
    bench = Bench()
    assert bench.send(RESULT, RESULT, result(2)) == parts(0, 1, 2)
    assert bench.acknowledge(16, RUN_ID + 2) == [], "this transfer has not begun"
    assert bench.acknowledge(16) == parts(0, 1, 2, transfer=RUN_ID + 2, sequence=2)


def test_the_queue_for_a_peer_is_bounded() -> None:
    bench = Bench()
    bench.send(*map(result, range(1, QUEUED_MAX + 2)))
    begun = [bool(bench.acknowledge(16, RUN_ID + number)) for number in range(1, QUEUED_MAX + 1)]
    assert begun == [True] * (QUEUED_MAX - 1) + [False]


@pytest.mark.parametrize(("acknowledged", "resent"), [(0, (0, 1, 2)), (6, (2, 3))])
def test_unacknowledged_parts_are_resent_ever_more_slowly_until_the_next_result_gets_its_turn(
    acknowledged: int, resent: tuple[int, ...]
) -> None:
    bench, now_ms = Bench(), NOW_MS
    bench.send(RESULT, result(2))
    bench.acknowledge(acknowledged)
    for attempt in range(1, ATTEMPTS_MAX + 1):
        assert bench.tick(now_ms) == bench.acknowledge(acknowledged, now_ms=now_ms + 1) == []
        now_ms += RESEND_MS * 2 ** (attempt - 1)
        assert bench.tick(now_ms - 1) == []
        following = parts(0, 1, 2, transfer=RUN_ID + 2, sequence=2)
        assert bench.tick(now_ms) == (parts(*resent) if attempt < ATTEMPTS_MAX else following)


def test_an_acknowledgement_resets_the_timeout_and_the_backoff() -> None:
    bench = Bench()
    bench.send(RESULT)
    bench.acknowledge(10)
    bench.tick(NOW_MS + RESEND_MS)
    assert bench.acknowledge(14, now_ms=2 * NOW_MS) == bench.tick(2 * NOW_MS + RESEND_MS - 1) == []
    assert bench.tick(2 * NOW_MS + RESEND_MS) == parts(4)


def test_parts_that_the_peer_already_has_are_left_out() -> None:
    bench = Bench()
    bench.send(RESULT)
    assert bench.acknowledge(14) == parts(4)


# -- receiving -----------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("indexes", "acknowledged"),
    [
        ((0, 1, 2, 3, 4), [4, 6, 10, 14, 16]),
        ((0, 0, 2, 1, 2, 3, 4), [4, 4, 4, 6, 10, 14, 16]),
        ((1, 0, 1, 2, 3, 4), [4, 6, 10, 14, 16]),
    ],
)
def test_a_result_is_put_together_in_order_whatever_is_lost_or_repeated(
    indexes: tuple[int, ...], acknowledged: list[int]
) -> None:
    assert Bench().receive(*parts(*indexes)) == (acknowledged, RESULT)


def test_a_new_transfer_from_a_peer_replaces_its_unfinished_one() -> None:
    bench = Bench()
    bench.receive(*parts(0, 1))
    assert bench.receive(*parts(*range(5), transfer=RUN_ID + 2, sequence=2)) == ([4, 6, 10, 14, 16], result(2))


@pytest.mark.parametrize("sequence", [1, 3])
def test_a_result_that_is_not_needed_is_acknowledged_whole_at_once(sequence: int) -> None:
    bench = Bench()
    bench.records[0].is_complete = True
    assert bench.receive(*parts(0, sequence=sequence)) == ([16], None)


@pytest.mark.parametrize("is_needed", [True, False])
def test_received_parts_are_kept_only_while_the_result_is_needed(is_needed: bool) -> None:
    bench = Bench()
    bench.receive(*parts(0))
    bench.records[0].is_complete = not is_needed
    bench.tick(NOW_MS)
    bench.records[0].is_complete = False
    assert bench.receive(*parts(1)) == ([6] * is_needed, None)


def test_a_failed_link_ends_the_transfers_in_both_directions() -> None:
    bench = Bench()
    bench.send(RESULT)
    bench.receive(*parts(0))
    bench.transfer.forget(PEER)
    assert bench.tick(2 * NOW_MS) == []
    assert bench.receive(*parts(1)) == ([], None)
