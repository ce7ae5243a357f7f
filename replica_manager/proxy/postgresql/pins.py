"""Keeps the state of each open reader available while others commit (C8).

A *pin* names one state of the database. It is *passed* once a commit follows while a reader still uses it. Just before
that commit, the proxy *stores* the pin in the *window*, the part of the replicated state from which a replica can
rebuild the reader's snapshot.
"""

import asyncio
import os
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from typing import Protocol

from exec_wrapper.protocol.sql import requests, rounds
from exec_wrapper.protocol.sql.requests import Reply, Request
from exec_wrapper.protocol.sql.spool import Spool
from exec_wrapper.protocol.sql.wire import SqlError
from replica_manager.proxy.postgresql.cell import Cell, UnknownOutcome


class Reader(Protocol):
    """A session."""

    def maybe_unpin(self, *, is_awaited: bool) -> None:
        """Called at each check once a commit has passed the reader, or while a transaction waits for its end."""


@dataclass(slots=True, eq=False)
class Pin:
    """Names the state between two commits of this proxy."""

    name: bytes = field(default_factory=lambda: os.urandom(8))
    commit_count: int = 0
    """The value of `Pins.commit_count` in this state."""
    is_passed: bool = False
    is_stored: bool = False
    """The cell has confirmed that its window has the pin."""


class Pins:
    """The pins of one proxy. A pin costs nothing until a commit passes it, so all commits must use `execute`."""

    def __init__(self, cell: Cell) -> None:
        self._cell, self._loop = cell, asyncio.get_running_loop()
        self._limits = cell.limits
        self._current, self._committing = Pin(), asyncio.Lock()
        self._readers: dict[Reader, Pin] = {}
        self._queries: set[object] = set()
        self._stored: set[Pin] = set()
        self._in_window: set[Pin] = set()
        """Unlike `_stored`, it keeps a pin until the cell has confirmed its release."""
        self._left = asyncio.Event()
        self.commit_count = 0
        """How many requests of this proxy may have committed a transaction."""
        self._awaited_count = 0
        self._is_checking = self._has_failed_release = False

    async def enter(self, reader: Reader) -> Pin:
        """Return the pin of the latest state."""
        async with self._committing:
            self._readers[reader] = self._current
            self._current.commit_count = self.commit_count
        return self._current

    def leave(self, reader: Reader) -> None:
        """The reader no longer needs its pin."""
        if self._readers.pop(reader, None):
            self._notify()

    async def await_gap(self) -> None:
        """Let a commit end first. The servers of `pbft` could otherwise begin a slow query on different states."""
        if self._committing.locked():
            with suppress(TimeoutError):
                async with asyncio.timeout(self._limits.patience_s), self._committing:
                    pass

    @contextmanager
    def query(self) -> Iterator[None]:
        """Note a running query without a pin, which a schema change would interrupt."""
        self._queries.add(token := object())
        try:
            yield
        finally:
            self._queries.remove(token)
            self._notify()

    def users(self) -> set[object]:
        """Return what an exclusive transaction would now have to wait for."""
        return {*self._queries, *self._readers.items()}

    def readers_among(self, users: set[object]) -> list[Reader]:
        """Return those that still have the same pins."""
        return [reader for reader, pin in self._readers.items() if (reader, pin) in users]

    async def await_change(self, *, is_urgent: bool) -> None:
        """Wait until one of the `users` leaves, but at most `Limits.check_s`. Idle readers give way if `is_urgent`."""
        self._awaited_count += is_urgent
        self._start_checking()
        try:
            with suppress(TimeoutError):
                async with asyncio.timeout(self._limits.check_s):
                    await self._left.wait()
        finally:
            self._awaited_count -= is_urgent

    async def execute(self, request: Request, *, may_commit: bool = False) -> tuple[Reply, Spool | None]:
        """Like `Cell.execute`, but store the readers' pins before a commit.

        A rollback is ordered like a commit, but is sent without `may_commit`.
        """
        is_exclusive = request.action == requests.TRY and request.sharing == requests.EXCLUSIVE
        if is_exclusive and self._in_window.difference(self._readers.values()):
            # A new index would have to include the deleted rows that such a pin keeps, and could fail for them.
            await asyncio.shield(self.release_unused())
        if request.action not in (requests.COMMIT, requests.ORDERED_ROUND):
            return await self._cell.execute(request)
        async with self._committing:
            if (pin := self._current) in self._readers.values():
                pin.is_passed, self._current = True, Pin()
            while unstored := next((reader for reader in self._readers.values() if not reader.is_stored), None):
                self._start_checking()
                try:
                    await self._store(unstored.name)
                except SqlError:
                    unstored.name = os.urandom(8)  # The request may yet take effect, on another state.
                    raise
                unstored.is_stored = True
            if self._has_failed_release:
                self._has_failed_release = False
                self._cell.in_background(self.release_unused())
            try:
                reply, output = await self._cell.execute(request)
            except UnknownOutcome, asyncio.CancelledError:
                self.commit_count += may_commit
                raise
            self.commit_count += may_commit and _may_have_committed(request, reply)
            return reply, output

    async def release_unused(self) -> None:
        """Drop all pins but those of this proxy's readers. If that fails, it is repeated after the next commit."""
        has_more = True
        try:
            while has_more:
                async with self._committing:
                    has_more = (await self._store(requests.NO_PIN)).facts["has_more"]
        except SqlError:
            self._has_failed_release = True

    async def _store(self, new: bytes) -> Reply:
        """Add the pin named `new` to the window, and drop all others but the passed pins that still have readers."""
        kept = {pin for pin in self._readers.values() if pin.is_passed}
        self._stored, names = set(kept), b"".join(pin.name for pin in kept)
        reply, _ = await self._cell.execute(Request(requests.PIN, tail=names, sharing=requests.BESIDE_READERS, pin=new))
        self._in_window = kept
        return reply

    @property
    def has_stored(self) -> bool:
        """Whether the window may have pins of this proxy."""
        return bool(self._stored)

    def _notify(self) -> None:
        self._left.set()
        self._left.clear()

    def _start_checking(self) -> None:
        if not self._is_checking:
            self._is_checking = True
            self._loop.call_later(self._limits.check_s, self._check)

    def _check(self) -> None:
        """Ask the readers that are passed or awaited to give way, and release the stored pins without a reader."""
        for reader, pin in list(self._readers.items()):
            if pin.is_passed or self._awaited_count:
                reader.maybe_unpin(is_awaited=bool(self._awaited_count))
        if unused := self._stored.difference(self._readers.values()):
            self._stored -= unused
            self._cell.in_background(self.release_unused())
        self._is_checking = False
        if self._stored or self._awaited_count:
            self._start_checking()


def _may_have_committed(request: Request, reply: Reply) -> bool:
    """A round commits nothing if all its steps that could have committed must wait."""
    if reply.status != requests.EXECUTED_ROUND:
        return reply.status == requests.IDLE
    steps = zip(rounds.read_steps(request.tail[request.staged_bytes :]), rounds.read_replies(reply.output), strict=True)
    return any(step.may_commit and own.status == requests.IDLE for step, own in steps)
