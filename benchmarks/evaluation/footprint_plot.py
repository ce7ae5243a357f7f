"""Plots of the resources per request, for each server and for the whole cell. Needs the extra `bench`."""

from collections.abc import Callable, Mapping, Sequence
from pathlib import Path

from benchmarks.evaluation.figure import Figure
from benchmarks.evaluation.load_figures import (
    CPU,
    DOMAIN_WRITES,
    MEMORY,
    NETWORKS,
    PRIVATE_NETWORK,
    PUBLIC_NETWORK,
    Resource,
    compared,
)
from benchmarks.evaluation.panels import COLORS, KIB, NAMES, Axes, modes_in, panels
from benchmarks.evaluation.profile import Mode
from benchmarks.evaluation.samples import LoadSample
from benchmarks.evaluation.tables import groups

ROLES = ("manager", "active", "passive", "witness")
ROLE_NAMES = {"manager": "privileged domain", "active": "active", "passive": "passive", "witness": "witness"}
ROLE_COLORS = {"manager": "#ddcc77", "active": "#4477aa", "passive": "#88ccee", "witness": "0.7"}
FOOTPRINTS: Sequence[tuple[str, Resource]] = (
    ("CPU", CPU),
    ("private\nnetwork", PRIVATE_NETWORK),
    ("public\nnetwork", PUBLIC_NETWORK),
    ("both\nnetworks", NETWORKS),
    ("disk writes\nof domains", DOMAIN_WRITES),
    ("memory", MEMORY),
)


def mean_per_request(samples: Sequence[LoadSample], used: Callable[[LoadSample], float]) -> float:
    """Return the use per request, as the unweighted mean over the loads.

    Pooling the loads would favor a system that answers more requests under the cheaper load.
    """
    costs = [sum(map(used, group)) / max(1, sum(sample.requests for sample in group)) for group in groups(samples)]
    return sum(costs) / max(1, len(costs))


def relative_footprints(samples: Sequence[LoadSample]) -> tuple[Mode, Mapping[Mode, Sequence[Figure | None]]] | None:
    """Return the baseline mode and, for each mode, its use of each resource in `FOOTPRINTS` relative to the baseline.

    The ratios are computed as for the tables. Return `None` if neither `crash` nor `spare` was measured.
    """
    of = {mode: [sample for sample in samples if sample.mode == mode] for mode in modes_in(samples) if mode != "alone"}
    base = next((mode for mode in ("crash", "spare") if mode in of), None)
    if base is None:
        return None
    return base, {
        mode: [next(compared(label, resource, chosen, of[base]), None) for label, resource in FOOTPRINTS]
        for mode, chosen in of.items()
    }


def draw_servers(samples: Sequence[LoadSample], file: Path) -> None:
    """Plot each server's CPU time, traffic and disk writes per request. Source: SPARE §4.11.4, figure 4.20."""
    with panels(file, 4) as (cpu, network, disk, domains):
        _server_bars(cpu, samples, "cpu", ROLES[:3])
        cpu.set(ylabel="CPU per request [ms]")
        _server_bars(disk, samples, "disk", ROLES[:3])
        disk.set(ylabel="disk writes per request [KiB]")
        # The agreement logs, which all modes write, dwarf the writes of the domains, so those get their own panel.
        _server_bars(domains, samples, "disk", ROLES[1:3])
        domains.set(ylabel="disk writes of domains [KiB]")
        _network_bars(network, samples)
        for axes in (cpu, network, domains):
            # A panel can be empty: the key-value store writes nothing to disk.
            if axes.patches:
                axes.legend(
                    fontsize=7, ncols=3, loc="lower left", bbox_to_anchor=(0, 1), columnspacing=1, handlelength=1
                )


def _servers(samples: Sequence[LoadSample]) -> list[tuple[Mode, int]]:
    found = {(sample.mode, part.server) for sample in samples for part in sample.components if part.server >= 0}
    return [(mode, server) for mode in modes_in(samples) for server in sorted(s for m, s in found if m == mode)]


def _server_bars(axes: Axes, samples: Sequence[LoadSample], kind: str, roles: Sequence[str]) -> None:
    servers = _servers(samples)
    floors = [0.0] * len(servers)
    for role in roles:
        heights = [_per_request(samples, mode, server, role, kind) for mode, server in servers]
        if any(heights):
            axes.bar(range(len(servers)), heights, 0.7, floors, color=ROLE_COLORS[role], label=ROLE_NAMES[role])
        floors = [floor + height for floor, height in zip(floors, heights, strict=True)]
    _server_labels(axes, servers, floors)


def _per_request(samples: Sequence[LoadSample], mode: Mode, server: int, role: str, kind: str) -> float:
    """Return the CPU time in ms per request if `kind` is `cpu`, otherwise the KiB written to disk per request."""

    def used(sample: LoadSample) -> float:
        parts = [part for part in sample.components if (part.server, part.role) == (server, role)]
        return sum(1000 * part.cpu_s if kind == "cpu" else part.write_bytes / KIB for part in parts)

    return mean_per_request([sample for sample in samples if sample.mode == mode], used)


def _network_bars(axes: Axes, samples: Sequence[LoadSample]) -> None:
    servers = _servers(samples)
    floors = [0.0] * len(servers)
    # Without network namespaces, public traffic is not measured. Omit it instead of plotting it as zero.
    has_public = all(sample.public_bytes is not None for sample in samples)
    for name, color in (("public", "#88ccee"), ("private", "#cc6677"))[0 if has_public else 1 :]:
        heights = [_network_per_request(samples, mode, server, name) for mode, server in servers]
        axes.bar(range(len(servers)), heights, 0.7, floors, color=color, label=f"{name} network")
        floors = [floor + height for floor, height in zip(floors, heights, strict=True)]
    _server_labels(axes, servers, floors)
    axes.set(ylabel=f"{'' if has_public else 'private '}network per request [KiB]")


def _network_per_request(samples: Sequence[LoadSample], mode: Mode, server: int, network: str) -> float:
    name = "service" if mode == "alone" else f"manager {server}"

    def used(sample: LoadSample) -> float:
        counts = sample.public_bytes if network == "public" else sample.private_bytes
        return (counts or {}).get(name, 0) / KIB

    return mean_per_request([sample for sample in samples if sample.mode == mode], used)


def _server_labels(axes: Axes, servers: Sequence[tuple[Mode, int]], tops: Sequence[float]) -> None:
    labels = [mode if mode == "alone" else f"{NAMES[mode]} {server}" for mode, server in servers]
    axes.set_xticks(range(len(servers)), labels, rotation=45, ha="right")
    # Set the limit explicitly: matplotlib adds no margin above a bar whose top segment has zero height.
    axes.set_ylim(0, 1.05 * max(tops, default=0.0) or 1.0)
    axes.grid(visible=False, axis="x")


def draw_cell(footprints: tuple[Mode, Mapping[Mode, Sequence[Figure | None]]], file: Path) -> None:
    """Plot the whole cell's use per request, relative to the baseline. Source: SPARE §4.11.4, figure 4.21."""
    base, rows = footprints
    with panels(file, 1, 6.8) as (axes,):
        for number, (mode, found) in enumerate(rows.items()):
            shift = (number - (len(rows) - 1) / 2) * 0.8 / len(rows)
            bars = [(place + shift, one.value) for place, one in enumerate(found) if one and one.value is not None]
            axes.bar(
                [x for x, _ in bars], [y for _, y in bars], 0.76 / len(rows), color=COLORS[mode], label=NAMES[mode]
            )
            for x, y in bars:
                axes.annotate(f"{y:.2f}", (x, y), (0, 2), textcoords="offset points", ha="center", fontsize=7)
        axes.axhline(1, color="0.4", lw=0.7)
        axes.set_xticks(range(len(FOOTPRINTS)), [label for label, _ in FOOTPRINTS])
        axes.set(ylabel=f"per request, relative to {NAMES[base]}")
        axes.grid(visible=False, axis="x")
        axes.legend(ncols=3, loc="lower right", bbox_to_anchor=(1, 1))
