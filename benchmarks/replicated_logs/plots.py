"""The plots of the report, with one column per payload size. They stay readable when printed in black and white."""

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

lazy from matplotlib.ticker import LogLocator, NullLocator, StrMethodFormatter

from benchmarks.harness.report import PRINT_DOTS_PER_INCH, pyplot, save_figure

STYLES: Mapping[str, Mapping[str, Any]] = {
    "spare": {"label": "SPARE", "color": "#1f4e9c", "marker": "o", "linestyle": "-"},
    "cell": {"label": "SPARE, whole cell", "color": "#1f4e9c", "marker": "D", "linestyle": "-"},
    "etcd": {"label": "etcd", "color": "#c0392b", "marker": "s", "linestyle": "--"},
    "pysyncobj": {"label": "PySyncObj", "color": "#555555", "marker": "^", "linestyle": ":"},
}
ROWS = (("throughput_rps", "throughput (requests/s)"), ("p50_ms", "median latency (ms)"))
MARGIN = 1.6
"""The factor by which the axes extend beyond the data."""
TITLES = {"sync": "synced before acknowledgement", "none": "not synced"}
PAPER: Any = {
    "font.family": "serif",
    "font.size": 8,
    "axes.spines.top": False,
    "axes.spines.right": False,
    "axes.grid": True,
    "grid.alpha": 0.3,
    "grid.linewidth": 0.4,
    "axes.linewidth": 0.6,
    "lines.linewidth": 1.0,
    "lines.markersize": 3.5,
    "pdf.fonttype": 42,
}


def plot_report(document: Mapping[str, Any], directory: Path) -> list[Path]:
    """Write `agreement-DURABILITY.pdf` and `.png` for every durability measured; return the files."""
    files = []
    with pyplot().rc_context(PAPER):
        for durability, title in TITLES.items():
            rows = [row for row in document["systems"] if row["durability"] == durability]
            if rows:
                files += _plot(rows, title, directory / f"agreement-{durability}")
    return files


def _plot(rows: Sequence[Mapping[str, Any]], title: str, stem: Path) -> list[Path]:
    sizes = sorted({row["payload_bytes"] for row in rows})
    figure, panels = pyplot().subplots(
        len(ROWS), len(sizes), figsize=(1.2 + 2.0 * len(sizes), 3.6), sharex=True, sharey="row", squeeze=False,
        layout="constrained",
    )  # fmt: skip
    for line, (figure_name, label) in enumerate(ROWS):
        # Set the limits explicitly: for a single value, matplotlib sometimes chooses a range of zero height.
        bottom, top = min(row[figure_name]["low"] for row in rows), max(row[figure_name]["high"] for row in rows)
        panels[line][0].set(yscale="log", ylim=(bottom / MARGIN, top * MARGIN))
        for axes, size in zip(panels[line], sizes, strict=True):
            _draw(axes, [row for row in rows if row["payload_bytes"] == size], figure_name)
            if line == 0:
                axes.set_title(_size_text(size), fontsize=8)
            if line == len(ROWS) - 1:
                axes.set_xlabel("requests in flight")
        panels[line][0].set_ylabel(label)
    figure.suptitle(title, fontsize=8, fontstyle="italic")
    handles, labels = panels[0][0].get_legend_handles_labels()
    figure.legend(handles, labels, loc="outside lower center", ncols=len(labels), frameon=False)
    files = [stem.with_suffix(suffix) for suffix in (".pdf", ".png")]
    save_figure(figure, *files, dots_per_inch=PRINT_DOTS_PER_INCH)
    return files


def _draw(axes: Any, rows: Sequence[Mapping[str, Any]], name: str) -> None:
    ticks = sorted({row["outstanding"] for row in rows})
    axes.set(xscale="log", xlim=(ticks[0] / MARGIN, ticks[-1] * MARGIN))
    for system, style in STYLES.items():
        taken = sorted((row for row in rows if row["system"] == system), key=lambda row: row["outstanding"])
        if not taken:
            continue
        medians = [row[name]["median"] for row in taken]
        below = [row[name]["median"] - row[name]["low"] for row in taken]
        above = [row[name]["high"] - row[name]["median"] for row in taken]
        axes.errorbar([row["outstanding"] for row in taken], medians, yerr=[below, above], capsize=2, **style)
    axes.set_xticks(ticks, labels=[str(tick) for tick in ticks])
    axes.yaxis.set_major_locator(LogLocator(subs=(1, 2, 5)))
    axes.yaxis.set_major_formatter(StrMethodFormatter("{x:,g}"))
    for axis in (axes.xaxis, axes.yaxis):
        axis.set_minor_locator(NullLocator())


def _size_text(count: int) -> str:
    return f"{count // 1024} KiB" if count >= 1024 and count % 1024 == 0 else f"{count} B"
