"""Computes all figures from the samples of a journal. Does no I/O."""

from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from benchmarks.evaluation.figure import Figure, at_most, figure_of
from benchmarks.evaluation.growth_figures import growth_figures, growth_samples
from benchmarks.evaluation.load_figures import load_figures, scaling_figures, scaling_samples
from benchmarks.evaluation.part_figures import (
    crash_runs,
    fault_figures,
    recovery_figures,
    recovery_loads,
    refresh_figures,
    update_figures,
)
from benchmarks.evaluation.profile import Part, Profile
from benchmarks.evaluation.samples import FAILURE, RUN, LoadSample, load_sample


def figures(profile: Profile, samples: Mapping[str, Any]) -> list[Figure]:
    """Return all measured figures, and a placeholder for each unmeasured target in the profile's parts.

    Args:
        profile: the settings of the run.
        samples: the samples, by the key of their point.
    """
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
    found = [one for part, group in parts for one in group if one.value is not None or part in profile.parts]
    return [*found, *_of_failures(loads, samples)]


def load_samples(samples: Mapping[str, Any]) -> list[LoadSample]:
    """Return the samples of the main load."""
    others = ("scaling/", "growth/", "updates/", "faults/", "recovery/", RUN, FAILURE)
    return [load_sample(sample) for key, sample in samples.items() if not key.startswith(others)]


def _of_failures(loads: Sequence[LoadSample], samples: Mapping[str, Any]) -> Iterator[Figure]:
    counts = [sample.failed_requests for sample in [*loads, *scaling_samples(samples)]]
    counts += [sample.failed_requests for sample in growth_samples(samples)]
    recoveries = [load[name] for load in recovery_loads(samples) for name in ("half", "saturated") if name in load]
    series = [*crash_runs(samples), *recoveries]
    # While the service stalls, clients wait and do not send the requests that are due. No request fails then, so unsent
    # requests count as lost.
    counts += [one["failed_requests"] + one["unsent_requests"] for one in series]
    counts += [int(failure["is_of_clients"]) for key, failure in samples.items() if key.startswith(FAILURE)]
    name, goal, total = "failed or lost requests in any of this", at_most(0), sum(counts)
    if counts:
        yield Figure(name, total, total, total, goal.words, goal.is_reached_by(total), len(counts), "0")
    else:
        yield from figure_of(name, [], goal, "0")
