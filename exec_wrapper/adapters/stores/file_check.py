"""Checks a file store by comparing each file on disk with its shadow copy.

This covers every byte of an SQLite database. `PRAGMA integrity_check` would add nothing but a false alarm on all
replicas whenever a client uploads a broken database.
"""

import os
import re
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Callable

from exec_wrapper.adapters.stores.file_edits import FILE, display
from exec_wrapper.adapters.stores.file_shadow import Shadow
from exec_wrapper.adapters.stores.file_tree import FileTree
from exec_wrapper.scrub.disk import CHUNK_BYTES, read_disk
from exec_wrapper.scrub.steps import Check, confirm


def check_files(tree: FileTree, shadow: Shadow, is_uncaptured: Callable[[bytes], bool]) -> Check:
    """`is_uncaptured` says whether the service has written to a path since the last capture. That is no damage."""

    def find_fault(path: bytes, offset: int) -> object:
        if shadow.entry(path).kind != FILE:
            return None
        live, copy = (read_disk(file, offset, CHUNK_BYTES) for file in (tree.absolute(path), shadow.copy_of(path)))
        return None if live == copy or is_uncaptured(path) or _is_mapped(tree.absolute(path)) else (live, copy)

    paths = [b""]
    while paths:
        path = paths.pop()
        paths += shadow.children(path)
        size = shadow.entry(path).size
        for offset in range(0, size + 1, CHUNK_BYTES):
            message = "%s differs from its shadow copy after byte %d" % (display(tree.absolute(path)), offset)
            yield from confirm(partial(find_fault, path, offset), message)
            yield 2 * min(CHUNK_BYTES, size - offset)


def _is_mapped(path: bytes) -> bool:
    """Whether a process shares the file's memory. Its writes are captured only when it closes the file."""
    mapping = re.compile(rb"^\S+ .w.s .* %s$" % re.escape(os.path.realpath(path)), re.MULTILINE)
    for process in filter(str.isdigit, os.listdir("/proc")):
        with suppress(FileNotFoundError, ProcessLookupError, PermissionError):
            if mapping.search(Path("/proc", process, "maps").read_bytes()):
                return True
    return False
