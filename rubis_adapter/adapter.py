"""Implements `exec_wrapper.service_adapter.ServiceAdapter` for the auction site.

A request passes through the web server to the application. Its update returns on the update manager's connection, and
is matched with the reply by sequence number. Updates from other replicas are written directly to the database.

It is also a `ConcurrentReader`. Each lane has its own connection to the web server and its own worker process, in which
the update manager prevents writes. Lane 0 shares both with `execute`, which never runs at the same time. Workers cache
no data, so a lane sees every commit and needs no preparation.

The cursor is kept in two places. The copy in the database advances in the same transaction as each change, whether the
application or the adapter makes it. The copy in memory also advances past requests that changed nothing. `sync` writes
the in-memory value to the database.
"""

import selectors
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Final

from sqlalchemy import Connection, Engine, bindparam, select
from sqlalchemy.exc import DatabaseError, SQLAlchemyError

from exec_wrapper.scrub.innodb_pages import check_innodb_pages
from exec_wrapper.scrub.postgresql_pages import check_postgresql_pages
from exec_wrapper.scrub.steps import Check, Damage, Query, Uncovered
from exec_wrapper.service_adapter import Outcome, RequestContext, SequencedUpdate, Snapshot
from rubis_adapter.auction.addresses import SERVLETS
from rubis_adapter.auction.agreed_context import (
    OUTCOME_DECLINED,
    OUTCOME_UNCHANGED,
    OUTCOME_UPDATE,
    TIMESTAMP_US_MAX,
    UPDATE_HEADER,
)
from rubis_adapter.canonical_reply import WebReply, canonical_reply, plain_reply
from rubis_adapter.databases import begin_snapshot, commit_durably, is_postgres, is_sqlite
from rubis_adapter.errors import FeedMisuse, ServiceFailed
from rubis_adapter.request_gate import READ_PREFIXES, Rejection, examine, service_request_bytes
from rubis_adapter.schema import SERVICE_TABLES
from rubis_adapter.tiers.tier_process import Account
from rubis_adapter.update_application import (
    apply_rows,
    empty_tables,
    insert_images,
    merge,
    read_cursor,
    sample_update,
    write_cursor,
)
from rubis_adapter.update_manager.channel import UpdateReceiver
from rubis_adapter.update_manager.row_images import FORMAT, ImageReader, encode_row, split_parts
from rubis_adapter.warm_up_requests import WARM_UP_REQUESTS, WRITE_ATTEMPT
from rubis_adapter.web_client import WebClient

VERSION: Final = "1"
REQUEST_TIMEOUT_SECONDS: Final = 120.0
"""A tier that takes longer is considered hung. The replica manager's own timeout is shorter."""
NO_STATE: Final = 0
"""The cursor value of a database that holds no complete state."""
_PROBE: Final = f"GET {SERVLETS}BrowseRegions HTTP/1.1\r\n\r\n".encode("ascii")

ROWS_PER_READ: Final = 256
"""A batch takes up to 8 MiB of memory, with descriptions of 32 KiB."""

_PIECES: Final = [
    select(table).where(table.c.id > bindparam("after")).order_by(table.c.id).limit(ROWS_PER_READ)
    for table in SERVICE_TABLES
]
"""For each table, the query for the next batch of rows after an id."""


class StateParts:
    """An iterator over the parts of a snapshot: all rows by table and id, with identical bytes from every database.

    The rows come from one transaction, whose view is fixed by its first read. They are read in small batches by
    ascending key, which bounds memory use and does not delay concurrent requests. The iterator closes itself when
    exhausted; call `close` to abandon it earlier.
    """

    def __init__(self, engine: Engine, part_bytes_max: int) -> None:
        """Begin the transaction, which fixes the snapshot."""
        self._connection: Connection | None = engine.connect()
        begin_snapshot(self._connection)
        self.cursor = read_cursor(self._connection)
        """The cursor as of the snapshot."""
        self._parts = split_parts(_images(self._connection), part_bytes_max)

    def __iter__(self) -> Iterator[bytes]:
        """Return this iterator."""
        return self

    def __next__(self) -> bytes:
        """Return the next part."""
        try:
            return next(self._parts)
        except BaseException:
            self.close()
            raise

    def close(self) -> None:
        """End the snapshot's transaction."""
        if self._connection is not None:
            self._connection.close()
            self._connection = None


def _images(connection: Connection) -> Iterator[bytes]:
    for table, piece in enumerate(_PIECES):
        last_id = -(2**31)
        while rows := connection.execute(piece, {"after": last_id}).all():
            for row in rows:
                yield encode_row(table, row)
            last_id = rows[-1][0]
            if len(rows) < ROWS_PER_READ:
                break


class RubisAdapter:
    """One replica of the auction site. Only `read` and the iterator of `take_state` run concurrently."""

    service = "rubis"
    version = VERSION
    state_format = FORMAT
    snapshot: Snapshot = "concurrent"
    read_prefixes: Sequence[bytes] = READ_PREFIXES

    def __init__(
        self,
        engine: Engine,
        web_socket: Path,
        update_socket: Path,
        web_account: Account,
        request_timeout_seconds: float = REQUEST_TIMEOUT_SECONDS,
        lanes: int = 1,
        lane_sockets: Sequence[Path] = (),
        close_disk: Callable[[], None] = lambda: None,
    ) -> None:
        """Start listening for updates, and read the cursor from the database.

        Args:
          engine: connects to the database as its administrator.
          update_socket: the socket to listen on. The update manager connects when it has its first update.
          web_account: the account that runs the application.
          lanes: the number of workers that the application server runs.
          lane_sockets: the socket for each lane's requests; by default, `web_socket` for all.
          close_disk: shuts the tiers down; see `ServiceAdapter`.
        """
        self.close_disk = close_disk
        self._engine = engine
        self._is_closed = False
        self.lanes = lanes
        self._failed_lanes: set[int] = set()
        self._selectors = [selectors.DefaultSelector() for _ in range(lanes)]
        first, *others = self._selectors
        self._receiver = UpdateReceiver(update_socket, first, web_account.user_id, web_account.group_id)
        self._web = WebClient(web_socket, first, self._receiver, request_timeout_seconds)
        self._lane_clients = [self._web] + [
            WebClient(lane_sockets[lane] if lane_sockets else web_socket, selector, None, request_timeout_seconds)
            for lane, selector in enumerate(others, 1)
        ]
        with engine.connect() as connection:
            self._cursor = read_cursor(connection)

    def close(self) -> None:
        """Close all connections. Idempotent."""
        if self._is_closed:
            return
        self._is_closed = True
        for client in self._lane_clients:
            client.close()
        self._receiver.close()
        for selector in self._selectors:
            selector.close()
        self._engine.dispose()

    def check_disk(self) -> Check:
        """Look for damage in the database's files; see `ServiceAdapter`."""
        return check_database(self._engine)

    def warm_up(self, requests: Sequence[bytes]) -> None:
        """Execute read-only requests outside the agreed log, in every worker, and discard the replies.

        Raises:
          ServiceFailed: a tier failed, or a request changed the database, so that this replica has diverged.
        """
        context = RequestContext(self._cursor, 0, bytes(32))
        for request in requests:
            examined = examine(request)
            assert not isinstance(examined, Rejection), request
            _, update = self._serve(service_request_bytes(examined, context), context.sequence)
            if update:
                raise ServiceFailed(f"a warm-up request has changed the database: {request!r}")
            for lane in range(1, self.lanes):
                self.read(lane, request, context)

    def keep_warm(self) -> None:
        """Do the work of a vote and of a refresh, without a change; see `ServiceAdapter`. Raises `ServiceFailed`."""
        context = RequestContext(self._cursor, 0, bytes(32))
        for request in (*WARM_UP_REQUESTS, WRITE_ATTEMPT):
            self.read(0, request, context)
        with _database(), self._engine.connect() as connection:
            apply_rows(connection, merge([sample_update(connection)]))
            write_cursor(connection, self._cursor + 1)
            connection.rollback()

    def execute(self, request: bytes, context: RequestContext) -> Outcome:
        """Execute one HTTP request; see `ServiceAdapter`.

        Raises:
          ServiceFailed: a tier failed. The request may have been executed.
          FeedMisuse: the sequence number is below the cursor, or the timestamp is out of range.
        """
        if context.sequence < self._cursor or not 0 <= context.timestamp_us <= TIMESTAMP_US_MAX:
            raise FeedMisuse(
                f"request {context.sequence} at {context.timestamp_us} us is below the cursor {self._cursor} or "
                "has an invalid time"
            )
        examined = examine(request)
        if isinstance(examined, Rejection):
            reply, update = plain_reply(examined.status), b""
        else:
            reply, update = self._serve(service_request_bytes(examined, context), context.sequence)
        self._cursor = context.sequence + 1
        return Outcome(canonical_reply(reply, context.timestamp_us, examined.is_head), update)

    def begin_reads(self) -> None:
        """Do nothing; see `ConcurrentReader`."""

    def read(self, lane: int, request: bytes, context: RequestContext) -> bytes | None:
        """Execute one HTTP request with writes prevented; see `ConcurrentReader`.

        Raises:
          ServiceFailed: the web server or the application server failed.
        """
        if not 0 <= context.timestamp_us <= TIMESTAMP_US_MAX:
            return None
        examined = examine(request)
        if isinstance(examined, Rejection):
            reply = plain_reply(examined.status)
        else:
            try:
                reply = self._lane_clients[lane].exchange(service_request_bytes(examined, context, lane))
                if reply.headers.get(UPDATE_HEADER.lower()) == OUTCOME_DECLINED:
                    return None
                reply = _reply_without_update(reply, context.sequence)
            except ServiceFailed:
                self._failed_lanes.add(lane)
                raise
        return canonical_reply(reply, context.timestamp_us, examined.is_head)

    def end_reads(self, up_to: int) -> None:
        """Advance the cursor past the reads; see `ConcurrentReader`.

        Raises:
          FeedMisuse: the cursor would move back.
          ServiceFailed: a lane that failed during the run also fails a harmless request. The wrapper only declines a
              failed read, and `execute` uses no other worker than that of lane 0, so nothing else would notice.
        """
        while self._failed_lanes:
            self.read(self._failed_lanes.pop(), _PROBE, RequestContext(self._cursor, 0, bytes(32)))
        if up_to + 1 < self._cursor:
            raise FeedMisuse(f"the reads up to {up_to} end below the cursor {self._cursor}")
        self._cursor = up_to + 1

    def apply_updates(self, updates: Sequence[SequencedUpdate], up_to: int) -> None:
        """Apply a batch of updates in one transaction; see `ServiceAdapter`.

        Raises:
          MalformedUpdate: an update cannot be decoded. Nothing was applied.
          FeedMisuse: a sequence number is below the cursor.
          ServiceFailed: the database failed.
        """
        if up_to + 1 < self._cursor or any(update.sequence < self._cursor for update in updates):
            raise FeedMisuse(f"the updates up to {up_to} include sequence numbers below the cursor {self._cursor}")
        merged = merge(update.update for update in updates)
        if merged:
            with _database(), self._engine.begin() as connection:
                apply_rows(connection, merged)
                write_cursor(connection, up_to + 1)
        self._cursor = up_to + 1

    def take_state(self, point: int, state_format: int, part_bytes_max: int) -> Iterator[bytes]:
        """Take a snapshot and return an iterator over its parts; see `ServiceAdapter`.

        Raises:
          FeedMisuse: the cursor is not at `point`, or the state format is not supported.
          ServiceFailed: the database failed.
        """
        if point != self._cursor or state_format != FORMAT:
            raise FeedMisuse(
                f"cannot take a snapshot at {point} in format {state_format}: the cursor is {self._cursor} and "
                f"the format is {FORMAT}"
            )
        with _database():
            return StateParts(self._engine, part_bytes_max)

    def set_state(self, point: int, state_format: int, parts: Iterator[bytes]) -> None:
        """Replace the state with a snapshot; see `ServiceAdapter`.

        Each part is committed separately, so that a large state does not need a large transaction. The cursor in the
        database is `NO_STATE` until the last part is loaded.

        Raises:
          MalformedUpdate: a part cannot be decoded. The database is left without a state.
          FeedMisuse: the state format is not supported.
          ServiceFailed: the database failed.
        """
        if state_format != FORMAT:
            raise FeedMisuse(f"state format {state_format} is not supported; expected {FORMAT}")
        self._cursor = NO_STATE
        with _database():
            with self._engine.begin() as connection:
                write_cursor(connection, NO_STATE)
            with self._engine.begin() as connection:
                empty_tables(connection)
            reader = ImageReader()
            for part in parts:
                with self._engine.begin() as connection:
                    insert_images(connection, reader.feed(part))
            reader.finish()
            with self._engine.begin() as connection:
                write_cursor(connection, point)
        self._cursor = point

    def cursor(self) -> int:
        """Return the first sequence number that this replica has not processed; 0 if it has no state."""
        return self._cursor

    def sync(self) -> int:
        """Make all changes durable and return the cursor. Raises `ServiceFailed`."""
        with _database(), self._engine.connect() as connection:
            # Write twice to force a change: MariaDB logs nothing for an unchanged row, and would then sync nothing.
            write_cursor(connection, NO_STATE)
            write_cursor(connection, self._cursor)
            commit_durably(connection)
        return self._cursor

    def _serve(self, request: bytes, sequence: int) -> tuple[WebReply, bytes]:
        """Send a request to the web server, and return the reply and the update."""
        reply = self._web.exchange(request)
        if reply.headers.get(UPDATE_HEADER.lower()) == OUTCOME_UPDATE:
            return reply, self._web.await_update(sequence)
        return _reply_without_update(reply, sequence), b""


def _reply_without_update(reply: WebReply, sequence: int) -> WebReply:
    """Check the reply to a request without an update, and replace a web server's own pages. Raises `ServiceFailed`."""
    outcome = reply.headers.get(UPDATE_HEADER.lower())
    if outcome == OUTCOME_UNCHANGED:
        return reply
    if outcome is not None or reply.status >= 500:
        raise ServiceFailed(f"request {sequence}: a tier has failed (HTTP status {reply.status})")
    return reply if reply.status == 200 else plain_reply(reply.status, reply.headers.get("location"))


@contextmanager
def _database() -> Iterator[None]:
    """Convert database errors to `ServiceFailed`."""
    try:
        yield
    except SQLAlchemyError as error:
        raise ServiceFailed(f"the database failed: {error}") from error


def check_database(engine: Engine) -> Check:
    """Look for damage in the database's files, during a scrub.

    This verifies the checksums of the pages. SQLite has none, so its structure and indexes are verified instead.
    """
    with engine.connect() as connection:
        if is_sqlite(connection):
            return iter([Query(partial(_check_sqlite, engine))])
        if is_postgres(connection):
            return check_postgresql_pages(Path(connection.exec_driver_sql("SHOW data_directory").scalar_one()))
        return check_innodb_pages(Path(connection.exec_driver_sql("SELECT @@datadir").scalar_one()))


def _check_sqlite(engine: Engine) -> Uncovered:
    damage = Damage(f"{engine.url.database} fails SQLite's integrity check")
    engine.dispose()  # A pooled connection would read its own cache, and not the file.
    try:
        with engine.connect() as connection:
            verdict = connection.exec_driver_sql("PRAGMA integrity_check(1)").scalar_one()
    except DatabaseError as error:
        if getattr(error.orig, "sqlite_errorname", "").startswith(("SQLITE_CORRUPT", "SQLITE_NOTADB")):
            raise damage from error
        raise
    if verdict != "ok":
        raise damage
    return Uncovered("SQLite has no checksums, so only the values in indexed columns were checked")
