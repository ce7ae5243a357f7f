"""A model of a machine's processes, in place of those that the real commands would start, find and signal."""

import itertools
import os
import signal
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path

from replica_manager.deploy.machine import cell, cleanup, member_process
from replica_manager.system import processes
from replica_manager.system.processes import ProcessIdentity

FIRST_PID = 1 << 23
"""Linux has no process with such an id."""


class Process:
    """A process that does nothing until it is signalled."""

    is_frozen = False

    def __init__(self) -> None:
        self.is_alive = True

    def end(self, *, is_clean: bool) -> None:
        self.is_alive = False


class Machine:
    def __init__(self, directory: Path, start: Callable[[Sequence[str], Mapping[str, str]], Process]) -> None:
        """`directory` stands for /proc. `start` gets the command line and the environment of a new process."""
        self._directory, self._start, self._pids = directory, start, itertools.count(FIRST_PID)
        self.processes: dict[int, Process] = {}
        self._addressed = 0

    def replacements(self) -> list[tuple[object, str, object]]:
        """Return the functions that stand in for the operating system, each with its module and its name there."""
        return [
            (member_process, "_spawn", self._spawn),
            *((module, "identify", self._identify) for module in (member_process, processes)),
            (processes, "pidfd_open", self._open),
            (processes, "pidfd_send_signal", self._signal),
            (cleanup, "find_processes", self._find),
            (cleanup, "read_hierarchies", lambda _: ()),
            (cell, "thaw_container_of", lambda _: None),
        ]

    def _spawn(self, command: Sequence[str], environment: Mapping[str, str], _files: object) -> int:
        (entry := self._directory / str(pid := next(self._pids))).mkdir(parents=True)
        (entry / "cmdline").write_text("\0".join(command))
        own = {name: value for name, value in environment.items() if name.startswith("SPARE_")}
        (entry / "environ").write_text("\0".join(map("=".join, own.items())))
        self.processes[pid] = self._start(command, own)
        return pid

    def _identify(self, pid: int) -> ProcessIdentity | None:
        return ProcessIdentity(pid, 0, "") if pid in self.processes and self.processes[pid].is_alive else None

    def _open(self, pid: int) -> int:
        self._addressed = pid
        return os.open(os.devnull, os.O_RDONLY)

    def _signal(self, _descriptor: int, number: signal.Signals) -> None:
        process = self.processes[self._addressed]
        if number in (signal.SIGSTOP, signal.SIGCONT):
            process.is_frozen = number == signal.SIGSTOP
        else:
            process.end(is_clean=number != signal.SIGKILL)

    def _find(self, is_wanted: Callable[[Path], bool]) -> Iterator[ProcessIdentity]:
        for pid in list(self.processes):
            if (identity := self._identify(pid)) and is_wanted(self._directory / str(pid)):
                yield identity
