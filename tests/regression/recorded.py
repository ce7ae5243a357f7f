"""The file with the recorded figures."""

import json
import sys
from collections.abc import Mapping
from pathlib import Path

FILE = Path(__file__).with_name("recorded.json")
PYTHON = f"{sys.version_info.major}.{sys.version_info.minor}"
OF_THE_INTERPRETER = ("calls", "retained")
"""Families whose figures another version of Python changes."""


def read(file: Path = FILE) -> dict[str, float]:
    """Return the recorded figures.

    Raises:
        RuntimeError: they were recorded with another Python, so that they cannot be compared.
    """
    document = json.loads(file.read_text())
    if document["python"] != PYTHON:
        raise RuntimeError(f"{file} was recorded with Python {document['python']}, this is {PYTHON}: record it again")
    figures: dict[str, float] = document["figures"]
    return figures


def names() -> list[str]:
    """Return what is recorded, which is the same with every Python."""
    return list(json.loads(FILE.read_text())["figures"])


def write(figures: Mapping[str, float], file: Path = FILE) -> None:
    """Replace the record."""
    ordered = {name: figures[name] for name in sorted(figures)}
    file.write_text(json.dumps({"python": PYTHON, "figures": ordered}, indent=2) + "\n")
