"""Starts, monitors and stops the member processes of one system."""

import subprocess
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Self, TypeVar

from benchmarks.harness.usage import process_cpu_seconds
from benchmarks.replicated_logs.errors import MemberFailed

START_TIMEOUT_S = 120.0
END_TIMEOUT_S = 10.0
POLL_S = 0.05
# The kernel kills the members when their parent exits, even if the parent was killed.
# Source: setpriv(1), prctl(2) PR_SET_PDEATHSIG.
_DIE_WITH_PARENT = ("setpriv", "--pdeathsig", "KILL")
_LOG_TAIL_LINES = 3

ResultT = TypeVar("ResultT")


class MemberProcesses:
    """A context manager that runs the members of one system."""

    def __init__(self, system: str, directory: Path, commands: Sequence[Sequence[str]]) -> None:
        """Each of `commands` starts one member, whose output goes to `directory/member-N.log`."""
        self._system, self._directory, self._commands = system, directory, commands
        self._processes: list[subprocess.Popen[bytes]] = []

    def __enter__(self) -> Self:
        try:
            for number, command in enumerate(self._commands):
                with self._log(number).open("wb") as log:
                    self._processes.append(subprocess.Popen([*_DIE_WITH_PARENT, *command], stdout=log, stderr=log))
        except BaseException:
            self.__exit__()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        for process in self._processes:
            process.terminate()
        deadline_s = time.monotonic() + END_TIMEOUT_S
        for process in self._processes:
            try:
                process.wait(max(0.0, deadline_s - time.monotonic()))
            except subprocess.TimeoutExpired:
                process.kill()
                process.wait()

    def await_answer(self, ask: Callable[[], ResultT | None]) -> ResultT:
        """Poll `ask`, which looks for the leader, until it returns a value other than `None`.

        Raises:
            MemberFailed: a member exited, or `START_TIMEOUT_S` passed.
        """
        deadline_s = time.monotonic() + START_TIMEOUT_S
        while time.monotonic() < deadline_s:
            self.check()
            answer = ask()
            if answer is not None:
                return answer
            time.sleep(POLL_S)
        raise MemberFailed(
            f"{self._system} has no leader after {START_TIMEOUT_S:.0f} s; its logs are in {self._directory}"
        )

    def check(self) -> None:
        """Check that all members are running.

        Raises:
            MemberFailed: a member has exited. The message quotes the end of its log.
        """
        for number, process in enumerate(self._processes):
            if process.poll() is not None:
                lines = self._log(number).read_text(errors="replace").strip().splitlines()[-_LOG_TAIL_LINES:]
                raise MemberFailed(f"member {number} of {self._system} exited: {' | '.join(lines)}")

    def cpu_seconds(self) -> float:
        """Return the total CPU time of all members so far."""
        return sum(process_cpu_seconds(process.pid) for process in self._processes)

    def _log(self, number: int) -> Path:
        return self._directory / f"member-{number}.log"
