"""Computes all figures from the samples of a journal. Does no I/O."""

from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from benchmarks.evaluation.load_figures import load_figures, scaling_figures, scaling_samples
from benchmarks.evaluation.profile import Part, Profile
from benchmarks.evaluation.samples import FAILURE, IDLE_RECOVERY, RUN, LoadSample, load_sample
from benchmarks.harness.figure import Figure, at_most, figure_of


def figures(profile: Profile, samples: Mapping[str, Any]) -> list[Figure]:
    """Return all measured figures, and a placeholder for each unmeasured target in the profile's parts."""
    loads = load_samples(samples)
    parts: tuple[tuple[Part, Iterator[Figure]], ...] = (
        ("load", load_figures(profile, loads)),
        ("scaling", scaling_figures(profile, samples)),
    )
    found = [row for part, group in parts for row in group if row.value is not None or part in profile.parts]
    return [*found, *_of_recoveries(samples), *_of_failures(loads, samples)]


def load_samples(samples: Mapping[str, Any]) -> list[LoadSample]:
    """Return the samples of the main load."""
    others = ("scaling/", IDLE_RECOVERY, RUN, FAILURE)
    return [load_sample(sample) for key, sample in samples.items() if not key.startswith(others)]


def _of_failures(loads: Sequence[LoadSample], samples: Mapping[str, Any]) -> Iterator[Figure]:
    counts = [sample.failed_requests for sample in [*loads, *scaling_samples(samples)]]
    counts += [int(failure["is_of_clients"]) for key, failure in samples.items() if key.startswith(FAILURE)]
    name, goal, total = "failed or lost requests in any of this", at_most(0), sum(counts)
    if counts:
        yield Figure(name, total, total, total, goal.words, goal.is_reached_by(total), len(counts), "0")
    else:
        yield from figure_of(name, [], goal, "0")


def _of_recoveries(samples: Mapping[str, Any]) -> Iterator[Figure]:
    for key, sample in samples.items():
        if key.startswith(IDLE_RECOVERY):
            name = f"proactive recovery of the idle cell {key.removeprefix(IDLE_RECOVERY)}, s"
            yield from figure_of(name, [sample["duration_s"]])
