"""Runs a load in its own thread and event loop, in the network namespace of the cell's clients."""

import asyncio
import contextlib
import threading
import time
from collections.abc import Callable, Coroutine
from concurrent.futures import Future
from typing import Any

from benchmarks.harness.load.results import LoadFailed
from replica_manager.deploy.machine.network import namespaces

CALL_TIMEOUT_S = 120.0
POLL_S = 0.1


class Phases:
    """The signals with which a load is shut down."""

    def __init__(self) -> None:
        self.stopping = asyncio.Event()
        """Tells the load to send no new requests."""
        self.is_quiet = threading.Event()
        """Set by the load when no request is in flight."""
        self.ending = asyncio.Event()
        """Tells the load to return."""


class LoadThread:
    """Runs a coroutine in a network namespace, or in this one, until told to stop."""

    def __init__(self, work: Callable[[Phases], Coroutine[Any, Any, None]], namespace: str = "") -> None:
        """Prepare; `work` receives the `Phases` that tell it when to stop sending and when to return."""
        self._work = work
        self._namespace = namespace
        self._ready = threading.Event()
        self._error: BaseException | None = None
        # A daemon thread, so that Ctrl-C exits without waiting for the clients.
        self._thread = threading.Thread(target=self._run, name="chaos-load", daemon=True)

    def start(self) -> None:
        """Start the thread and wait until its event loop runs."""
        self._thread.start()
        self._ready.wait()
        self.require_running()

    def _run(self) -> None:
        try:
            if self._namespace:
                namespaces.call_in(self._namespace, lambda: asyncio.run(self._main()))
            else:
                asyncio.run(self._main())
        except BaseException as error:  # noqa: BLE001  (`require_running` reports it)
            self._error = error
        finally:
            self._ready.set()

    async def _main(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._phases = Phases()
        self._ready.set()
        await self._work(self._phases)

    def require_running(self) -> None:
        """Raise `LoadFailed` if the load has stopped."""
        if self._error is not None or (self._ready.is_set() and not self._thread.is_alive()):
            raise LoadFailed(f"the load stopped unexpectedly: {self._error!r}") from self._error

    def call[ResultT](self, work: Coroutine[Any, Any, ResultT]) -> ResultT:
        """Run a coroutine on the load's event loop and return its result.

        Raises:
            TimeoutError: it took longer than `CALL_TIMEOUT_S`.
        """
        return self.submit(work).result(CALL_TIMEOUT_S)

    def submit[ResultT](self, work: Coroutine[Any, Any, ResultT]) -> Future[ResultT]:
        """Like `call`, without waiting."""
        return asyncio.run_coroutine_threadsafe(work, self._loop)

    def become_quiet(self, timeout_s: float) -> None:
        """Tell the load to stop sending, and wait up to `timeout_s` for its requests to finish."""
        if self._thread.is_alive():
            self._signal(self._phases.stopping)
            deadline_s = time.monotonic() + timeout_s
            while self._thread.is_alive() and time.monotonic() < deadline_s:
                if self._phases.is_quiet.wait(POLL_S):
                    return

    def stop(self, timeout_s: float) -> None:
        """Stop the load. Wait up to `timeout_s` for its requests, and as long again for its thread."""
        self.become_quiet(timeout_s)
        if self._thread.is_alive():
            self._signal(self._phases.ending)
            self._thread.join(timeout_s)

    def _signal(self, event: asyncio.Event) -> None:
        # "Event loop is closed" means that the load has already returned, and its thread is about to exit.
        with contextlib.suppress(RuntimeError):
            self._loop.call_soon_threadsafe(event.set)
