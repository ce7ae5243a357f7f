"""A start on a closed disk keeps the directories. After any doubt, or a power cut at any point, it rebuilds them."""

import itertools
import os
import shutil
import sqlite3
import subprocess
from collections.abc import Callable, Iterator
from contextlib import closing, nullcontext, suppress
from pathlib import Path
from unittest.mock import Mock, patch

import pytest

from benchmarks.chaos.disk_faults import cut_off, plug_in_again
from exec_wrapper.service_adapter import SequencedUpdate
from exec_wrapper.stores.journal import Journal
from exec_wrapper.stores.resume_point import CLOSED_FILE
from exec_wrapper.stores.service_state import ServiceState
from exec_wrapper.stores.store import StoreError
from replica_manager.deploy.machine.state_disks import STATE_DISK_SUFFIX, _make, mount_state_disk, unmount_state_disk
from tests.exec_wrapper.stores.contract import parts_of
from tests.exec_wrapper.stores.file_subject import FileSubject, stamp

NAMES = ("media", "pages")


class Replica:
    """Two directories."""

    def __init__(self, root: Path) -> None:
        self.root = root

    def start(self) -> list[str]:
        """Return the stores that were rebuilt."""
        self.subjects = [FileSubject(self.root / name, name) for name in NAMES]
        stores, live = [one.store for one in self.subjects], {one.store.name: one.root for one in self.subjects}
        self.state = ServiceState(self.root / "state", stores, nullcontext, 1 << 20, live)
        with patch.object(self.state, "_load", wraps=self.state._load) as load:
            self.state.start(Mock())
        return [call.args[0] for call in load.call_args_list]

    def execute(self) -> SequencedUpdate:
        sequence = self.state.cursor()
        for index, subject in enumerate(self.subjects):
            subject.change(2 * sequence + index)
        return SequencedUpdate(sequence, self.state.capture(sequence))

    def write(self, content: bytes) -> None:
        (self.root / "pages/live/page").write_bytes(content)
        stamp(self.root / "pages/live/page", 1)
        self.state.capture(self.state.cursor())
        self.state.sync()

    def close_disk(self, tidies: bool = True) -> None:
        self.state.close_disk(Mock(), tidies)
        self.state.close()

    def start_on_copy(self) -> list[str]:
        subprocess.run(["cp", "-a", self.root, f"{self.root}.copy"], check=True)
        shutil.rmtree(self.root)
        os.rename(f"{self.root}.copy", self.root)
        return self.start()

    @property
    def content(self) -> tuple[int, list[bytes]]:
        return self.state.cursor(), parts_of(self.state)


@pytest.fixture
def replica(tmp_path: Path) -> Iterator[Replica]:
    replica = Replica(tmp_path / "replica")
    replica.start()
    yield replica
    replica.state.close()


def test_a_copy_votes_like_a_replica_that_has_executed_everything(replica: Replica, tmp_path: Path) -> None:
    active = Replica(tmp_path / "active")
    active.start()
    with closing(active.state):
        for _ in range(8):
            updates = [active.execute() for _ in range(3)]
            replica.state.apply_updates(updates, updates[-1].sequence)
            replica.state.sync()
            replica.close_disk()
            assert replica.start_on_copy() == []
            assert replica.content == active.content
            assert replica.execute() == active.execute()
            list(replica.state.check_disk())


def test_neither_a_start_nor_the_next_close_reads_the_snapshot(replica: Replica) -> None:
    replica.write(b"x" * 300_000)
    replica.close_disk()
    with patch.object(Journal, "_read_frame", autospec=True, side_effect=Journal._read_frame) as read:
        assert replica.start_on_copy() == []
        replica.execute()
        replica.state.sync()
        replica.close_disk(tidies=False)
    assert min(call.args[1].offset for call in read.call_args_list) > 300_000


@pytest.mark.parametrize(("size", "tidies"), [(200_000, True), (300_000, True), (300_000, False)])
def test_only_an_updater_compacts_at_a_quarter(replica: Replica, size: int, tidies: bool) -> None:
    replica.write(b"x" * size)
    replica.close_disk(tidies)
    assert replica.start() == []
    assert (replica.state._open_journal.update_bytes < size) == (tidies and size > 1 << 18)


def test_a_tentative_request_is_not_kept(replica: Replica) -> None:
    replica.write(b"settled")
    synced = replica.content
    replica.state.sync_before(replica.execute().sequence)
    replica.close_disk()
    replica.start()
    assert replica.content == synced


def test_the_cursor_is_that_of_the_last_sync(replica: Replica) -> None:
    replica.write(b"settled")
    synced = replica.content
    replica.state.skip(10)
    replica.close_disk()
    assert replica.start() == []
    assert replica.content == synced


FAULTS: dict[str, Callable[[Path], object]] = {
    "changed file": lambda root: (root / "pages/live/page").write_text("change!"),
    "changed mode": lambda root: (root / "pages/live/page").chmod(0o600),
    "new file": lambda root: (root / "pages/live/new").touch(),
    "lost file": lambda root: (root / "pages/live/page").unlink(),
    "lost copy": lambda root: (root / "pages/shadow/0").unlink(),
    "lost shadow": lambda root: shutil.rmtree(root / "pages/shadow"),
    "damaged index": lambda root: (root / "pages/shadow/index").write_text("x"),
    "damaged marker": lambda root: (root / "state" / CLOSED_FILE).write_text("1 x"),
}


@pytest.mark.parametrize("fault", FAULTS)
def test_any_doubt_causes_a_rebuild(replica: Replica, fault: str) -> None:
    replica.write(b"settled")
    synced = replica.content
    replica.close_disk()
    FAULTS[fault](replica.root)
    assert replica.start() == (list(NAMES) if "marker" in fault else ["pages"])
    assert replica.content == synced


def test_an_sqlite_database_is_kept_although_its_killed_user_has_left_a_log(replica: Replica) -> None:
    path = replica.root / "pages/live/site.db"
    with closing(sqlite3.connect(path, autocommit=True)) as database:
        database.executescript("PRAGMA journal_mode = WAL; CREATE TABLE t (n); INSERT INTO t VALUES (1)")
        stamp(Path(f"{path}-wal"), 1)
        replica.write(b"")
        synced = replica.content
        replica.close_disk()
        assert Path(f"{path}-shm").exists()
        assert replica.start_on_copy() == []
    assert replica.content == synced
    with closing(sqlite3.connect(path, autocommit=True)) as database:
        database.execute("INSERT INTO t VALUES (2)")
        assert replica.state.capture(synced[0])
        assert database.execute("SELECT sum(n) FROM t").fetchone() == (3,)


@pytest.mark.disk
@pytest.mark.long
def test_a_power_cut_at_each_sync_of_a_close_and_of_the_next_run_leaves_the_synced_state(tmp_path: Path) -> None:
    disk = tmp_path / "disk"
    _make(Path(f"{disk}{STATE_DISK_SUFFIX}"), 64)
    mount_state_disk(Path(f"{disk}{STATE_DISK_SUFFIX}"), disk)
    replica, fsync = Replica(disk), os.fsync
    try:
        for limit in itertools.count():
            replica.start()
            replica.write(bytes([limit]) * 300_000)
            synced, counter = replica.content, itertools.count()

            def fsync_or_cut(descriptor: int, limit: int = limit, counter: Iterator[int] = counter) -> None:
                fsync(descriptor)
                if next(counter) == limit:
                    cut_off(disk)

            with suppress(StoreError, OSError), patch("os.fsync", fsync_or_cut):
                replica.close_disk()
                replica.start()
                (disk / "pages/live/page").write_text("tentative")
                replica.state.capture(synced[0])
            if is_complete := next(counter) <= limit:
                cut_off(disk)
            replica.state.close()
            plug_in_again(disk)
            replica.start()
            assert replica.content == synced
            list(replica.state.check_disk())
            replica.state.close()
            if is_complete:
                break
    finally:
        replica.state.close()
        unmount_state_disk(disk)
