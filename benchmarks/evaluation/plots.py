"""Plots that correspond to the figures in the thesis. Needs the extra `bench` (matplotlib)."""

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from itertools import pairwise
from pathlib import Path
from typing import Any

from benchmarks.evaluation.figures import load_samples
from benchmarks.evaluation.load_figures import (
    CPU,
    DOMAIN_WRITES,
    MEMORY,
    NETWORKS,
    PRIVATE_NETWORK,
    PUBLIC_NETWORK,
    Resource,
    compared,
    private_bytes,
    scaling_samples,
)
from benchmarks.evaluation.matrix import reference_key
from benchmarks.evaluation.profile import MODES, Mode, Profile
from benchmarks.evaluation.samples import LoadSample
from benchmarks.evaluation.tables import groups
from benchmarks.harness.figure import Figure
from benchmarks.harness.report import PRINT_DOTS_PER_INCH, pyplot, save_figure
from benchmarks.harness.statistics import median_interval

# -- names, colors and layout ----------------------------------------------------------------------------------

Axes = Any
KIB = 1 << 10
NAMES: Mapping[str, str] = {"alone": "service alone", "crash": "CRASH", "appbft": "APPBFT", "spare": "SPARE"}
COLORS = {"alone": "0.55", "crash": "#4477aa", "appbft": "#cc6677", "spare": "#117733"}
MARKERS = {"alone": "v", "crash": "s", "appbft": "^", "spare": "o"}


@contextmanager
def panels(file: Path, count: int, width: float = 3.4) -> Iterator[Sequence[Axes]]:
    """Yield `count` empty panels in a row, and save them to `file` when the block ends."""
    figure, axes = pyplot().subplots(1, count, figsize=(width * count, 2.9), squeeze=False, layout="constrained")
    yield list(axes[0])
    save_figure(figure, file, dots_per_inch=PRINT_DOTS_PER_INCH)


def modes_in(samples: Sequence[LoadSample]) -> list[Mode]:
    """Return the modes that have samples, in the order used by the thesis."""
    present = {sample.mode for sample in samples}
    return [mode for mode in MODES if mode in present]


# -- all plots -------------------------------------------------------------------------------------------------

PLOT_NAMES = ("throughput-clients", "cpu-time", "footprint-servers", "footprint-cell", "scaling")
STYLE: dict[Any, Any] = {
    "font.family": "serif",
    "font.size": 9,
    "axes.grid": True,
    "axes.axisbelow": True,
    "grid.color": "0.88",
    "axes.spines.top": False,
    "axes.spines.right": False,
    "legend.frameon": False,
}


def remove_plots(directory: Path) -> None:
    """Remove the plots of an earlier run, so that they are not mistaken for results of this one."""
    for name in PLOT_NAMES:
        (directory / f"{name}.png").unlink(missing_ok=True)


def plot_all(profile: Profile, samples: Mapping[str, Any], directory: Path) -> list[Path]:
    """Write a plot for each part that has samples, and return the files."""
    directory.mkdir(parents=True, exist_ok=True)
    every = load_samples(samples)
    keys = {reference_key(profile, mode).key for mode in profile.modes}
    loads = [sample for sample in every if sample.system in keys and not sample.is_timeline]
    timeline = next((sample for sample in every if sample.is_timeline), None)
    drawn: tuple[tuple[str, Any, Callable[[Any, Path], None]], ...] = (
        ("throughput-clients", loads, _throughput),
        ("cpu-time", timeline, _cpu_time),
        ("footprint-servers", loads, draw_servers),
        ("footprint-cell", relative_footprints(loads), draw_cell),
        ("scaling", scaling_samples(samples), _scaling),
    )
    files = []
    with pyplot().rc_context(STYLE):
        for name, found, draw in drawn:
            if found:
                draw(found, directory / f"{name}.png")
                files.append(directory / f"{name}.png")
    return files


def _mode_lines(
    axes: Axes,
    samples: Sequence[LoadSample],
    place: Callable[[LoadSample], int],
    value: Callable[[LoadSample], float | None],
) -> None:
    """Draw a line per mode through the median at each place, with its confidence interval as an error bar."""
    for mode in modes_in(samples):
        measured = [(place(s), y) for s in samples if s.mode == mode and (y := value(s)) is not None]
        if x := sorted({at for at, _ in measured}):
            rows = [median_interval([y for at, y in measured if at == here]) for here in x]
            errors = ([row.value - row.low for row in rows], [row.high - row.value for row in rows])
            style = {"label": NAMES[mode], "color": COLORS[mode], "marker": MARKERS[mode]}
            axes.errorbar(x, [row.value for row in rows], yerr=errors, capsize=2, lw=1.2, ms=4, **style)


def _median_bars(axes: Axes, bars: Sequence[tuple[str, Sequence[float], str]], width: float) -> None:
    """Draw the median of each `(label, values, color)` with its confidence interval."""
    rows = [median_interval(values) for _, values, _ in bars]
    for number, (row, (_, _, color)) in enumerate(zip(rows, bars, strict=True)):
        axes.bar(number, row.value, width, yerr=([row.value - row.low], [row.high - row.value]), capsize=2, color=color)
    axes.set_xticks(range(len(bars)), [label for label, _, _ in bars])
    axes.grid(visible=False, axis="x")


# -- throughput ------------------------------------------------------------------------------------------------


def _throughput(samples: Sequence[LoadSample], file: Path) -> None:
    """Plot throughput and latency against the number of clients. Source: SPARE §4.11.2, figure 4.17."""
    paused = [sample for sample in samples if sample.think_time_scale > 0]
    saturated = [sample for sample in samples if sample.think_time_scale == 0]
    with panels(file, 3) as (rate, latency, full):
        _mode_lines(rate, paused, lambda sample: sample.clients, lambda sample: sample.throughput_rps)
        _mode_lines(latency, paused, lambda sample: sample.clients, lambda sample: sample.p50_ms)
        pause_s = 7 * max((sample.think_time_scale for sample in paused), default=0.0)
        for axes, label in ((rate, "throughput [requests/s]"), (latency, "median latency [ms]")):
            axes.set(xlabel=f"clients, mean think time {pause_s:.1f} s", ylabel=label)
            axes.set(xlim=(0, 1.06 * axes.get_xlim()[1]), ylim=(0, 1.06 * axes.get_ylim()[1]))
        if rate.lines:
            rate.legend()
        rates = {mode: [s.throughput_rps for s in saturated if s.mode == mode] for mode in modes_in(saturated)}
        _median_bars(full, [(NAMES[mode].split()[-1], rates[mode], COLORS[mode]) for mode in rates], 0.65)
        most = max((sample.clients for sample in saturated), default=0)
        full.set(ylabel="throughput [requests/s]", xlabel=f"{most} clients without think time")


# -- CPU over time ---------------------------------------------------------------------------------------------


def cpu_shares(sample: LoadSample, role: str) -> list[tuple[float, float, float]]:
    """Return `(start, end, share of one processor)` for each polling interval, summed over a role's components."""
    names = {part.name for part in sample.components if part.role == role}
    rows = [(at_s, sum(cpu for name, cpu in row.items() if name in names)) for at_s, row in sample.series]
    return [
        (begin_s, end_s, (after - before) / (end_s - begin_s))
        for (begin_s, before), (end_s, after) in pairwise(rows)
        if end_s - begin_s > 0.05
    ]


def _cpu_time(sample: LoadSample, file: Path) -> None:
    """Plot the CPU use of each role over time. Source: SPARE §4.11.3, figure 4.19."""
    with panels(file, 1, 6.8) as (axes,):
        for role, title in (("active", "active domains"), ("passive", "passive domains"), ("manager", "managers")):
            rows = cpu_shares(sample, role)
            if rows:
                edges = [begin_s for begin_s, _, _ in rows] + [rows[-1][1]]
                percents, color = [100 * share for _, _, share in rows], ROLE_COLORS[role]
                axes.stairs(percents, edges, label=title, lw=1, color=color)
                axes.fill_between(edges, 0.0, [*percents, percents[-1]], step="post", alpha=0.15, color=color, lw=0)
        axes.set(xlabel="time [s]", ylabel="CPU [% of one processor]", xlim=(0, sample.session_s), ylim=(0, None))
        axes.legend(ncols=3, loc="lower right", bbox_to_anchor=(1, 1))


# -- agreement and voting --------------------------------------------------------------------------------------


def _scaling(samples: Sequence[LoadSample], file: Path) -> None:
    """Plot the cost of agreement and voting against `f`, using a service whose own cost is negligible."""
    values: tuple[tuple[str, Callable[[LoadSample], float | None]], ...] = (
        ("CPU of managers per request [µs]", lambda s: 1e6 * s.cpu_s("manager", "witness") / max(1, s.requests)),
        ("private network per request [KiB]", lambda s: _divided(private_bytes(s), KIB * s.requests)),
        ("throughput [requests/s]", lambda s: s.throughput_rps),
    )
    with panels(file, len(values)) as row:
        for axes, (title, value) in zip(row, values, strict=True):
            _mode_lines(axes, samples, lambda sample: sample.f, value)
            axes.set(xlabel="faults tolerated, f", ylabel=title, ylim=(0, None))
            axes.set_xticks(sorted({sample.f for sample in samples}))
        row[0].legend()


def _divided(value: float | None, by: float) -> float | None:
    return None if value is None or not by else value / by


# -- resources per request -------------------------------------------------------------------------------------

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
            bars = [(place + shift, bar.value) for place, bar in enumerate(found) if bar and bar.value is not None]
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
