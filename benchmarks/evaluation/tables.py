"""Formats the results of a run as text tables. Does no I/O."""

from collections.abc import Iterator, Mapping, Sequence
from statistics import median
from typing import Any

from benchmarks.evaluation.figures import load_samples
from benchmarks.evaluation.load_figures import Measure, private_bytes, public_bytes, scaling_samples
from benchmarks.evaluation.samples import LoadSample
from benchmarks.harness.figure import Figure, figure_lines
from benchmarks.harness.statistics import grouped

MIB = 1 << 20
KIB = 1 << 10


def load_lines(samples: Mapping[str, Any]) -> Iterator[str]:
    """Yield the tables of the medians over the rounds, with one row per system and load."""
    for title, rows in (
        ("under load", [sample for sample in load_samples(samples) if not sample.is_timeline]),
        ("agreement and voting only (key-value service)", scaling_samples(samples)),
    ):
        if rows:
            yield from ("", title, _HEAD)
            yield from (_row(group) for group in groups(rows))


_HEAD = (
    f"{'system':<28} {'clients':>16} {'req/s':>9} {'p50 ms':>8} {'p99 ms':>8} {'CPU ms':>8} {'public':>8} "
    f"{'private':>8} {'disk':>8} {'MiB':>7} {'failed':>6} {'disturbed':>9}"
)


def groups(samples: Sequence[LoadSample]) -> Sequence[Sequence[LoadSample]]:
    """Group the samples by system and load, in order of first appearance."""
    return list(grouped(samples, lambda sample: (sample.system, *sample.load_key)).values())


def _row(group: Sequence[LoadSample]) -> str:
    first = group[0]
    load = f"{first.clients}, {'no pause' if first.think_time_scale == 0 else f'{7 * first.think_time_scale:.1f} s'}"
    cpu_ms = median(1000 * sample.cpu_s() / max(1, sample.requests) for sample in group)
    disk = median(sample.write_bytes() / max(1, sample.requests) for sample in group)
    return (
        f"{first.system:<28} {load:>16} {median(s.throughput_rps for s in group):>9.1f} "
        f"{median(s.p50_ms for s in group):>8.1f} {median(s.p99_ms for s in group):>8.1f} {cpu_ms:>8.3f} "
        f"{_kib(group, public_bytes):>8} {_kib(group, private_bytes):>8} "
        f"{disk / KIB:>8.2f} {median(s.memory_bytes() for s in group) / MIB:>7.0f} "
        f"{sum(s.failed_requests for s in group):>6} {sum(s.is_disturbed for s in group):>9}"
    )


def _kib(group: Sequence[LoadSample], traffic: Measure) -> str:
    """Format the median KiB per request, or `-` if the traffic was not measured."""
    values = [count / max(1, sample.requests) for sample in group if (count := traffic(sample)) is not None]
    return f"{median(values) / KIB:.2f}" if values else "-"


def _warnings(document: Mapping[str, Any]) -> Iterator[str]:
    if document["changed_to"]:
        yield (
            f"WARNING: the sources changed to {document['changed_to']} during the run; this report may mix both "
            "versions"
        )
    for row in document["skipped"]:
        yield (
            f"SKIPPED: {row['points']} points; run the same command again to retry them. Last failure: {row['reason']}"
        )


def report_text(document: Mapping[str, Any], found: Sequence[Figure], samples: Mapping[str, Any]) -> str:
    """Return the content of `table.txt`, which the command also prints."""
    lines = [
        f"spare bench run, profile {document['profile']}, commit {document['commit']}",
        *(
            (
                f"started or resumed at load average {run['load_average'][0]:.1f}, {run['cpu_count']} processors, "
                f"steal time since boot {run['steal_percent']} %: {run['command']}"
            )
            for run in document["runs"]
        ),
        *_warnings(document),
        f"points {document['points_done']} of {document['points']}",
        "CPU (whole system), network (KiB) and disk (KiB) are per request. Values are medians of the rounds.",
        *load_lines(samples),
        "",
        *figure_lines(found),
    ]
    return "\n".join(lines) + "\n"
