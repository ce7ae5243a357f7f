"""Limits and reads the file that receives a domain's console output."""

import contextlib
import os
from pathlib import Path
from typing import Final

CONSOLE_BYTES_MAX: Final = 16 * 1024 * 1024
"""A larger console file is emptied, so that a domain cannot fill the host's disk by flooding its console."""


def cut_console(path: Path) -> None:
    """Empty a console file that exceeds `CONSOLE_BYTES_MAX`. The writer appends, so it continues at offset 0."""
    with contextlib.suppress(FileNotFoundError):
        if path.stat().st_size > CONSOLE_BYTES_MAX:
            os.truncate(path, 0)


def last_words(path: Path) -> str:
    """Return the last line of a console file, without a final full stop, to explain why its domain exited."""
    try:
        lines = path.read_text(errors="replace").strip().splitlines()
    except FileNotFoundError:
        lines = []
    return lines[-1].rstrip(".") if lines else "it printed no output"
