"""The event loop of every process, and what happens to an exception that reaches it."""

import asyncio
import contextlib
import sys
import traceback
from collections.abc import Callable, Collection, Coroutine, Mapping
from typing import Any, Final

from replica_manager.system.open_files import follow_output


def run[ResultT](main: Coroutine[Any, Any, ResultT]) -> ResultT:
    """Run `main` to completion in a new event loop: uvloop if it is installed. No code depends on which.

    Meanwhile, standard output and standard error follow a log file that is rotated.
    """

    async def with_output() -> ResultT:
        follow_output(1)
        follow_output(2)
        return await main

    try:
        import uvloop
    except ImportError:
        return asyncio.run(with_output())
    with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
        return runner.run(with_output())


def from_any_thread[ResultT](callback: Callable[[ResultT], None]) -> Callable[[ResultT], object]:
    """Return a function with which any thread can schedule `callback` in the running event loop."""
    loop = asyncio.get_running_loop()
    return lambda value: loop.call_soon_threadsafe(callback, value)


# -- uncaught exceptions ---------------------------------------------------------------------------------------
# Makes an uncaught exception in the event loop terminate the process, and reports it as an event.
#
# By default, an event loop logs such an exception and continues with whatever state the failed callback left behind. A
# replica manager must not do that: the fault model covers the crash of a server, but not a wrong vote.
#
# See docs/threat-model.md, and Python's `loop.set_exception_handler`.

_OURS: Final = ("handle", "task", "future")
"""Context keys that show that our own code raised. A socket failure has `transport`, `protocol` or `socket`."""

Report = Callable[[str, Mapping[str, Any]], None]
"""Receives the kind and the data of an event."""


def end_on_failure(loop: asyncio.AbstractEventLoop, report: Report, fail: Callable[[str], None]) -> None:
    """Install an exception handler that terminates the process when a callback or task of `loop` raises.

    Args:
        loop: the event loop of the process.
        report: receives the events `internal_error`, `connection_failed` and `loop_warning`.
        fail: terminates the process with a reason; called at most once, and only for `internal_error`.
    """
    has_failed = False

    def handle(_loop: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
        nonlocal has_failed
        error = context.get("exception")
        message = str(context.get("message", "an unhandled exception"))
        if error is None:
            report("loop_warning", {"reason": message})
        elif _is_of_one_socket(error, context):
            report("connection_failed", {"reason": f"{message}: {error}"})
        elif not has_failed:
            has_failed = True
            reason = f"{type(error).__name__}: {error}"
            # Call `fail` first, so that an error while reporting cannot keep the process running.
            fail(f"internal error: {reason}")
            report("internal_error", {"reason": reason, "where": message})
            with contextlib.suppress(OSError):  # the disk that holds the log may be full
                traceback.print_exception(error, file=sys.stderr)

    loop.set_exception_handler(handle)


def _is_of_one_socket(error: BaseException, context: Mapping[str, Any]) -> bool:
    """Whether this is an operating system error on one connection, which leaves the process's state intact.

    uvloop reports timeouts and resets this way, and both event loops report a lack of descriptors in `accept` too.
    After a cancelled handshake, uvloop's TLS layer may write to the closed socket, and reports a `RuntimeError`.
    """
    if any(key in context for key in _OURS):
        return False
    if isinstance(error, RuntimeError) and "transport" in context:
        files = [frame.f_code.co_filename for frame, _ in traceback.walk_tb(error.__traceback__)]
        return bool(files) and all(file.startswith("uvloop/") for file in files)
    return isinstance(error, OSError)


def raise_failure(task: asyncio.Future[Any]) -> None:
    """Done callback for tasks that are never awaited: pass their exception to the event loop immediately.

    Otherwise it is reported only when the task is garbage-collected, which never happens while a set holds the task.
    """
    if not task.cancelled() and (error := task.exception()) is not None:
        raise error


def start_task(work: Coroutine[Any, Any, None], running: set[asyncio.Task[None]]) -> asyncio.Task[None]:
    """Run `work` in a task that is in `running` until it ends. An exception in it goes to the event loop."""
    task = asyncio.create_task(work)
    running.add(task)
    task.add_done_callback(running.discard)
    task.add_done_callback(raise_failure)
    return task


async def cancel_all(tasks: Collection[asyncio.Task[None]]) -> None:
    """Cancel the tasks, and wait until they have ended."""
    for task in tasks:
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)


async def close_server(server: asyncio.AbstractServer) -> None:
    """Stop listening, and wait until every accepted connection has reached its protocol, whose owner must close it.

    asyncio creates the transport of a connection one iteration after it has accepted it. If the server was closed in
    between, that fails silently, and the socket stays open until it is garbage-collected.
    """
    try:
        if isinstance(server, asyncio.Server):  # uvloop creates the transport at once
            for listening in server.sockets:
                server.get_loop().remove_reader(listening.fileno())
            await asyncio.sleep(0)
    finally:
        server.close()
    await asyncio.sleep(0)  # `connection_made` runs
    await asyncio.sleep(0)  # asyncio's task for the connection ends, and a refused connection is closed
