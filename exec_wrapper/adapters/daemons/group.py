"""The processes that descend from one start of a daemon or a kept server: their stop signal, and their end."""

import signal
import subprocess
from collections import deque
from collections.abc import Callable, Iterator, Sequence

from exec_wrapper.adapters.daemons.jobs import Jobs, is_shell
from exec_wrapper.adapters.daemons.parking import IDLE_PROGRAMS, is_cron
from exec_wrapper.adapters.daemons.signals import handles, signal_first_thread
from exec_wrapper.adapters.http import process_table
from exec_wrapper.adapters.http.process_table import ProcessInfo
from exec_wrapper.adapters.supervisor import Protection, Supervisor
from exec_wrapper.protocol.description import Process

Spawn = Callable[[int, Supervisor], "Iterator[subprocess.Popen[bytes]]"]
"""Starts the children of a `Group`, given its tag."""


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
        self._descendants: set[int] = set()
        """Those of a daemon when it got the stop signal. Like jobs, they get it only if they have a handler."""
        self._signalled: set[int] = set()
        self._has_lost_job = False

    def start(self, spawn: Spawn, supervisor: Supervisor) -> None:
        """Start its children, which are held before their first instruction. Raises `JobFailed`."""
        self._supervisor = supervisor
        self._jobs = Jobs(supervisor, self._stop_signal, self._address)
        self.children += spawn(self.tag, supervisor)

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

        A shell does not pass the signal on. The jobs of cron get none, and neither does a program such as tee. A job
        gets it only once it has a handler, and a shell only once it is not busy. See `jobs`.
        """
        found = process_table.inspect_all(process_table.tagged(self.tag))
        reached = self._jobs.survey(found)
        busy = self._jobs.busy_shells
        working = sorted(pid for pid in found if pid == self.first.pid or found[pid].name not in IDLE_PROGRAMS)
        passed = {pid for pid in busy if not self._jobs.has_handler(pid)}  # A trap stops its shell's children.
        tops = deque(pid for pid in working if found[pid].parent not in found or found[pid].parent in passed)
        while tops:
            pid = tops.popleft()
            if pid in self._signalled or pid in busy or pid in self._jobs.of_cron:
                continue
            is_job = self._is_job(pid) and not is_cron([found[pid].name])
            if not is_job or self._jobs.has_handler(pid):
                self._signal(pid, found[pid].name, is_job)
                reached.add(pid)
            elif is_shell(pid):  # A script may finish its steps, but a worker that it runs must stop.
                tops += (child for child in working if found[child].parent == pid)
        self._wake_shells(reached, found)
        return bool(reached)

    def _wake_shells(self, reached: set[int], found: dict[int, ProcessInfo]) -> None:
        """End the `sleep` of each shell that has just got the signal, because its trap would wait for that."""
        for pid, (name, parent) in sorted(found.items()):
            if name == "sleep" and parent in reached and is_shell(parent) and handles(parent, self._stop_signal):
                signal_first_thread(pid, signal.SIGINT if self._stop_signal == signal.SIGINT else signal.SIGTERM)

    def _is_job(self, pid: int) -> bool:
        return pid in self._jobs.process_ids or pid in self._descendants

    def _signal(self, pid: int, name: str, is_job: bool) -> None:
        own = {child.pid: number for child, number in zip(self.children, self._own_signals, strict=False)}
        number = own.get(pid, self._stop_signal)
        self._signalled.add(pid)
        if is_cron([name]):
            number = signal.SIGTERM
        elif self._is_daemon and not is_shell(pid):
            self._descendants.update(process_table.descendants(pid))
        if is_job:
            self._supervisor.protect(pid, Protection.WATCHED)
        signal_first_thread(pid, number)

    def note_failure(self, failed_status: int) -> None:
        """Take note of a `Report.failed_status`, which may be about another group."""
        self._has_lost_job |= self._is_job(-failed_status)

    def lost_job(self, failed_status: int) -> str:
        """Return why a job may be lost, given `Report.failed_status` at its end, or an empty string."""
        self.note_failure(failed_status)
        if failed_status > 0:
            return f"one of its processes has exited with status {failed_status}"
        if self._has_lost_job:
            return "a process below its shell has died of a signal"
        return "its shell was stopped between two commands, because it never sleeps" if self._jobs.has_cut_loop else ""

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
