"""Runs `spare checkpoint` on a server: orders a comparison of all domain states and waits for the result."""

import asyncio
import contextlib
import os
from collections.abc import Callable
from typing import Any

from replica_manager.core.cell.effects import StateCompared, StateRefused
from replica_manager.core.manager import ManagerCore
from replica_manager.server.storage.recorder import Recorder
from replica_manager.server.transfer.state_export import until_no_transfer
from replica_manager.system.errors import CheckpointUnderWay


class Checkpoints:
    """The checkpoints that operators have requested from one server."""

    def __init__(self, core: ManagerCore, touch: Callable[[], None], record: Callable[..., None]) -> None:
        """`touch` schedules a flush of the core's output; `record` logs an event."""
        self._core, self._touch, self._record = core, touch, record
        self._waiting: dict[int, asyncio.Future[dict[str, Any]]] = {}

    async def take(self) -> dict[str, Any]:
        """Compare the state of all domains at one agreed position, and return `{"point", "digests"}`.

        If a repair, a recovery, an export or another checkpoint is running or gets in first, wait for it and retry.
        """
        while True:
            await until_no_transfer(self._core.cell)
            with contextlib.suppress(CheckpointUnderWay):
                return await self._try_checkpoint()

    async def _try_checkpoint(self) -> dict[str, Any]:
        token = int.from_bytes(os.urandom(7))
        future: asyncio.Future[dict[str, Any]] = asyncio.get_running_loop().create_future()
        self._waiting[token] = future
        self._core.order_checkpoint(token)
        self._touch()
        try:
            return await future
        finally:
            self._waiting.pop(token, None)

    def finish(self, ended: StateCompared | StateRefused, recorder: Recorder | None) -> None:
        """Log the result of a checkpoint, and return it to the caller of `take` if that is on this server."""
        future = self._waiting.get(ended.token)
        if isinstance(ended, StateRefused):
            if future is not None and not future.done():
                future.set_exception(CheckpointUnderWay(ended.open_point))
            return
        digests = {domain: digest.hex() for domain, digest in ended.digests}
        self._record("checkpoint_complete", point=ended.point, digests=digests)
        if recorder is not None:
            recorder.record_checkpoint(ended.point, dict(ended.digests))
        if future is not None and not future.done():
            future.set_result({"point": ended.point, "digests": digests})
