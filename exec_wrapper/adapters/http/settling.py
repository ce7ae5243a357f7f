"""Runs an application on the supervisor's clock, so that the writes of its timers belong to a request (`settle_s`).

Between requests, the clock stands still. Before a reply, a wait takes its real length. After the reply, the clock jumps
from one deadline to the next, until the *horizon* of `settle_s` has passed.
"""

import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager

from exec_wrapper.adapters.errors import WorkNotFinished
from exec_wrapper.adapters.shim import Shim
from exec_wrapper.adapters.supervisor import NEVER, SECOND_NS, START_NS, Supervisor, path_beside
from exec_wrapper.protocol.description import Description

LEAPS_S = (1, 60, 3600, 86400)
"""The steps by which the clock leaps to find the writes that a timer still owes."""
_DATABASE_PAUSE_S = 0.001


class Settling:
    """The clock of one copy of the application."""

    def __init__(self, description: Description, shim: Shim, awaited: Callable[[], Sequence[int]]) -> None:
        """`awaited` returns the ids of the processes that must be idle too, such as the database servers."""
        assert description.settle_ms is not None
        self._horizon_ns = description.settle_ms * 1_000_000
        self._timeout_ns = description.request_timeout_ms * 1_000_000
        self._program, self._shim, self._awaited = path_beside(description.shim_path), shim, awaited
        self._supervisor: Supervisor | None = None

    @property
    def supervisor(self) -> Supervisor:
        """The running supervisor. If the last one has exited, and the application with it, this starts a new one."""
        if self._supervisor is None or not self._supervisor.is_running:
            self.close()
            self._shim.set_settled_clock(START_NS)
            self._supervisor = Supervisor(self._program, self._shim.settled_clocks, takes_turns=False)
        return self._supervisor

    def close(self) -> None:
        """Kill the supervisor."""
        if self._supervisor is not None:
            self._supervisor.close()
        self._supervisor = None

    @contextmanager
    def paced(self) -> Iterator[None]:
        """Let time pass during the block. The wall clock starts at the request's time, or else at the real time."""
        supervisor = self.supervisor
        supervisor.watch(self._awaited())
        if supervisor.now_ns % SECOND_NS:  # Only after a failure.
            supervisor.skip_to(supervisor.now_ns + -supervisor.now_ns % SECOND_NS)
            supervisor.halt()
        self._shim.reset_settled_time()
        supervisor.pace()
        try:
            yield
        except BaseException:
            if supervisor.is_running:
                supervisor.halt()
            raise

    def settle(
        self,
        deadline_s: float,
        on_wait: Callable[[], None],
        serve: Callable[[], int],
        children: Callable[[], Sequence[int]],
    ) -> None:
        """Let the horizon pass, and then the waits of the `children` that end within the time for a request.

        `serve` answers the mail and the calls that have arrived, and returns a number that changes if there were any.

        Raises:
            WorkNotFinished: something is still running at the deadline, or a child would wait for longer.
        """
        supervisor, run = self.supervisor, self._runner(deadline_s, on_wait, serve)
        due_ns = run()
        start_ns = supervisor.now_ns - supervisor.now_ns % SECOND_NS  # So timers have the same phase in all requests.
        end_ns = start_ns + SECOND_NS + self._horizon_ns  # The reply may have come at any time in that first second.
        while True:
            while due_ns <= end_ns:
                supervisor.skip_to(due_ns)
                due_ns = run()
            child_due_ns = NEVER if due_ns == NEVER else min(map(supervisor.halt, children()), default=NEVER)
            if child_due_ns == NEVER:
                break
            if child_due_ns > start_ns + max(self._timeout_ns, SECOND_NS + self._horizon_ns):
                raise WorkNotFinished("a process that the request has started waits, and would not end in time")
            end_ns = child_due_ns + -child_due_ns % SECOND_NS  # Rounded up to a full second.
        supervisor.skip_to(end_ns)
        supervisor.halt()

    def leap(self, deadline_s: float, serve: Callable[[], int]) -> None:
        """Fire every timer that is due within a day, and let its work settle. Then fire them again without settling."""
        for length_s in LEAPS_S:
            self.supervisor.skip_to(self.supervisor.now_ns + length_s * SECOND_NS)
            self.settle(deadline_s, lambda: None, serve, list)
        self.supervisor.skip_to(self.supervisor.now_ns + LEAPS_S[-1] * SECOND_NS)
        self._runner(deadline_s, lambda: None, serve)()

    def _runner(self, deadline_s: float, on_wait: Callable[[], None], serve: Callable[[], int]) -> Callable[[], int]:
        """Return a function that waits until nothing is left to do now, and returns the next deadline."""
        supervisor, served = self.supervisor, serve()

        def check() -> None:
            on_wait()
            if time.monotonic() > deadline_s:
                raise WorkNotFinished("the work after the reply has not ended in time")

        def run() -> int:
            nonlocal served
            while True:
                due_ns = supervisor.run(check).due_ns
                earlier, served = served, serve()
                check()
                if self._shim.has_sleeping_thread():  # A statement such as pg_sleep() looks idle.
                    time.sleep(_DATABASE_PAUSE_S)
                elif earlier == served:
                    return due_ns

        return run
