"""Lists directory trees completely. `os.walk` and `Path.rglob` skip a directory that they cannot read."""

import os
from collections.abc import Iterator
from pathlib import Path


def raise_unless_gone(error: OSError) -> None:
    """Pass this as `onerror` to `os.walk`. A running service may delete or replace a directory meanwhile."""
    if not isinstance(error, (FileNotFoundError, NotADirectoryError)):
        raise error


def paths_below(top: Path) -> Iterator[Path]:
    """Yield every path below `top`, without following symbolic links. Raises `OSError`."""
    for parent, directories, names in os.walk(top, onerror=raise_unless_gone):
        yield from (Path(parent, name) for name in (*directories, *names))
