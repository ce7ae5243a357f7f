"""Which server fences which, and when, in a cell without witnesses."""

import pytest

from replica_manager.core.membership.fencing import RETRY_MS_MIN, STANDSTILL_MS, Fencing


def fencing(server: int) -> Fencing:
    """A server that waits 1 s per lower one; suspicions end after 5 s."""
    return Fencing(server, 1000, 5000)


def test_the_lowest_id_fences_at_once_and_the_others_in_their_turn() -> None:
    """S5: two servers that power each other off at the same moment leave none."""
    first, second, third = fencing(0), fencing(1), fencing(2)
    for one, suspect in ((first, 1), (second, 0), (third, 0)):
        one.on_suspected(suspect, 0)
    assert first.take_due(0, (0, 1, 2), may_fence=True) == [1]
    assert second.take_due(999, (0, 1, 2), may_fence=True) == []
    assert second.take_due(1000, (0, 1, 2), may_fence=True) == [0]
    assert third.take_due(1999, (0, 1, 2), may_fence=True) == []
    assert third.take_due(2000, (0, 1, 2), may_fence=True) == [0]


def test_a_starting_server_does_not_fence() -> None:
    """It may have been fenced itself, and only finds its old configuration."""
    one = fencing(0)
    one.on_suspected(1, 0)
    assert one.take_due(10_000, (0, 1), may_fence=False) == []


def test_a_departed_server_neither_fences_nor_is_fenced() -> None:
    one = fencing(0)
    one.on_suspected(1, 0)
    assert one.take_due(10, (0,), may_fence=True) == []
    assert one.suspicions == []
    two = fencing(2)
    two.on_suspected(1, 0)
    assert two.take_due(10_000, (0, 1), may_fence=True) == []


def test_a_suspicion_ends_when_there_is_a_leader_or_it_is_not_renewed() -> None:
    """The server has answered."""
    one = fencing(1)
    one.on_suspected(0, 0)
    one.on_leader()
    assert one.take_due(2000, (0, 1), may_fence=True) == []
    one.on_suspected(0, 2000)
    assert one.take_due(7001, (0, 1), may_fence=True) == []
    one.on_suspected(0, 8000)
    assert one.take_due(8000, (0, 1), may_fence=True) == []
    one.on_suspected(0, 8900)
    assert one.take_due(8900, (0, 1), may_fence=True) == []
    assert one.take_due(9000, (0, 1), may_fence=True) == [0]


def test_a_paused_server_listens_before_it_fences() -> None:
    """The machine was frozen for a snapshot, and the suspected server has answered meanwhile."""
    one = fencing(1)
    one.on_suspected(0, 0)
    assert one.take_due(300, (0, 1), may_fence=True) == []
    assert one.take_due(4800, (0, 1), may_fence=True) == []
    one.on_suspected(0, 5000)
    assert one.take_due(5400, (0, 1), may_fence=True) == []
    assert one.take_due(5500, (0, 1), may_fence=True) == [0], "700 ms more were missing"


def test_a_fencing_that_fails_is_tried_again_later_and_one_that_succeeds_never() -> None:
    """While it runs it is not begun a second time."""
    one = fencing(0)
    one.on_suspected(1, 0)
    assert one.take_due(0, (0, 1), may_fence=True) == [1]
    assert one.take_due(1, (0, 1), may_fence=True) == []
    one.on_result(1, "no power", 100)
    one.on_suspected(1, 1000)
    assert one.take_due(99 + RETRY_MS_MIN, (0, 1), may_fence=True) == []
    assert one.take_due(100 + RETRY_MS_MIN, (0, 1), may_fence=True) == [], "it may have answered meanwhile"
    one.on_suspected(1, 100 + RETRY_MS_MIN)
    assert one.take_due(100 + RETRY_MS_MIN, (0, 1), may_fence=True) == [1]
    assert (one.suspicions[0].failures, one.suspicions[0].last_failure) == (1, "no power")
    one.on_result(1, "", 5000)
    one.on_suspected(1, 6000)
    one.on_leader()
    assert one.take_due(100_000, (0, 1), may_fence=True) == []
    assert one.suspicions[0].is_fenced


def test_after_each_failure_the_next_attempt_waits_twice_as_long_up_to_a_minute() -> None:
    """A power switch that does not answer is not asked all the time."""
    one, now_ms, waits_ms = fencing(0), 0, []
    for _ in range(7):
        one.on_suspected(1, now_ms)
        assert one.take_due(now_ms, (0, 1), may_fence=True) == [1]
        one.on_result(1, "no power", now_ms)
        waits_ms.append(one.suspicions[0].not_before_ms - now_ms)
        now_ms += waits_ms[-1]
    assert waits_ms == [2_000, 4_000, 8_000, 16_000, 32_000, 60_000, 60_000]


@pytest.mark.parametrize(("silent_ms", "is_kept"), [(5000, True), (5001, False)])
def test_a_suspicion_expires_unless_it_is_renewed(silent_ms: int, is_kept: bool) -> None:
    one = fencing(0)
    one.on_suspected(1, 100)
    one.take_due(100 + silent_ms, (0, 1), may_fence=False)
    assert len(one.suspicions) == is_kept


@pytest.mark.parametrize(("gap_ms", "due"), [(STANDSTILL_MS - 1, [1]), (STANDSTILL_MS, [])])
def test_only_a_long_gap_between_two_checks_is_a_pause(gap_ms: int, due: list[int]) -> None:
    one = fencing(0)
    one.take_due(0, (0, 1), may_fence=True)
    one.on_suspected(1, 1)
    assert one.take_due(gap_ms, (0, 1), may_fence=True) == due


def test_the_delay_for_a_suspicion_that_began_during_a_pause_runs_from_its_end() -> None:
    one = fencing(1)
    one.take_due(0, (0, 1), may_fence=True)
    one.on_suspected(0, 3000)
    assert one.take_due(3000, (0, 1), may_fence=True) == one.take_due(3999, (0, 1), may_fence=True) == []
    assert one.take_due(4000, (0, 1), may_fence=True) == [0]


@pytest.mark.parametrize(("renewed_ms", "due"), [(100, []), (101, [1])])
def test_a_failed_attempt_is_repeated_only_if_the_server_was_silent_after_it(renewed_ms: int, due: list[int]) -> None:
    one = fencing(0)
    one.on_suspected(1, 0)
    one.take_due(0, (0, 1), may_fence=True)
    one.on_result(1, "no power", 100)
    one.on_suspected(1, renewed_ms)
    for now_ms in range(100, 100 + RETRY_MS_MIN, 100):
        assert one.take_due(now_ms, (0, 1), may_fence=True) == []
    assert one.take_due(100 + RETRY_MS_MIN, (0, 1), may_fence=True) == due


def test_an_attempt_in_progress_is_remembered_until_its_result() -> None:
    one = fencing(0)
    one.on_suspected(1, 0)
    one.take_due(0, (0, 1), may_fence=True)
    one.on_leader()
    one.take_due(100_000, (0,), may_fence=True)
    assert [(suspicion.server, suspicion.is_running) for suspicion in one.suspicions] == [(1, True)]
