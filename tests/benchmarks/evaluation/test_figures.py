"""From samples to figures."""

import json
import random
from dataclasses import asdict, replace
from statistics import median
from typing import Any

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from benchmarks.evaluation.figures import figures
from benchmarks.evaluation.load_figures import RoundLoad, per_request, private_bytes, ratios, sums
from benchmarks.evaluation.matrix import LoadWork, plan
from benchmarks.evaluation.samples import LoadSample
from benchmarks.evaluation.tables import report_text
from benchmarks.harness.figure import ROUNDS_MIN, Figure, at_least, at_most, figure_of
from benchmarks.harness.statistics import median_interval, ratio_interval
from tests.benchmarks.evaluation.made_samples import CPU, PROFILE, sample_of, samples_of

pytestmark = pytest.mark.slow


def by_name(found: list[Figure]) -> dict[str, Figure]:
    return {one.figure: one for one in found}


def test_ratios_are_those_of_rounds_so_that_drift_cancels_out() -> None:
    """Every round is slower than the one before, for all modes alike; the ratios are exact all the same."""
    found = by_name(figures(PROFILE, samples_of(PROFILE)))
    cpu = found["CPU, whole cell, SPARE / APPBFT"]
    assert (cpu.value, cpu.low, cpu.high) == pytest.approx((0.6733, 0.6733, 0.6733))
    assert (cpu.goal, cpu.reached, cpu.rounds) == ("<= 0.68", True, 7)
    assert found["throughput with think time, SPARE / CRASH"].value == 0.98
    assert found["throughput with think time, SPARE / CRASH"].reached is False
    assert found["throughput at saturation, SPARE / CRASH"].reached is True
    assert found["private network, SPARE / APPBFT"].value == 0.505
    assert found["public and private network, SPARE / CRASH"].value == pytest.approx(1.002, abs=0.001)
    assert found["disk writes of domains, SPARE / CRASH"].value == 1.4
    assert found["disk writes with the agreement's logs, SPARE / CRASH"].value == pytest.approx(1.067, abs=0.001)
    assert found["CPU of a passive / an active domain"].reached is True
    assert found["failed or lost requests in any of this"].reached is True
    assert not any("energy" in name for name in found), "this machine does not report it"


def test_the_cell_is_judged_against_the_service_alone_and_by_its_disk_writes_under_each_load() -> None:
    samples = samples_of(PROFILE)
    samples["spare-rubis-tiny-f1-u100/16-saturated/round-3"]["components"][0]["write_bytes"] = 20 << 20
    found = by_name(figures(PROFILE, samples))
    cpu = found["CPU, whole cell, SPARE / service alone"]
    assert (cpu.value, cpu.goal, cpu.reached) == (2.02, "<= 2.25", True)
    for load in PROFILE.loads:
        written = found[f"KiB written per request, SPARE, {load.key}"]
        assert (written.value, written.goal, written.reached, written.rounds) == (0.0125, "<= 6", True, 7)
    assert found["KiB written per request, SPARE, mean"].reached is False, "the median misses the one burst"


def test_each_data_set_has_its_own_figures() -> None:
    profile = replace(PROFILE, parts=("load",), data_sets=("tiny", "small"))
    samples = samples_of(profile)
    for key, sample in samples.items():
        if key.startswith("spare-rubis-small"):
            sample["throughput_rps"] /= 2
    found, name = by_name(figures(profile, samples)), "throughput at saturation, SPARE / CRASH"
    assert (found[name].value, found[f"{name}, data set small"].value) == (0.98, 0.49)
    assert found["proactive recovery of the idle cell spare-rubis-small-f1-u100, s"].value == 42


def test_cost_against_f_is_a_ratio_to_the_smallest_f_of_the_same_mode() -> None:
    found = by_name(figures(PROFILE, samples_of(PROFILE)))
    assert found["private network per request, SPARE, f = 3 / f = 1"].value == 3.0
    assert "private network per request, ALONE, f = 3 / f = 1" not in found


def goals(found: list[Figure]) -> dict[str, str | None]:
    return {one.figure: one.goal for one in found if one.goal is not None}


def test_every_target_is_reported_even_if_it_was_not_measured() -> None:
    """For example, the public network cannot be measured without root."""
    every = samples_of(PROFILE)
    wanted = goals(figures(PROFILE, every))
    assert len(wanted) == 16
    first_round = {key: sample for key, sample in every.items() if "round-0" in key and "appbft" not in key}
    for sample in every.values():
        if "public_bytes" in sample:
            sample["public_bytes"] = None
            for part in sample["components"]:
                part["write_bytes"] = 0
    for samples in ({}, first_round, every):
        assert goals(figures(PROFILE, samples)) == wanted
    found = by_name(figures(PROFILE, every))
    assert "network namespaces" in found["public and private network, SPARE / CRASH"].note
    assert found["disk writes of domains, SPARE / CRASH"].note == "not measured: nothing was written to disk"
    assert "public and private network, SPARE / APPBFT" not in found, "nothing is to be reached"
    one = by_name(figures(PROFILE, first_round))["CPU, whole cell, SPARE / CRASH"]
    assert (one.rounds, one.reached, one.note) == (1, None, "too few rounds to judge")


def test_targets_of_unselected_parts_are_not_reported() -> None:
    assert set(goals(figures(replace(PROFILE, parts=("scaling",)), {}))) == {"failed or lost requests in any of this"}


def test_with_too_few_rounds_a_figure_is_reported_without_a_verdict() -> None:
    values = [1.0] * ROUNDS_MIN
    (few,), (enough,) = (list(figure_of("x", values[cut:], at_most(2))) for cut in (1, 0))
    assert (few.reached, few.goal, few.value) == (None, "<= 2", 1.0)
    assert enough.reached is True
    assert list(figure_of("x", [])) == []


def test_a_passive_domain_that_was_never_refreshed_gets_no_cpu_figure() -> None:
    samples = samples_of(PROFILE)
    for sample in samples.values():
        sample |= {"refreshes": []} if "refreshes" in sample else {}
    one = by_name(figures(PROFILE, samples))["CPU of a passive / an active domain"]
    assert (one.value, one.reached, one.note) == (None, None, "not measured: no passive domain was refreshed")


def changed(sample: LoadSample, **fields: Any) -> LoadSample:
    return msgspec.structs.replace(sample, **fields)


def test_a_load_that_was_not_counted_is_left_out() -> None:
    (work,) = [point.work for point in plan(PROFILE)[0].points if isinstance(point.work, LoadWork)][:1]
    counted = sample_of(work)
    costs = per_request([counted, changed(counted, round=1, private_bytes=None)], private_bytes)
    assert [cell.round for cell in costs] == [0]


def test_sessions_in_which_domains_changed_roles_count() -> None:
    """They occur almost only with SPARE and are expensive, so omitting them would make it look cheaper."""
    samples = samples_of(PROFILE)
    for key, sample in samples.items():
        if key.startswith("spare") and "saturated" in key:
            sample["is_disturbed"] = True
            for part in sample["components"]:
                part["cpu_s"] *= 1.25
    cpu = by_name(figures(PROFILE, samples))["CPU, whole cell, SPARE / CRASH"]
    assert cpu.value == pytest.approx(1.01 * 1.25 ** (1 / 3), abs=0.001), "one of three loads"
    assert cpu.reached is False


def test_a_ratio_is_that_of_equal_loads_however_many_requests_each_had() -> None:
    """A system does not become cheaper by answering more of the cheap requests."""
    above = {RoundLoad(0, 8, 1.0): 4.0, RoundLoad(0, 8, 0.0): 1.0, RoundLoad(1, 8, 1.0): 3.0, RoundLoad(2, 8, 1.0): 1.0}
    below = {RoundLoad(0, 8, 1.0): 2.0, RoundLoad(0, 8, 0.0): 0.5, RoundLoad(2, 8, 1.0): 0.0, RoundLoad(3, 8, 1.0): 1.0}
    assert ratios(above, below) == [pytest.approx(2.0)]
    assert sums(above, below) == [(5.0, 2.5), (1.0, 0.0)]


def test_goals_are_on_their_side_and_the_bound_itself_is_reached() -> None:
    assert at_most(1).is_reached_by(1)
    assert not at_most(1).is_reached_by(1.01)
    assert at_least(1).is_reached_by(1)
    assert not at_least(1).is_reached_by(0.99)


# -- intervals -------------------------------------------------------------------------------------------------


@given(st.lists(st.floats(0.1, 10), min_size=1, max_size=20))
def test_an_interval_holds_its_median_and_lies_within_the_values(values: list[float]) -> None:
    value, low, high = median_interval(values)
    assert value == median(values)
    assert min(values) <= low <= value <= high <= max(values)
    assert median_interval(values) == (value, low, high), "drawn from a fixed seed"


def test_an_interval_covers_the_true_median_about_as_often_as_it_says() -> None:
    """100 samples of a known distribution."""
    generator = random.Random(7)
    intervals = [median_interval([generator.gauss(5, 1) for _ in range(15)]) for _ in range(100)]
    assert 90 <= sum(low <= 5 <= high for _, low, high in intervals) <= 100


@given(st.lists(st.tuples(st.floats(0, 10), st.floats(0.1, 10)), min_size=1, max_size=12))
def test_the_ratio_of_sums_lies_in_its_interval_and_between_the_rounds(pairs: list[tuple[float, float]]) -> None:
    value, low, high = ratio_interval(pairs)
    assert low <= value <= high
    single = [above / below for above, below in pairs]
    assert min(single) - 1e-9 <= low <= high <= max(single) + 1e-9


def test_a_cost_that_occurs_in_one_round_of_many_is_counted() -> None:
    """The median of the rounds would be 0: most of them have no refresh."""
    assert ratio_interval([(0.0, 1.0)] * 6 + [(0.7, 1.0)]).value == pytest.approx(0.1)
    assert ratio_interval([(1.0, 1.0), (0.0, 0.0)]).value == 1.0


# -- tables ----------------------------------------------------------------------------------------------------


def test_the_table_shows_met_and_missed_targets_and_the_resource_use() -> None:
    samples = samples_of(PROFILE)
    found = figures(PROFILE, samples)
    text = report_text(document(), [*found, *figure_of("never seen", [], at_most(1))], samples)
    lines = text.splitlines()
    assert any(
        line.startswith("throughput with think time, SPARE / CRASH") and line.endswith("MISSED") for line in lines
    )
    assert any(line.startswith("CPU, whole cell, SPARE / APPBFT") and line.endswith("reached") for line in lines)
    (row,) = [line for line in lines if line.startswith("spare-rubis-tiny-f1-u100") and "16, no pause" in line]
    assert f"{1000 * CPU['spare'] * 4 / 100:.3f}" in row, "median round, CPU ms per request"
    assert any(line.startswith("never seen ") and line.endswith("not measured: there are no samples") for line in lines)
    assert "load average 1.5" in text
    assert "points 2 of 3" in text
    assert max(map(len, lines)) <= 180


def document(**fields: Any) -> dict[str, Any]:
    """A report, as far as the table reads it."""
    run = {"load_average": [1.5, 1, 1], "cpu_count": 2, "steal_percent": 0.1, "command": "spare bench run"}
    plain = {"profile": "quick", "commit": "abc", "changed_to": None, "runs": [run], "points": 3, "points_done": 2}
    return {**plain, "skipped": [], **fields}


def test_the_table_names_what_was_skipped() -> None:
    text = report_text(document(skipped=[{"points": 4, "reason": "x/round-1: never whole"}]), [], {})
    assert "SKIPPED: 4 points; run the same command again to retry them. Last failure: x/round-1: never whole" in text


def test_the_table_warns_when_the_sources_were_changed_during_the_run() -> None:
    """Cells that were started later ran the new ones."""
    assert "WARNING" not in report_text(document(), [], {})
    text = report_text(document(changed_to="def"), [], {})
    assert "commit abc" in text
    assert "WARNING: the sources changed to def during the run" in text


def test_results_are_plain_json() -> None:
    found = figures(PROFILE, samples_of(PROFILE))
    rows = json.loads(json.dumps([asdict(one) for one in found]))
    assert all({"figure", "value", "low", "high", "goal", "reached"} <= row.keys() for row in rows)
    assert all(row["low"] <= row["value"] <= row["high"] for row in rows if row["value"] is not None)
    assert len({row["figure"] for row in rows}) == len(rows)
