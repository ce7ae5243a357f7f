"""Fails a request that leaves data outside the stores, where no other replica has it and a recovery loses it.

The shim and the supervisor refuse a change to an older file there, and list the new ones; see agreed/unreplicated.c.
The request fails even if the service has ignored that error. What a start writes, the next start writes again.
"""

import os
import stat
from collections.abc import Iterator
from contextlib import contextmanager, suppress

from exec_wrapper.adapters.container.tree import Tree
from exec_wrapper.adapters.errors import UnreplicatedWrite, UnseenMapping, WorkerCrashed
from exec_wrapper.adapters.shim import Shim
from exec_wrapper.protocol.description import Description
from exec_wrapper.protocol.image_interface import GUARD_VARIABLE, OUTSIDE_DOMAIN_VARIABLE
from exec_wrapper.stores.files.mappings import mapped_paths, process_ids
from exec_wrapper.stores.files.selection import selections

_LOCK_BYTES_MAX = 16
"""Enough for a process id."""


class UnreplicatedFiles:
    """Guards the files outside the stores for one lane."""

    def __init__(self, description: Description, shim: Shim) -> None:
        container = description.container
        self._shim, self._stores = shim, selections(description)
        self._tree = Tree(container.root) if container else None
        self._is_on = OUTSIDE_DOMAIN_VARIABLE not in os.environ or GUARD_VARIABLE in os.environ
        """It is off in most instances of a rehearsal, which watches these writes and names them all."""
        own = [directory.path for process in description.processes for directory in process.directories]
        shim.exclude_paths(map(self._real_path, container.excluded if container else description.excluded_paths + own))

    def _real_path(self, path: str) -> str:
        return self._tree.inner(self._tree.resolve(path)) if self._tree else os.path.realpath(path)

    @contextmanager
    def guarded(self, is_needed: bool = True) -> Iterator[None]:
        """Guard the requests that are open during the block. However that ends, remove the data that they have left.

        Raises:
            UnreplicatedWrite: they have left some, tried to change an older file, or could through a mapping.
            UnseenMapping: they have tried to make a shared mapping writable.
        """
        if is_needed:
            self.begin_guard()
        try:
            yield
        finally:
            error, _ = self.take_error()
            self._shim.guard_files(False)
            self._shim.mark_started(False)
        if error:
            raise error

    def begin_guard(self) -> None:
        """Guard the rest of the present block of `guarded`. Raises `UnreplicatedWrite` for a lasting mapping."""
        self._shim.mark_started(True)
        if self._is_on:
            self._refuse_lasting_mappings()
            self._shim.guard_files(True)

    def take_error(self) -> tuple[WorkerCrashed | None, list[str]]:
        """Remove the data that was left since the last call. Return what `guarded` would raise, and those paths."""
        report = self._shim.take_file_report()
        removed = [path for path in report.new_paths if self._remove_data(path)]
        if report.is_mapping_refused:
            text = f"it has used mprotect to make a shared mapping of {report.refused_path} writable"
            return UnseenMapping(text), removed
        path = report.refused_path or next(iter(removed), "")
        return UnreplicatedWrite(path) if path else None, removed

    def _refuse_lasting_mappings(self) -> None:
        """Refuse to serve while a mapping from the start lasts, since nothing would show a write through it."""
        if not (paths := self._shim.mapped_paths()):
            return
        mapped = {path for process_id in process_ids() for path in mapped_paths(process_id).values()}
        for path in paths:
            if path in mapped or (self._tree and self._tree.root + path in mapped):
                raise UnreplicatedWrite(path)
        self._shim.forget_mapped_paths()

    def _remove_data(self, path: str) -> bool:
        """Remove a new file unless it is a lock, and return whether it was there. The service has supplied the path."""
        with suppress(FileNotFoundError, NotADirectoryError):
            directory = self._real_path(os.path.dirname(path))
            real = os.path.join((self._tree.root if self._tree else "") + directory, os.path.basename(path))
            status = os.lstat(real)
            is_lock = path.endswith((".lock", ".pid")) and status.st_size <= _LOCK_BYTES_MAX
            if not (is_lock or stat.S_ISDIR(status.st_mode) or any(store.holds(real) for store in self._stores)):
                (self._tree.remove if self._tree else os.unlink)(path)
                return True
        return False
