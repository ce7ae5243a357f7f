"""Serves the connections that have logged in: reads their messages, and writes the answers."""

import asyncio
import itertools
import os
from collections.abc import Callable, Iterable
from contextlib import closing
from contextvars import ContextVar

from exec_wrapper.protocol.sql import requests
from exec_wrapper.protocol.sql.kinds import ToClient, ToServer
from exec_wrapper.protocol.sql.requests import Request
from exec_wrapper.protocol.sql.wire import SqlError, message
from replica_manager.intake.port import IntakePort
from replica_manager.proxy.client_pool import MarkFor, no_mark
from replica_manager.proxy.postgresql.batches import Batches
from replica_manager.proxy.postgresql.cell import Cell
from replica_manager.proxy.postgresql.clean_up import CleanUp
from replica_manager.proxy.postgresql.clients import Client
from replica_manager.proxy.postgresql.limits import DEFAULT_LIMITS, Limits
from replica_manager.proxy.postgresql.listener import STOPPING
from replica_manager.proxy.postgresql.pins import Pins
from replica_manager.proxy.postgresql.rounds import Rounds
from replica_manager.proxy.postgresql.session import Session
from replica_manager.proxy.postgresql.steps import Step, Steps, take_message
from replica_manager.proxy.postgresql.table_locks import TableLocks
from replica_manager.proxy.postgresql.transaction import Shared
from replica_manager.proxy.postgresql.waiting import AdvisoryLocks, Turn, Waits

_BUFFER_BYTES = 1 << 16
_WARNING_INTERVAL_S = 3600
_OUTDATED = (
    "a database of revision 1 serves only one session at a time. Run `spare service run finish-upgrade`, and end the "
    "open session. With untrusted hosts, run `spare service upgrade` instead."
)
_login = ContextVar("login", default=(0, 1))
"""The OID of the role whose password the task of a connection has checked, and the revision of the cell's state."""


class Database:
    """The sessions of one proxy, and what they share. Implements `listener.Backend`."""

    def __init__(
        self,
        port: IntakePort,
        key: bytes,
        idle_s: float,
        concurrent_writers: bool = False,
        readers_keep_turn: bool = False,
        limits: Limits = DEFAULT_LIMITS,
        warn: Callable[[str], None] = lambda _line: None,
        mark_for: MarkFor = no_mark,
    ) -> None:
        """A transaction whose client is idle for `idle_s` lets waiting ones go first. `warn` gets a log line."""
        self._warn, self._next_warning_s = warn, 0.0
        cell = self._cell = Cell(port, key, limits, mark_for)
        self._turn, self._pins, locks = Turn(cell.is_answering, limits), Pins(cell), AdvisoryLocks()
        tables = TableLocks()
        rounds = Rounds(cell, self._pins, self._turn, locks, tables, idle_s)
        self._shared = Shared(
            cell,
            Batches(cell),
            self._turn,
            locks,
            idle_s,
            self._pins,
            rounds,
            concurrent_writers,
            readers_keep_turn,
            limits,
            asyncio.get_running_loop().time,
            Waits(limits),
            tables,
        )
        self._has_foreign_pins = False
        self._sessions: dict[bytes, Session] = {}
        self._is_exclusive = False
        """Whether the latest session began at revision 1. It holds no table locks, so it is right only while alone."""
        self._clients: dict[int, Client] = {}
        self._numbers = itertools.count()
        self._stopping = asyncio.Event()
        self._schemas: set[int] = set()
        """The temporary schemas to examine. One has no session if that has ended, or its proxy has crashed."""
        self._temporary = CleanUp(self._shared, self._sessions.values())

    @property
    def is_busy(self) -> bool:
        """Whether a transaction is open."""
        sessions = self._sessions.values()
        return self._turn.holder is not None or any(session.status != requests.IDLE for session in sessions)

    def finish(self) -> None:
        """End each session instead of beginning its next transaction."""
        self._stopping.set()

    async def verifier(self, role: str) -> str | None:
        """Return the role's password as in `pg_authid`, or None if it cannot log in."""
        reply, _ = await self._cell.execute(Request(requests.VERIFIER, tail=role.encode()))
        self._schemas.update(reply.facts["schemas"])
        self._has_foreign_pins = "has_pins" in reply.facts and not self._pins.has_stored
        _login.set((reply.facts.get("role", 0), reply.facts.get("revision", 1)))
        if (
            reply.output
            and "revision" not in reply.facts
            and (now_s := asyncio.get_running_loop().time()) >= self._next_warning_s
        ):
            self._next_warning_s = now_s + _WARNING_INTERVAL_S
            self._warn(f"warning: {_OUTDATED}")
        return reply.output.decode() or None

    def cancel(self, key: bytes) -> None:
        """Cancel the statement of the session with this key, if there is one."""
        if key in self._sessions:
            self._sessions[key].cancel()

    async def serve(
        self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, parameters: dict[str, str]
    ) -> None:
        """Serve a client until it leaves."""
        role, revision = _login.get()
        if self._sessions and (self._is_exclusive or revision == 1):
            raise SqlError("53300", _OUTDATED)
        self._is_exclusive = revision == 1
        process_id = 1 + next(self._numbers) % (2**31 - 1)
        key = process_id.to_bytes(4) + os.urandom(4)
        session = Session(self._shared, process_id, parameters, role, revision)
        self._sessions[key] = session
        try:
            greeting = await session.greet()
            self._clean_up(parameters["database"])
            with closing(Client(self._clients, self._cell, session, writer, greeting)) as client:
                await _Connection(reader, writer, session, client).serve(
                    greeting + message(ToClient.BACKEND_KEY_DATA, key), self._stopping
                )
        finally:
            self._sessions.pop(key).close()
            if session.temporary_schema:
                self._schemas.add(session.temporary_schema)
                self._clean_up(parameters["database"])

    def _clean_up(self, database: str) -> None:
        """Remove what ended sessions, or a proxy that has crashed, have left in the state."""
        if self._has_foreign_pins:
            self._has_foreign_pins = False
            self._cell.in_background(self._pins.release_unused())
        schemas, self._schemas = self._schemas, set()
        self._temporary.add(sorted(schemas), database)


class _Connection:
    """The message loop of one client: cuts its messages into steps, runs them and writes their output."""

    def __init__(
        self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, session: Session, client: Client
    ) -> None:
        self._reader, self._writer, self._session = reader, writer, session
        self._steps = client.steps
        self._client, self._unread = client, bytearray()
        self._is_writing = False
        session.transaction.has_client_left = self._has_client_left

    def _has_client_left(self) -> bool:
        """`at_eof` would be False while a Terminate is unread."""
        return self._writer.is_closing() or self._reader._eof  # type: ignore[attr-defined]

    async def serve(self, greeting: bytes, stopping: asyncio.Event) -> None:
        try:
            async with self._session.until_ended():
                await self._serve(greeting, stopping)
        finally:
            if self._is_writing:  # The client could take an error for the rest of a row.
                self._writer.transport.abort()

    async def _serve(self, greeting: bytes, stopping: asyncio.Event) -> None:
        await self._write([greeting], is_ready=True)
        while (received := await self._read())[0] != ToServer.TERMINATE:
            self._session.timers.end_idle()
            for step in self._steps.feed(*received):
                if stopping.is_set() and step.executed and self._session.status == requests.IDLE:
                    raise STOPPING()
                if step.leaves_bound_query and self._unread.startswith(ToServer.EXECUTE):
                    step.leaves_bound_query = False  # Some drivers send a Flush after every message.
                reply, output = await self._client.run(step, self._steps.query)
                while reply.status == requests.COPYING:
                    await self._write(output, is_ready=False)
                    self._steps.finish(step, reply)
                    await self._copy(step)
                    reply, output = await self._client.run(step, self._steps.query)
                self._steps.finish(step, reply)
                await self._write(output, is_ready=step.is_final and reply.status != requests.UNSYNCED)
                await self._pass_on_abort(reply)

    async def _pass_on_abort(self, reply: requests.Reply) -> None:
        """Tell the replicas of a timeout or deadlock with an empty step, because others may wait for its locks."""
        own = self._session.transaction
        if own.status != requests.ABORTED or reply.digest:
            return
        keeps_turn = own.has_turn and own.has_locks and own.transcript.writes
        if keeps_turn or (own.may_be_member and own.transcript.for_round()):
            was_over = own.is_over
            await self._session.run(next(Steps().feed(ToServer.QUERY, b"\0")))
            if own.is_over and not was_over:  # The client has not seen this error, so its ROLLBACK TO gets 40001.
                own.known.lose()

    async def _copy(self, step: Step) -> None:
        """Read the data of COPY FROM STDIN. In the extended protocol, the Sync after it is a step of its own."""
        data = bytearray()
        step.undo, step.inspected = [], []
        # Like PostgreSQL, ignore a Flush or a Sync among the data. Neither has a body.
        while (received := await self._read())[0] in (ToServer.COPY_DATA, ToServer.FLUSH, ToServer.SYNC):
            if self._session.is_copy_canceled and received[0] == ToServer.COPY_DATA:
                break
            data += received[1]
            if len(data) > _BUFFER_BYTES or not self._unread:
                await self._session.copy(message(ToServer.COPY_DATA, bytes(data)))
                data.clear()
        if self._session.is_copy_canceled and received[0] in (ToServer.COPY_DATA, ToServer.COPY_DONE):
            received = ToServer.COPY_FAIL, b"canceling statement due to user request\0"
        if received[0] not in (ToServer.COPY_DONE, ToServer.COPY_FAIL):
            raise SqlError("08P01", f"unexpected message type {received[0][0]} during COPY from stdin")
        await self._session.copy(message(ToServer.COPY_DATA, bytes(data)) + message(*received))
        if step.last_kind != ToServer.QUERY:
            await self._session.copy(message(ToServer.FLUSH))

    async def _read(self) -> tuple[bytes, bytes]:
        while (received := take_message(self._unread)) is None:
            if not (data := await self._reader.read(_BUFFER_BYTES)):
                raise ConnectionResetError
            self._unread += data
        return received

    async def _write(self, output: Iterable[bytes], *, is_ready: bool) -> None:
        pending, self._is_writing = bytearray(), True
        if is_ready:
            ready = message(ToClient.READY_FOR_QUERY, self._session.status)
            output = itertools.chain(output, self._client.notifications(), [ready])
        # Write whenever the buffer is full. The final None writes what is left.
        for data in itertools.chain(output, [None]):
            pending += data or b""
            if len(pending) > (0 if data is None else _BUFFER_BYTES):
                if self._writer.is_closing():
                    raise ConnectionResetError
                self._writer.write(pending)
                pending = bytearray()
                await self._writer.drain()
                self._session.transaction.note_progress()
        self._is_writing = False
        if is_ready:
            self._client.begin_idle()
            self._session.begin_idle()
