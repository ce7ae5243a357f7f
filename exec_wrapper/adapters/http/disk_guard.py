"""Stops a request before it fills a disk, which the journal and the stores need too."""

import os
import pwd
import stat
import time
from collections.abc import Iterable, Iterator
from contextlib import suppress

from exec_wrapper.adapters.errors import DiskFull
from exec_wrapper.protocol.description import Description, live_directories
from exec_wrapper.stores.files.selection import selections

RESERVE_BYTES = 64 << 20
"""A request must leave this much free, or an eighth of a small file system."""
_SMALL_BYTES = 1 << 20
"""A request that takes less is never stopped."""
_COPIES = 3
"""What a request adds to a store is also written to the shadow, the pending changes and the journal."""
_Files = Iterator[tuple[str, os.stat_result]]


class DiskGuard:
    """Watches the free space during one request."""

    def __init__(self, description: Description) -> None:
        self._description = description
        # A disk may have times in whole seconds, and they come from a clock that lags slightly.
        self._start_s = int(time.time() - 0.1)
        places = (description.state_directory, *description.scratch_directories)
        self._free_bytes = dict(_free_bytes(places))

    def check(self) -> None:
        """Raise `DiskFull` if the request has taken too much space."""
        description = self._description
        limit_bytes = description.disk_mib << 20
        for place, (free_bytes, reserve_bytes) in _free_bytes(self._free_bytes):
            taken_bytes = self._free_bytes[place][0] - free_bytes
            if taken_bytes < _SMALL_BYTES:
                continue
            if free_bytes < reserve_bytes:
                raise DiskFull(f"it has taken {taken_bytes >> 20} MiB of the file system of {place}")
            # The disk is tight if it could not take the copies of all that has been added.
            is_tight = place == description.state_directory and free_bytes < reserve_bytes + _COPIES * taken_bytes
            if not is_tight and taken_bytes < limit_bytes:
                continue
            # A container shares the file system of its host, so find out what this request has written.
            stored_bytes = min(_size(self._stored_files()), taken_bytes)
            written_bytes = min(stored_bytes + _size(self._scratch_files()), taken_bytes)
            if written_bytes >= limit_bytes or (is_tight and free_bytes < reserve_bytes + _COPIES * stored_bytes):
                raise DiskFull(f"it has written {written_bytes >> 20} MiB; raise disk_mib if that is intended")

    def delete_scratch_files(self) -> None:
        """Delete the application's scratch files and excluded files that have changed since the request began."""
        kept = {pwd.getpwnam(process.user).pw_uid for process in self._description.processes if process.is_database}
        for path, status in self._scratch_files():
            if status.st_uid not in kept:
                with suppress(FileNotFoundError):
                    os.unlink(path)

    def _stored_files(self) -> _Files:
        files = {spec.name for spec in self._description.stores if spec.kind == "files"}
        live = live_directories(self._description)
        yield from self._changed_files(str(path) for name, path in live.items() if name not in files)
        for store in selections(self._description):
            yield from (found for found in self._changed_files([store.directory]) if store.holds(found[0]))

    def _scratch_files(self) -> _Files:
        stores = selections(self._description)
        scratch = self._changed_files(self._description.scratch_directories)
        yield from (found for found in scratch if not any(store.holds(found[0]) for store in stores))
        for store in (store for store in stores if store.patterns):
            yield from (found for found in self._changed_files([store.directory]) if store.excludes(found[0]))

    def _changed_files(self, directories: Iterable[str]) -> _Files:
        stores = {str(path) for path in live_directories(self._description).values()}
        for top in directories:
            for directory, children, names in os.walk(top):
                children[:] = [name for name in children if os.path.join(directory, name) not in stores]
                for path in (os.path.join(directory, name) for name in names):
                    with suppress(FileNotFoundError):
                        status = os.lstat(path)
                        if stat.S_ISREG(status.st_mode) and status.st_ctime >= self._start_s:
                            yield path, status


def _size(files: _Files) -> int:
    return sum(512 * status.st_blocks for _, status in files)


def _free_bytes(places: Iterable[str]) -> Iterator[tuple[str, tuple[int, int]]]:
    """Yield each place that exists, with its free space and its reserve."""
    for place in places:
        with suppress(FileNotFoundError):
            disk = os.statvfs(place)
            yield place, (disk.f_bavail * disk.f_frsize, min(RESERVE_BYTES, disk.f_blocks * disk.f_frsize // 8))
