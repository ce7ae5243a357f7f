"""What the sessions of a proxy see of each other and do to each other: activity, signals and notifications.

See docs/internals/rules/postgresql.md, T12 and T13.
"""

import asyncio
import json
import re
import time
from collections.abc import Iterable, Iterator
from contextlib import suppress
from datetime import UTC, datetime
from functools import partial
from itertools import chain

from exec_wrapper.protocol.sql import extras
from exec_wrapper.protocol.sql.kinds import ToClient
from exec_wrapper.protocol.sql.owners import CHANNELS, LOCKS
from exec_wrapper.protocol.sql.requests import ABORTED, IDLE, IN_BLOCK, Reply
from exec_wrapper.protocol.sql.spool import Spool
from exec_wrapper.protocol.sql.wire import SqlError, message, read_messages
from replica_manager.proxy.postgresql import unvoted
from replica_manager.proxy.postgresql.cell import Cell, UnknownOutcome
from replica_manager.proxy.postgresql.notifications import Inbox, codec_of
from replica_manager.proxy.postgresql.session import Answer, Session
from replica_manager.proxy.postgresql.steps import Step, Steps
from replica_manager.proxy.postgresql.syntax import Syntax, syntax_of

_STARTED_S = time.time()
"""A proxy loads this module when it starts."""
_STATES = {IDLE: "idle", IN_BLOCK: "idle in transaction", ABORTED: "idle in transaction (aborted)"}
_SETTING = re.compile(
    rf"SELECT pg_catalog\.set_config\('(application_name|{'|'.join(Syntax._fields)})', E?'(.*)', false\)"
)
_TERMINATED = partial(SqlError, "57P01", "terminating connection due to administrator command")
_MAY_HAVE_MISSED = partial(
    SqlError, "57P01", "terminating connection because it may have missed notifications: a commit's outcome is unknown"
)


class Client:
    """A session that has logged in. It is in `clients`, by its process id, until `close`."""

    def __init__(
        self, clients: dict[int, Client], cell: Cell, session: Session, writer: asyncio.StreamWriter, greeting: bytes
    ) -> None:
        """`greeting` has the session's ParameterStatus messages."""
        self._clients, self._cell, self._session, self._writer = clients, cell, session, writer
        self._process_id, self._role = session.identity
        self.steps = Steps(session.transaction.shared.limits)
        pairs = (body.decode(errors="replace").split("\0") for _, body in read_messages([greeting]))
        self._settings = self._login_settings = {pair[0]: pair[1] for pair in pairs}
        reports = (body.split(b"\0") for _, body in read_messages([greeting]))
        self._reported = self._committed = {report[0]: report[1] for report in reports}
        """The ParameterStatus values that the client has, and those from before its transaction."""
        self.steps.syntax = syntax_of(self._reported)
        self._peer = writer.get_extra_info("peername") or (None, None)
        self._cipher = writer.get_extra_info("cipher") or (None, None, None)
        self._started_s = self._changed_s = time.time()
        self._transaction_s = self._query_s = 0.0
        self._query = self._notice = b""
        self._is_idle = self._is_dependent = False
        """The session is dependent while it may have locks or channels, of which this proxy must stay the owner."""
        self._inbox, self._closed = Inbox(), asyncio.Event()
        self._serving = asyncio.current_task()
        self._delivery: asyncio.Task[None] | None = None
        self._fatal: SqlError | None = None
        clients[self._process_id], session.find_input = self, self._input

    def close(self) -> None:
        """The session has ended."""
        del self._clients[self._process_id]
        self._cell.ownership.forget(self)
        self._closed.set()
        self._inbox.clear()
        if self._delivery is not None:
            self._delivery.cancel()

    def begin_idle(self) -> None:
        """The client has been sent ReadyForQuery. Raises `SqlError` if the session must end."""
        if self._fatal:
            raise self._fatal
        self._is_idle, self._changed_s = True, time.time()
        if self._inbox.channels:
            self._maybe_deliver()

    async def run(self, step: Step, query: bytes) -> Answer:
        """Run a step, and handle the proxy's part of its output. `query` is the text that other sessions see."""
        if self._fatal and step.executed:
            raise self._fatal
        now_s, self._query = time.time(), query
        if self._is_idle:
            self._is_idle, self._query_s, self._changed_s = False, now_s, now_s
        if self._session.status == IDLE:
            self._transaction_s = now_s
        try:
            reply, output = await self._session.run(step)
        except UnknownOutcome:
            for other in self._clients.values():
                if other._inbox.channels and other is not self:
                    other.end(_MAY_HAVE_MISSED())
            raise
        if "setup" in reply.facts:
            found = filter(None, (_SETTING.fullmatch(text) for text in reply.facts["setup"] if isinstance(text, str)))
            self._settings = self._login_settings | {match[1]: re.sub(r"(['\\])\1", r"\1", match[2]) for match in found}
        rest = self._publish(output) if "extras" in reply.facts else None
        if self._is_dependent or "uses" in reply.facts:
            self._note_dependence(reply)
            if LOCKS in reply.facts.get("uses", ()) and self._may_hold_lock:
                await self._cell.outlast_former_owner()
                if self._fatal:  # The client must not hear that it has the lock.
                    raise self._fatal
        if rest is not None:
            output = await self._complete(rest)
        if "setup" in reply.facts or "is_stateful" in reply.facts or self._reported is not self._committed:
            output = self._follow_reports(output, is_saved="setup" in reply.facts)
        if self._notice:
            output, self._notice = chain([self._notice], output), b""
        return reply, output

    def _follow_reports(self, output: Iterable[bytes], *, is_saved: bool) -> Iterator[bytes]:
        """Pass the output on. If the proxy has rolled the transaction back, also report the restored settings.

        Drivers encode and escape their values according to these reports.
        """
        reported = dict(self._reported)
        for kind, body in read_messages(output):
            if kind == ToClient.PARAMETER_STATUS:
                name, value, _ = body.split(b"\0")
                reported[name] = value
            yield message(kind, body)
        if is_saved:
            saved = {name.encode(): value.encode() for name, value in self._settings.items() if name in Syntax._fields}
            self._committed = reported | saved
        if self._session.status == IDLE or self._session.transaction.is_over:
            for pair in sorted(self._committed.items() - reported.items()):
                yield message(ToClient.PARAMETER_STATUS, b"%s\0%s\0" % pair)
            reported = self._committed
        self._reported = self._committed if reported == self._committed else reported
        self.steps.syntax = syntax_of(reported)

    @property
    def _may_hold_lock(self) -> bool:
        """The proxy does not know the table locks of a writer, so any lock counts until its transaction ends."""
        own = self._session.transaction
        return (own.status != IDLE and not own.is_over) or self._process_id in own.shared.locks.all_holders()

    def _note_dependence(self, reply: Reply) -> None:
        """Tell `Ownership` whether the session relies on locks or channels (C12)."""
        ownership, may_hold = self._cell.ownership, self._may_hold_lock
        self._is_dependent = may_hold or bool(self._inbox.channels)
        for subject, depends in ((LOCKS, may_hold), (CHANNELS, bool(self._inbox.channels))):
            if not depends:
                ownership.discard(self, subject)
            elif subject in reply.facts.get("uses", ()) and (term := reply.facts["terms"][subject]):
                ownership.add(self, subject, term)
        self._cell.watch_terms()

    @property
    def is_committing(self) -> bool:
        """See `Dependent`."""
        return self._session.is_committing

    async def _complete(self, output: Spool) -> Iterable[bytes]:
        """Fetch the plans and send the signals that the output names."""
        completed, ends_itself = Spool(), False
        for kind, body in read_messages(output.pages()):
            if kind == extras.SIGNAL:
                ends_itself |= body.startswith(b"%d 1 " % self._process_id)
                completed.write(await self._signal(*map(int, body.split())))
            else:
                completed.write(await unvoted.plan(self._cell, body) if kind == extras.PLAN else message(kind, body))
        if ends_itself:
            raise _TERMINATED()
        return completed.pages()

    def end(self, error: SqlError) -> None:
        """End the session with an error. One that is committing, or that ends itself, sends its answer first."""
        self._fatal = self._fatal or error
        self._inbox.clear()
        if asyncio.current_task() is not self._serving or self._session.is_running:
            self._session.end(error)

    # ── notifications ──

    def notifications(self) -> Iterable[bytes]:
        """Return the notifications to send before ReadyForQuery. There are none within a transaction."""
        return iter(self._take, b"") if self._inbox.channels and self._session.status == IDLE else ()

    def _publish(self, output: Iterable[bytes]) -> Spool:
        """Carry out the LISTEN, UNLISTEN and notifications in a step's output, and return the rest of it.

        This never waits, so listeners get commits in the order of their replies.
        """
        rest, notifications, channels = Spool(), Spool(), set()
        for kind, body in read_messages(output):
            if kind == ToClient.NOTIFICATION:
                notifications.write(message(kind, body))
                channels.add(body.partition(b"\0")[0])
            elif kind in (extras.LISTEN, extras.UNLISTEN):
                try:
                    (self._inbox.listen if kind == extras.LISTEN else self._inbox.unlisten)(body)
                except SqlError as error:
                    self._fatal = error
            else:
                rest.write(message(kind, body))
        if not self._inbox.channels:
            self._inbox.clear()
        for listener in self._clients.values():
            if not listener._inbox.channels.keys().isdisjoint(channels):
                try:
                    listener._inbox.add(self._process_id, notifications)
                    listener._maybe_deliver()
                except SqlError as error:
                    listener.end(error)
        return rest

    def _take(self) -> bytes:
        try:
            return self._inbox.take(self._settings["client_encoding"])
        except SqlError as error:
            self.end(error)
            return b""

    def _maybe_deliver(self) -> None:
        if self._delivery is None or self._delivery.done():
            self._delivery = asyncio.create_task(self._deliver())

    async def _deliver(self) -> None:
        writer = self._writer
        with suppress(OSError):  # The task that reads from the client notices that too.
            while self._is_idle and self._session.status == IDLE and not writer.is_closing() and (data := self._take()):
                writer.write(data)
                await writer.drain()

    # ── activity ──

    async def _input(self, kind: bytes) -> bytes:
        """Return the input of this `kind` that a step has asked for (T13)."""
        if kind == extras.SIZES:
            sizes, self._notice = await unvoted.sizes(self._cell)
            return sizes
        if kind == extras.PROXY:
            usage = max(client._inbox.usage for client in self._clients.values())
            return json.dumps({"start time": _timestamp(_STARTED_S), "queue usage": usage}).encode()
        if kind == extras.CURSORS:
            traits = {"is_holdable": True, "is_scrollable": False}
            return json.dumps([{"name": name.decode(), **traits} for name in self._session.held_cursors]).encode()
        if kind == extras.STATEMENTS:
            return json.dumps(self.steps.describe_prepared(codec_of(self._settings["client_encoding"]))).encode()
        if kind == extras.CHANNELS:
            return json.dumps([channel.decode() for channel in self._inbox.channels]).encode()
        return json.dumps([client._activity() for client in self._clients.values()]).encode()

    def _activity(self) -> dict[str, object]:
        """Return the columns of `pg_stat_get_activity`."""
        status, lock = self._session.status, self._session.transaction.awaited_lock
        wait = ("Client", "ClientRead") if self._is_idle else ("Lock", lock) if lock else (None, None)
        return {
            "pid": self._process_id,
            "usesysid": self._role,
            "application_name": self._settings["application_name"],
            "state": _STATES[status] if self._is_idle else "active",
            "query": self._query.decode(codec_of(self._settings["client_encoding"]), "ignore"),
            **dict(zip(("wait_event_type", "wait_event"), wait, strict=True)),
            "backend_start": _timestamp(self._started_s),
            "xact_start": _timestamp(0 if self._is_idle and status != IN_BLOCK else self._transaction_s),
            "query_start": _timestamp(self._query_s),
            "state_change": _timestamp(self._changed_s),
            "client_addr": self._peer[0] and self._peer[0].partition("%")[0],
            "client_port": self._peer[1],
            "ssl": bool(self._cipher[0]),
            **dict(zip(("sslcipher", "sslversion", "sslbits"), self._cipher, strict=True)),
        }

    async def _signal(self, process_id: int, terminates: int, wait_ms: int) -> bytes:
        """Carry out a call whose privileges the replicas have checked. Return a warning, or nothing."""
        if (target := self._clients.get(process_id)) is None:
            return b""
        if not terminates:
            target._session.cancel()
            return b""
        target.end(_TERMINATED())
        warning = b""
        while wait_ms and target is not self and not target._closed.is_set():  # The replicas have returned true.
            try:
                await asyncio.wait_for(target._closed.wait(), wait_ms / 1000)
            except TimeoutError:
                text = f"backend with PID {process_id} did not terminate within {wait_ms} milliseconds"
                warning = SqlError("01000", text).encode("WARNING")
                target.end(_TERMINATED())
        return warning


def _timestamp(time_s: float) -> str | None:
    return datetime.fromtimestamp(time_s, UTC).isoformat(timespec="milliseconds") if time_s else None
