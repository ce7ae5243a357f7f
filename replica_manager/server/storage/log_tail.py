"""The file `agreement.db-tail`: the serial number of the last write, kept outside of SQLite.

SQLite's recovery stops silently at the first bad frame of the write-ahead log, and takes a missing one for empty.  Only
a number from elsewhere shows that the end of the log is gone.

The number is stored into a mapped page after each commit, without a system call or a sync.  It is exact after the end
of a process.  After a power cut it may be lower than the log's, so it is a lower bound, and then the flag `is_open`
shows that a write-ahead log has to be there.
"""

import mmap
import os
import struct
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import NamedTuple

from replica_manager.system.durable_files import PRIVATE, sync_directory

_SERIAL = struct.Struct(">qq")
"""The number and its complement: a damaged file says nothing."""
_WHOLE = struct.Struct(">qq?36s")


class Tail(NamedTuple):
    """What the file says."""

    serial: int
    may_lag: bool
    """Whether the log was open when the machine last went down."""


def read_tail(path: Path) -> Tail | None:
    """Return what the file says; None if it is missing or damaged."""
    with suppress(FileNotFoundError, struct.error):
        serial, complement, is_open, boot = _WHOLE.unpack(path.read_bytes())
        if serial == ~complement:
            return Tail(serial, is_open and boot != _boot_id())
    return None


def missing_end(tail: Tail | None, serial: int, *, has_wal: bool) -> str:
    """Return why a log whose last write is `serial` lacks its end; empty if nothing says so."""
    if tail is not None and serial < tail.serial:
        cause = "its -wal file is damaged or of another time" if has_wal else "its -wal file is missing"
        return f"it lacks its last {tail.serial - serial} writes ({cause})" if serial else "all of its records are gone"
    if serial and not has_wal and (tail is None or tail.may_lag):
        return "it has no -wal file, and nothing says that it was closed in good order"
    return ""


class TailWriter:
    """Keeps the file up to date; every method but `note` raises `OSError` if the disk refuses."""

    def __init__(self, path: Path, serial: int, *, is_open: bool, is_synced: bool) -> None:
        """Open or create the file.  An existing one is overwritten in place, which a full disk allows."""
        self._is_synced = is_synced
        with ExitStack() as stack:
            self._descriptor = os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, PRIVATE)
            stack.callback(os.close, self._descriptor)
            self.write(serial, is_open=is_open)
            os.ftruncate(self._descriptor, _WHOLE.size)
            if is_synced:
                sync_directory(path.parent)
            self._page = stack.enter_context(mmap.mmap(self._descriptor, _WHOLE.size))
            self._stack = stack.pop_all()

    def note(self, serial: int) -> None:
        """The write `serial` is committed."""
        _SERIAL.pack_into(self._page, 0, serial, ~serial)

    def write(self, serial: int, *, is_open: bool) -> None:
        """Say also whether the log has a write-ahead file from now on."""
        os.pwrite(self._descriptor, _WHOLE.pack(serial, ~serial, is_open, _boot_id()), 0)
        if self._is_synced:
            os.fdatasync(self._descriptor)

    def close(self) -> None:
        """Release the file."""
        self._stack.close()


def _boot_id() -> bytes:
    return Path("/proc/sys/kernel/random/boot_id").read_bytes()[:36]
