"""Pauses the intake of a server, so that an export contains every request that a client saw succeed.

A pause ends with its connection to the control socket, so a killed command never leaves a cell paused.
"""

import asyncio
from collections.abc import AsyncIterator, Callable
from typing import Any, Final

from replica_manager.protocol.control_errors import RequestRefused

DRAIN_TIMEOUT_S: Final = 120.0
_POLL_S: Final = 0.02


class IntakePause:
    """While `is_paused`, the server refuses new requests as unavailable."""

    def __init__(self, waiting_count: Callable[[], int], record: Callable[[str], object]) -> None:
        """`waiting_count` returns the number of admitted requests without an outcome; `record` logs an event."""
        self._waiting_count = waiting_count
        self._record = record
        self._holder_count = 0

    @property
    def is_paused(self) -> bool:
        """Whether any connection holds a pause."""
        return self._holder_count > 0

    async def hold(self, _parameters: dict[str, Any]) -> AsyncIterator[dict[str, bool]]:
        """Pause until the control client disconnects. Yield one item once every admitted request has an outcome.

        Raises:
            RequestRefused: an admitted request is still open after `DRAIN_TIMEOUT_S`.
        """
        was_paused = self.is_paused
        self._holder_count += 1
        try:
            if not was_paused:
                self._record("intake_paused")
            await self._drain()
            yield {"was_paused": was_paused}
            await asyncio.Event().wait()
        finally:
            self._holder_count -= 1
            if not self.is_paused:
                self._record("intake_resumed")

    async def _drain(self) -> None:
        try:
            async with asyncio.timeout(DRAIN_TIMEOUT_S):
                while self._waiting_count():
                    await asyncio.sleep(_POLL_S)
        except TimeoutError:
            message = f"{self._waiting_count()} requests are still open after {DRAIN_TIMEOUT_S:.0f} s"
            raise RequestRefused("failed", message, "see spare status") from None
