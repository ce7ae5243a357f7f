"""Starts and stops the processes that run trials: a new one per trial, or a warm one that forks for each."""

import contextlib
import json
import os
import signal
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Mapping, Sequence
from pathlib import Path

from tests.mutation.trial import PYTEST_OPTIONS
from tests.mutation.warm import CHANNEL_VARIABLE

# Make Hypothesis examples and the iteration order of sets the same for every mutant.
_ENVIRONMENT = {"CI": "1", "PYTHONHASHSEED": "0"}
# Start quickly: keep bytecode, and load only the plugin that the configuration of pytest needs.
_ENVIRONMENT |= {
    "PYTHONDONTWRITEBYTECODE": "",
    "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1",
    "PYTEST_PLUGINS": "pytest_timeout",
}
START_WARM_S = 1800.0
"""Time allowed for importing everything on a busy machine."""


class Interrupted(Exception):
    """Raised in a worker when the run is stopped. The current trial has no result."""


class TrialBroken(Exception):
    """Raised when a trial ends without a result. This is a bug in the tool, not a killed mutant."""


class Children:
    """The processes of one sandbox, of which at most one runs a trial at a time."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._lock = threading.Lock()
        self._is_ended = False
        self._child: subprocess.Popen[bytes] | None = None
        self._warm: subprocess.Popen[bytes] | None = None
        self._channel: socket.socket | None = None
        self._received = b""
        self._trial_pid: int | None = None

    def run(self, command: Sequence[str], log: Path, timeout_s: float, variables: Mapping[str, str]) -> int:
        """Run a child process, and return its exit code.

        Raises:
            subprocess.TimeoutExpired: it timed out and was killed.
            Interrupted: `end` was called.
        """
        child = self._child = self._start(command, log, variables)
        try:
            return child.wait(timeout_s)
        finally:
            _end(child)
            self._require_not_ended()

    def _start(
        self, command: Sequence[str], log: Path, variables: Mapping[str, str], *descriptors: int
    ) -> subprocess.Popen[bytes]:
        with log.open("wb") as output, self._lock:
            self._require_not_ended()
            return subprocess.Popen(
                command,
                cwd=self._directory,
                env={**os.environ, **_ENVIRONMENT, **variables},
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=subprocess.STDOUT,
                start_new_session=True,
                pass_fds=descriptors,
            )

    # -- the warm process --------------------------------------------------------------------------------------

    def start_warm(self, files: Sequence[str], selection: str, log: Path) -> None:
        """Start a process that imports the test files and the simulator in their current state.

        Raises:
            TrialBroken: the process exited.
            Interrupted: `end` was called.
        """
        own, other = socket.socketpair()
        options = ["-p", "tests.mutation.warm", selection, "--basetemp", str(self._directory / "tmp")]
        command = [sys.executable, "-m", "pytest", *PYTEST_OPTIONS, *options, *files]
        variables = {CHANNEL_VARIABLE: str(other.fileno())}
        with other:
            self._warm = self._start(command, log, variables, other.fileno())
        self._channel = own
        # Wait for the imports. A mutant that was planted before they finish would be part of every trial.
        self._answer(START_WARM_S)

    def fork(self, request: str, timeout_s: float) -> int | None:
        """Try a mutant in a fork of the warm process. Return the exit code, or None if the mutant needs a new import.

        Raises:
            TimeoutError: the trial timed out and was killed.
            TrialBroken: the warm process has exited.
            Interrupted: `end` was called.
        """
        assert self._channel is not None
        with contextlib.suppress(OSError):  # if the process has exited, `_answer` reports it
            self._channel.sendall(request.encode() + b"\n")
        pid = self._answer(START_WARM_S)["pid"]
        if pid is None:
            return None
        with self._lock:
            self._trial_pid = pid
            is_ended = self._is_ended
        try:
            if is_ended:
                _end_session(pid)
            code = self._answer(timeout_s)["code"]
        except TimeoutError:
            _end_session(pid)
            self._answer(START_WARM_S)
            raise
        finally:
            with self._lock:
                self._trial_pid = None
            self._require_not_ended()
        return code

    def _answer(self, timeout_s: float) -> dict[str, int | None]:
        assert self._channel is not None
        deadline = time.monotonic() + timeout_s
        while b"\n" not in self._received:
            self._channel.settimeout(max(0.001, deadline - time.monotonic()))
            try:
                data = self._channel.recv(4096)
            except ConnectionResetError:
                data = b""
            if not data:
                self._require_not_ended()
                raise TrialBroken("the warm process is gone")
            self._received += data
        line, _, self._received = self._received.partition(b"\n")
        answer: dict[str, int | None] = json.loads(line)
        return answer

    # -- stopping ----------------------------------------------------------------------------------------------

    def end(self) -> None:
        """Kill the running children and start no more. May be called from any thread."""
        with self._lock:
            self._is_ended = True
            if self._trial_pid is not None:
                _end_session(self._trial_pid)
            for child in (self._child, self._warm):
                if child is not None:
                    _end(child)

    def close(self) -> None:
        """Kill the running children and close the channel. No other thread may be using this object."""
        self.end()
        if self._channel is not None:
            self._channel.close()

    def _require_not_ended(self) -> None:
        if self._is_ended:
            raise Interrupted


def _end(child: subprocess.Popen[bytes]) -> None:
    """Kill a child and its process group."""
    with contextlib.suppress(ProcessLookupError):
        os.killpg(child.pid, signal.SIGKILL)
    child.wait()


def _end_session(pid: int) -> None:
    """Kill a trial and its process group, which it may not have created yet."""
    for end in (os.killpg, os.kill):
        with contextlib.suppress(ProcessLookupError):
            end(pid, signal.SIGKILL)
