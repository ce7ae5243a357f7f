"""The file `agreement.db-tail`, which keeps the serial number of the last write outside SQLite.

SQLite's recovery silently stops at the first bad frame of the write-ahead log, and treats a missing one as empty. Only
a number stored elsewhere can show that the end of the log is lost.

After each commit, the number is stored in a memory-mapped page, without a system call or a sync. It is exact after a
process crash. After a power failure it is only a lower bound, but the flag `is_open` then shows that a write-ahead log
must exist.
"""

import mmap
import os
import struct
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import NamedTuple

from replica_manager.system.durable_files import PRIVATE, sync_directory

_SERIAL = struct.Struct(">qq")
"""The serial number and its complement, so that a damaged file is detected and ignored."""
_WHOLE = struct.Struct(">qq?36s")


class Tail(NamedTuple):
    """The contents of the file."""

    serial: int
    may_lag: bool
    """Whether the log was open when the machine last went down."""


def read_tail(path: Path) -> Tail | None:
    """Return the contents of the file; None if it is missing or damaged."""
    with suppress(FileNotFoundError, struct.error):
        serial, complement, is_open, boot = _WHOLE.unpack(path.read_bytes())
        if serial == ~complement:
            return Tail(serial, is_open and boot != _boot_id())
    return None


def missing_end(tail: Tail | None, serial: int, *, has_wal: bool) -> str:
    """Return the evidence that a log whose last write is `serial` has lost its end; empty if there is none."""
    if tail is not None and serial < tail.serial:
        cause = "its -wal file is damaged or from another copy of the log" if has_wal else "its -wal file is missing"
        return f"it lacks its last {tail.serial - serial} writes ({cause})" if serial else "all of its records are gone"
    if serial and not has_wal and (tail is None or tail.may_lag):
        return "it has no -wal file, and there is no record of a clean shutdown"
    return ""


class TailWriter:
    """Keeps the file up to date. Every method except `note` raises `OSError` if the disk fails."""

    def __init__(self, path: Path, serial: int, *, is_open: bool, is_synced: bool) -> None:
        """Open or create the file. An existing file is overwritten in place, which works on a full disk."""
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
        """Record that write `serial` is committed."""
        _SERIAL.pack_into(self._page, 0, serial, ~serial)

    def write(self, serial: int, *, is_open: bool) -> None:
        """Record `serial`, and whether the log has a write-ahead file from now on."""
        os.pwrite(self._descriptor, _WHOLE.pack(serial, ~serial, is_open, _boot_id()), 0)
        if self._is_synced:
            os.fdatasync(self._descriptor)

    def close(self) -> None:
        """Close the file."""
        self._stack.close()


def _boot_id() -> bytes:
    return Path("/proc/sys/kernel/random/boot_id").read_bytes()[:36]
