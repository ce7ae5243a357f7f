"""Plots the throughput of a chaos run over time and marks the faults. Needs the extra `bench` (matplotlib)."""

import itertools
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

from benchmarks.harness.report import pyplot, save_figure


def draw(document: Mapping[str, Any], path: Path) -> None:
    """Plot the report `document` to the PNG file `path`.

    Raises:
        PlotUnavailable: matplotlib is not installed.
        OSError: the file cannot be written.
    """
    figure, axes = pyplot().subplots(figsize=(12, 5), layout="constrained")
    axes.step(range(len(document["throughput_rps"])), document["throughput_rps"], where="post", linewidth=0.8)
    top = max(document["throughput_rps"], default=1) or 1
    for fault in document["faults"]:
        restored_s = fault["redundancy_restored_s"]
        axes.axvline(fault["at_s"], color="tab:red", linewidth=0.8)
        if restored_s is not None:
            axes.axvspan(fault["at_s"], fault["at_s"] + restored_s, color="tab:red", alpha=0.08, linewidth=0)
    for at_s, label in _labels(document["faults"]):
        axes.text(at_s, top, f" {label}", rotation=90, va="top", fontsize=7)
    axes.set(xlabel="seconds", ylabel="replies per second", ylim=(0, top * 1.05))
    axes.set_title(f"{document['schedule']}: faults (lines) and the time until full redundancy (bands)")
    save_figure(figure, path)


def _labels(faults: Sequence[Mapping[str, Any]]) -> Iterator[tuple[float, str]]:
    """Yield one label per step, because the labels of simultaneous faults would overlap."""
    for _, group in itertools.groupby(faults, key=lambda fault: fault["step"]):
        together = list(group)
        yield together[0]["at_s"], " + ".join(f"{fault['kind']} {fault['target']}" for fault in together)
