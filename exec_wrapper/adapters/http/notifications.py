"""Holds the notifications for the daemons, so that they get only those of requests that are kept (Z2).

In PostgreSQL, the backend of a daemon's connection appends them to a file (`shim/preload/listeners.c`). They are
forgotten if their request is undone. Otherwise the daemon's next run writes them to that backend's socket. The events
of inotify wait in the daemon's supervisor instead.

Source: PostgreSQL, "Message Formats", NotificationResponse; pidfd_getfd(2).
"""

import ctypes
import fcntl
import os
import select
import socket
import struct
import time
from collections import Counter
from collections.abc import Collection
from contextlib import suppress
from typing import NamedTuple, Protocol, runtime_checkable

from exec_wrapper.adapters.errors import JobFailed, RequestFailed
from exec_wrapper.adapters.shim import Shim
from exec_wrapper.adapters.supervisor import Supervisor

HELD_BYTES_MAX = 32 << 20
"""For one daemon. Beyond that, it is restarted."""
_BATCH_BYTES = 8192
"""With one more message, this fits into any socket that is writable."""
_HEAD = struct.Struct("=4I")
_UNDECIDED = 2**63 - 1
_SYS_PIDFD_OPEN, _SYS_PIDFD_GETFD = 434, 438
_EPOLL_WAITS = (b"232", b"281")
_PAUSE_S = 0.0001
_libc = ctypes.CDLL(None, use_errno=True)


@runtime_checkable
class NotifyingStore(Protocol):
    """The store of PostgreSQL."""

    kept_sessions: Collection[int]

    def idle_sessions(self) -> dict[int, bool]:
        """Return the id of each connection of the service, oldest first, and whether it is idle."""


class _Held(NamedTuple):
    sequence: int
    """That of its request, or `_UNDECIDED` until that has ended."""
    daemon: int
    backend: int
    descriptor: int
    message: bytes


class HeldNotifications:
    """The notifications that the daemons have not yet got, in the order of their arrival."""

    def __init__(self, shim: Shim, stores: Collection[object], timeout_s: float) -> None:
        """Create the file, if one of the stores is PostgreSQL."""
        path, self._process_of = shim.notifications_path, shim.backend_process
        self._store = next((store for store in stores if isinstance(store, NotifyingStore)), None)
        self._path, self._timeout_s = path, timeout_s
        self.watching: dict[int, Supervisor] = {}
        """The supervisor of each daemon that uses inotify."""
        self._held: list[_Held] = []
        self._overflowed: set[int] = set()
        if self._store is not None:
            path.unlink(missing_ok=True)
            with path.open("xb") as file:
                os.fchmod(file.fileno(), 0o622)

    def keep(self, sequence: int) -> None:
        """A request has ended, and was not undone."""
        for supervisor in self.watching.values():
            with suppress(RequestFailed):  # The daemon's next run reports that.
                supervisor.keep_events(sequence)
        if self._store is not None:
            self._collect()
            self._held = [one._replace(sequence=sequence) if one.sequence == _UNDECIDED else one for one in self._held]

    def forget_from(self, sequence: int = _UNDECIDED) -> None:
        """The requests from this one on are undone; by default, only the one that has not ended."""
        for supervisor in self.watching.values():
            with suppress(RequestFailed):
                supervisor.forget_events_from(sequence)
        if self._store is not None:
            self._collect()
            self._held = [one for one in self._held if one.sequence < sequence]

    def forget_daemon(self, daemon: int) -> None:
        """The life of a daemon has ended."""
        self.watching.pop(daemon, None)
        if self._store is not None:
            self._collect()
            self._held = [one for one in self._held if one.daemon != daemon]
            self._overflowed.discard(daemon)

    def deliver(self, daemon: int) -> bool:
        """Give each idle connection of a daemon some of its notifications. Return whether there were any.

        The daemon and the database must be idle.

        Raises:
            JobFailed: some are lost.
        """
        if self._store is None:
            return False
        self._read_file()
        if daemon in self._overflowed:
            raise JobFailed(f"it has not taken {HELD_BYTES_MAX >> 20} MiB of notifications")
        descriptors = {one.backend: one.descriptor for one in self._held if one.daemon == daemon}
        by_id, has_delivered = self._store.idle_sessions() if descriptors else {}, False
        sessions = {self._process_of(connection_id): is_idle for connection_id, is_idle in by_id.items()}
        if closed := descriptors.keys() - sessions.keys():
            self._held = [one for one in self._held if one.backend not in closed]
        for backend, is_idle in sessions.items():  # epoll reports them in this order, and process ids may wrap around.
            if is_idle and (descriptor := descriptors.get(backend)) is not None:
                with suppress(ProcessLookupError, ConnectionError), borrow_socket(backend, descriptor) as connection:
                    has_delivered |= self._send_batch(backend, connection)
        return has_delivered

    def _send_batch(self, backend: int, connection: socket.socket) -> bool:
        writable = select.poll()
        writable.register(connection, select.POLLOUT)
        if not writable.poll(0):
            return False
        batch, rest = b"", []
        for one in self._held:
            if one.backend == backend and len(batch) < _BATCH_BYTES:
                batch += one.message
            else:
                rest.append(one)
        self._held = rest
        if connection.send(batch, socket.MSG_DONTWAIT | socket.MSG_NOSIGNAL) < len(batch):
            raise JobFailed("its connection has taken only a part of a notification")
        return True

    def _collect(self) -> None:
        """A commit wakes the backends that listen before it ends. So they are done once they wait again."""
        assert self._store is not None
        deadline_s = time.monotonic() + self._timeout_s
        for backend in map(self._process_of, self._store.kept_sessions):
            while _is_working(backend) and time.monotonic() < deadline_s:
                time.sleep(_PAUSE_S)
        self._read_file()

    def _read_file(self) -> None:
        if not (self._path.exists() and self._path.stat().st_size):
            return
        with open(os.open(self._path, os.O_RDWR | os.O_NOFOLLOW), "r+b") as file:
            fcntl.flock(file, fcntl.LOCK_EX)
            while len(head := file.read(_HEAD.size)) == _HEAD.size:
                daemon, backend, descriptor, size = _HEAD.unpack(head)
                if len(body := file.read(size)) == size:
                    message = b"A" + (size + 4).to_bytes(4, "big") + body
                    self._held.append(_Held(_UNDECIDED, daemon, backend, descriptor, message))
            file.truncate(0)
        sizes: Counter[int] = Counter()
        for one in self._held:
            sizes[one.daemon] += len(one.message) + _HEAD.size
        self._overflowed.update(daemon for daemon, size in sizes.items() if size > HELD_BYTES_MAX)
        self._held = [one for one in self._held if one.daemon not in self._overflowed]


def _is_working(backend: int) -> bool:
    with suppress(FileNotFoundError, ProcessLookupError), open(f"/proc/{backend}/syscall", "rb", buffering=0) as file:
        return file.read(16).partition(b" ")[0] not in (*_EPOLL_WAITS, b"-1")
    return False


def borrow_socket(process_id: int, descriptor: int) -> socket.socket:
    """Return a copy of another process's socket."""
    handle = _checked(_libc.syscall(_SYS_PIDFD_OPEN, process_id, 0))
    try:
        return socket.socket(fileno=_checked(_libc.syscall(_SYS_PIDFD_GETFD, handle, descriptor, 0)))
    finally:
        os.close(handle)


def _checked(result: int) -> int:
    if result < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return result
