"""Checks a file store by comparing each file on disk with its shadow copy.

This covers every byte of an SQLite database. `PRAGMA integrity_check` would add nothing but a false alarm on all
replicas whenever a client uploads a broken database.
"""

import os
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path

from exec_wrapper.scrub.disk import CHUNK_BYTES, read_disk
from exec_wrapper.scrub.steps import Check, Damage, Uncovered, lasting
from exec_wrapper.stores.files.edits import FILE, display
from exec_wrapper.stores.files.mappings import mapped_paths, process_ids
from exec_wrapper.stores.files.shadow import Shadow
from exec_wrapper.stores.files.sqlite_logs import is_database
from exec_wrapper.stores.files.tree import INDEX_SUFFIX, FileTree

_UNSEEN = "writes to %s are not replicated, because they use a mapping or io_submit in a way that the shim does not see"
_ASYNCHRONOUS_IO = "/[aio] (deleted)"


def check_files(tree: FileTree, shadow: Shadow, is_uncaptured: Callable[[bytes], bool]) -> Check:
    """Compare all files. `is_uncaptured` tells which were written since the last capture; those may differ."""

    def find_fault(path: bytes, offset: int) -> object:
        if shadow.entry(path).kind != FILE:
            return None
        live, copy = (read_disk(file, offset, CHUNK_BYTES) for file in (tree.absolute(path), shadow.copy_of(path)))
        if live == copy or is_uncaptured(path):
            return None
        if not _may_have_unseen_writes(tree.absolute(path)):
            return live, copy
        # SQLite rebuilds the index of its log, so no write to that can be lost.
        return None if path.endswith(INDEX_SUFFIX) and is_database(tree, path[: -len(INDEX_SUFFIX)]) else _UNSEEN

    paths = [b""]
    while paths:
        path = paths.pop()
        paths += shadow.children(path)
        size, name = shadow.entry(path).size, display(tree.absolute(path))
        for offset in range(0, size + 1, CHUNK_BYTES):
            fault = yield from lasting(partial(find_fault, path, offset))
            if fault is _UNSEEN:  # This is no damage: a repair would delete a copy of these writes.
                yield Uncovered(_UNSEEN % name, is_failure=True)
                break
            if fault is not None:
                raise Damage(f"{name} differs from its shadow copy after byte {offset}")
            yield 2 * min(CHUNK_BYTES, size - offset)


def _may_have_unseen_writes(path: bytes) -> bool:
    """Whether a process has mapped the file, or has it open and uses io_submit(2). Neither causes an event."""
    real = os.fsdecode(os.path.realpath(path))
    for process in process_ids():
        mapped = mapped_paths(process).values()
        with suppress(FileNotFoundError, ProcessLookupError, PermissionError):
            links = Path(f"/proc/{process}/fd").iterdir() if _ASYNCHRONOUS_IO in mapped else ()
            if real in mapped or any(os.path.realpath(link) == real for link in links):
                return True
    return False
