"""The program that gives a service a virtual clock (`supervisor.c`, `parts/`), and the adapter's side of it.

In:     where the clock is to move, and which other processes must be idle first.
Out:    when the supervised threads are idle, and when the next of their waits is due.
Owns:   the supervisor's process and its socket. The supervised processes end with it.

One thread runs at a time, in the same order on all replicas. The supervisor counts *points*,
the system calls that may begin a change of a store. A *poll* is the point at which a worker asks for a job.
"""

import ctypes
import os
import select
import socket
import struct
import subprocess
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from enum import IntEnum
from pathlib import Path
from typing import NamedTuple

from exec_wrapper.adapters.errors import RequestFailed, StartFailed

SOURCE = Path(__file__).with_name("supervisor.c")
NAME = "spare-supervisor"
SECOND_NS, NEVER = 10**9, 2**63 - 1
START_NS = 1000 * SECOND_NS
"""As in parts/clock.c."""
IDLE, BEFORE_POINT, BEFORE_POLL, ENDED = range(4)
"""The states of a `Report`; see parts/turns.c."""

_ATTACH, _WATCH, _RUN, _HALT, _KEEP_EVENTS, _FORGET_EVENTS, _TAKE_FAILURE, _PROTECT = range(8)
_COMMAND, _REPLY = struct.Struct("5q"), struct.Struct("7q")
_RULE_BYTES, _FILTER_BYTES_MAX = 8, 4096
_PR_SET_SECCOMP, _PR_SET_NO_NEW_PRIVS, _PR_SET_PTRACER, _SECCOMP_MODE_FILTER = 22, 38, 0x59616D61, 2
_CLONE_NEWPID = 0x20000000
_CHECK_MS = 100
_libc = ctypes.CDLL(None, use_errno=True)
_prctl = _libc.prctl
_prctl.argtypes = [ctypes.c_int, *[ctypes.c_ulong] * 4]


class Protection(IntEnum):
    """What the supervisor does for a process during a stop; see parts/stops.c."""

    NONE = 0
    SPARED = 1
    """A signal for which it has no handler is held back, unless the adapter or a job has sent it."""
    WATCHED = 2
    """It is spared, and its death by a signal is reported."""
    SHIELDED = 3
    """A busy shell. It is spared even the signals for which it has a handler, and it is no job."""


class Report(NamedTuple):
    """The supervised threads are blocked or held, and the watched processes are idle."""

    state: int
    now_ns: int
    due_ns: int
    """When the next wait expires; `NEVER` if none will."""
    point_count: int
    failed_status: int
    """The exit status of a process that has failed after a signal from the adapter. Otherwise minus the id of one that
    was `Protection.WATCHED` and has died of a signal. Otherwise 0."""
    has_watches: int
    """Whether a daemon uses inotify."""


def compile_command(output: str, source: str = str(SOURCE)) -> list[str]:
    """Return the command that builds the supervisor."""
    return ["gcc", "-O2", "-o", output, source]


def path_beside(shim_path: str) -> str:
    """Return where an image has the supervisor."""
    return str(Path(shim_path).with_name(NAME))


class Supervisor:
    """One virtual clock, and the processes that run on it. The clock stands still unless a method moves it."""

    def __init__(
        self,
        program: str,
        clocks: tuple[str, int, int],
        skipped_ids: int = 0,
        stores: Sequence[str] = (),
        server_port: int = 0,
    ) -> None:
        """Start it. `clocks` are a file, and the offsets in it of the monotonic clock and of the wall clock.

        The first `skipped_ids` process ids stay unused, and `stores` are the paths at which points count.
        `server_port` is the TCP port at which a kept server gets its clients.

        Raises:
            StartFailed: the image lacks the program.
        """
        self._socket, other = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        with other:
            other.setsockopt(socket.SOL_SOCKET, socket.SO_PASSCRED, 1)
            command = [program, *map(str, (other.fileno(), *clocks, skipped_ids, server_port)), *stores]
            try:
                self._process = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=2, pass_fds=[other.fileno()])
            except OSError as error:
                self._socket.close()
                raise StartFailed(f"cannot start {program}: {error.strerror}; rebuild the image") from error
        self.now_ns = START_NS
        """The monotonic clock as of the last report or `skip_to`."""
        self._number = 0
        self._watched: Sequence[int] = ()
        self._replies = select.poll()
        self._replies.register(self._socket, select.POLLIN)

    @property
    def is_running(self) -> bool:
        """Whether its process exists."""
        return self._process.poll() is None

    def close(self) -> None:
        """Kill it, and all that it supervises."""
        self._process.kill()
        self._process.wait()
        self._socket.close()

    # ── starting a process ──

    @contextmanager
    def namespace(self) -> Iterator[None]:
        """The processes that this thread starts during the block get their ids from the supervisor."""
        self.halt()  # The namespace exists once it answers.
        with open("/proc/thread-self/ns/pid", "rb") as own:
            with open(f"/proc/{self._process.pid}/ns/pid_for_children", "rb") as wanted:
                _check(_libc.setns(wanted.fileno(), _CLONE_NEWPID))
            try:
                yield
            finally:
                _check(_libc.setns(own.fileno(), _CLONE_NEWPID))

    def attach(self) -> None:
        """Put the calling process under the supervisor. Call this between fork and exec, before giving up root."""
        _prctl(_PR_SET_PTRACER, self._process.pid, 0, 0, 0)  # Only Yama knows this, and only without root needs it.
        self._socket.send(_COMMAND.pack(_ATTACH, 0, 0, 0, 0))
        while len(rules := self._socket.recv(_FILTER_BYTES_MAX)) == _REPLY.size:  # Skip replies to old commands.
            pass
        code = ctypes.create_string_buffer(rules)
        header = ctypes.create_string_buffer(struct.pack("HP", len(rules) // _RULE_BYTES, ctypes.addressof(code)))
        if os.geteuid():
            _check(_prctl(_PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0))
        _check(_prctl(_PR_SET_SECCOMP, _SECCOMP_MODE_FILTER, ctypes.addressof(header), 0, 0))

    # ── the clock ──

    def watch(self, process_ids: Sequence[int]) -> None:
        """Move the clock only while these processes and their descendants are idle too."""
        if process_ids != self._watched:
            self._watched = process_ids
            for pid in (0, *process_ids):
                self._send(_WATCH, pid)

    def skip_to(self, time_ns: int) -> None:
        """Move the clock with the next command. The waits that are due by then expire late.

        It moves to a whole microsecond. Otherwise the wall clock would show that a sleep has ended too early.
        """
        self.now_ns = max(self.now_ns, min(-(-time_ns // 1000) * 1000, NEVER))

    def run(self, on_wait: Callable[[], None], point_limit: int = NEVER, walk_end_ns: int = 0) -> Report:
        """Return when everything is idle and no wait is due, or before the first point beyond the limit.

        Until the first point, exit or use of a socket, the clock also moves to each wait that ends by `walk_end_ns`.

        Raises:
            RequestFailed: the supervisor has exited, or `on_wait` has raised it.
        """
        self._send(_RUN, self.now_ns, point_limit, walk_end_ns)
        return self._receive(on_wait)

    def halt(self, process_id: int = 0) -> int:
        """Stop the clock. Return when the next wait of a process expires, or by default that of any."""
        self._send(_HALT, self.now_ns, process_id)
        return self._receive(lambda: None).due_ns

    def protect(self, process_id: int, protection: Protection) -> None:
        """Set the protection of a process. Without any, it gets the signal that was held back."""
        self._send(_PROTECT, process_id, protection)

    def take_failed_status(self) -> int:
        """Return `Report.failed_status`, and reset it."""
        self._send(_TAKE_FAILURE, 0)
        return self._receive(lambda: None).failed_status

    # ── inotify; see parts/watches.c ──

    def keep_events(self, sequence: int) -> None:
        """The events since the last call of these two methods are those of a request that is kept."""
        self._send(_KEEP_EVENTS, sequence)
        self._receive(lambda: None)

    def forget_events_from(self, sequence: int) -> None:
        """Drop the events since that call, and those of the requests from this one on."""
        self._send(_FORGET_EVENTS, sequence)
        self._receive(lambda: None)

    def _send(self, operation: int, value: int, second: int = 0, third: int = 0) -> None:
        self._number += 1
        try:
            self._socket.send(_COMMAND.pack(operation, self._number, value, second, third))
        except OSError as error:
            raise RequestFailed("the supervisor has exited") from error

    def _receive(self, on_wait: Callable[[], None]) -> Report:
        while True:
            if not self._replies.poll(_CHECK_MS):
                on_wait()
                continue
            try:
                number, *fields = _REPLY.unpack(self._socket.recv(_REPLY.size))
            except (OSError, struct.error) as error:
                raise RequestFailed("the supervisor has exited") from error
            if number == self._number:
                report = Report(*fields)
                self.now_ns = report.now_ns
                return report


def _check(result: int) -> None:
    if result != 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
