"""The processes that descend from one start of a daemon or a kept server: their stop signal, and their end."""

import ctypes
import os
import signal
import subprocess
from collections import deque
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

from exec_wrapper.adapters.container.server import listeners, unix_listeners
from exec_wrapper.adapters.daemons.parking import IDLE_PROGRAMS, SHELLS, is_cron
from exec_wrapper.adapters.http import process_table
from exec_wrapper.protocol.description import Process

_SYS_TGKILL = 234


class Group:
    """Only that of a kept server has several children, such as nginx."""

    def __init__(
        self, spec: Process, detaches: bool = False, members: Sequence[Process] = (), address: str = ""
    ) -> None:
        """If there are several children, `members` describes each. A kept server listens on `address`."""
        self._address = address
        self.tag = process_table.new_tag()
        self.children: list[subprocess.Popen[bytes]] = []
        self.grace_s = spec.stop_grace_s
        self._stop_signal = signal.Signals[spec.stop_signal]
        self._own_signals = [signal.Signals[member.stop_signal] for member in members]
        self._detaches = detaches
        self._is_daemon = not (members or detaches)
        self._jobs: set[int] = set()
        """The processes that were below a shell when that got the stop signal, other than the kept server."""
        self._signalled: set[int] = set()
        self._has_signalled_job = False

    @property
    def first(self) -> "subprocess.Popen[bytes]":
        """Its first process."""
        return self.children[0]

    @property
    def programs(self) -> list[str]:
        """The names of its processes."""
        return [info.name for info in process_table.inspect_all(process_table.tagged(self.tag)).values()]

    @property
    def is_working(self) -> bool:
        """Whether it has a process that does more than wait."""
        return not IDLE_PROGRAMS.issuperset(self.programs)

    def signal_stop(self) -> bool:
        """Send the stop signal to each process that has no parent in the group, and return whether one was new.

        A shell does not pass the signal on. The jobs of cron get none, and neither does a program such as tee. The job
        of a shell gets it only once it has a handler, and otherwise has the grace period to finish.
        """
        found = process_table.inspect_all(process_table.tagged(self.tag))
        working = {pid for pid in found if pid == self.first.pid or found[pid].name not in IDLE_PROGRAMS}
        tops = deque(sorted(pid for pid in working if found[pid].parent not in found))
        is_new = False
        while tops:
            pid = tops.popleft()
            if pid in self._signalled:
                continue
            name = found[pid].name
            is_job = pid in self._jobs and not is_cron([name])
            if not is_job or _handles(pid, self._stop_signal):
                self._signal(pid, name)
                self._has_signalled_job |= is_job
                is_new = True
            elif _is_shell(pid):  # A script may finish its steps, but a worker that it runs must stop.
                below = sorted(child for child in working if found[child].parent == pid)
                self._jobs.update(below)
                tops += below
        return is_new

    def _signal(self, pid: int, name: str) -> None:
        own = {child.pid: number for child, number in zip(self.children, self._own_signals, strict=False)}
        number = own.get(pid, self._stop_signal)
        self._signalled.add(pid)
        if is_cron([name]):
            self._signalled.update(process_table.descendants(pid))
            number = signal.SIGTERM
        elif self._is_daemon:
            self._jobs.update(process_table.descendants(pid))
        else:  # A program such as tini passes the signal on to a shell below it.
            self._jobs |= _jobs_of_shells(pid, self._address)
        signal_first_thread(pid, number)

    def lost_job(self, failed_status: int) -> str:
        """Return why a job may be lost, given `Report.failed_status`, or an empty string."""
        if failed_status > 0:
            return f"one of its processes has exited with status {failed_status}"
        if failed_status and self._has_signalled_job:
            return "a process below its shell has died of the stop signal"
        return ""

    def failure(self, status: int | None, is_working: bool, is_stopping: bool, is_late: bool) -> str | None:
        """Return None while it goes on. Otherwise return why its end may have cost a job, or an empty string."""
        if is_working and is_late:
            return f"it has not exited within stop_grace_s, {self.grace_s} s, after its stop signal"
        if is_working and (status is None or is_stopping or (self._detaches and not status)):
            return None
        signals = (self._stop_signal, signal.SIGTERM) if is_stopping else ()
        # Dying of the stop signal is no failure. A shell reports that as 128 plus the signal's number.
        if status not in (0, *(-number for number in signals), *(128 + number for number in signals)):
            return f"it has exited with status {status}"
        return "it has exited and left processes behind; it must stay in the foreground" if is_working else ""

    def kill_children(self) -> None:
        """Kill the processes that the adapter has started, without waiting for them."""
        process_table.send_signal([child.pid for child in self.children if child.returncode is None], signal.SIGKILL)

    def kill(self) -> None:
        """Kill all its processes, and wait until they are gone."""
        self.kill_children()
        for child in self.children:
            child.wait()
        process_table.kill_all(process_table.tagged(self.tag))


def _jobs_of_shells(top: int, address: str) -> set[int]:
    """Return the processes of the commands that shells run at or below `top`, but for the one that has the server.

    A subshell is no job, because a loop in it would never end. Its commands are.
    """
    found = process_table.inspect_all([top, *process_table.descendants(top)])
    servers, jobs = _holders(address, list(found)), set[int]()
    for pid, info in found.items():
        if info.parent in found and _is_shell(info.parent) and _command_line(pid) != _command_line(info.parent):
            command = {pid, *process_table.descendants(pid)}
            jobs |= set() if command & servers else command
    return jobs


def _holders(address: str, process_ids: list[int]) -> set[int]:
    """Return those of the processes that listen on the server's address."""
    if address.startswith("tcp:"):
        return listeners(process_ids).get(int(address.rpartition(":")[2]), set())
    rows = map(str.split, Path("/proc/thread-self/net/unix").read_text(errors="replace").splitlines())
    name = Path(address.removeprefix("unix:")).name  # The server may have another root.
    sockets = unix_listeners() & {f"socket:[{row[6]}]" for row in rows if len(row) > 7 and Path(row[-1]).name == name}
    return {pid for pid in process_ids if sockets.intersection(process_table.open_paths(pid).values())}


def _is_shell(process_id: int) -> bool:
    """A script that is run directly has its own name, so this goes by the executable."""
    with suppress(OSError):
        return Path(f"/proc/{process_id}/exe").readlink().name in {*SHELLS, "busybox"}
    return False


def _command_line(process_id: int) -> bytes:
    with suppress(OSError):
        return Path(f"/proc/{process_id}/cmdline").read_bytes()
    return b""


def _status(process_id: int) -> str:
    return Path(f"/proc/{process_id}/status").read_text(errors="replace")


def _has_signal(status: str, mask: str, number: int) -> bool:
    return bool(int(status.partition(f"\n{mask}:")[2].split()[0], 16) >> (number - 1) & 1)


def _handles(process_id: int, number: int) -> bool:
    """Return whether a process catches a signal, or blocks it in order to wait for it."""
    with suppress(FileNotFoundError, ProcessLookupError):
        status = _status(process_id)
        return _has_signal(status, "SigCgt", number) or _has_signal(status, "SigBlk", number)
    return False


def signal_first_thread(process_id: int, number: int) -> None:
    """Signal a process's main thread, as Linux prefers. While that waits for its turn, kill(2) would pick another."""
    with suppress(FileNotFoundError, ProcessLookupError):
        status = _status(process_id)
        if _has_signal(status, "SigBlk", number) or "\nState:\tZ" in status:
            os.kill(process_id, number)
        else:
            ctypes.CDLL(None).syscall(_SYS_TGKILL, process_id, process_id, int(number))
