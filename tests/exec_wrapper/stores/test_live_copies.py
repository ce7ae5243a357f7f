"""A store with a defect: what the service wrote outlives every rebuild that fails."""

import errno
import os
from collections.abc import Callable, Iterator
from contextlib import ExitStack, nullcontext
from pathlib import Path

import pytest

from exec_wrapper.errors import UpdateNotApplied
from exec_wrapper.host_link import failure_text
from exec_wrapper.service_adapter import SequencedUpdate
from exec_wrapper.stores.files.store import FileStore
from exec_wrapper.stores.live_copies import CURSOR_FILE, JournalError, LiveCopies, decode_cursor, kept_directory
from exec_wrapper.stores.service_state import ServiceState
from exec_wrapper.stores.store import Change, StoreError, UnsupportedChange
from tests.listings import fail_listings


class DefectiveStore(FileStore):
    """Cannot undo anything, and cannot apply an update that contains `rejected`."""

    rejected = b"poison"
    apply_error: Exception = KeyError("defect")
    capture_error: Exception | None = None

    def apply(self, update: bytes) -> None:
        if self.rejected in update:
            raise self.apply_error
        super().apply(update)

    def capture(self) -> Change:
        change = super().capture()
        if change.update and self.capture_error is not None:
            raise self.capture_error
        return change._replace(undo=None)


class Replica:
    def __init__(self, root: Path, compaction_bytes_min: int) -> None:
        self.live, self._directory = root / "live", root / "state"
        self.kept = kept_directory(self._directory, "pages")
        self.store = DefectiveStore("pages", self.live, root / "shadow")
        self._compaction_bytes_min = compaction_bytes_min
        self._open()

    def _open(self) -> None:
        live = {"pages": self.live}
        self.state = ServiceState(self._directory, [self.store], nullcontext, self._compaction_bytes_min, live)
        self.state.open()

    def restart(self) -> None:
        self.state.close()
        self._open()

    def write(self, name: str, content: str = "") -> SequencedUpdate:
        (self.live / name).write_text(content or name)
        return SequencedUpdate(self.state.cursor(), self.state.capture(self.state.cursor()))

    @property
    def last_resort(self) -> tuple[int, list[str]]:
        """What a rescue finds."""
        directory = self.kept if self.kept.exists() else self.live
        cursor = decode_cursor((self._directory / CURSOR_FILE).read_bytes())
        return cursor, sorted(path.read_text() for path in directory.iterdir())


@pytest.fixture
def start(tmp_path: Path) -> Iterator[Callable[..., Replica]]:
    with ExitStack() as stack:

        def make(name: str = "first", compaction_bytes_min: int = 1 << 20) -> Replica:
            replica = Replica(tmp_path / name, compaction_bytes_min)
            stack.callback(lambda: replica.state.close())
            return replica

        yield make


def test_the_live_content_outlasts_any_number_of_starts_that_cannot_replay_the_journal(start) -> None:
    replica = start()
    for name in ("early", "poison", "late"):
        replica.write(name)
    replica.state.sync()
    for _ in range(3):
        with pytest.raises(UpdateNotApplied) as raised:
            replica.restart()
        assert replica.last_resort == (4, ["early", "late", "poison"])
    assert failure_text(raised.value) == (
        "UpdateNotApplied: the store pages cannot apply the update of request 2: KeyError: 'defect'"
    )

    replica.store.rejected = b"nothing"
    replica.restart()
    assert not replica.kept.exists()
    assert replica.last_resort == (4, ["early", "late", "poison"])


def test_changes_beyond_the_journal_are_kept_until_the_log_has_supplied_them(start) -> None:
    replica = start()
    early, poison = replica.write("early"), replica.write("poison")
    replica.restart()
    replica.state.apply_updates([early], 1)
    replica.state.sync()
    with pytest.raises(UpdateNotApplied):
        replica.state.apply_updates([poison], 2)
    replica.restart()
    assert replica.last_resort == (3, ["early", "poison"])


def test_a_change_that_the_cell_has_voided_is_not_kept(start) -> None:
    replica = start()
    early, _ = replica.write("early"), replica.write("void")
    replica.restart()
    replica.state.apply_updates([early], 1)
    replica.state.apply_updates([], 2)
    replica.state.sync()
    assert not replica.kept.exists()
    assert replica.last_resort == (3, ["early"])


def test_a_compaction_waits_until_the_kept_copy_is_deleted(start, tmp_path: Path) -> None:
    replica, journal = start(compaction_bytes_min=0), tmp_path / "first/state/journal"
    long, late = replica.write("long" * 50), replica.write("late")
    replica.restart()
    first = journal.stat().st_ino
    replica.state.apply_updates([long], 1)
    replica.state.sync()
    assert (replica.kept.exists(), journal.stat().st_ino) == (True, first)
    replica.state.apply_updates([late], 2)
    replica.state.sync()
    assert (replica.kept.exists(), journal.stat().st_ino == first) == (False, False)


def test_a_rebuild_deletes_a_snapshot_that_is_not_installed_yet(start, tmp_path: Path) -> None:
    replica, following = start(compaction_bytes_min=0), tmp_path / "first/state/journal.next"
    for name in ("long" * 50, "tentative"):
        replica.write(name)
    replica.state.sync_before(2)
    assert following.exists()
    replica.write("void")
    replica.state.rewind(3)
    assert not following.exists()
    replica.state.sync()
    replica.restart()
    assert replica.last_resort[1] == ["long" * 50, "tentative"]


def test_a_rebuild_before_every_sync_does_not_prevent_compactions(start, tmp_path: Path) -> None:
    replica, journal = start(compaction_bytes_min=0), tmp_path / "first/state/journal"
    replica.write("file")
    sizes = []
    for _ in range(30):
        tentative = replica.write("file", os.urandom(500).hex())
        replica.state.sync_before(tentative.sequence)
        replica.state.rewind(replica.write("void").sequence)
        sizes.append(journal.stat().st_size)
    assert max(sizes) < 10_000, "the 30 updates have 30,000 bytes"
    replica.state.sync()
    content = (replica.live / "file").read_text()
    replica.restart()
    assert replica.last_resort[1] == [content]


def test_a_rebuild_for_a_rewind_keeps_the_live_content_too(start) -> None:
    replica = start()
    replica.write("early")
    replica.write("tentative")
    replica.state.rewind(2)
    assert not replica.kept.exists()
    assert replica.last_resort == (2, ["early"])

    replica.write("poison")
    replica.write("tentative")
    with pytest.raises(UpdateNotApplied):
        replica.state.rewind(3)
    assert replica.last_resort == (3, ["early", "poison", "tentative"])


def test_a_passive_replica_claims_only_what_it_has_applied(start) -> None:
    active, passive = start(), start("second")
    passive.state.apply_updates([active.write("early")], 1)
    with pytest.raises(UpdateNotApplied):
        passive.state.apply_updates([active.write("poison")], 2)
    assert passive.last_resort < active.last_resort == (3, ["early", "poison"])


def test_a_full_disk_is_not_reported_as_a_defect(start) -> None:
    active, passive = start(), start("second")
    passive.store.apply_error = StoreError("full")
    passive.store.apply_error.__cause__ = OSError(errno.ENOSPC, "No space left on device")
    with pytest.raises(StoreError) as raised:
        passive.state.apply_updates([active.write("poison")], 1)
    assert not isinstance(raised.value, UpdateNotApplied)


@pytest.mark.parametrize("error", [StoreError("defect"), KeyError("defect")])
def test_a_change_that_a_store_fails_to_capture_is_refused_and_undone(start, error) -> None:
    replica = start()
    replica.write("early")
    replica.store.capture_error = error
    with pytest.raises(UnsupportedChange, match=r"the store pages cannot capture it: .*defect"):
        replica.write("refused")
    assert replica.state.discard()
    assert replica.last_resort == (2, ["early"])


@pytest.mark.parametrize("step", [LiveCopies.sync, LiveCopies.prepare_resume])
def test_a_directory_that_cannot_be_listed_is_not_left_out(tmp_path, monkeypatch, step):
    (tmp_path / "data/base").mkdir(parents=True)
    copies = LiveCopies(tmp_path, {"db": tmp_path / "data"})
    fail_listings(monkeypatch, tmp_path / "data/base", errno.EIO)
    with pytest.raises(JournalError, match="data/base: Input/output error"):
        step(copies, "db")


def test_a_path_that_is_too_long_for_the_system_does_not_prevent_a_restart(start) -> None:
    """The domain has crashed before it could undo the request that made the path."""
    replica, half = start(), Path(*["x" * 200] * 11)
    replica.write("early")
    replica.state.sync()
    for top in ("outer", "inner"):
        (replica.live / top / half).mkdir(parents=True)
    (replica.live / "inner").rename(replica.live / "outer" / half / "inner")
    replica.restart()
    assert replica.last_resort == (2, ["early"])
