"""A server does not repeat a read merely because it is slow (R2, R3)."""

from replica_manager.protocol.requests import Submission
from tests.replica_manager.core.lockstep_cell import RecordingSink
from tests.scenarios.reading_cell import ACTIVE_0, ACTIVE_1, ReadingCell


def test_a_read_that_is_sent_again_joins_the_running_one() -> None:
    cell, reconnected = ReadingCell(), RecordingSink()
    cell.pause(ACTIVE_0, ACTIVE_1)
    assert cell.reader.send(b"get a") is None
    cell.cores[0].submit(reconnected, Submission(cell.reader.id, 1, b"get a"), cell.now_us, cell.random())
    cell.proceed(ACTIVE_0, ACTIVE_1)
    assert [reply for *_, reply in reconnected.replies] == [b"old"]
    assert [len(cell.domains[one].reads) for one in (ACTIVE_0, ACTIVE_1)] == [1, 1]
    assert not cell.cores[0].parts.reads.open


def test_the_second_vote_on_a_slow_read_may_take_as_long_again() -> None:
    cell = ReadingCell()
    cell.pause(ACTIVE_0, ACTIVE_1)
    cell.reader.send(b"get a")
    for domain, timeouts in ((ACTIVE_0, 3), (ACTIVE_1, 2)):
        for _ in range(timeouts * cell.cores[0].settings.faults.stall_start_ms // 50):
            cell.tick(50)
        cell.proceed(domain)
    assert (cell.reader.result, cell.counts) == (b"old", (1, 0))
