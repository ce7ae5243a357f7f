"""Runs a management command or a job that may be a Go program, under a supervisor of its own."""

import os
import subprocess
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, closing, contextmanager, suppress
from typing import Protocol

from exec_wrapper.adapters.container.tree import Tree
from exec_wrapper.adapters.errors import RequestTimeout
from exec_wrapper.adapters.shim import Shim
from exec_wrapper.adapters.supervisor import ENDED, SECOND_NS, Supervisor, path_beside
from exec_wrapper.protocol.description import Description

_STEP_NS = SECOND_NS // 10
_DATABASE_PAUSE_S = 0.001


class Exits(Protocol):
    """See `ServiceExits`."""

    def serve(self) -> int:
        """Handle the mail and the calls that have arrived. The result changes whenever there were any."""

    def silent(self) -> AbstractContextManager[object]:
        """Answer nothing during the block."""


def needs_supervisor(description: Description, program: str) -> bool:
    """Return whether a command is a Go program, or may be a script around the Go server."""
    tree = Tree(description.container.root if description.container else "")
    path = os.path.realpath(program)
    shown = tree.inner(path) if tree.contains(path) else path
    return any(one.is_server or one.path == shown for one in description.go_programs)


@contextmanager
def supervising(description: Description, shim: Shim, awaited: Sequence[int]) -> Iterator[Supervisor]:
    """Provide a supervisor for the open request. Its clock moves only while the `awaited` processes are idle."""
    shim.set_run_time(shim.time_us)
    with closing(Supervisor(path_beside(description.shim_path), shim.daemon_clocks)) as supervisor:
        supervisor.watch(awaited)
        yield supervisor


def await_output(
    supervisor: Supervisor,
    child: "subprocess.Popen[bytes]",
    is_database_asleep: Callable[[], bool],
    exits: Exits,
    deadline_s: float,
    bytes_max: int,
    on_wait: Callable[[], None],
) -> list[bytes] | None:
    """Return the output of a command once it has exited, or None if that is larger than `bytes_max`.

    Its output is read and its calls are answered only while it is idle. A wait takes its real length.

    Raises:
        RequestFailed: it has timed out, or `on_wait` has raised that.
    """
    assert child.stdout is not None
    pipe, size = child.stdout.fileno(), 0
    pieces: list[bytes] = []

    def check() -> None:
        on_wait()
        if time.monotonic() > deadline_s:
            raise RequestTimeout("the command timed out")

    try:
        os.set_blocking(pipe, False)
        served = exits.serve()
        while True:
            with exits.silent():
                report = supervisor.run(check)
            progress = size, served
            with suppress(BlockingIOError):
                while piece := os.read(pipe, 65536):
                    size += len(piece)
                    pieces += [piece] if size <= bytes_max else []
            if report.state == ENDED or child.poll() is not None:
                child.wait()
                return pieces if size <= bytes_max else None
            check()
            served = exits.serve()
            if is_database_asleep():  # A statement such as pg_sleep() looks idle.
                time.sleep(_DATABASE_PAUSE_S)
            elif progress == (size, served):
                length_ns = min(report.due_ns - report.now_ns, _STEP_NS)
                time.sleep(length_ns / SECOND_NS)
                supervisor.skip_to(report.now_ns + length_ns)
    finally:
        supervisor.close()
        child.wait()
        child.stdout.close()
