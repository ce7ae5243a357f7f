"""Samples the disk space that one server of a cell of child processes uses, including files without a name."""

import os
import re
import stat
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from benchmarks.harness.usage import family_of, look_at_processes

_DOMAIN = re.compile(rb"s\d+\.g\d+")


class File(NamedTuple):
    """A file, and the space that it takes."""

    path: str
    size_bytes: int


def named_files(top: Path) -> Iterator[File]:
    """Yield the files and directories below `top`. A file with several names counts once."""
    seen, waiting = set[int](), [str(top)]
    while waiting:
        with suppress(FileNotFoundError, NotADirectoryError), os.scandir(waiting.pop()) as entries:
            for entry in entries:
                with suppress(FileNotFoundError):
                    found = entry.stat(follow_symlinks=False)
                    if stat.S_ISDIR(found.st_mode):
                        waiting.append(entry.path)
                    if found.st_ino not in seen:
                        seen.add(found.st_ino)
                        yield File(entry.path, 512 * found.st_blocks)


def unnamed_files(manager: int) -> dict[str, list[File]]:
    """Return the open files without a name, by domain. Those of the process `manager` itself have the empty key."""
    processes = look_at_processes()
    found = {"": _open_files({manager})}
    for child in (process.pid for process in processes.values() if process.parent == manager):
        with suppress(OSError):  # It has exited.
            if domain := _DOMAIN.search(Path(f"/proc/{child}/cmdline").read_bytes()):
                found[domain[0].decode()] = _open_files(family_of(child, processes))
    return found


def _open_files(pids: set[int]) -> list[File]:
    files = {}
    for pid in pids:
        with suppress(OSError):
            for descriptor in Path(f"/proc/{pid}/fd").iterdir():
                with suppress(OSError):
                    if not (found := descriptor.stat()).st_nlink:
                        files[found.st_dev, found.st_ino] = File(os.readlink(descriptor), 512 * found.st_blocks)
    return list(files.values())
