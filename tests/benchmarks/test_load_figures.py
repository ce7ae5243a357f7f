"""The figures of a crash, derived from the times of replies."""

import pytest

from benchmarks.faults.outage import outage_figures
from benchmarks.faults.throughput import crash_figures
from benchmarks.harness.load.results import LoadResult, count_between, longest_gap_ms, per_second, recovered_ms

CRASH_US = 10_000_000


def steady(begin_us: int, end_us: int, step_us: int = 10_000) -> list[int]:
    """Return a reply every `step_us`."""
    return list(range(begin_us, end_us, step_us))


def with_pause(pause_us: int) -> list[int]:
    """Return 100 replies a second, with a pause from the crash on."""
    return steady(0, CRASH_US) + steady(CRASH_US + pause_us, 2 * CRASH_US)


def test_the_end_of_a_span_does_not_belong_to_it() -> None:
    assert count_between([1, 2, 3], 1, 3) == 2


def test_seconds_are_counted_from_the_crash() -> None:
    assert per_second(with_pause(500_000), CRASH_US, -1, 2) == [(-1, 100), (0, 50), (1, 100)]


def test_without_a_pause_the_throughput_is_there_at_once() -> None:
    assert recovered_ms(with_pause(0), CRASH_US, 80) == 0


def test_recovery_is_when_the_first_good_second_begins() -> None:
    """After a pause of 0.5 s the second that begins 0.3 s after the crash has 80 replies."""
    assert recovered_ms(with_pause(500_000), CRASH_US, 80) == 300


def test_a_burst_of_late_replies_behind_a_silence_is_not_service() -> None:
    backlog = [CRASH_US + 900_000] * 100
    replied_us = sorted([*steady(0, CRASH_US), *backlog, *steady(CRASH_US + 900_000, 2 * CRASH_US)])
    assert recovered_ms(replied_us, CRASH_US, 80) == 700


def test_a_throughput_that_never_recovers_has_no_recovery_time() -> None:
    assert recovered_ms(steady(0, CRASH_US), CRASH_US, 80) is None
    assert recovered_ms([], CRASH_US, 80) is None


def test_a_gap_counts_from_the_crash_and_to_the_end() -> None:
    assert longest_gap_ms(with_pause(700_000), CRASH_US, 2 * CRASH_US) == 700.0
    assert longest_gap_ms([], 0, 5_000) == 5.0


def test_a_crash_run_reports_the_throughput_of_the_first_second() -> None:
    replied_us = with_pause(400_000)
    figures = crash_figures(LoadResult(replied_us, [1.0] * len(replied_us), ["undecided"]), CRASH_US, 5, 3)
    assert (figures["before_rps"], figures["first_second_share"]) == (100.0, 0.6)
    assert figures["failed_requests"] == 1
    assert len(figures["per_second"]) == 8


def test_replies_that_had_waited_do_not_make_up_for_a_silence() -> None:
    """At a fixed rate all of them come in the same second."""
    ends_us = CRASH_US + 500_000
    replied_us = [ends_us if CRASH_US < due_us < ends_us else due_us for due_us in steady(0, 2 * CRASH_US)]
    figures = crash_figures(LoadResult(replied_us, [1.0] * len(replied_us), []), CRASH_US, 5, 3)
    assert figures["first_second_share"] == pytest.approx(0.5, abs=0.02)


def test_a_run_without_any_reply_divides_by_nothing() -> None:
    assert crash_figures(LoadResult([], [], []), CRASH_US, 5, 3)["first_second_share"] == 0.0


def test_an_outage_is_the_longest_silence_after_the_fault() -> None:
    """A silence before the fault does not count."""
    replied_us = [0, *steady(8_000_000, CRASH_US), *steady(CRASH_US + 2_000_000, 2 * CRASH_US)]
    figures = outage_figures(LoadResult(replied_us, [1.0, 2_003.0], []), CRASH_US, 2 * CRASH_US)
    assert (figures["without_service_ms"], figures["longest_latency_ms"]) == (2000.0, 2003.0)


def test_service_that_never_comes_back_is_an_outage_until_the_end() -> None:
    for replied_us in ([], steady(0, CRASH_US)):
        result = LoadResult(replied_us, [], ["unreachable"], unsent=7)
        figures = outage_figures(result, CRASH_US, 3 * CRASH_US)
        assert (figures["without_service_ms"], figures["unsent_requests"]) == (20_000.0, 7)
        assert figures["failed_requests"] == 1
