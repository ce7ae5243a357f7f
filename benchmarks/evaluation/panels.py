"""The names, colors and layout that the evaluation's plots share. Needs the extra `bench` (matplotlib)."""

from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from benchmarks.evaluation.profile import MODES, Mode
from benchmarks.evaluation.samples import LoadSample
from benchmarks.harness.report import PRINT_DOTS_PER_INCH, pyplot, save_figure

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
