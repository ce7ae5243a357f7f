"""Computes all figures from the samples of a journal. Does no I/O."""

from collections.abc import Iterator, Mapping, Sequence
from statistics import median
from typing import Any, Final

from benchmarks.evaluation.growth_figures import growth_figures, growth_samples
from benchmarks.evaluation.load_figures import load_figures, scaling_figures, scaling_samples
from benchmarks.evaluation.matrix import reference_key
from benchmarks.evaluation.profile import Part, Profile
from benchmarks.evaluation.samples import FAILURE, IDLE_RECOVERY, RUN, LoadSample, load_sample
from benchmarks.harness.figure import Figure, Goal, at_least, at_most, figure_of


def figures(profile: Profile, samples: Mapping[str, Any]) -> list[Figure]:
    """Return all measured figures, and a placeholder for each unmeasured target in the profile's parts."""
    loads = load_samples(samples)
    updates = [sample for key, sample in samples.items() if key.startswith("updates/")]
    parts: tuple[tuple[Part, Iterator[Figure]], ...] = (
        ("load", load_figures(profile, loads)),
        ("updates", update_figures(profile, updates)),
        ("updates", refresh_figures(profile, loads, updates)),
        ("scaling", scaling_figures(profile, samples)),
        ("growth", growth_figures(samples)),
        ("faults", fault_figures(profile, samples)),
        ("recovery", recovery_figures(samples)),
    )
    found = [row for part, group in parts for row in group if row.value is not None or part in profile.parts]
    return [*found, *_of_failures(loads, samples)]


def load_samples(samples: Mapping[str, Any]) -> list[LoadSample]:
    """Return the samples of the main load."""
    others = ("scaling/", "growth/", "updates/", "faults/", "recovery/", IDLE_RECOVERY, RUN, FAILURE)
    return [load_sample(sample) for key, sample in samples.items() if not key.startswith(others)]


def _of_failures(loads: Sequence[LoadSample], samples: Mapping[str, Any]) -> Iterator[Figure]:
    counts = [sample.failed_requests for sample in [*loads, *scaling_samples(samples)]]
    counts += [sample.failed_requests for sample in growth_samples(samples)]
    recoveries = [load[name] for load in recovery_loads(samples) for name in ("half", "saturated") if name in load]
    series = [*crash_runs(samples), *recoveries]
    # While the service stalls, clients wait and do not send the requests that are due. No request fails then, so unsent
    # requests count as lost.
    counts += [run["failed_requests"] + run["unsent_requests"] for run in series]
    counts += [int(failure["is_of_clients"]) for key, failure in samples.items() if key.startswith(FAILURE)]
    name, goal, total = "failed or lost requests in any of this", at_most(0), sum(counts)
    if counts:
        yield Figure(name, total, total, total, goal.words, goal.is_reached_by(total), len(counts), "0")
    else:
        yield from figure_of(name, [], goal, "0")


# -- updates, faults and recoveries, from the reports of their benchmarks --------------------------------------

GOAL_BATCH: Final = 100
"""The value of `U_max` for which the targets are defined."""
REFRESH_UPDATES_MIN: Final = 50
"""Smaller refreshes are ignored, because they are not representative of a refresh of 100 updates."""
NOT_RECOVERED_MS: Final = 60_000
"""The time that is recorded if the throughput did not recover before the load ended."""


def update_figures(profile: Profile, rounds: Sequence[Mapping[str, float]]) -> Iterator[Figure]:
    batched = [row["request_ms"] / row["batch_update_ms"] for row in rounds]
    yield from figure_of("executing a request / applying its update in a batch", batched, at_least(10), "> 10")
    single = [row["request_ms"] / row["single_update_ms"] for row in rounds]
    yield from figure_of("executing a request / applying its update alone", single)
    values = [row["batch_update_ms"] / row["single_update_ms"] for row in rounds]
    yield from figure_of("update in a batch / update alone", values, _of_batch(profile, at_most(0.4)), "0.54")


def _of_batch(profile: Profile, goal: Goal) -> Goal | None:
    """Return `goal` if the profile uses the batch size for which it is defined, otherwise `None`."""
    return goal if profile.batches[0] == GOAL_BATCH else None


def refresh_figures(
    profile: Profile, loads: Sequence[LoadSample], updates: Sequence[Mapping[str, float]]
) -> Iterator[Figure]:
    wanted = reference_key(profile, "spare").key
    refreshes = [
        refresh
        for sample in loads
        if sample.system == wanted
        for refresh in sample.refreshes
        if refresh.updates >= REFRESH_UPDATES_MIN
    ]
    # The database's own time is the time that the same number of updates takes without a cell.
    own_ms = [median(row["batch_update_ms"] for row in updates)] if updates else []
    values = [
        refresh.duration_ms - refresh.updates * per_update_ms for per_update_ms in own_ms for refresh in refreshes
    ]
    name = f"refresh of {profile.batches[0]} updates beyond the database's own time, ms"
    absence = "no session had a large enough refresh" if own_ms and loads else "requires --part load and --part updates"
    yield from figure_of(name, values, _of_batch(profile, at_most(60)), "480 with it", absence)


def fault_figures(profile: Profile, samples: Mapping[str, Any]) -> Iterator[Figure]:
    goals = {("suspended", GOAL_BATCH): (at_most(60), "300"), ("running", GOAL_BATCH): (at_most(40), "91")}
    rows = {(row["fault"], row["updates_max"], row["passive_mode"]): row for row in fault_document(samples)["latency"]}
    for series in profile.latency:
        row = rows.get((series.fault, series.updates_max, series.passive_mode))
        goal, thesis = goals.get((series.passive_mode, series.updates_max), (None, ""))
        what = {"lie": "a lie", "kill": "a killed domain"}[series.fault]
        name = (
            f"handling {what}, {profile.fault_service}, batch {series.updates_max}, passive {series.passive_mode}, ms"
        )
        yield from figure_of(name, worst_latencies_ms(row) if row else [], goal, thesis)
    for load in ("half", "saturated"):
        runs = [run for run in crash_runs(samples) if run["load"] == load]
        shares = [run["first_second_share"] for run in runs]
        goal = at_least(0.8) if load == "half" else None
        name = f"throughput in the first second after a crash / before it, {load} load"
        yield from figure_of(name, shares, goal, "0.45" if goal else "")
        times = [NOT_RECOVERED_MS if run["recovered_ms"] is None else run["recovered_ms"] for run in runs]
        name = f"until 80 % of the throughput is there after a crash, {load} load, ms"
        yield from figure_of(name, times, at_most(1000) if load == "half" else None, "5000" if goal else "")


def worst_latencies_ms(row: Mapping[str, Any]) -> list[float]:
    """Return the latencies of the worst-case samples in one row of the fault benchmark."""
    return [sample["timeline"]["latency_ms"] for sample in row["all_samples"] if sample["is_worst_case"]]


def fault_document(samples: Mapping[str, Any]) -> dict[str, Any]:
    """Merge the fault benchmark's reports for the individual points into one report."""
    latency = [row for key, sample in samples.items() if key.startswith("faults/latency/") for row in sample["latency"]]
    crash = samples.get("faults/crash")
    return {"latency": latency, **({"throughput": crash["throughput"]} if crash else {})}


def crash_runs(samples: Mapping[str, Any]) -> list[dict[str, Any]]:
    """Return the runs that measure the throughput after a crash."""
    runs: list[dict[str, Any]] = fault_document(samples).get("throughput", {}).get("runs", [])
    return runs


def recovery_loads(samples: Mapping[str, Any]) -> list[dict[str, Any]]:
    """Return the results of the recoveries under load, one entry per repeat."""
    return [sample["load"] for key, sample in samples.items() if key.startswith("recovery/")]


def recovery_figures(samples: Mapping[str, Any]) -> Iterator[Figure]:
    rows = [row for load in recovery_loads(samples) for row in load["half"]["recoveries"]]
    shares = [row["throughput_ratio"] for row in rows]
    yield from figure_of("throughput during a proactive recovery / before it, half load", shares)
    yield from figure_of("proactive recovery of all servers, s", [row["duration_s"] for row in rows])
    slowest = [row["slowest_reply_ms"] for row in rows]
    yield from figure_of("slowest reply during a proactive recovery, ms", slowest)
    for key, sample in samples.items():
        if key.startswith(IDLE_RECOVERY):
            name = f"proactive recovery of the idle cell {key.removeprefix(IDLE_RECOVERY)}, s"
            yield from figure_of(name, [sample["duration_s"]])
