"""A log that does not hold what was written to it never counts as complete."""

import errno
import os
import random
import shutil
import sqlite3
import threading
from contextlib import closing
from pathlib import Path

import pytest

from agreement.errors import StorageError
from agreement.progress import Progress
from agreement.storage import DeleteRange, Discard, Put, Write
from replica_manager.server.storage import stable_log
from replica_manager.server.storage.stable_log import PAGE_BYTES, LogCutShort, LogDamaged, SqliteStableStorage

RECORDS = [(b"k%03d" % number, b"value %03d " % number * 20) for number in range(100)]
FRAME_BYTES = PAGE_BYTES + 24


def crashed(tmp_path: Path, *last: Write) -> Path:
    """Return a log as `kill -9` leaves it, with `RECORDS` in its write-ahead file."""
    (tmp_path / "live").mkdir()
    with closing(SqliteStableStorage(tmp_path / "live" / "log", on_sync_failure=None)) as storage:
        for record in RECORDS:
            storage.write([Put(*record)])
        storage.write(last)
        return shutil.copytree(tmp_path / "live", tmp_path / "crashed") / "log"


def read(path: Path, *, accepts_loss: bool = False) -> list[tuple[bytes, bytes]]:
    with closing(SqliteStableStorage(path, "none", accepts_loss=accepts_loss, on_sync_failure=None)) as storage:
        return list(storage.scan(b"", b"\xff" * 32))


def flip(path: Path, offset: int, bit: int = 0) -> None:
    content = bytearray(path.read_bytes())
    content[offset] ^= 1 << bit
    path.write_bytes(content)


def reboot(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(stable_log, "_boot_id", lambda: b"b" * 36)


@pytest.mark.slow
@pytest.mark.parametrize("offset", [0, 16, 32 + 25 * FRAME_BYTES + 100, 32 + 200 * FRAME_BYTES + 4])
def test_a_flipped_bit_in_the_write_ahead_file_is_noticed_and_the_file_is_kept(tmp_path: Path, offset: int) -> None:
    log = crashed(tmp_path)
    wal = log.with_name("log-wal")
    flip(wal, offset)
    damaged = wal.read_bytes()
    for _ in range(2):
        with pytest.raises(LogCutShort, match=r"lacks its last \d+ writes"):
            read(log)
    assert wal.read_bytes() == damaged
    kept = read(log, accepts_loss=True)
    assert kept == RECORDS[: len(kept)] == read(log)


@pytest.mark.slow
@pytest.mark.parametrize("gone", [["log-wal"], ["log-wal", "log-tail"], ["log"]])
def test_a_missing_file_is_noticed(tmp_path: Path, gone: list[str]) -> None:
    log = crashed(tmp_path)
    for name in gone:
        log.with_name(name).unlink()
    with pytest.raises(LogCutShort):
        read(log)


@pytest.mark.slow
@pytest.mark.parametrize("has_wal", [True, False])
def test_after_a_power_cut_the_number_may_lag_and_the_write_ahead_file_has_to_be_there(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, has_wal: bool
) -> None:
    log = crashed(tmp_path)
    stable_log.TailWriter(log.with_name("log-tail"), 1, is_open=True, is_synced=False).close()
    reboot(monkeypatch)
    if has_wal:
        assert read(log) == RECORDS
        return
    log.with_name("log-wal").unlink()
    with pytest.raises(LogCutShort, match="no -wal file"):
        read(log)


def test_a_closed_log_opens_after_a_reboot(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    crashed(tmp_path)
    reboot(monkeypatch)
    assert read(tmp_path / "live" / "log") == RECORDS


@pytest.mark.parametrize("last", [DeleteRange(b"k090", b"l"), Discard(b"k090", b"l")])
def test_deleting_the_newest_records_is_no_damage(tmp_path: Path, last: Write) -> None:
    assert read(crashed(tmp_path, Put(b"k100", b""), last)) == RECORDS[:90]


@pytest.mark.parametrize("count", [40, pytest.param(1500, marks=pytest.mark.long)])
def test_no_flipped_bit_in_the_database_changes_what_is_read(tmp_path: Path, count: int) -> None:
    """The bit may be in the header, the schema, the index, a key or a value."""
    (tmp_path / "good").mkdir()
    with closing(SqliteStableStorage(tmp_path / "good" / "log", "none", on_sync_failure=None)) as storage:
        storage.write([Put(*record) for record in RECORDS])
    used = [offset for offset, byte in enumerate((tmp_path / "good" / "log").read_bytes()) if byte]
    structure = [offset for offset in used if offset < 3 * PAGE_BYTES]
    rng, noticed = random.Random(0), 0
    for _ in range(count):
        copy = shutil.copytree(tmp_path / "good", tmp_path / "copy")
        flip(copy / "log", rng.choice(rng.choice((used, structure))), rng.randrange(8))
        try:
            assert read(copy / "log") == RECORDS
        except LogDamaged:
            noticed += 1
        shutil.rmtree(copy)
    assert noticed > count // 2


def write_as_first_release(log: Path, key: bytes) -> None:
    """Write as release 0.1.0 does, with its table and statements, and delete the newest record."""
    with closing(sqlite3.connect(log, isolation_level=None)) as connection:
        connection.execute("PRAGMA journal_mode = WAL")
        connection.execute('CREATE TABLE IF NOT EXISTS record ("key" BLOB NOT NULL, value BLOB NOT NULL, PRIMARY KEY ("key"))')  # fmt: skip  # noqa: E501
        connection.execute('DELETE FROM record WHERE "key" >= ? AND "key" < ?', (b"n", b"o"))
        connection.execute('INSERT OR REPLACE INTO record ("key", value) VALUES (?, ?)', (key, b"old"))


def test_the_first_release_and_this_one_may_take_turns(tmp_path: Path) -> None:
    """Neither the log itself nor a peer that remembers its progress mistakes that for a loss."""
    log = tmp_path / "log"
    write_as_first_release(log, b"a")
    with closing(SqliteStableStorage(log, on_sync_failure=None)) as storage:
        for _ in range(5):
            storage.write([Put(b"new", b"")])
        seen = Progress(1, storage.serial, storage.runs).after(None)
    write_as_first_release(log, b"b")
    with closing(SqliteStableStorage(log, on_sync_failure=None)) as storage:
        assert list(storage.scan(b"", b"z")) == [(b"a", b"old"), (b"b", b"old")]
        assert not Progress(1, storage.serial, storage.runs).lacks(seen)


def test_an_older_copy_lacks_what_was_seen_however_much_it_writes(tmp_path: Path) -> None:
    copy = crashed(tmp_path)
    with closing(SqliteStableStorage(tmp_path / "live" / "log", "none", on_sync_failure=None)) as storage:
        seen = Progress(1, storage.serial, storage.runs).after(None)
    for log, accepts_loss, lacks in [
        (tmp_path / "live" / "log", False, False),
        (copy, False, True),
        (copy, False, True),
        (copy, True, False),
    ]:
        with closing(SqliteStableStorage(log, "none", accepts_loss=accepts_loss, on_sync_failure=None)) as storage:
            storage.write([Put(b"more", b"")])
            progress = Progress(1, storage.serial, storage.runs)
        assert progress.lacks(seen) is lacks
        assert (progress.after(seen) == seen) is lacks


def test_a_failed_background_sync_is_reported_and_ends_all_writing(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(_descriptor: int) -> None:
        raise OSError(errno.EIO, os.strerror(errno.EIO))

    reported = threading.Event()
    with closing(SqliteStableStorage(tmp_path / "log", "async", on_sync_failure=lambda _: reported.set())) as storage:
        monkeypatch.setattr(os, "fdatasync", fail)
        storage.write([Put(b"a", b"1")])
        assert reported.wait(60)
        with pytest.raises(StorageError, match="cannot be synced: Input/output error"):
            storage.write([Put(b"b", b"2")])


def test_an_open_that_fails_leaves_no_file_open(tmp_path: Path) -> None:
    (tmp_path / "log").write_bytes(b"no database" * 1000)
    with pytest.raises(LogDamaged, match="not a database") as kept:
        SqliteStableStorage(tmp_path / "log", on_sync_failure=None)
    assert kept.traceback, "whatever the frames refer to is still alive"
    assert not [link for link in Path("/proc/self/fd").iterdir() if link.resolve().parent == tmp_path]
