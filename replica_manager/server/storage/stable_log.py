"""The agreement log on disk: `StableStorage` over SQLite, through SQLAlchemy Core.

One table, an ordered map of bytes.  Each batch is one SQLite transaction; SQLite's write-ahead log turns it into one
append and, with `durability = "sync"`, one `fdatasync`.

Schema, statements and scans are SQLAlchemy Core.  The hot path keeps the text that Core compiled and runs it on one
cursor of the driver: its thread shares the interpreter with the event loop, which waits while it runs Python.

A batch of puts is *one* statement in autocommit mode, `INSERT OR REPLACE … VALUES (…), (…)`, not `BEGIN`, many inserts,
`COMMIT`: the driver releases the interpreter lock once per step of a statement, and taking it back from a busy event
loop may cost a whole switch interval (5 ms) each time.

Each row has a checksum and the serial number of its write; `log_tail` keeps the last number outside of SQLite.  Both
are verified when the log is opened.  Release 0.1.0 ignores the two columns and leaves them NULL, so either release
opens what the other one wrote.
"""

import os
import secrets
import shutil
import sqlite3
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, suppress
from dataclasses import dataclass, field
from itertools import groupby
from pathlib import Path
from typing import BinaryIO, Literal
from zlib import crc32

import msgspec
import sqlalchemy as sa
from sqlalchemy.dialects import sqlite as sqlite_dialect

from agreement.errors import StorageError
from agreement.progress import Run, with_run
from agreement.storage import DeleteRange, Discard, Put, Write
from replica_manager.server.storage.log_tail import TailWriter, missing_end, read_tail
from replica_manager.system.durable_files import sync_directory
from replica_manager.system.histogram import DurationHistogram

Durability = Literal["sync", "async", "none"]

ASYNC_SYNC_INTERVAL_S = 0.010
"""`durability = "async"`: at most this much acknowledged work is lost in a power cut."""
PUTS_PER_STATEMENT_MAX = 128
"""SQLite allows 32,766 parameters; longer statements than this gain nothing and each length is compiled once."""
CHECKPOINT_PAGES = 1024
"""Pages in the write-ahead log before SQLite copies them into the database file, inside a commit.  Measured: four times
as many make that commit longer and the others no cheaper."""
PAGE_BYTES = 4096
CACHE_KIB = 4096
"""Of SQLite's own page cache.  The log is written at its end and deleted at its beginning: more is never read again."""
STATEMENT_CACHE_SIZE = PUTS_PER_STATEMENT_MAX + 32
_FILLER_KEY = b"\xff" * 16
"""Never in the table after `_preallocate`, unless a crash hits it; removed at the next start.

This key and all above it are the storage's own."""
_RUNS_KEY = _FILLER_KEY + b"runs"
_SERIAL_KEY = _FILLER_KEY + b"serial"
"""Written with every batch that deletes, which may delete the rows with the highest serial number."""
_DAMAGE_CODES = (sqlite3.SQLITE_CORRUPT, sqlite3.SQLITE_NOTADB, sqlite3.SQLITE_ERROR)
"""The last one is what a damaged schema gives."""
DISCARDED_ROWS = 64
"""Deleted with each write while something is discarded.  To delete a whole log at once takes a second and more for some
hundred megabytes, in which nothing is ordered: all servers cut their logs at the same entry."""
SCAN_ROWS = 256
SCAN_BYTES = 4 * 1024 * 1024
"""Rows and bytes fetched at once by `scan`: values may be large, the log larger than memory."""

_Statement = tuple[str, tuple[bytes | int, ...]]

_METADATA = sa.MetaData()
_RECORD = sa.Table(
    "record",
    _METADATA,
    sa.Column("key", sa.LargeBinary, primary_key=True),
    sa.Column("value", sa.LargeBinary, nullable=False),
    sa.Column("serial", sa.Integer),
    sa.Column("checksum", sa.Integer),
)


# NORMAL does not sync at a commit; an own thread does, every `ASYNC_SYNC_INTERVAL_S`.
_SYNCHRONOUS = {"sync": "FULL", "async": "NORMAL", "none": "OFF"}


class LogDamaged(StorageError):
    """Raised when a log does not hold what was written to it.  Its files hold no less than before."""

    def __init__(self, path: Path, finding: str) -> None:
        """`finding` says what is wrong."""
        super().__init__(f"agreement log {path} is damaged: {finding}")
        self.finding = finding


class LogCutShort(LogDamaged):
    """Raised when a log is intact but for its end; `accepts_loss` opens it."""


class LogInUse(StorageError):
    """Raised when another process has the log open."""


@dataclass(slots=True)
class StorageCounters:
    """What the disk did; read by metrics from another thread, so only ever replaced by greater numbers."""

    batch_count: int = 0
    sync_count: int = 0
    """Batches that were synced before `write` returned, or periodic syncs with `durability = "async"`."""
    byte_count: int = 0
    """Bytes of keys and values written."""
    write_ms: DurationHistogram = field(default_factory=DurationHistogram)
    """Duration of `write`; with `durability = "sync"` nearly all of it is the sync."""


class SqliteStableStorage:
    """`StableStorage` in one SQLite file, owned by one process.

    `scan`, `write` and `close` may be called from any thread, one call at a time.

    The file is created with mode 0600.  SQLite's exclusive locking mode keeps a second process out for as long as this
    one lives; the lock ends with the process, also with `kill -9`.
    """

    def __init__(self, path: Path, durability: Durability = "sync", *, accepts_loss: bool = False) -> None:
        """Open or create the log at `path`, in an existing directory, and verify all of it.

        With `accepts_loss` it counts as complete whatever it lacks at its end, also towards other members.

        Raises:
            StorageError: the file cannot be created or read; `LogDamaged`, `LogInUse`.
        """
        self.path = path
        self.counters = StorageCounters()
        self.serial = 0
        """Of the last write; may be read from any thread."""
        self.runs: tuple[Run, ...] = ()
        self.sync_failure: StorageError | None = None
        """A background sync has failed: the log is not complete, however it is closed."""
        self.on_sync_failure: Callable[[StorageError], object] = lambda _error: None
        """Called in the thread that syncs."""
        self._durability = durability
        self._tail: TailWriter | None = None
        self._syncer: _PeriodicSyncer | None = None
        self._discarded: dict[bytes, bytes] = {}
        """The last `end` of each `first`: a witness discards a little more with nearly every vote."""
        self._put_texts: dict[int, str] = {}
        self._delete_text = _compiled(
            sa.delete(_RECORD).where(_RECORD.c.key >= sa.bindparam("first"), _RECORD.c.key < sa.bindparam("end"))
        )
        self._discard_text = _compiled(
            sa.delete(_RECORD).where(
                _RECORD.c.key.in_(
                    sa.select(_RECORD.c.key)
                    .where(_RECORD.c.key >= sa.bindparam("first"), _RECORD.c.key < sa.bindparam("end"))
                    .order_by(_RECORD.c.key)
                    .limit(DISCARDED_ROWS)
                    .offset(0)
                )
            )
        )
        self._resources = ExitStack()
        try:
            self._open(accepts_loss=accepts_loss)
        except BaseException as error:
            self.close()
            if isinstance(error, sa.exc.SQLAlchemyError | sqlite3.Error | OSError):
                kind = LogInUse if _code(error) == sqlite3.SQLITE_BUSY else StorageError
                raise kind(f"agreement log {path} cannot be opened: {_reason(error)}") from error
            raise

    def _open(self, *, accepts_loss: bool) -> None:
        wal, tail = (self.path.with_name(self.path.name + suffix) for suffix in ("-wal", "-tail"))
        _create_private(self.path)
        has_wal = wal.exists() and wal.stat().st_size > 0
        with ExitStack() as stack:
            found = stack.enter_context(wal.open("rb")) if has_wal else None
            try:
                is_foreign = self._connect_and_verify()
                if not (is_foreign or accepts_loss) and (
                    finding := missing_end(read_tail(tail), self.serial, has_wal=has_wal)
                ):
                    raise LogCutShort(self.path, finding)
            except LogDamaged:
                self._resources.close()
                _restore(wal, found)
                raise
        self._tail = TailWriter(tail, self.serial, is_open=has_wal, is_synced=self._durability == "sync")
        self._begin_run(is_break=is_foreign or accepts_loss)
        self._tail.write(self.serial, is_open=True)
        if self._durability == "async":
            self._syncer = _PeriodicSyncer(wal, self.counters, self._on_sync_failure)

    def _connect_and_verify(self) -> bool:
        """Find `serial` and `runs`; return whether a release without checksums has written last."""
        try:
            self._connection = _connect(self.path, self._durability, self._resources)
            driver = self._connection.connection.driver_connection
            assert isinstance(driver, sqlite3.Connection)
            self._cursor = driver.cursor()
            # Closed first: it keeps a statement that has failed, and that one the file's lock.
            self._resources.callback(self._cursor.close)
            return self._verify()
        except (sa.exc.SQLAlchemyError, sqlite3.Error, UnicodeDecodeError) as error:
            # Without a code it is the driver's own: bytes that are no text where the file says text.
            if _code(error) in (None, *_DAMAGE_CODES):
                raise LogDamaged(self.path, _reason(error)) from error
            raise

    def _verify(self) -> bool:
        newest = (0, False)
        for rowid, key, value, serial, checksum in self._cursor.execute(
            _compiled(sa.select(sa.literal_column("rowid"), _RECORD))
        ):
            if key == _FILLER_KEY:
                continue
            is_foreign = serial is None and checksum is None
            is_typed = isinstance(key, bytes) and isinstance(value, bytes) and (is_foreign or isinstance(serial, int))
            if not is_typed or not (is_foreign or checksum == crc32(value, crc32(key, serial))):
                raise LogDamaged(self.path, f"the record {key!r:.80} does not match its checksum")
            self.serial = max(self.serial, serial or 0)
            newest = max(newest, (rowid, is_foreign))  # a new row gets a higher id than all that exist
            if key == _RUNS_KEY:
                self.runs = msgspec.msgpack.decode(value, type=tuple[Run, ...])
        return newest[1]

    def _begin_run(self, *, is_break: bool) -> None:
        """After a break the numbers go on above all that this log or any copy of it has had: the time is such a one."""
        serial = self.serial + 1
        if is_break:
            self.runs, serial = (), max(serial, time.time_ns() // 1000)
        self.runs = with_run(self.runs, Run(secrets.randbits(62), serial))
        self._execute([self._put((Put(_RUNS_KEY, msgspec.msgpack.encode(self.runs)),), serial)])
        self.serial = serial
        if self._durability == "sync":
            _preallocate(self._connection)
        # Without its write-ahead log the file must not look like one of an older release, which is not checked.
        self._connection.exec_driver_sql("PRAGMA wal_checkpoint(RESTART)").close()

    def _on_sync_failure(self, error: OSError) -> None:
        self.sync_failure = StorageError(f"agreement log {self.path} cannot be synced: {error.strerror}")
        self.on_sync_failure(self.sync_failure)

    def scan(self, first: bytes, end: bytes) -> Iterator[tuple[bytes, bytes]]:
        """Yield `(key, value)` with `first <= key < end`, ascending; later writes may or may not be seen."""
        rows = (
            sa.select(_RECORD.c.key, _RECORD.c.value)
            .where(_RECORD.c.key < min(end, _FILLER_KEY), _RECORD.c.key >= sa.bindparam("from"))
            .order_by(_RECORD.c.key)
            .limit(SCAN_ROWS)
        )
        while True:
            page: list[tuple[bytes, bytes]] = []
            size = 0
            try:
                with self._connection.execute(rows, {"from": first}) as result:
                    for key, value in result:
                        page.append((key, value))
                        size += len(value)
                        if size >= SCAN_BYTES:
                            break
            except sa.exc.SQLAlchemyError as error:
                raise StorageError(f"agreement log {self.path} cannot be read: {_reason(error)}") from error
            yield from page
            if len(page) < SCAN_ROWS and size < SCAN_BYTES:
                return
            first = page[-1][0] + b"\0"

    def write(self, batch: Sequence[Write]) -> None:
        """Apply `batch` atomically and in order, but for `Discard`; with `durability = "sync"` it is durable on return.

        Raises:
            StorageError: the medium refuses (full, broken); nothing may be acknowledged any more.
        """
        if not batch:
            return
        if self.sync_failure is not None:
            raise self.sync_failure
        started = time.perf_counter()
        serial = self.serial + 1
        statements = list(self._statements(batch, serial))
        if self._discarded or statements[-1][0] is self._delete_text:
            statements.append(self._put((Put(_SERIAL_KEY, b""),), serial))
        if self._discarded:
            first, end = next(iter(self._discarded.items()))
            statements.append((self._discard_text, (first, end, DISCARDED_ROWS, 0)))
        try:
            deleted_count = self._execute(statements)
            if self._discarded and deleted_count < DISCARDED_ROWS:
                del self._discarded[next(iter(self._discarded))]
        except sqlite3.Error as error:
            raise StorageError(f"agreement log {self.path} cannot be written: {error}") from error
        self.serial = serial
        assert self._tail is not None, "the log is open"
        self._tail.note(serial)
        if self._syncer is not None:
            self._syncer.request()
        self._count(batch, (time.perf_counter() - started) * 1000.0)

    def close(self) -> None:
        """Release the file; idempotent."""
        if self._syncer is not None:
            self._syncer.close()
            self._syncer = None
        if self._tail is not None:
            # Before SQLite removes the write-ahead log.  If the disk refuses this, it refuses that too.
            with suppress(OSError):
                self._tail.write(self.serial, is_open=False)
            self._tail.close()
            self._tail = None
        self._resources.close()

    def _execute(self, statements: Sequence[_Statement]) -> int:
        """Run all statements in one transaction: alone in autocommit mode, or between BEGIN and COMMIT.

        Return how many rows the last one touched.
        """
        execute = self._cursor.execute
        if len(statements) == 1:
            return execute(*statements[0]).rowcount
        execute("BEGIN IMMEDIATE")
        try:
            row_count = 0
            for text, parameters in statements:
                row_count = execute(text, parameters).rowcount
            execute("COMMIT")
            return row_count
        except sqlite3.Error:
            # "disk I/O error" and "database or disk is full" may have rolled back already.
            if self._cursor.connection.in_transaction:
                execute("ROLLBACK")
            raise

    def _statements(self, batch: Sequence[Write], serial: int) -> Iterator[_Statement]:
        """Turn a batch into statements, joining neighbouring puts."""
        for kind, writes in groupby(batch, key=type):
            if kind is DeleteRange:
                yield from ((self._delete_text, tuple(write)) for write in writes)
            elif kind is Discard:
                for first, end in writes:
                    self._discarded[first] = max(end, self._discarded.get(first, end))
            else:
                puts = list(writes)
                for start in range(0, len(puts), PUTS_PER_STATEMENT_MAX):
                    yield self._put(puts[start : start + PUTS_PER_STATEMENT_MAX], serial)

    def _put(self, puts: Sequence[Write], serial: int) -> _Statement:
        parameters: list[bytes | int] = []
        for key, value in puts:
            parameters += (key, value, serial, crc32(value, crc32(key, serial)))
        return self._put_text(len(puts)), tuple(parameters)

    def _put_text(self, count: int) -> str:
        """Return the statement that stores `count` pairs, compiled once per count."""
        text = self._put_texts.get(count)
        if text is None:
            rows = [{"key": b"", "value": b"", "serial": 0, "checksum": 0}] * count
            text = _compiled(sa.insert(_RECORD).prefix_with("OR REPLACE").values(rows))
            self._put_texts[count] = text
        return text

    def _count(self, batch: Sequence[Write], duration_ms: float) -> None:
        counters = self.counters
        counters.batch_count += 1
        counters.sync_count += self._durability == "sync"
        counters.byte_count += sum(len(write.key) + len(write.value) for write in batch if isinstance(write, Put))
        counters.write_ms.observe(duration_ms)


class _PeriodicSyncer:
    """Syncs the write-ahead log every 10 ms while there is something new in it (`durability = "async"`).

    A failed sync is not tried again: the kernel has dropped the pages, and the next sync would succeed without them.
    """

    def __init__(self, path: Path, counters: StorageCounters, on_failure: Callable[[OSError], None]) -> None:
        self._on_failure = on_failure
        self._counters = counters
        # Opening the log file beside SQLite is safe: its POSIX locks are on the database file, never on this one.
        self._descriptor = os.open(path, os.O_RDONLY)
        self._is_requested = threading.Event()
        self._is_closing = threading.Event()
        self._thread = threading.Thread(target=self._run, name="stable-log-sync", daemon=True)
        self._thread.start()

    def request(self) -> None:
        """Ask for a sync within the interval."""
        self._is_requested.set()

    def close(self) -> None:
        """Sync once more and stop."""
        self._is_closing.set()
        self._is_requested.set()
        self._thread.join()
        os.close(self._descriptor)

    def _run(self) -> None:
        is_last = False
        while not is_last:
            self._is_requested.wait()
            self._is_requested.clear()
            is_last = self._is_closing.is_set()
            try:
                os.fdatasync(self._descriptor)
            except OSError as error:
                self._on_failure(error)
                return
            self._counters.sync_count += 1
            self._is_closing.wait(ASYNC_SYNC_INTERVAL_S)


def _create_private(path: Path) -> None:
    """Create the file with mode 0600 before SQLite does with the process's umask; make its name durable."""
    try:
        os.close(os.open(path, os.O_RDWR | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600))
    except FileExistsError:
        return
    sync_directory(path.parent)


def _restore(wal: Path, found: BinaryIO | None) -> None:
    """Put back the write-ahead log of a damaged log: SQLite removes it on closing, with the frames it did not read."""
    if found is not None and not wal.exists():
        _create_private(wal)
        with wal.open("wb") as copy:
            shutil.copyfileobj(found, copy)


def _connect(path: Path, durability: Durability, resources: ExitStack) -> sa.Connection:
    """Open the one connection, which `resources` closes; check the file; create the table or add to it."""
    engine = sa.create_engine(
        sa.URL.create("sqlite", database=str(path)),
        isolation_level="AUTOCOMMIT",
        poolclass=sa.pool.StaticPool,
        connect_args={"check_same_thread": False, "cached_statements": STATEMENT_CACHE_SIZE, "timeout": 1.0},
    )
    resources.callback(engine.dispose)
    connection = resources.enter_context(engine.connect())
    for pragma in (
        # First of all: it decides that the index of the write-ahead log lives in memory and keeps others out.
        "locking_mode = EXCLUSIVE",
        f"page_size = {PAGE_BYTES}",
        "journal_mode = WAL",
        f"synchronous = {_SYNCHRONOUS[durability]}",
        f"wal_autocheckpoint = {CHECKPOINT_PAGES}",
        # Debian's SQLite overwrites what is deleted with zeros, which would write the whole log twice more.
        "secure_delete = OFF",
        f"cache_size = -{CACHE_KIB}",
    ):
        connection.exec_driver_sql(f"PRAGMA {pragma}")
    # Not `quick_check`: only this one compares the index, by which records are found, with the table.
    finding = connection.exec_driver_sql("PRAGMA integrity_check(1)").scalars().first()
    if finding != "ok":
        raise LogDamaged(path, " ".join(str(finding).split()))
    _METADATA.create_all(connection)
    present = [row.name for row in connection.exec_driver_sql("PRAGMA table_info(record)")]
    for column in list(_RECORD.c)[max(2, len(present)) :]:
        connection.exec_driver_sql(f"ALTER TABLE record ADD COLUMN {column.name} INTEGER")
    return connection


def _preallocate(connection: sa.Connection) -> None:
    """Let the write-ahead log reach its full size now: 4 MiB, some ten milliseconds.

    From then on commits overwrite it from its beginning, and a sync need not make the file system write down a new file
    size: measured 0.21 ms instead of 0.35 ms.
    """
    filler = sa.insert(_RECORD).prefix_with("OR REPLACE")
    size = CHECKPOINT_PAGES * PAGE_BYTES
    connection.execute(filler.values(key=_FILLER_KEY, value=sa.func.zeroblob(size)))
    connection.execute(sa.delete(_RECORD).where(_RECORD.c.key == _FILLER_KEY))


def _compiled(statement: sa.sql.ClauseElement) -> str:
    """Return the text of a Core statement with `?` for its parameters, in the order they are given."""
    return str(statement.compile(dialect=sqlite_dialect.dialect(paramstyle="qmark")))


def _code(error: Exception) -> int | None:
    """Return SQLite's primary result code, if the error is SQLite's."""
    code: int | None = getattr(getattr(error, "orig", error), "sqlite_errorcode", None)
    return None if code is None else code & 0xFF


def _reason(error: Exception) -> str:
    """Return the innermost explanation: SQLAlchemy's own message repeats the statement and its parameters."""
    return str(getattr(error, "orig", None) or error)
