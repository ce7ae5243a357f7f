"""The output of every benchmark: progress lines, JSON reports, and plots.

matplotlib is optional. Only `pyplot` imports it, so a benchmark without it still writes its report.
"""

import json
import sys
from collections.abc import Callable
from dataclasses import asdict
from importlib.util import find_spec
from pathlib import Path
from typing import Any

lazy import matplotlib.pyplot

from replica_manager.system.release import install_command

Report = Callable[[str], None]
"""Receives progress lines."""

DOTS_PER_INCH = 120
PRINT_DOTS_PER_INCH = 200
"""For small plots that are laid out like the figures of a paper."""
PLOT_HINT = install_command("bench")


class PlotUnavailable(Exception):
    """Raised when the operator asks for a plot and matplotlib is not installed."""

    hint = PLOT_HINT


def print_line(line: str) -> None:
    """Write a line to standard output without buffering."""
    sys.stdout.write(line + "\n")
    sys.stdout.flush()


def log_line(line: str) -> None:
    """Write a line to standard error, for a program whose standard output is its result."""
    sys.stderr.write(line + "\n")


def json_text(document: Any) -> str:
    """Return `document` as indented JSON; values that JSON lacks, such as paths, become strings."""
    return json.dumps(document, indent=2, default=str) + "\n"


def plain_settings(settings: Any) -> dict[str, Any]:
    """Return the fields of a dataclass for a report, with paths as strings."""
    return {name: str(value) if isinstance(value, Path) else value for name, value in asdict(settings).items()}


def write_report(directory: Path, document: Any, name: str = "report.json") -> None:
    """Write `document` as JSON. The file is replaced atomically, so an interruption keeps the previous report."""
    temporary = (directory / name).with_suffix(".tmp")
    temporary.write_text(json_text(document))
    temporary.replace(directory / name)


def can_plot(report: Report | None = None) -> bool:
    """Return whether matplotlib is installed; if it is not, tell `report` how to get it."""
    is_installed = find_spec("matplotlib") is not None
    if not is_installed and report is not None:
        report(f"no plots: matplotlib is not installed ({PLOT_HINT})")
    return is_installed


def pyplot() -> Any:
    """Return `matplotlib.pyplot`, set up to draw without a display.

    Raises:
        PlotUnavailable: matplotlib is not installed.
    """
    if not can_plot():
        raise PlotUnavailable("the plot needs matplotlib")
    matplotlib.use("Agg")
    return matplotlib.pyplot


def save_figure(figure: Any, *files: Path, dots_per_inch: int = DOTS_PER_INCH) -> None:
    """Write a figure to each file, in the format of its suffix, and release the figure."""
    for file in files:
        figure.savefig(file, dpi=dots_per_inch)
    pyplot().close(figure)
