"""Turns samples into report rows: each system's results per load, and SPARE's ratios to the others. Does no I/O."""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any

from benchmarks.harness.figure import Figure, figure_of
from benchmarks.harness.statistics import Interval, grouped, median_interval, paired_ratios
from benchmarks.replicated_logs.plan import Plan, Point, Sample
from benchmarks.replicated_logs.systems import Durability, SystemName

REFERENCE: SystemName = "spare"
FIGURES = ("throughput_rps", "p50_ms", "p99_ms", "members_cpu_us", "client_cpu_us", "syncs", "peer_bytes")
COMPARED = ("throughput_rps", "p50_ms", "members_cpu_us")
"""The measurements for which ratios are reported."""
Groups = Mapping[tuple[Durability, SystemName, Point], Sequence[Sample]]


def group(samples: Iterable[Sample]) -> Groups:
    """Group the samples by durability, system and load. Each group is sorted by round."""
    return grouped(sorted(samples, key=lambda s: s.round), lambda s: (s.durability, s.system, s.point))


def system_rows(plan: Plan, samples: Iterable[Sample]) -> list[dict[str, Any]]:
    """Return one row per system and load, with the medians over the rounds and their confidence intervals."""
    groups = group(samples)
    rows = []
    for durability, systems in plan.systems.items():
        for point in plan.points:
            for system in systems:
                taken = groups.get((durability, system, point))
                if taken:
                    rows.append({**_where(durability, point), "system": system, **_figures(taken)})
    return rows


def ratio_rows(plan: Plan, samples: Iterable[Sample], reference: SystemName = REFERENCE) -> list[dict[str, Any]]:
    """Return the ratios of SPARE to each other system: per round, and as a median with its confidence interval."""
    groups = group(samples)
    rows = []
    for durability, systems in plan.systems.items():
        for point in plan.points:
            ours = groups.get((durability, reference, point))
            for system in systems:
                theirs = groups.get((durability, system, point))
                if system != reference and ours and theirs:
                    rows.append({**_where(durability, point), "versus": system, **_ratios(ours, theirs)})
    return rows


def etcd_figures(samples: Iterable[Sample]) -> Iterator[Figure]:
    """Yield the ratios of a whole cell to etcd, and how much of the CPU time went to each system's clients."""
    groups = group(samples)
    for (durability, system, point), ours in sorted(groups.items()):
        if system != "cell":
            continue
        theirs, load = groups[durability, "etcd", point], f"{point.outstanding} clients, {point.payload_bytes} bytes"
        for name, words in zip(COMPARED, ("throughput", "median latency", "CPU without clients"), strict=True):
            ratios = paired_ratios([getattr(s, name) for s in ours], [getattr(s, name) for s in theirs])
            yield from figure_of(f"{load}: {words}, cell / etcd", ratios)
        for taken in (ours, theirs):
            shares = [s.client_cpu_us / (s.client_cpu_us + s.members_cpu_us) for s in taken]
            yield from figure_of(f"{load}: clients' share of CPU time, {taken[0].system}", shares)


def _where(durability: Durability, point: Point) -> dict[str, Any]:
    return {"durability": durability, **point._asdict()}


def _figures(taken: Sequence[Sample]) -> dict[str, Any]:
    found: dict[str, Any] = {"rounds": len(taken), "discarded": sum(sample.discarded for sample in taken)}
    for name in FIGURES:
        values = [getattr(sample, name) for sample in taken]
        found[name] = None if None in values else rounded(median_interval(values))
    return found


def _ratios(ours: Sequence[Sample], theirs: Sequence[Sample]) -> dict[str, Any]:
    found: dict[str, Any] = {"rounds": len(ours)}
    for name in COMPARED:
        ratios = paired_ratios([getattr(s, name) for s in ours], [getattr(s, name) for s in theirs])
        found[name] = {**rounded(median_interval(ratios)), "by_round": [round(ratio, 4) for ratio in ratios]}
    return found


def rounded(interval: Interval) -> dict[str, float]:
    """Return an interval in the format of the report."""
    return {name: round(value, 4) for name, value in zip(("median", "low", "high"), interval, strict=True)}


def interval_text(found: Mapping[str, float], digits: int = 2) -> str:
    """Return `median [low, high]`."""
    return f"{found['median']:.{digits}f} [{found['low']:.{digits}f}, {found['high']:.{digits}f}]"


def table_rows(document: Mapping[str, Any]) -> list[list[str]]:
    """Return the rows of the printed table: each system's results, and SPARE's ratios to that system."""
    ratios = {
        (row["durability"], row["outstanding"], row["payload_bytes"], row["versus"]): row for row in document["ratios"]
    }
    lines = []
    for row in document["systems"]:
        ratio = ratios.get((row["durability"], row["outstanding"], row["payload_bytes"], row["system"]))
        lines.append(
            [
                row["durability"],
                str(row["payload_bytes"]),
                str(row["outstanding"]),
                row["system"],
                f"{row['throughput_rps']['median']:.0f}",
                f"{row['p50_ms']['median']:.2f}",
                f"{row['p99_ms']['median']:.1f}",
                f"{row['members_cpu_us']['median']:.0f}",
                f"{row['client_cpu_us']['median']:.0f}",
                "-" if row["syncs"] is None else f"{row['syncs']['median']:.3f}",
                str(row["discarded"]),
                "" if ratio is None else interval_text(ratio["throughput_rps"]),
                "" if ratio is None else interval_text(ratio["p50_ms"]),
            ]
        )
    return lines


TABLE_COLUMNS = (
    "durability",
    "bytes",
    "in flight",
    "system",
    "req/s",
    "p50 ms",
    "p99 ms",
    "members µs",
    "clients µs",
    "syncs",
    "discarded",
    "req/s, spare / system",
    "p50, spare / system",
)
NUMBER_COLUMNS = tuple(column for column in TABLE_COLUMNS if column not in ("durability", "system"))
