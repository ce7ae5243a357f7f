"""How one run of a server starts and ends, and its background tasks.

A process can contain several runs: a server that restarts from its log, or rejoins as a new member, is closed and built
again without exiting. `main` passes what the next run needs to know in `StartOptions`.
"""

import asyncio
from collections.abc import Callable, Coroutine
from dataclasses import dataclass
from typing import Any

from replica_manager.protocol.version import ReleaseTooOld
from replica_manager.records.state_files.fitting import ImportedState
from replica_manager.system.event_loop import start_task


@dataclass(frozen=True, slots=True)
class StartOptions:
    """What the operator and the previous run pass to one run of a server."""

    vouched: frozenset[int] = frozenset()
    """Servers that the operator declares permanently stopped (`--without`)."""
    is_loss_accepted: bool = False
    """Use the log even if its end may be missing (`--accept-loss`)."""
    imported: ImportedState | None = None
    """The state to load into the first domains of a new cell (`--import`)."""
    former_incarnation: int = 0
    """The highest incarnation that this server is known to have had.

    A new incarnation comes from the clock. If the clock was set back, it would be too low and the cell would refuse it.
    """
    loss: str = ""
    """Why the previous run abandoned its log."""


class Lifecycle:
    """Records why a run ends and what follows it: exit, restart or rejoin. The first reason ends the run."""

    def __init__(self, record: Callable[..., None], former_incarnation: int) -> None:
        """`record` logs an event; `former_incarnation` is that of `StartOptions`."""
        self._record = record
        self._ended: asyncio.Future[str] = asyncio.get_running_loop().create_future()
        self._tasks: set[asyncio.Task[None]] = set()
        self._is_leaving = False
        """Whether the operator asked this server to leave the cell and then exit."""
        self.stop_reason = ""
        """Why this server is on its way to a planned stop; empty if it is not."""
        self.booting: asyncio.Task[Any] | None = None
        """The task that boots the first domains, while it does. The end of the run cancels it."""
        self.on_halt: list[Callable[[], None]] = []
        """Callbacks that stop all output of the server at once."""
        self.former_incarnation = former_incarnation
        self.rejoin_reason = ""
        self.is_built = False
        self.has_served = False
        self.outdated: ReleaseTooOld | None = None
        """Why this release cannot take part in the cell."""
        self.error: Exception | None = None
        """An operating error that ends the process, and that the command reports."""
        self.has_failed = False
        """Whether an error ends the process."""
        self.has_to_restart = False
        """Whether the server restarts from its log, because the cell has too few domains left."""
        self.has_to_rejoin = False
        """Whether the server must join again as a new member, because the cell continued without it."""

    @property
    def is_over(self) -> bool:
        """Whether the run has ended or is ending, for any reason."""
        return self._ended.done()

    async def wait(self) -> str:
        """Wait until the run ends, cancel the background tasks, and return the reason."""
        reason = await self._ended
        for task in self._tasks:
            task.cancel()
        return reason

    def repeat(self, interval_s: float, action: Callable[[], Any]) -> None:
        """Call `action`, which may be async, until the run ends. Each call follows a pause of `interval_s`."""
        self.spawn(_every(interval_s, action))

    def begin_leaving(self) -> None:
        """Exit instead of rejoining when the cell removes this server."""
        self._is_leaving = True
        self._record("leaving", reason="the operator asked this server to leave")

    def begin_stopping(self, reason: str) -> bool:
        """Exit whenever this run ends, for whatever reason. Return False if that was already decided."""
        is_new, self.stop_reason = not self.stop_reason, self.stop_reason or reason
        return is_new

    def spawn(self, work: Coroutine[Any, Any, None]) -> None:
        """Run `work` in the background until the run ends. An exception in it halts the server."""
        start_task(work, self._tasks)

    def stop(self, reason: str) -> None:
        """End the process at the operator's request. This overrides a pending restart or rejoin."""
        self.has_to_rejoin = self.has_to_restart = False
        self._end(reason)

    def _end(self, reason: str) -> None:
        if self.is_over:
            return
        self._ended.set_result(reason)
        if self.booting is not None:
            # A boot can wait for a domain for minutes, so do not wait for it to finish.
            self.booting.cancel()

    def fail(self, reason: str) -> None:
        """End the process with exit code 1."""
        self.has_failed = True
        self._end(reason)

    def end_with(self, error: Exception) -> None:
        """End the process in good order because of an operating error, whose message is written for operators."""
        self.error = error
        self.stop(str(error))

    def rejoin(self, reason: str, former_incarnation: int) -> None:
        """End this run and start the next as a new member, with an incarnation above `former_incarnation`.

        If the operator asked the server to leave, the process exits instead.
        """
        if self.stop_reason:
            self.stop(self.stop_reason)
        elif self._is_leaving:
            self._end("this server left the cell at the operator's request")
        elif not self.is_over:
            self.has_to_rejoin, self.rejoin_reason = True, reason
            self.former_incarnation = max(self.former_incarnation, former_incarnation)
            self._record("rejoining", reason=reason)
            self._end(reason)

    def restart(self) -> None:
        """End this run and start the next from the same log."""
        if self.stop_reason:
            self.stop(self.stop_reason)
        elif not self.is_over:
            self.has_to_restart = True
            self._end("too few domains are left: the cell restarts and boots the stopped domains from their disks")

    def stay(self) -> None:
        """Cancel `begin_leaving`, because this is now the last server. If it is evicted later, it rejoins."""
        self._is_leaving = False

    def end_outdated(self, error: ReleaseTooOld) -> None:
        """Halt because the cell uses a protocol version that this release does not support."""
        self.outdated = error
        self._record("program_too_old", reason=str(error))
        self.halt(str(error))

    def halt(self, reason: str) -> None:
        """Stop all output at once and fail. After a broken invariant, no result may leave the process."""
        for halt in self.on_halt:
            halt()
        self.fail(reason)


async def _every(interval_s: float, action: Callable[[], Any]) -> None:
    while True:
        await asyncio.sleep(interval_s)
        result = action()
        if asyncio.iscoroutine(result):
            await result
