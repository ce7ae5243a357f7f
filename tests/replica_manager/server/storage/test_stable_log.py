"""The log on disk beyond the storage contract: format, file mode, locking, damage, a full disk and `kill -9`."""

import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from agreement.errors import StorageError
from agreement.storage import Discard, Put
from replica_manager.server.storage.stable_log import (
    CHECKPOINT_PAGES,
    DISCARDED_ROWS,
    PAGE_BYTES,
    Durability,
    SqliteStableStorage,
)

WRITER = """
import resource, sys
from pathlib import Path
from agreement.errors import StorageError
from agreement.storage import Put
from replica_manager.server.storage.stable_log import SqliteStableStorage
storage = SqliteStableStorage(Path(sys.argv[1]), "sync", on_sync_failure=None)
if len(sys.argv) > 2:
    resource.setrlimit(resource.RLIMIT_FSIZE, (int(sys.argv[2]), int(sys.argv[2])))
for number in range(1_000_000):
    try:
        storage.write([Put(number.to_bytes(4, "big"), b"v" * 500), Put(b"z", number.to_bytes(4, "big"))])
    except StorageError as error:
        print("refused", error, flush=True)
        break
    print(number, flush=True)
"""


def test_the_files_are_readable_only_by_their_owner(tmp_path: Path) -> None:
    storage = SqliteStableStorage(tmp_path / "log.db", on_sync_failure=None)
    storage.write([Put(b"a", b"1")])
    modes = {path.name: path.stat().st_mode & 0o777 for path in tmp_path.iterdir()}
    assert modes == {"log.db": 0o600, "log.db-wal": 0o600, "log.db-tail": 0o600}
    storage.close()


@pytest.mark.slow
def test_a_second_opener_is_refused_while_the_first_has_the_log_open(tmp_path: Path) -> None:
    storage = SqliteStableStorage(tmp_path / "log.db", on_sync_failure=None)
    with pytest.raises(StorageError, match="cannot be opened: database is locked"):
        SqliteStableStorage(tmp_path / "log.db", on_sync_failure=None)
    storage.write([Put(b"a", b"1")])
    storage.close()
    SqliteStableStorage(tmp_path / "log.db", on_sync_failure=None).close()


def test_a_damaged_file_is_refused(tmp_path: Path) -> None:
    path = tmp_path / "log.db"
    storage = SqliteStableStorage(path, on_sync_failure=None)
    storage.write([Put(number.to_bytes(4, "big"), b"v" * 900) for number in range(100)])
    storage.close()
    damaged = bytearray(path.read_bytes())
    damaged[4096 : len(damaged) // 2] = os.urandom(len(damaged) // 2 - 4096)
    path.write_bytes(damaged)
    with pytest.raises(StorageError, match=r"log\.db is damaged|log\.db cannot be opened"):
        SqliteStableStorage(path, on_sync_failure=None)


def test_a_missing_directory_is_an_error_with_the_path(tmp_path: Path) -> None:
    with pytest.raises(StorageError, match="nowhere"):
        SqliteStableStorage(tmp_path / "nowhere" / "log.db", on_sync_failure=None)


@pytest.mark.slow
def test_a_full_disk_is_a_storage_error_and_keeps_what_was_acknowledged(tmp_path: Path) -> None:
    path = tmp_path / "log.db"
    result = subprocess.run(
        [sys.executable, "-c", WRITER, str(path), "200000"], capture_output=True, text=True, timeout=120, check=True
    )
    *acknowledged, refusal = result.stdout.splitlines()
    assert refusal.startswith("refused agreement log")
    storage = SqliteStableStorage(path, on_sync_failure=None)
    kept = [int.from_bytes(key, "big") for key, _ in storage.scan(b"", b"z")]
    assert kept == [int(number) for number in acknowledged]
    storage.close()


@pytest.mark.slow
def test_a_killed_writer_keeps_every_acknowledged_batch_whole(tmp_path: Path) -> None:
    path = tmp_path / "log.db"
    writer = subprocess.Popen([sys.executable, "-c", WRITER, str(path)], stdout=subprocess.PIPE, text=True)
    assert writer.stdout is not None
    acknowledged = [int(writer.stdout.readline()) for _ in range(200)]
    os.kill(writer.pid, signal.SIGKILL)
    acknowledged += [int(line) for line in writer.stdout.read().splitlines() if line]
    writer.wait()
    writer.stdout.close()
    storage = SqliteStableStorage(path, on_sync_failure=None)
    kept = [int.from_bytes(key, "big") for key, _ in storage.scan(b"", b"z")]
    assert kept == list(range(len(kept)))
    assert kept[: len(acknowledged)] == acknowledged
    # The second put of a batch is there exactly when the first one is.
    assert list(storage.scan(b"z", b"{")) == [(b"z", kept[-1].to_bytes(4, "big"))]
    storage.close()


@pytest.mark.slow
def test_the_write_ahead_log_has_its_full_size_from_the_start_and_keeps_it(tmp_path: Path) -> None:
    """A commit that extends the file takes 50% longer, because the file system must record the new size."""
    storage = SqliteStableStorage(tmp_path / "log.db", on_sync_failure=None)
    log = tmp_path / "log.db-wal"
    size = log.stat().st_size
    assert size >= CHECKPOINT_PAGES * PAGE_BYTES
    assert list(storage.scan(b"", b"\xff" * 32)) == []
    for number in range(CHECKPOINT_PAGES):
        storage.write([Put(number.to_bytes(4, "big"), b"v" * 200)])
    assert log.stat().st_size == size
    storage.close()


@pytest.mark.slow
def test_what_is_discarded_is_deleted_in_pieces_between_the_votes(tmp_path: Path) -> None:
    """All servers compact their logs at the same entry, so deleting all rows at once would stop the cell."""
    storage = SqliteStableStorage(tmp_path / "log.db", on_sync_failure=None)
    storage.write([Put(number.to_bytes(4, "big"), b"v") for number in range(3 * DISCARDED_ROWS)])
    storage.write([Discard(b"\0", b"\1")])
    left = []
    while not left or left[-1]:
        left.append(len(list(storage.scan(b"\0", b"\1"))))
        storage.write([Put(b"vote", b"")])
    assert left == [2 * DISCARDED_ROWS, DISCARDED_ROWS, 0]
    storage.close()


def test_what_is_deleted_is_not_overwritten(tmp_path: Path) -> None:
    """Overwriting deleted rows would write the whole log two more times."""
    storage = SqliteStableStorage(tmp_path / "log.db", on_sync_failure=None)
    assert storage._cursor.execute("PRAGMA secure_delete").fetchall() == [(0,)]
    storage.close()


@pytest.mark.parametrize(("durability", "synchronous"), [("sync", 2), ("async", 1), ("none", 0)])
def test_a_new_log_has_the_settings_and_the_table_of_earlier_releases(
    tmp_path: Path, durability: Durability, synchronous: int
) -> None:
    storage = SqliteStableStorage(tmp_path / "log.db", durability, on_sync_failure=None)
    wanted = {"locking_mode": "exclusive", "journal_mode": "wal", "synchronous": synchronous}
    wanted |= {"page_size": 1024, "wal_autocheckpoint": 4096, "cache_size": -4096}
    assert {name: storage._cursor.execute(f"PRAGMA {name}").fetchone()[0] for name in wanted} == wanted
    columns = '"key" BLOB NOT NULL, \n\tvalue BLOB NOT NULL, \n\tserial INTEGER, \n\tchecksum INTEGER, '
    table = f'CREATE TABLE record (\n\t{columns}\n\tPRIMARY KEY ("key")\n)'
    assert storage._cursor.execute("SELECT sql FROM sqlite_master").fetchall() == [(table,), (None,)]
    storage.close()


def test_the_counters_count_syncs_and_bytes(tmp_path: Path) -> None:
    storage = SqliteStableStorage(tmp_path / "log.db", on_sync_failure=None)
    storage.write([Put(b"ab", b"cde"), Put(b"f", b"")])
    storage.write([Put(b"g", b"h")])
    assert (storage.counters.batch_count, storage.counters.sync_count, storage.counters.byte_count) == (2, 2, 8)
    assert storage.counters.write_ms.count == 2
    storage.close()


def test_async_durability_syncs_in_the_background(tmp_path: Path) -> None:
    storage = SqliteStableStorage(tmp_path / "log.db", "async", on_sync_failure=None)
    storage.write([Put(b"a", b"1")])
    storage.close()
    assert storage.counters.sync_count >= 1


def test_a_log_that_has_refused_a_write_is_released_when_it_is_closed(tmp_path: Path) -> None:
    """The lock is released even though the caller still holds the object."""
    full = SqliteStableStorage(tmp_path / "log", "none", on_sync_failure=None)
    full._cursor.execute("PRAGMA max_page_count = 5").fetchall()
    with pytest.raises(StorageError, match="full"):
        full.write([Put(b"key", bytes(1_000_000))])
    full.close()
    SqliteStableStorage(tmp_path / "log", "none", on_sync_failure=None).close()


@pytest.mark.parametrize("gone", ["", "agreement.db", "agreement.db-wal"])
def test_a_log_that_the_next_start_would_not_find_takes_no_write(tmp_path: Path, gone: str) -> None:
    (directory := tmp_path / "s0").mkdir()
    storage = SqliteStableStorage(directory / "agreement.db", on_sync_failure=None)
    (directory / gone).rename(tmp_path / "elsewhere")
    for batch in ([], [Put(b"key", b"value")]):
        with pytest.raises(StorageError, match="was moved, replaced or deleted"):
            storage.write(batch)
    storage.close()
