"""Plots that correspond to the figures in the thesis. Needs the extra `bench` (matplotlib)."""

from collections.abc import Callable, Mapping, Sequence
from itertools import pairwise
from pathlib import Path
from typing import Any

from benchmarks.evaluation.figures import load_samples
from benchmarks.evaluation.footprint_plot import ROLE_COLORS, draw_cell, draw_servers, relative_footprints
from benchmarks.evaluation.growth_figures import growth_points, state_points
from benchmarks.evaluation.growth_plot import draw_growth
from benchmarks.evaluation.load_figures import private_bytes, scaling_samples
from benchmarks.evaluation.matrix import reference_key
from benchmarks.evaluation.panels import COLORS, KIB, MARKERS, NAMES, Axes, modes_in, panels
from benchmarks.evaluation.part_figures import fault_document, recovery_loads
from benchmarks.evaluation.profile import Profile
from benchmarks.evaluation.samples import LoadSample
from benchmarks.faults import plots as fault_plots
from benchmarks.harness.report import pyplot
from benchmarks.harness.statistics import median_interval
from benchmarks.recovery import plots as recovery_plots

PLOT_NAMES = (
    "throughput-clients", "update-cost", "cpu-time", "footprint-servers", "footprint-cell", "scaling", "growth",
    "latency", "throughput", "recoveries", "recovery", "saturated",
)  # fmt: skip
"""All plots that `plot_all` can write, including those that it delegates to other benchmarks."""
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
    updates = [sample for key, sample in samples.items() if key.startswith("updates/")]
    drawn: tuple[tuple[str, Any, Callable[[Any, Path], None]], ...] = (
        ("throughput-clients", loads, _throughput),
        ("update-cost", updates, _update_cost),
        ("cpu-time", timeline, _cpu_time),
        ("footprint-servers", loads, draw_servers),
        ("footprint-cell", relative_footprints(loads), draw_cell),
        ("scaling", scaling_samples(samples), _scaling),
        ("growth", growth_points(samples) or state_points(samples), lambda _, file: draw_growth(samples, file)),
    )
    files = []
    with pyplot().rc_context(STYLE):
        for name, found, draw in drawn:
            if found:
                draw(found, directory / f"{name}.png")
                files.append(directory / f"{name}.png")
        return files + _of_other_benchmarks(samples, directory)


def _of_other_benchmarks(samples: Mapping[str, Any], directory: Path) -> list[Path]:
    files = fault_plots.plot_report(fault_document(samples), directory)
    for load in recovery_loads(samples)[:1]:
        files += recovery_plots.plot_report({"load": load}, directory)
    return files


def _errors(axes: Axes, x: Sequence[float], groups: Sequence[Sequence[float]], **style: Any) -> None:
    """Draw the median of each group, with its confidence interval as an error bar."""
    rows = [median_interval(group) for group in groups]
    below, above = ([row.value - row.low for row in rows], [row.high - row.value for row in rows])
    axes.errorbar(x, [row.value for row in rows], yerr=(below, above), capsize=2, lw=1.2, ms=4, **style)


# -- throughput ------------------------------------------------------------------------------------------------


def _throughput(samples: Sequence[LoadSample], file: Path) -> None:
    """Plot throughput and latency against the number of clients. Source: SPARE §4.11.2, figure 4.17."""
    paused = [sample for sample in samples if sample.think_time_scale > 0]
    saturated = [sample for sample in samples if sample.think_time_scale == 0]
    with panels(file, 3) as (rate, latency, full):
        for mode in modes_in(samples):
            by_clients: dict[int, list[LoadSample]] = {}
            for sample in paused:
                if sample.mode == mode:
                    by_clients.setdefault(sample.clients, []).append(sample)
            clients = sorted(by_clients)
            style = {"label": NAMES[mode], "color": COLORS[mode], "marker": MARKERS[mode]}
            if clients:
                _errors(rate, clients, [[s.throughput_rps for s in by_clients[n]] for n in clients], **style)
                _errors(latency, clients, [[s.p50_ms for s in by_clients[n]] for n in clients], **style)
        pause_s = 7 * max((sample.think_time_scale for sample in paused), default=0.0)
        for axes, label in ((rate, "throughput [requests/s]"), (latency, "median latency [ms]")):
            axes.set(xlabel=f"clients, mean think time {pause_s:.1f} s", ylabel=label)
            axes.set(xlim=(0, 1.06 * axes.get_xlim()[1]), ylim=(0, 1.06 * axes.get_ylim()[1]))
        if rate.lines:
            rate.legend()
        _mode_bars(full, saturated, lambda sample: sample.throughput_rps)
        most = max((sample.clients for sample in saturated), default=0)
        full.set(ylabel="throughput [requests/s]", xlabel=f"{most} clients without think time")


def _mode_bars(axes: Axes, samples: Sequence[LoadSample], value: Callable[[LoadSample], float]) -> None:
    for number, mode in enumerate(modes_in(samples)):
        row = median_interval([value(sample) for sample in samples if sample.mode == mode])
        error = ([row.value - row.low], [row.high - row.value])
        axes.bar(number, row.value, 0.65, yerr=error, capsize=2, color=COLORS[mode])
    axes.set_xticks(range(len(modes_in(samples))), [NAMES[mode].split()[-1] for mode in modes_in(samples)])
    axes.grid(visible=False, axis="x")


# -- requests and updates --------------------------------------------------------------------------------------


def _update_cost(rounds: Sequence[Mapping[str, float]], file: Path) -> None:
    """Plot the time to execute a request and to apply its update. Source: SPARE §4.11.3, figure 4.18."""
    size = int(rounds[0]["batch"])
    bars = (
        ("request\nexecuted", "request_ms", "#4477aa"),
        ("update applied\nalone", "single_update_ms", "#88ccee"),
        (f"update applied\nin a batch of {size}", "batch_update_ms", "#117733"),
    )
    with panels(file, 1, 4.2) as (axes,):
        for number, (_, key, color) in enumerate(bars):
            row = median_interval([one[key] for one in rounds])
            error = ([row.value - row.low], [row.high - row.value])
            axes.bar(number, row.value, 0.6, yerr=error, capsize=2, color=color)
            axes.annotate(f"{row.value:.3g} ms", (number, row.high), (0, 3), textcoords="offset points", ha="center")
        axes.set_xticks(range(len(bars)), [label for label, _, _ in bars])
        axes.set(ylabel="time per request or update [ms]")
        axes.margins(y=0.15)
        axes.grid(visible=False, axis="x")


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
                axes.stairs([100 * share for _, _, share in rows], edges, label=title, lw=1, color=ROLE_COLORS[role])
                axes.fill_between(
                    edges, [0.0] * len(edges), [100 * share for _, _, share in [*rows, rows[-1]]], step="post",
                    alpha=0.15, color=ROLE_COLORS[role], lw=0,
                )  # fmt: skip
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
            for mode in modes_in(samples):
                points = _by_faults([sample for sample in samples if sample.mode == mode], value)
                if points:
                    style = {"label": NAMES[mode], "color": COLORS[mode], "marker": MARKERS[mode]}
                    _errors(axes, list(points), list(points.values()), **style)
            axes.set(xlabel="faults tolerated, f", ylabel=title, ylim=(0, None))
            axes.set_xticks(sorted({sample.f for sample in samples}))
        row[0].legend()


def _by_faults(samples: Sequence[LoadSample], value: Callable[[LoadSample], float | None]) -> dict[int, list[float]]:
    found: dict[int, list[float]] = {}
    for sample in samples:
        one = value(sample)
        if one is not None:
            found.setdefault(sample.f, []).append(one)
    return dict(sorted(found.items()))


def _divided(value: float | None, by: float) -> float | None:
    return None if value is None or not by else value / by
