"""The timeouts that end a session; see docs/internals/rules/postgresql.md, T7."""

import asyncio
from collections.abc import Callable

from exec_wrapper.protocol.sql.requests import Timeouts
from exec_wrapper.protocol.sql.wire import TRANSACTION_TIMEOUT, SqlError


class Timers:
    """The timers of one session."""

    def __init__(self, end: Callable[[SqlError], None]) -> None:
        self._end, self._loop = end, asyncio.get_running_loop()
        self._idle: asyncio.TimerHandle | None = None
        self._transaction: asyncio.TimerHandle | None = None

    def begin_idle(self, timeouts: Timeouts, *, is_in_transaction: bool) -> None:
        """The client has been sent ReadyForQuery."""
        self.end_idle()
        if limit_ms := timeouts.idle_in_transaction_session_ms if is_in_transaction else timeouts.idle_session_ms:
            code, name = ("25P03", "idle-in-transaction") if is_in_transaction else ("57P05", "idle-session")
            error = SqlError(code, f"terminating connection due to {name} timeout")
            self._idle = self._loop.call_later(limit_ms / 1000, self._end, error)

    def end_idle(self) -> None:
        """The client has sent a message, or has left."""
        if self._idle is not None:
            self._idle.cancel()
            self._idle = None

    def limit_transaction(self, limit_ms: int) -> None:
        """As in PostgreSQL, 0 stops the timer, and another value does not change one that runs."""
        if limit_ms and self._transaction is None:
            self._transaction = self._loop.call_later(limit_ms / 1000, self._end, TRANSACTION_TIMEOUT())
        elif not limit_ms and self._transaction is not None:
            self._transaction.cancel()
            self._transaction = None
