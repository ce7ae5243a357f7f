"""The SQLite database under `stable_log`: its schema, settings and errors, and the thread that syncs it."""

import os
import shutil
import threading
from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import dataclass, field
from pathlib import Path
from typing import BinaryIO, Literal

import sqlalchemy as sa
from sqlalchemy.dialects import sqlite as sqlite_dialect

from agreement.errors import StorageError
from replica_manager.system.durable_files import sync_directory
from replica_manager.system.histogram import DurationHistogram

Durability = Literal["sync", "async", "none"]
ASYNC_SYNC_INTERVAL_S = 0.010
"""With `durability = "async"`, a power failure loses at most this interval of acknowledged writes."""
PUTS_PER_STATEMENT_MAX = 128
"""SQLite allows 32,766 parameters, but longer statements are no faster, and each length is compiled separately."""
WAL_BYTES = 4 * 1024 * 1024
"""Size of the write-ahead log at which a commit copies it into the database file. A larger value makes that commit
slower and the others no faster.
"""
PAGE_BYTES = 1024
"""The page size of a new log. A small commit appends two pages, which then mostly fit in one block of the disk."""
CHECKPOINT_PAGES = WAL_BYTES // PAGE_BYTES
CACHE_KIB = 4096
"""The size of SQLite's page cache. The log is appended at its end and deleted at its start, so little is reused."""
STATEMENT_CACHE_SIZE = PUTS_PER_STATEMENT_MAX + 32
FILLER_KEY = b"\xff" * 16
"""The temporary row of `preallocate_wal`. It remains only after a crash, until the next start.

This key and all higher ones are reserved for the storage itself.
"""
_METADATA = sa.MetaData()
RECORD = sa.Table(
    "record",
    _METADATA,
    sa.Column("key", sa.LargeBinary, primary_key=True),
    sa.Column("value", sa.LargeBinary, nullable=False),
    sa.Column("serial", sa.Integer),
    sa.Column("checksum", sa.Integer),
)
# NORMAL does not sync on commit. `PeriodicSyncer` syncs every `ASYNC_SYNC_INTERVAL_S` instead.
_SYNCHRONOUS = {"sync": "FULL", "async": "NORMAL", "none": "OFF"}


class LogDamaged(StorageError):
    """Raised when a log does not contain what was written to it. The failed open removes nothing from its files."""

    def __init__(self, path: Path, finding: str) -> None:
        """`finding` describes the damage."""
        super().__init__(f"agreement log {path} is damaged: {finding}")
        self.finding = finding


class LogCutShort(LogDamaged):
    """Raised when a log is intact except for a missing end. It can be opened with `accepts_loss`."""


class LogInUse(StorageError):
    """Raised when another process has the log open."""


@dataclass(slots=True)
class StorageCounters:
    """Disk activity. Metrics read these counters from another thread, so they only ever increase."""

    batch_count: int = 0
    sync_count: int = 0
    """Batches that were synced before `write` returned, or periodic syncs with `durability = "async"`."""
    byte_count: int = 0
    """Bytes of keys and values written."""
    write_ms: DurationHistogram = field(default_factory=DurationHistogram)
    """Duration of `write`; with `durability = "sync"` nearly all of it is the sync."""


class PeriodicSyncer:
    """Syncs the write-ahead log every 10 ms while it has new data (`durability = "async"`).

    A failed sync is not retried: the kernel has dropped the dirty pages, so the next sync would succeed without them.
    """

    def __init__(self, path: Path, counters: StorageCounters, on_failure: Callable[[OSError], None]) -> None:
        self._on_failure = on_failure
        self._counters = counters
        # A second descriptor is safe: closing it drops POSIX locks, but SQLite locks only the database file.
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


def create_private(path: Path) -> None:
    """Create the file with mode 0600, before SQLite creates it with the umask, and sync its directory."""
    try:
        os.close(os.open(path, os.O_RDWR | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600))
    except FileExistsError:
        return
    sync_directory(path.parent)


def restore_wal(wal: Path, found: BinaryIO | None) -> None:
    """Restore the write-ahead log of a damaged log. SQLite deletes it on close, including frames that it did
    not read.
    """
    if found is not None and not wal.exists():
        create_private(wal)
        with wal.open("wb") as copy:
            shutil.copyfileobj(found, copy)


def connect_database(path: Path, durability: Durability, resources: ExitStack) -> sa.Connection:
    """Open and check the database, and create or extend the table. `resources` closes the connection."""
    engine = sa.create_engine(
        sa.URL.create("sqlite", database=str(path)),
        isolation_level="AUTOCOMMIT",
        poolclass=sa.pool.StaticPool,
        connect_args={"check_same_thread": False, "cached_statements": STATEMENT_CACHE_SIZE, "timeout": 1.0},
    )
    resources.callback(engine.dispose)
    connection = resources.enter_context(engine.connect())
    for pragma in (
        # This must come first: it keeps the write-ahead log's index in memory, and locks other processes out.
        "locking_mode = EXCLUSIVE",
        f"page_size = {PAGE_BYTES}",
        "journal_mode = WAL",
        f"synchronous = {_SYNCHRONOUS[durability]}",
        # Debian's SQLite overwrites deleted data with zeros, which would write the whole log two more times.
        "secure_delete = OFF",
        f"cache_size = -{CACHE_KIB}",
    ):
        connection.exec_driver_sql(f"PRAGMA {pragma}")
    page_bytes = connection.exec_driver_sql("PRAGMA page_size").scalar_one()  # an existing log keeps its own
    connection.exec_driver_sql(f"PRAGMA wal_autocheckpoint = {WAL_BYTES // page_bytes}")
    # Not `quick_check`: only the full check compares the table with the index through which records are found.
    finding = connection.exec_driver_sql("PRAGMA integrity_check(1)").scalars().first()
    if finding != "ok":
        raise LogDamaged(path, " ".join(str(finding).split()))
    _METADATA.create_all(connection)
    present = [row.name for row in connection.exec_driver_sql("PRAGMA table_info(record)")]
    for column in list(RECORD.c)[max(2, len(present)) :]:
        connection.exec_driver_sql(f"ALTER TABLE record ADD COLUMN {column.name} INTEGER")
    return connection


def preallocate_wal(connection: sa.Connection) -> None:
    """Grow the write-ahead log to its full 4 MiB now, which takes about 10 ms.

    Later commits overwrite it from the start, so a sync does not have to record a new file size. That saves about 40%
    of each sync.
    """
    filler = sa.insert(RECORD).prefix_with("OR REPLACE")
    connection.execute(filler.values(key=FILLER_KEY, value=sa.func.zeroblob(WAL_BYTES)))
    connection.execute(sa.delete(RECORD).where(RECORD.c.key == FILLER_KEY))


def compile_sql(statement: sa.sql.ClauseElement) -> str:
    """Return the SQL of a statement, with `?` for its parameters in order."""
    return str(statement.compile(dialect=sqlite_dialect.dialect(paramstyle="qmark")))


def sqlite_code(error: Exception) -> int | None:
    """Return SQLite's primary result code; None if the error does not come from SQLite."""
    code: int | None = getattr(getattr(error, "orig", error), "sqlite_errorcode", None)
    return None if code is None else code & 0xFF


def driver_message(error: Exception) -> str:
    """Return the driver's message. SQLAlchemy's own message also contains the statement and its parameters."""
    return str(getattr(error, "orig", None) or error)
