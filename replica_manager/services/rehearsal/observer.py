"""Watches an instance from the host: which programs it runs, which files it uses, and whether it calls other hosts.

Files and programs come from fanotify(7); on a kernel without it, they are not observed. Calls come from the counters
of the instance's network namespace, which has only a loopback interface.
"""

import ctypes
import os
import re
import struct
import time
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Final

from exec_wrapper.adapters.go.patching import is_patched
from exec_wrapper.adapters.shim import ELF_HEAD_BYTES, ignores_preloading
from exec_wrapper.protocol.description import CONTAINER_ROOT, Description
from exec_wrapper.stores.files.names import is_database
from exec_wrapper.stores.files.selection import Exclusions, Selection
from replica_manager.hypervisor.process_tree import read_children
from replica_manager.services.rehearsal.diagnosis import Observation
from replica_manager.services.rehearsal.places import inner

_ACCESS, _MODIFY, _OPEN_EXEC = 0x1, 0x2, 0x1000
_INIT_FLAGS: Final = 0x1 | 0x2  # FAN_CLOEXEC | FAN_NONBLOCK
_MARK_FLAGS: Final = 0x1 | 0x4 | 0x100  # FAN_MARK_ADD | FAN_MARK_DONT_FOLLOW | FAN_MARK_FILESYSTEM
"""A kept server has a mount namespace of its own, so a mark on a mount would miss it."""
_EVENT: Final = struct.Struct("=IBBHQii")
_EVENTS_PER_READ: Final = 128
"""Kept small, because every event that is read holds an open file descriptor."""
_MOUNTS: Final = ("", "tmp", "run", "dev/shm", CONTAINER_ROOT[1:], os.path.join(CONTAINER_ROOT[1:], "dev/shm"))
_LAUNCHER: Final = re.compile(
    r".*/(?:gosu|su-exec|fixuid|tini[\w-]*|dumb-init|docker-init|catatonit|dockerize|ldconfig|s6-[\w-]+)|.*/execline.*"
)
"""Static programs that only start or supervise others."""
_LOGS: Final = "/var/log"
_LIBC: Final = ctypes.CDLL(None, use_errno=True)


class Observer:
    """Observes one run of an instance. Call `begin` before a request and `end` after it."""

    def __init__(self, init_pid: int, description: Description, start_files: frozenset[str] = frozenset()) -> None:
        """`start_files` are those that the instance has written while it started."""
        self._init_pid = init_pid
        self._process = Path("/proc", str(init_pid))
        directories = [description.state_directory, description.run_directory, _LOGS, CONTAINER_ROOT + _LOGS]
        directories += [
            top for spec in description.stores if spec.kind == "files" for top in Selection(spec.options).tops()
        ]
        directories += [directory.path for process in description.processes for directory in process.directories]
        self._ignored = tuple(directory.rstrip("/") + "/" for directory in directories)
        self._excluded = Exclusions(
            description.container.excluded if description.container else description.excluded_paths
        )
        self._root = "" if description.container is None else CONTAINER_ROOT
        self._start_files = {path for path in start_files if not is_database(path)}
        self._main_pids = self._find_main_pids()
        self._written: set[str] = set()
        self._start_s, self._call_count = 0.0, 0
        self._servers = frozenset(self._static_servers())
        self._events = _LIBC.fanotify_init(_INIT_FLAGS, os.O_RDONLY | os.O_NONBLOCK | os.O_CLOEXEC)
        mask = ctypes.c_uint64(_ACCESS | _MODIFY | _OPEN_EXEC)
        for mount in _MOUNTS if self._events >= 0 else ():
            _LIBC.fanotify_mark(self._events, _MARK_FLAGS, mask, -1, os.fsencode(f"{self._process}/root/{mount}"))

    def begin(self) -> None:
        """Start observing a request, and discard the events since the previous one."""
        for _ in self._read_events():
            pass
        self._start_s, self._call_count = time.time(), self._count_calls()

    def end(self) -> Observation:
        """Return what has happened since `begin`."""
        end_s = time.time()
        programs, written, read = set(self._servers), set(), set()
        for mask, path, descriptor in self._read_events():
            if mask & _OPEN_EXEC and _bypasses_shim(path, os.pread(descriptor, ELF_HEAD_BYTES, 0)):
                programs.add(path)
            if mask & _ACCESS and path in self._written:
                read.add(path)
            if mask & _MODIFY and not f"{path}/".startswith(self._ignored) and self._is_kept(path):
                written.add(path)
        if written & self._start_files and self._has_restarted():
            written -= self._start_files  # An entry point generates its configuration at every start.
        self._written |= written
        programs = {path for path in programs if path.startswith(self._root) and not _LAUNCHER.fullmatch(path)}
        has_called = self._count_calls() > self._call_count
        return Observation(self._start_s, end_s, _inner(programs), _inner(written), _inner(read), has_called)

    def close(self) -> None:
        """Stop observing."""
        if self._events >= 0:
            os.close(self._events)

    def _find_main_pids(self) -> set[int]:
        """Return the processes that the adapter has started."""
        children = read_children()
        return {pid for adapter in children.get(self._init_pid, ()) for pid in children.get(adapter, ())}

    def _has_restarted(self) -> bool:
        former, self._main_pids = self._main_pids, self._find_main_pids()
        return not self._main_pids <= former

    def _is_kept(self, path: str) -> bool:
        if self._excluded.covers(os.fsencode(path.removeprefix(self._root + "/"))):
            return False
        return path.startswith(f"{self._root}/") and os.path.isfile(f"{self._process}/root{path}")

    def _read_events(self) -> Iterator[tuple[int, str, int]]:
        """Yield the mask, the path in the instance, and a descriptor that is valid until the next event."""
        while self._events >= 0:
            try:
                data = os.read(self._events, _EVENT.size * _EVENTS_PER_READ)
            except BlockingIOError:
                return
            except OSError:  # The kernel could not open the file of one event, and has dropped that event.
                continue
            for *_, mask, descriptor, _ in _EVENT.iter_unpack(data):
                if descriptor >= 0:
                    yield mask, os.readlink(f"/proc/self/fd/{descriptor}"), descriptor
                    os.close(descriptor)

    def _static_servers(self) -> Iterator[str]:
        children = read_children()
        processes = list(children.get(self._init_pid, ()))
        for pid in processes:
            processes += children.get(pid, ())
            with suppress(OSError), open(f"/proc/{pid}/exe", "rb") as program:
                path = os.readlink(f"/proc/{pid}/exe")
                if _bypasses_shim(path, program.read(ELF_HEAD_BYTES)):
                    yield path

    def _count_calls(self) -> int:
        try:
            return count_outside_calls((self._process / "net/snmp").read_text())
        except OSError:  # The instance has exited.
            return 0


def _bypasses_shim(path: str, head: bytes) -> bool:
    return ignores_preloading(path, head) and not is_patched(head)


def _inner(paths: set[str]) -> frozenset[str]:
    return frozenset(map(inner, paths))


def count_outside_calls(snmp: str) -> int:
    """Count failed attempts to reach other hosts: unroutable packets, and UDP datagrams to closed ports (DNS).

    `snmp` is the content of /proc/net/snmp.
    """
    rows = [line.split() for line in snmp.splitlines()]
    counters = {
        names[0] + name: int(value)
        for names, values in zip(rows[::2], rows[1::2], strict=True)
        for name, value in zip(names[1:], values[1:], strict=True)
    }
    return counters["Ip:OutNoRoutes"] + counters["Udp:NoPorts"]
