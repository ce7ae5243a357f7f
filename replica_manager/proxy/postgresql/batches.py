"""Sends the quick queries of several clients in one request, because a request costs more than such a query.

A batch is one step, so its queries share their time and their connection, and cannot be canceled in the replicas. A
query therefore joins one only if the last query of the same form was quick. If any query of a batch fails, or uses what
belongs to its own session, each is sent again by itself.

A distant or overloaded cell delays every query, and needs batches most. A *ping*, a request without a query, tells that
delay from the query's own time. See docs/internals/rules/postgresql-concurrency.md, C13.
"""

import asyncio
import math
from contextlib import suppress
from typing import NamedTuple

from exec_wrapper.protocol.sql import requests
from exec_wrapper.protocol.sql.requests import Reply, Request
from exec_wrapper.protocol.sql.spool import Spool
from exec_wrapper.protocol.sql.wire import SqlError
from replica_manager.proxy.postgresql.cell import Cell
from replica_manager.proxy.postgresql.transcript import new_step

GATHER_SHARE = 0.5
"""A request waits for the clients that the last one has answered, but only for this share of the usual latency."""
JITTER_SHARE = 0.5
"""The cell may delay a query by this share more than it has delayed the last ping."""


class _Member(NamedTuple):
    data: bytearray
    form: int
    output: asyncio.Future[bytes | None]


class Batches:
    """The queries outside transactions of one proxy. A `form` is equal for queries that differ only in constants."""

    def __init__(self, cell: Cell) -> None:
        self._cell, self._loop = cell, asyncio.get_running_loop()
        self._limits = cell.limits
        self._quick: set[int] = set()
        self._waiting: dict[bytes, list[_Member]] = {}
        """By the state of their sessions."""
        self._waiting_bytes = 0
        self._running_count = 0
        """The quick queries that have been sent and not answered."""
        self._expected_count = 0
        """The clients that have just been answered, and will probably send their next queries at once."""
        self._paused_until_s = self._usual_s = 0.0  # `_usual_s` is a moving average of a quick query's latency
        self._timer: asyncio.TimerHandle | None = None
        self._latency_s, self._pinged_s, self._is_pinging = 0.0, -math.inf, False
        """How much of a query's time the last ping explains, and when that ping was answered."""

    def is_quick(self, form: int) -> bool:
        """Return whether the last query of a form was quick."""
        return form in self._quick

    def join(self, session: bytes, data: bytearray, form: int) -> asyncio.Future[bytes | None] | None:
        """Add a query to the next batch, if that pays. The result is its output, or None if it must be sent alone."""
        is_useful = (
            (self._running_count or self._waiting or self._expected_count > 1)
            and form in self._quick
            and len(data) < self._limits.tail_bytes / 2
        )
        if not is_useful or self._loop.time() < self._paused_until_s:
            return None
        if self._waiting_bytes + len(data) > self._limits.tail_bytes:
            self._send_all()
        member = _Member(data, form, self._loop.create_future())
        self._waiting.setdefault(session, []).append(member)
        self._waiting_bytes += len(data)
        limit_s = self._limits.batch_gather_s + self._usual_s if self._running_count else self._usual_s * GATHER_SHARE
        self._timer = self._timer or self._loop.call_later(limit_s, self._send_all)
        self._expected_count = max(self._expected_count - 1, 0)
        if len(self._waiting[session]) >= self._limits.batch_queries_max or not (
            self._running_count or self._expected_count
        ):
            self._send_all()
        return member.output

    async def execute(self, request: Request, form: int) -> tuple[Reply, Spool | None]:
        """Like `Cell.execute`, for a query that is sent alone."""
        started_s, is_quick = self._loop.time(), form in self._quick
        self._running_count, self._expected_count = self._running_count + is_quick, 0
        try:
            reply, spool = await self._cell.execute(request)
        finally:
            self._quick.discard(form)
            self._finish(is_quick, started_s)
        is_plain = (
            reply.status == requests.IDLE
            and not reply.facts
            and len(reply.output) <= self._limits.batch_output_bytes_max
        )
        if is_plain and self._was_quick(started_s):
            if len(self._quick) >= self._limits.quick_forms_max:
                self._quick.clear()
            self._quick.add(form)
        return reply, spool

    def _was_quick(self, started_s: float) -> bool:
        """Judge a request that has just been answered. If that depends on the cell's latency, keep measuring it."""
        limits, now_s = self._limits, self._loop.time()
        excess_s = now_s - started_s - limits.quick_s
        if started_s - self._pinged_s > 2 * limits.ping_s:  # The cell may have become faster since then.
            self._latency_s = 0
        if 0 <= excess_s < limits.latency_s_max and now_s - self._pinged_s > limits.ping_s and not self._is_pinging:
            self._is_pinging = True
            self._cell.in_background(self._ping())
        return excess_s < self._latency_s

    async def _ping(self) -> None:
        started_s, latency_s = self._loop.time(), 0.0
        try:
            await self._cell.ask(Request(requests.VERIFIER))
            latency_s = min((1 + JITTER_SHARE) * (self._loop.time() - started_s), self._limits.latency_s_max)
        finally:
            self._latency_s, self._pinged_s, self._is_pinging = latency_s, self._loop.time(), False

    def _finish(self, count: int, started_s: float) -> None:
        """Note that `count` quick queries have been answered. If none is running, send the next batch soon."""
        if not count:
            return
        self._running_count -= count
        self._expected_count += count
        taken_s = min(self._loop.time() - started_s, self._limits.quick_s / 2 + self._latency_s)
        self._usual_s += (taken_s - self._usual_s) / 8
        if self._timer is not None and not self._running_count:
            self._timer.cancel()
            self._timer = self._loop.call_later(self._usual_s * GATHER_SHARE, self._send_all)

    def _send_all(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        waiting, self._waiting, self._waiting_bytes, self._timer = self._waiting, {}, 0, None
        self._expected_count = 0
        for session, members in waiting.items():
            if len(members) == 1:
                _answer(members[0], None)
            else:
                self._running_count += len(members)
                self._cell.in_background(self._send(session, members))

    async def _send(self, session: bytes, members: list[_Member]) -> None:
        started_s, reply = self._loop.time(), Reply()
        tail = new_step() + b"".join(member.data for member in members)
        with suppress(SqlError):
            request = Request(requests.BATCH, session=session, tail=tail, sharing=requests.BESIDE_READERS)
            reply = await self._cell.ask(request)
        ends, now_s = reply.facts.get("ends", ()), self._loop.time()
        if len(ends) == len(members):
            for member, start, end in zip(members, [0, *ends], ends, strict=False):
                _answer(member, reply.output[start:end])
        else:
            self._paused_until_s = now_s + self._limits.batch_pause_s
            for member in members:
                _answer(member, None)
        if not self._was_quick(started_s):
            self._quick.difference_update(member.form for member in members)
        self._finish(len(members), started_s)


def _answer(member: _Member, output: bytes | None) -> None:
    if not member.output.done():  # Otherwise its client has canceled it, or has left.
        member.output.set_result(output)
