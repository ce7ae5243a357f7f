"""Drops the temporary schemas of sessions that have ended, without hindering the others (C14).

Dropping a schema is exclusive, like any schema change. But no client waits for it, so no transaction has to give way.
It takes place when the other transactions leave a gap.
"""

import asyncio
from collections.abc import Collection, Iterable
from contextlib import suppress
from itertools import islice

from exec_wrapper.protocol.sql.kinds import ToServer
from exec_wrapper.protocol.sql.wire import SqlError
from replica_manager.proxy.postgresql.phases import Need
from replica_manager.proxy.postgresql.session import Session
from replica_manager.proxy.postgresql.steps import Steps
from replica_manager.proxy.postgresql.transaction import Shared, Transaction
from replica_manager.proxy.postgresql.waiter import NO_CLIENT


class CleanUp:
    """The schemas that may have no session."""

    def __init__(self, shared: Shared, sessions: Collection[Session]) -> None:
        """`sessions` is a view of those that are open."""
        self._shared, self._sessions = shared, sessions
        self._schemas: dict[int, None] = {}

    def add(self, schemas: Iterable[int], database: str) -> None:
        """Drop those that no session uses. If that fails, the next login reports them again."""
        was_idle = not self._schemas
        self._schemas |= dict.fromkeys(schema for schema in schemas if not self._is_in_use(schema))
        if was_idle and self._schemas:
            self._shared.cell.in_background(self._drop_all(database))

    def _is_in_use(self, schema: int) -> bool:
        return any(session.temporary_schema == schema for session in self._sessions)

    async def _drop_all(self, database: str) -> None:
        while self._schemas:
            session = Session(
                self._shared, NO_CLIENT, {"user": "root", "database": database, "search_path": "pg_catalog"}
            )
            try:
                await self._await_gap(session.transaction)
                schemas = list(islice(self._schemas, self._shared.limits.clean_up_schemas_max))
                with suppress(SqlError):
                    await self._drop(session, schemas)
            finally:
                session.close()
            for schema in schemas:
                del self._schemas[schema]

    async def _drop(self, session: Session, schemas: list[int]) -> None:
        """With the turn taken, a session that was committing knows its schema."""
        calls = [b"CALL spare_capture.drop_temporary('%d')" % one for one in schemas if not self._is_in_use(one)]
        if calls:
            session.transaction.known.require(Need.ALL)
            await session.run(next(Steps().feed(ToServer.QUERY, b"; ".join(calls) + b"\0")))

    async def _await_gap(self, own: Transaction) -> None:
        """Return with the turn, and without a reader that the schema change would interrupt."""
        turn, pins, limits = self._shared.turn, self._shared.pins, self._shared.limits
        while True:
            await turn.take_when_free(own)
            readers = pins.users()
            if not any(other.transaction.fears_commits for other in self._sessions):
                turn.is_exclusive = True
                with suppress(TimeoutError):
                    async with asyncio.timeout(limits.check_s):  # Under load, there is always some quick query.
                        while readers & pins.users():
                            await pins.await_change(is_urgent=False)
                    return
            turn.release(own)
            await self._pause(own, readers)

    async def _pause(self, own: Transaction, readers: set[object]) -> None:
        """Leave the turn alone while these readers last, unless a client's exclusive step makes a gap."""
        given = self._shared.turn.take_after_exclusive(own)
        while True:
            await asyncio.wait([given], timeout=self._shared.limits.clean_up_pause_s)
            if given.done() or not readers & self._shared.pins.users():
                given.cancel()
                return
