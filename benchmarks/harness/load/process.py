"""Runs a load generator as a child process, so that it does not share an interpreter with the benchmark.

A generator prints one JSON document when it ends. Before it begins, it may print `ready` and wait for a line.
"""

import json
import os
import select
import subprocess
import sys
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Any, Self

from benchmarks.harness.environment import python_command
from benchmarks.harness.load.results import LoadFailed, LoadResult
from benchmarks.harness.report import print_line

FRAMED = "benchmarks.harness.load.framed"
RUBIS = "benchmarks.harness.load.rubis"
READY_TIMEOUT_S = 120.0
"""Time for the clients to get their ids. Without a limit, one lost reply would block the run forever."""

Start = Callable[[], "subprocess.Popen[str]"]
Network = Callable[[Start], "subprocess.Popen[str]"]
"""Starts a process in the network of the clients; for example `LocalCell.among_clients`."""


def load_command(module: str, arguments: Sequence[object], **options: object) -> list[str]:
    """Return the command line of a generator; `session_s=5` becomes `--session-s 5`, and `wait=True` `--wait`."""
    command = python_command(module, *map(str, arguments))
    for name, value in options.items():
        command += ["--" + name.replace("_", "-"), *([] if value is True else [str(value)])]
    return command


def announce_ready(*, waits: bool) -> bool:
    """In a generator: print `ready` and, if it `waits`, read a line. Return false if the benchmark has exited."""
    print_line("ready")
    return not waits or bool(sys.stdin.readline())


class LoadProcess:
    """A running generator. Leaving the `with` block kills it if it has not ended."""

    def __init__(
        self,
        command: Sequence[str],
        network: Network = lambda start: start(),
        *,
        tells_ready: bool = False,
        timeout_s: float | None = None,
    ) -> None:
        """Prepare; entering the `with` block starts the process.

        Args:
            command: see `load_command`.
            network: where the clients run.
            tells_ready: whether the generator prints `ready`; entering the block then waits for that.
            timeout_s: how long it may take to get ready, and again to finish. None: `READY_TIMEOUT_S`, and no limit.
        """
        self._command = command
        self._network = network
        self._tells_ready = tells_ready
        self._timeout_s = timeout_s

    def __enter__(self) -> Self:
        pipe = subprocess.PIPE
        self._process = self._network(
            lambda: subprocess.Popen(self._command, stdin=pipe, stdout=pipe, stderr=pipe, text=True)
        )
        if self._tells_ready:
            require_ready(self._process, self._timeout_s or READY_TIMEOUT_S)
        return self

    def __exit__(self, *_: object) -> None:
        if self._process.poll() is None:
            self._process.kill()
        self._process.__exit__(None, None, None)  # closes the pipes and waits

    def begin(self, wait_s: float) -> None:
        """Let a waiting generator begin. Return after `wait_s`, or earlier if it has ended."""
        assert self._process.stdin is not None
        assert self._process.stdout is not None
        with suppress(BrokenPipeError):  # `run` reports the cause
            os.write(self._process.stdin.fileno(), b"go\n")
        select.select([self._process.stdout], [], [], wait_s)

    def run(self) -> dict[str, Any]:
        """Let the generator begin if it waits, and return its document when it ends.

        Raises:
            LoadFailed: it failed, or did not end in time.
        """
        try:
            output, errors = self._process.communicate("go\n", self._timeout_s)
        except subprocess.TimeoutExpired as error:
            raise LoadFailed(f"the clients did not end within {self._timeout_s:.0f} s") from error
        if self._process.returncode:
            raise LoadFailed(f"the clients failed: {last_line(errors)}")
        return dict(json.loads(output))

    def result(self) -> LoadResult:
        """Like `run`, for a generator that lists every reply."""
        return LoadResult.of(**self.run())


def run_load(command: Sequence[str], timeout_s: float | None = None) -> dict[str, Any]:
    """Run a generator to its end in this network and return its document; see `LoadProcess.run`."""
    with LoadProcess(command, timeout_s=timeout_s) as load:
        return load.run()


def failover_load(
    addresses: Sequence[str], network: Network, clients: int, rate_rps: float, session_s: float
) -> LoadProcess:
    """Return key-value clients with failover that write at `rate_rps` in total (0: closed loop) once entered."""
    command = load_command(FRAMED, addresses, failover=True, clients=clients, rate_rps=rate_rps, session_s=session_s)
    return LoadProcess(command, network, tells_ready=True)


def require_ready(clients: subprocess.Popen[str], limit_s: float) -> None:
    """Wait until the generator prints `ready`.

    Raises:
        LoadFailed: it exited, printed something else, or printed nothing for `limit_s`. It has then been killed.
    """
    assert clients.stdout is not None
    has_spoken = bool(select.select([clients.stdout], [], [], limit_s)[0])
    if has_spoken and clients.stdout.readline() == "ready\n":
        return
    clients.kill()
    complaints = clients.communicate()[1]
    words = last_line(complaints) if has_spoken else f"no output within {limit_s:.0f} s"
    raise LoadFailed(f"the clients did not get ready: {words}")


def last_line(text: str) -> str:
    """Return the last line of a process's output. In a traceback, that is the error message."""
    return text.strip().rpartition("\n")[2]
