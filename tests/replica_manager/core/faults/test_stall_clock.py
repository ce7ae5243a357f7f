"""How long a vote may be late.

Source: docs/internals/rules.md, M1.
"""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from replica_manager.core.faults.stall_clock import (
    HALVING_MS,
    MS_PER_MIB,
    SLOWNESS_MAX,
    TIMEOUT_MS,
    WAIT_HALVING_MS,
    StallClock,
)
from replica_manager.protocol.identifiers import DomainId

START_MS, MAX_MS = 250, 5_000
SLOW, FAST = DomainId("s0.g1"), DomainId("s1.g1")


def clock_of(sequence: int, now_ms: int, *, has_vote: bool) -> StallClock:
    clock = StallClock(START_MS, MAX_MS)
    clock.watch(sequence, now_ms, has_vote=has_vote)
    return clock


def test_the_clock_does_not_run_without_an_open_request() -> None:
    assert clock_of(0, 100, has_vote=False).share(1_000_000) == 0.0


def test_the_clock_runs_from_the_first_vote_on() -> None:
    """M1: counted from another domain's vote."""
    clock = clock_of(7, 1_000, has_vote=False)
    clock.watch(7, 1_400, has_vote=True)
    assert clock.share(1_400 + START_MS - 1) < 1
    assert clock.share(1_400 + START_MS) >= 1


def test_a_later_look_at_the_same_vote_does_not_begin_anew() -> None:
    """Looked at every tick, it would never stall else."""
    clock = clock_of(7, 1_000, has_vote=True)
    clock.watch(7, 1_200, has_vote=True)
    assert clock.share(1_250) >= 1


def test_without_any_vote_it_does_not_stall() -> None:
    """L13: the request may hang whoever executes it; more domains would hang too, and all state would be lost."""
    clock = clock_of(7, 1_000, has_vote=False)
    assert clock.share(1_000 + 100 * MAX_MS) == 0.0


def test_the_next_request_has_its_own_time() -> None:
    """The clock of a number runs when it is the oldest unanswered one."""
    clock = clock_of(7, 1_000, has_vote=True)
    clock.watch(8, 1_240, has_vote=True)
    assert clock.share(1_480) < 1
    assert clock.share(1_490) >= 1


def test_a_pause_of_the_manager_restarts_the_clock() -> None:
    """What came meanwhile was not late."""
    clock = clock_of(7, 1_000, has_vote=True)
    clock.restart(9_000)
    assert clock.share(9_000) == 0.0
    assert clock.share(9_000 + START_MS) >= 1


def test_slow_domains_are_given_twice_the_lag_that_was_seen() -> None:
    """The limit adapts to observed execution times."""
    clock = StallClock(START_MS, MAX_MS)
    clock.note_lag(SLOW, 400, 1_000)
    assert clock.limit_ms == 800


def test_an_observed_lag_decays_even_without_votes() -> None:
    """A service that was slow for a while is not waited for for ever; a domain may fall silent meanwhile."""
    clock = StallClock(START_MS, MAX_MS)
    clock.note_lag(SLOW, 800, 1_000)
    clock.watch(7, 1_000 + HALVING_MS, has_vote=True)
    assert clock.limit_ms == 800
    clock.watch(8, 1_000 + 10 * HALVING_MS, has_vote=True)
    assert clock.limit_ms == START_MS


def test_the_lag_of_a_faulty_domain_is_forgotten_with_it() -> None:
    """The next one that is silent would be waited for as long as the one that was replaced."""
    clock = StallClock(START_MS, MAX_MS)
    clock.note_lag(SLOW, 1_500, 1_000)
    clock.note_lag(FAST, 200, 1_000)
    clock.on_retired(SLOW, is_at_fault=True)
    assert clock.limit_ms == 400


def test_the_lag_of_domains_that_a_recovery_has_replaced_is_remembered() -> None:
    """It says how slow machines are while others boot."""
    clock = StallClock(START_MS, MAX_MS)
    for domain, lag_ms in ((SLOW, 800), (FAST, 200)):
        clock.note_lag(domain, lag_ms, 1_000)
        clock.on_retired(domain, is_at_fault=False)
    assert clock.limit_ms == 1_600
    clock.watch(7, 1_000 + HALVING_MS, has_vote=True)
    assert clock.limit_ms == 800


def test_a_machine_that_was_busy_is_remembered_until_it_is_busy_again() -> None:
    """Between two recoveries lie minutes; a correct domain that is suspected costs a boot, which slows the others."""
    clock = StallClock(START_MS, MAX_MS)
    clock.note_lag(SLOW, 800, 1_000)
    clock.watch(7, 181_000, has_vote=True)
    assert clock.limit_ms > 800


def after_waiting(waits: int, wait_ms: int, *, worked_ms: int = 0) -> StallClock:
    """Return a clock that has waited this often and this long, while a local domain worked for `worked_ms`."""
    clock, now_ms = StallClock(START_MS, MAX_MS), 0
    clock.note_lag(SLOW, MAX_MS, now_ms)
    clock.note_work(worked_ms)
    for sequence in range(1, waits + 1):
        clock.watch(sequence, now_ms, has_vote=True)
        now_ms += wait_ms
    clock.watch(0, now_ms, has_vote=False)
    return clock


def test_the_timeout_is_reset_when_the_cell_has_recently_waited_too_much() -> None:
    """Otherwise one domain could set its own limit, and the pace of the whole cell."""
    assert after_waiting(4, 2_000).limit_ms > START_MS
    assert after_waiting(6, 2_000).limit_ms == START_MS


def test_the_timeout_is_not_reset_for_heavy_requests() -> None:
    """Domains that are slower than others, but not by an order of magnitude, are no fault."""
    assert after_waiting(6, 2_000, worked_ms=2_000).limit_ms > START_MS


def test_a_new_voter_is_not_blamed_for_earlier_waits() -> None:
    """A domain that was just activated is cold."""
    clock = after_waiting(6, 2_000)
    clock.forgive()
    assert clock.limit_ms > START_MS


def test_the_timeout_is_reset_during_one_long_wait() -> None:
    """Not only when the next request is watched."""
    clock = after_waiting(4, 2_000)
    clock.watch(9, 8_000, has_vote=True)
    assert clock.share(8_000 + START_MS) < 1
    assert clock.share(8_000 + 4_000) >= 1
    assert clock.limit_ms > START_MS


@given(st.lists(st.tuples(st.integers(0, 100_000), st.integers(0, 10_000)), max_size=30))
def test_the_limit_stays_within_its_bounds(lags: list[tuple[int, int]]) -> None:
    """Whatever is observed, also over long times."""
    clock, now_ms = StallClock(START_MS, MAX_MS), 0
    for lag_ms, passed_ms in lags:
        now_ms += passed_ms
        clock.note_lag(SLOW, lag_ms, now_ms)
        assert START_MS <= clock.limit_ms <= MAX_MS


@pytest.mark.parametrize(
    ("waited_ms", "worked_ms", "passed_ms", "is_reset"),
    [
        (TIMEOUT_MS - 1, 0, 0, False),
        (TIMEOUT_MS, 0, 0, True),
        (SLOWNESS_MAX * 2_000, 2_000, 0, False),
        (SLOWNESS_MAX * 2_000 + 1, 2_000, 0, True),
        (2 * TIMEOUT_MS, 0, WAIT_HALVING_MS, True),
        (2 * TIMEOUT_MS - 1, 0, WAIT_HALVING_MS, False),
        (SLOWNESS_MAX * 4_000, 4_000, WAIT_HALVING_MS, False),
        (SLOWNESS_MAX * 4_000 + 1, 4_000, WAIT_HALVING_MS, True),
        (TIMEOUT_MS, 0, 1, False),
    ],
)
def test_waits_for_reads_count_against_the_work_done_and_both_fade(
    waited_ms: int, worked_ms: int, passed_ms: int, is_reset: bool
) -> None:
    clock = StallClock(START_MS, MAX_MS)
    clock.note_lag(SLOW, MAX_MS, 0)
    clock.note_wait(waited_ms)
    clock.note_work(worked_ms)
    clock.watch(0, passed_ms, has_vote=False)
    assert clock.limit_ms == (START_MS if is_reset else MAX_MS)


@pytest.mark.parametrize(
    ("byte_count", "limit_ms"),
    [
        ((1 << 20) - 1, START_MS),
        (1 << 20, START_MS + MS_PER_MIB),
        (3 << 20, START_MS + 3 * MS_PER_MIB),
        (1 << 30, MAX_MS),
    ],
)
def test_each_full_mib_extends_the_timeout_up_to_the_maximum(byte_count: int, limit_ms: int) -> None:
    assert clock_of(7, 1_000, has_vote=True).share(1_000 + limit_ms, byte_count) == 1


def test_the_clock_reports_that_it_runs_only_while_a_vote_is_missing() -> None:
    clock = clock_of(7, 1_000, has_vote=False)
    assert not clock.is_running
    clock.watch(7, 1_000, has_vote=True)
    assert clock.is_running
    clock.watch(0, 1_000, has_vote=False)
    assert not clock.is_running


def test_a_large_request_is_not_late_when_a_small_one_is() -> None:
    clock = clock_of(7, 1_000, has_vote=True)
    assert clock.share(1_000 + START_MS, 1 << 20) < clock.share(1_000 + START_MS) == 1
