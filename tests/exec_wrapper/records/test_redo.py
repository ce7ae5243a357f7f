"""When the store commits, and which entries of the redo file count."""

import shutil
import sqlite3
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from exec_wrapper.adapter_contract import state_parts
from exec_wrapper.records.encoding import Update, encode_update
from exec_wrapper.records.redo import RedoFile
from exec_wrapper.records.table import connect, read_head
from exec_wrapper.service_adapter import SequencedUpdate
from tests.exec_wrapper.records.scripted_store import Store

DATABASE, REDO = "records-1.db", "records-1.db-redo.db"


@pytest.fixture
def store(tmp_path: Path) -> Iterator[Store]:
    with closing(Store(tmp_path)) as opened:
        yield opened


def put(store: Store, key: bytes, value: bytes = b"") -> SequencedUpdate:
    return SequencedUpdate(store.cursor(), store.run(lambda rows: rows.put(key, value)).update)


def committed_cursor(directory: Path) -> int:
    with closing(connect(directory / DATABASE)) as database:
        return read_head(database, directory).cursor


def keys_in(directory: Path) -> bytes:
    with closing(Store(directory)) as store:
        return store.run(lambda rows: b"".join(key for key, _ in rows.scan()).decode()).reply.strip(b"'")


@pytest.mark.parametrize(("value_bytes", "count"), [(1, 256), (60_000, 35), (70_000, 1)])
def test_a_commit_is_due_after_256_changes_or_2_mib(store: Store, tmp_path: Path, value_bytes: int, count: int) -> None:
    for done in (0, count):
        for _ in range(count):
            assert committed_cursor(tmp_path) == done + 1
            put(store, b"a", bytes(value_bytes))
    assert committed_cursor(tmp_path) == 2 * count + 1
    assert (tmp_path / REDO).stat().st_size <= 2 << 20


def test_reads_and_requests_that_write_nothing_cause_no_commit(store: Store, tmp_path: Path) -> None:
    put(store, b"a")
    store.run(lambda rows: [rows.get(b"a"), rows.delete(b"b"), rows.discard()])
    store.apply_updates([], 9)
    put(store, b"b")
    assert committed_cursor(tmp_path) == 1


@pytest.mark.parametrize(
    "step",
    [
        Store.sync,
        state_parts,
        lambda store: list(store.check_disk()),
        lambda store: store.apply_updates([SequencedUpdate(2, encode_update(Update([], [(b"b", None)])))], 2),
    ],
)
def test_a_sync_a_snapshot_a_check_and_a_batch_commit(store: Store, tmp_path: Path, step) -> None:
    put(store, b"a")
    step(store)
    assert committed_cursor(tmp_path) == store.cursor()


def test_a_read_fails_for_as_long_as_an_undone_transaction_cannot_be_restored(store: Store) -> None:
    put(store, b"a", bytes(60_000))
    store._table._database.rollback()
    store._table._database.execute("PRAGMA max_page_count = 1")
    for call in (lambda: store.run(lambda rows: rows.get(b"a")), store.sync, lambda: state_parts(store)) * 2:
        with pytest.raises(sqlite3.OperationalError, match="full"):
            call()
    store._table._database.execute("PRAGMA max_page_count = 1000")
    assert store.run(lambda rows: len(rows.get(b"a"))).reply == b"60000"


def test_an_entry_that_a_restart_has_not_reached_never_counts(tmp_path: Path) -> None:
    """After a power cut, the cell may skip a request, or give its number to another one."""
    with closing(Store(tmp_path / "cut")) as store:
        shutil.copytree(tmp_path / "cut", tmp_path / "disk")
        first = put(store, b"a")
        state_parts(store)
        put(store, b"b")
    shutil.copy(tmp_path / "cut" / REDO, tmp_path / "disk")
    with closing(Store(tmp_path / "disk")) as store:
        assert store.cursor() == 1
        store.apply_updates([first], 1)
    assert keys_in(tmp_path / "disk") == b"a"


def test_a_value_that_looks_like_the_next_entry_does_not_count(tmp_path: Path) -> None:
    with closing(RedoFile(tmp_path / "other")) as other:
        other.append(4, 5, encode_update(Update([], [(b"x", b"")])))
    entry = (tmp_path / "other-redo.db").read_bytes()[4:]
    with closing(Store(tmp_path)) as store:
        put(store, b"a")  # Only the first update has the quota.
        store.sync()
        put(store, b"a", entry)
        store.sync()
        end = 4 + 24 + len(put(store, b"b").update)
    assert (tmp_path / REDO).read_bytes()[end:].startswith(entry)
    assert keys_in(tmp_path) == b"ab"
