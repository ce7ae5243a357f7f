"""The plot of cost growth, with formulas as lines and measurements as points. Needs the extra `bench`."""

from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

from benchmarks.evaluation.growth_figures import (
    GrowthPoint,
    StatePoint,
    cpu_constants,
    growth_points,
    state_constants,
    state_points,
    value_of,
)
from benchmarks.harness.report import PRINT_DOTS_PER_INCH, pyplot, save_figure

Axes = Any
KIB = 1 << 10
MIB = 1 << 20
COMPUTED, FITTED, MEASURED = "#cc6677", "#4477aa", "#117733"
STYLES: Mapping[str, Mapping[str, Any]] = {
    "computed": {"color": COMPUTED, "lw": 1.2, "label": "formula, computed"},
    "bound": {"color": COMPUTED, "lw": 1.2, "ls": "--", "label": "formula, upper bound"},
    "fitted": {"color": FITTED, "lw": 1.2, "label": "formula, constants fitted"},
}
POINTS = {"color": MEASURED, "marker": "o", "ms": 4, "ls": "", "label": "measured"}
HEADROOM = 1.05
"""Extends the y axis, so that its upper edge does not clip the points of a constant cost."""
LOG = {"log": {"xscale": "log"}, "both": {"xscale": "log", "yscale": "log"}, "": {}}


def draw_growth(samples: Mapping[str, Any], file: Path) -> None:
    """Write the plot. Each row is a kind of cost, and each column is the parameter that varies."""
    points, states = growth_points(samples), state_points(samples)
    figure, panels = pyplot().subplots(4, 4, figsize=(14, 11.5), layout="constrained")
    for column, (title, scale, chosen, place) in enumerate(_series(points)):
        _draw_requests([row[column] for row in panels], title, scale, chosen, place, cpu_constants(points))
    _draw_states([row[3] for row in panels], states)
    shown: dict[str, Any] = {}
    for axes in panels.flat:
        handles, labels = axes.get_legend_handles_labels()
        shown |= dict(zip(labels, handles, strict=True))
    figure.legend(shown.values(), shown.keys(), loc="outside lower center", ncols=len(shown))
    save_figure(figure, file, dots_per_inch=PRINT_DOTS_PER_INCH)


Series = tuple[str, str, Sequence[GrowthPoint], Callable[[GrowthPoint], float]]


def _series(points: Sequence[GrowthPoint]) -> list[Series]:
    """Return, for each column, its title, its scale, its points, and a function that gives a point's x value."""
    first = min((point.f for point in points), default=1)
    shared = {point.payload_bytes for point in points if point.f != first}
    plain = [point for point in points if not point.update_bytes]
    by_f = [point for point in plain if not shared or point.payload_bytes in shared]
    by_size = [point for point in plain if point.f == first]
    by_update = [point for point in points if point.update_bytes]
    size = f"{min(shared, default=0)} B"
    return [
        (f"faults tolerated, f (requests and replies of {size})", "", by_f, lambda point: point.f),
        (f"bytes of a request and of its reply (f = {first})", "both", by_size, lambda point: point.payload_bytes),
        (f"bytes of an update (f = {first})", "log", by_update, lambda point: point.update_bytes),
    ]


def _draw_requests(
    panels: Sequence[Axes],
    title: str,
    scale: str,
    points: Sequence[GrowthPoint],
    place: Callable[[GrowthPoint], float],
    constants: Sequence[float],
) -> None:
    rows: tuple[tuple[str, str, Callable[[GrowthPoint], float], Callable[[GrowthPoint], float]], ...] = (
        (
            "CPU of managers per request [µs]",
            "fitted",
            lambda point: point.cpu_us,
            lambda point: value_of(constants, point.cpu_terms) if constants else point.cpu_us,
        ),
        ("private network per request [B]", "computed", lambda p: p.network, lambda p: p.network_computed),
        ("log per request, all servers [B]", "computed", lambda p: p.log, lambda p: p.log_computed),
        ("syncs per request, all servers", "bound", lambda p: p.syncs, lambda p: p.syncs_bound),
    )
    if not points:
        for axes in panels:
            axes.set_axis_off()
        return
    x = [place(point) for point in points]
    for axes, (label, kind, measured, formula) in zip(panels, rows, strict=True):
        axes.plot(x, [formula(point) for point in points], **STYLES[kind])
        axes.plot(x, [measured(point) for point in points], **POINTS)
        # Byte counts grow by orders of magnitude with the request size, so only they get a logarithmic y axis.
        axes.set(ylabel=label, **LOG["log" if scale == "both" and kind != "computed" else scale])
        if axes.get_yscale() == "linear":
            axes.set(ylim=(0, HEADROOM * axes.get_ylim()[1]))
    if not scale:
        for axes in panels:
            axes.set_xticks(sorted(set(x)))
    panels[-1].set(xlabel=title)


def _draw_states(panels: Sequence[Axes], states: Sequence[StatePoint]) -> None:
    rows: tuple[tuple[str, str, Callable[[StatePoint], float]], ...] = (
        ("CPU of managers in a recovery [s]", "fitted", lambda point: point.cpu_s),
        ("private network per recovery [KiB]", "bound", lambda point: point.network / KIB),
        ("duration of a recovery [s]", "fitted", lambda point: point.duration_s),
    )
    x = [point.state_bytes / MIB for point in states]
    for axes, (label, kind, measure) in zip(panels, rows, strict=False):
        if kind == "bound":
            formula = [point.network_bound / KIB for point in states]
        else:
            constants = state_constants(states, measure)
            formula = [value_of(constants, point.terms) for point in states] if constants else []
        if formula:
            axes.plot(x, formula, **STYLES[kind])
        axes.plot(x, [measure(point) for point in states], **POINTS)
        axes.set(ylabel=label, ylim=(0, None))
    panels[len(rows) - 1].set(xlabel="state size [MiB] (lightweight recovery)")
    panels[-1].set_axis_off()
