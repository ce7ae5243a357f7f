"""Sends the quick queries of several clients in one request, because a request costs more than such a query.

The queries of a batch run one after the other, and cannot be canceled in the replicas. A query therefore joins one only
if the last query of the same form was quick.
"""

import asyncio
import time
from contextlib import suppress

from exec_wrapper.adapters.sql import requests
from exec_wrapper.adapters.sql.requests import Reply, Request
from exec_wrapper.adapters.sql.results import Spool
from exec_wrapper.adapters.sql.wire import SqlError, message
from replica_manager.client.postgres.cell import Cell
from replica_manager.client.postgres.transcript import TAIL_BYTES

QUICK_S = 0.02
GATHER_S = 0.002
"""A query waits at most this long for the request before it."""
_FORMS_MAX = 4096
_Member = tuple[Request, asyncio.Future[Reply | None]]


class Batches:
    """The queries outside transactions of one front."""

    def __init__(self, cell: Cell) -> None:
        self._cell, self._loop = cell, asyncio.get_running_loop()
        self._quick: set[int] = set()
        self._waiting: dict[bytes, list[_Member]] = {}
        """By the state of their sessions."""
        self._open_count = 0
        self._timer: asyncio.TimerHandle | None = None

    async def execute(self, request: Request, form: int) -> tuple[Reply, Spool | None]:
        """Like `Cell.execute`. `form` is equal for queries that differ only in their constants."""
        started_s, is_quick = time.monotonic(), form in self._quick and 0 < len(request.tail) < TAIL_BYTES / 2
        self._open_count += is_quick
        try:
            reply = await self._join(request) if is_quick and self._open_count > 1 else None
            answer = (reply, None) if reply else await self._cell.execute(request)
        finally:
            self._open_count -= is_quick
            self._quick.discard(form)
            if self._waiting and self._open_count <= sum(map(len, self._waiting.values())):
                self._send_all()
        if time.monotonic() - started_s < QUICK_S and answer[0].fits_batch:
            if len(self._quick) >= _FORMS_MAX:
                self._quick.clear()
            self._quick.add(form)
        return answer

    def _join(self, request: Request) -> asyncio.Future[Reply | None]:
        if sum(len(one.tail) for one, _ in self._waiting.get(request.session, ())) + len(request.tail) > TAIL_BYTES:
            self._send_all()
        answer: asyncio.Future[Reply | None] = self._loop.create_future()
        self._waiting.setdefault(request.session, []).append((request, answer))
        self._timer = self._timer or self._loop.call_later(GATHER_S, self._send_all)
        return answer

    def _send_all(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        waiting, self._waiting, self._timer = self._waiting, {}, None
        for session, members in waiting.items():
            self._cell.in_background(self._send(session, members))

    async def _send(self, session: bytes, members: list[_Member]) -> None:
        """A member without a reply is then sent by itself."""
        reply, start = Reply(), 0
        if len(members) > 1:
            tail = b"".join(message(requests.MEMBER, len(one.tail).to_bytes(4)) + one.tail for one, _ in members)
            with suppress(SqlError):
                reply = await self._cell.ask(Request(requests.BATCH, session=session, tail=tail))
        for (_, answer), size in zip(members, reply.facts.get("sizes") or [0] * len(members), strict=True):
            if not answer.done():
                answer.set_result(Reply(output=reply.output[start : start + size]) if size else None)
            start += size
