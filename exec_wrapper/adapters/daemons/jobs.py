"""Finds the work that shells have in hand during a stop, and has the supervisor protect it (Z5).

A *job* is a command of a shell, with all its descendants. It is none if it holds a server, is cron, only waits, or is a
shell in the background. A shell that is no job is *busy* while it has a job, and gets the stop signal only later.
"""

import signal
from collections import defaultdict
from contextlib import suppress
from pathlib import Path

from exec_wrapper.adapters.container.server import listeners, unix_listeners
from exec_wrapper.adapters.daemons.parking import IDLE_PROGRAMS, SHELLS, is_cron
from exec_wrapper.adapters.daemons.signals import handles, ignores, inner_id
from exec_wrapper.adapters.http import process_table
from exec_wrapper.adapters.http.process_table import ProcessInfo
from exec_wrapper.adapters.supervisor import Protection, Supervisor

_FIRST_TEMPORARY_PORT = 32768


class Jobs:
    """The jobs of one `Group`."""

    def __init__(self, supervisor: Supervisor, stop_signal: int, address: str) -> None:
        """`address` is that of a kept server, if the group has one."""
        self._supervisor = supervisor
        self._stop_signal = stop_signal
        self._address = address
        self.process_ids: set[int] = set()
        self.busy_shells: set[int] = set()
        self.of_cron: set[int] = set()
        """The descendants of cron, which finish by themselves."""
        self._servers: set[int] = set()
        """The processes that have listened during this stop, and their ancestors."""
        self._commands: dict[int, dict[bytes, int]] = defaultdict(dict)
        """For each shell, the first process that has kept it busy with each command line."""
        self._handlers: set[int] = set()
        """The jobs that have had a handler for the stop signal."""
        self._endless_shells: set[int] = set()
        """Those that repeat a command without a sleep, and are therefore never busy again."""
        self.has_cut_loop = False
        """Whether one of those may lose the rest of its round."""

    def survey(self, found: dict[int, ProcessInfo]) -> set[int]:
        """Bring all up to date, given the group's frozen processes. Return the shells that have ceased to be busy."""
        self._note_servers(found)
        below: dict[int, list[int]] = defaultdict(list)
        for pid, info in sorted(found.items()):
            if info.name not in IDLE_PROGRAMS:
                below[info.parent if info.parent in found else 0].append(pid)
        parents, busy = list(below[0]), set[int]()
        for parent in parents:
            parents += below[parent]
            if parent in self.of_cron or is_cron([found[parent].name]):
                self.of_cron.update(below[parent])
                continue
            for pid in below[parent]:
                self._note_child(pid, found[pid])
            if is_shell(parent) and parent not in self.process_ids and self._is_busy(parent, found):
                busy.add(parent)
        for pid in sorted(busy - self.busy_shells):
            self._supervisor.protect(pid, Protection.SHIELDED)
        released, self.busy_shells = self.busy_shells - busy, busy
        for pid in sorted(released):
            self._supervisor.protect(pid, Protection.NONE)
        return released

    def _note_servers(self, found: dict[int, ProcessInfo]) -> None:
        for holder in _listening(self._address, list(found)) if self._address else ():
            pid = holder
            while pid in found:
                self._servers.add(pid)
                pid = found[pid].parent

    def _note_child(self, pid: int, info: ProcessInfo) -> None:
        if pid in self.process_ids or pid in self._servers or is_cron([info.name]):
            return
        is_command = is_shell(info.parent)
        is_background_shell = is_shell(pid) and _is_in_background(pid, info.parent)
        if info.parent in self.process_ids or (is_command and not is_background_shell):
            self.process_ids.add(pid)
            self._supervisor.protect(pid, Protection.WATCHED if is_command else Protection.SPARED)

    def has_handler(self, pid: int) -> bool:
        """Whether a process handles the stop signal. A shell catches SIGINT even without a trap."""
        is_unclear = self._stop_signal == signal.SIGINT and is_shell(pid)
        return handles(pid, signal.SIGTERM if is_unclear else self._stop_signal)

    def _foreground(self, shell: int, children: list[int]) -> list[int]:
        """Return the pipeline that a shell waits for, unless that has a server, which would never end."""
        pipeline = _pipeline(shell, children)
        is_work = self._servers.isdisjoint(pipeline) and not any(_is_in_background(pid, shell) for pid in pipeline)
        return pipeline if is_work else []

    def _is_busy(self, shell: int, found: dict[int, ProcessInfo]) -> bool:
        children = sorted((pid for pid in found if found[pid].parent == shell), key=inner_id)
        jobs = [pid for pid in children if pid in self.process_ids]
        self._handlers.update(filter(self.has_handler, jobs))
        has_trap = self.has_handler(shell)
        if has_trap:  # That stops its workers, and what it has started in the background.
            jobs = [pid for pid in self._foreground(shell, children) if pid in jobs and pid not in self._handlers]
        for pid in jobs:
            line = _command_line(pid)
            earlier = self._commands[shell].setdefault(line, pid)
            if process_table.inspect(earlier) is None and line != _command_line(shell):
                self._endless_shells.add(shell)
                self.has_cut_loop |= not has_trap and earlier not in self._handlers
        return bool(jobs) and shell not in self._endless_shells


def is_shell(process_id: int) -> bool:
    """A script that is run directly has its own name, so this goes by the executable."""
    with suppress(OSError):
        return Path(f"/proc/{process_id}/exe").readlink().name in {*SHELLS, "busybox"}
    return False


def _pipeline(shell: int, children: list[int]) -> list[int]:
    """Return the last of a shell's children, and the earlier ones that feed it."""
    members = children[-1:]
    for pid in reversed(children[:-1]):
        source = _input(members[-1])
        if source.startswith("pipe:") and source != _input(shell) and source in process_table.open_paths(pid).values():
            members.append(pid)
    return members


def _input(process_id: int) -> str:
    return process_table.open_paths(process_id).get(f"/proc/{process_id}/fd/0", "")


def _is_in_background(process_id: int, parent: int) -> bool:
    """What a shell starts with `&` ignores SIGINT and SIGQUIT. Source: POSIX, Shell Command Language, 2.12.

    A program may have set a handler for one of them. Bash always ignores SIGQUIT.
    """
    numbers = [signal.SIGINT] if is_shell(process_id) else [signal.SIGINT, signal.SIGQUIT]
    return any(ignores(process_id, number) for number in numbers) and not ignores(parent, signal.SIGINT)


def _listening(address: str, process_ids: list[int]) -> set[int]:
    """Return those of the processes that listen on the server's address, or on a fixed TCP port."""
    ports = listeners(process_ids)
    found = {pid for port, holders in ports.items() if port < _FIRST_TEMPORARY_PORT for pid in holders}
    if address.startswith("tcp:"):
        return found | ports.get(int(address.rpartition(":")[2]), set())
    rows = map(str.split, Path("/proc/thread-self/net/unix").read_text(errors="replace").splitlines())
    name = Path(address.removeprefix("unix:")).name  # The server may have another root.
    sockets = unix_listeners() & {f"socket:[{row[6]}]" for row in rows if len(row) > 7 and Path(row[-1]).name == name}
    return found | {pid for pid in process_ids if sockets.intersection(process_table.open_paths(pid).values())}


def _command_line(process_id: int) -> bytes:
    with suppress(OSError):
        return Path(f"/proc/{process_id}/cmdline").read_bytes()
    return b""
