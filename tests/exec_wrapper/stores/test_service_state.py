"""`ServiceState` over two file stores: moving together, the journal, and failures of the disk."""

import random
import shutil
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, nullcontext
from pathlib import Path

import pytest

from benchmarks.chaos.disk_faults import cut_off, fill, plug_in_again
from exec_wrapper.adapters.state import make_store
from exec_wrapper.service_adapter import SequencedUpdate
from exec_wrapper.stores.fields import pack_fields
from exec_wrapper.stores.journal import JournalError
from exec_wrapper.stores.service_state import ServiceState
from exec_wrapper.stores.store import StoreError, StrayChange, UnsupportedChange
from tests.exec_wrapper.stores.contract import execute, parts_of, run_until_power_cut
from tests.exec_wrapper.stores.file_subject import FileSubject, stamp


class Service:
    """Two stores that every request changes."""

    def __init__(self, live: Path, durable: Path, compaction_bytes_min: int = 1 << 30) -> None:
        self.journal = durable / "journal"
        self.pages, self.media = FileSubject(live / "pages", "pages"), FileSubject(live / "media", "media")
        self.state = ServiceState(durable, [self.pages.store, self.media.store], nullcontext, compaction_bytes_min)

    def restart(self) -> None:
        self.state.close()
        self.state.open()

    def change(self, seed: int) -> None:
        self.pages.change(seed)
        self.media.change(seed + 1)

    def execute(self, count: int = 1) -> list[SequencedUpdate]:
        cursors = range(self.state.cursor(), self.state.cursor() + count)
        return [SequencedUpdate(cursor, execute(self.state, self, cursor)) for cursor in cursors]

    def overwrite(self, size: int) -> None:
        """Execute a request that does not grow the state."""
        (self.pages.root / "page").write_bytes(random.Random(self.state.cursor()).randbytes(size))
        stamp(self.pages.root / "page", 1)
        self.state.capture(self.state.cursor())

    @property
    def position(self) -> tuple[int, list[bytes]]:
        return self.state.cursor(), parts_of(self.state)


Start = Callable[..., Service]


@pytest.fixture
def start(tmp_path: Path) -> Iterator[Start]:
    with ExitStack() as stack:

        def make(name: str = "first", durable: Path | None = None, live: Path | None = None, **options) -> Service:
            service = Service(live or tmp_path / name, durable or tmp_path / name / "state", **options)
            stack.callback(service.state.close)
            service.state.open()
            return service

        yield make


def test_a_passive_replica_follows_all_stores_and_passes_empty_requests(start: Start) -> None:
    active, passive = start(), start("second")
    updates = active.execute(3)
    assert active.state.capture(6) == b""
    passive.state.apply_updates(updates, 6)
    assert passive.position == active.position
    assert {label.split(":")[0] for label, _ in passive.state.describe_update(updates[0].update)} == {"media", "pages"}
    assert passive.state.sync() == 7
    passive.restart()
    assert passive.position == active.position


def test_an_unsupported_change_in_one_store_takes_the_other_back_too(start: Start) -> None:
    service = start()
    before = service.position
    service.change(1)
    service.pages.change_unsupported()
    with pytest.raises(UnsupportedChange):
        service.state.capture(1)
    with pytest.raises(StoreError, match="has not been undone: media"):
        service.state.take_state(100)
    assert service.state.discard()
    assert service.position == before


def test_a_store_that_cannot_undo_is_rebuilt_with_the_pending_updates(start: Start) -> None:
    service = start()
    service.execute(2)
    service.state.sync()
    service.execute(2)
    before = service.position
    shutil.rmtree(service.pages.root)
    assert service.state.discard()
    assert service.position == before


def test_a_falsified_file_stops_a_passive_replica_and_a_restart_repairs_it(start: Start) -> None:
    active, passive = start(), start("second")
    passive.state.apply_updates(active.execute(2), 2)
    passive.state.sync()
    (passive.pages.root / "log").write_text("falsified")
    updates = active.execute()
    with pytest.raises(StrayChange, match="pages: file log"):
        passive.state.apply_updates(updates, 3)
    passive.restart()
    passive.state.apply_updates(updates, 3)
    assert passive.position == active.position


def test_a_stop_drops_tentative_changes(start: Start) -> None:
    service = start()
    service.execute(2)
    synced = service.position
    service.execute(2)
    service.state.sync_before(3)
    service.restart()
    assert service.position == synced


def test_cursors_outside_the_pending_range_are_refused(start: Start) -> None:
    service = start()
    service.execute(3)
    assert service.state.sync_before(3) == service.state.sync_before(2) == 3
    for call, cursor in [("rewind", 2), ("rewind", 5), ("sync_before", 5), ("capture", 3)]:
        with pytest.raises(StoreError, match=str(cursor)):
            getattr(service.state, call)(cursor)


def test_an_idle_sync_writes_nothing(start: Start) -> None:
    service = start()
    service.execute()
    service.state.sync()
    before = service.journal.stat()
    service.state.sync()
    assert service.journal.stat() == before


@pytest.mark.slow
def test_the_journal_is_compacted_although_a_request_is_always_tentative(start: Start) -> None:
    service = start(compaction_bytes_min=0)
    service.overwrite(50_000)
    for _ in range(60):
        settled = service.position
        service.overwrite(50_000)
        service.state.sync_before(settled[0])
        assert service.journal.stat().st_size < 5 * 50_000
    service.state.rewind(settled[0])
    assert service.position == settled
    service.restart()
    assert service.position == settled


def test_a_snapshot_with_a_request_that_is_rewound_is_never_installed(start: Start) -> None:
    service = start(compaction_bytes_min=0)
    service.execute(3)
    service.state.sync_before(3)
    assert service.journal.with_suffix(".next").exists()
    service.state.rewind(3)
    service.overwrite(10)
    service.state.sync()
    synced = service.position
    service.restart()
    assert service.position == synced


def test_compaction_does_not_make_a_stray_change_durable(start: Start) -> None:
    service = start(compaction_bytes_min=0)
    service.execute()
    before = service.position
    (service.pages.root / "log").write_text("falsified")
    with pytest.raises(StrayChange):
        service.state.sync()
    service.restart()
    assert service.position == before


@pytest.mark.slow
def test_a_journal_that_is_cut_or_damaged_anywhere_gives_a_state_that_was_synced(start: Start) -> None:
    service, source = start(), random.Random(1)
    positions = [(service.journal.stat().st_size, service.position)]
    for _ in range(4):
        service.execute(2)
        service.state.sync()
        positions.append((service.journal.stat().st_size, service.position))
    whole = service.journal.read_bytes()
    for end in [size - 1 for size, _ in positions[1:]] + source.sample(range(positions[0][0], len(whole)), 4):
        service.state.close()
        rest = source.choice([b"", bytes([whole[end] ^ 1]) + whole[end + 1 :]])
        service.journal.write_bytes(whole[:end] + rest)
        service.state.open()
        assert service.position == [position for size, position in positions if size <= end][-1]


def test_a_damaged_snapshot_is_an_error_and_stays_on_disk(start: Start) -> None:
    service = start()
    service.state.close()
    damaged = service.journal.read_bytes().replace(b"pages", b"pagez")
    service.journal.write_bytes(damaged)
    with pytest.raises(JournalError, match=r"snapshot .* is damaged"):
        service.state.open()
    assert service.journal.read_bytes() == damaged


@pytest.mark.parametrize(
    ("fields", "message"),
    [
        ([b"Smedia", b"Spages"], "truncated"),
        ([b"Smedia", b"E"], "lacks the store 'pages'"),
        ([b"Smedia", b"Sother", b"E"], "has a store 'other'"),
        ([b"Smedia", b"Spages", b"E", b"E"], "continues after its end"),
        ([b"anything"], "not written by the generic adapter"),
        ([b"Smedia", b"Spages", b"R" + pack_fields([b"x"]), b"E"], "malformed"),
    ],
)
def test_a_bad_state_is_refused_and_the_previous_one_stays(start: Start, fields: list[bytes], message: str) -> None:
    service = start()
    service.execute(2)
    service.state.sync()
    before = service.position
    with pytest.raises(StoreError, match=message):
        service.state.set_state(9, iter([pack_fields(fields)]))
    service.restart()
    assert service.position == before


def test_the_factory_names_bad_arguments(tmp_path: Path) -> None:
    with pytest.raises(StoreError, match="unknown kind 'mongodb'; use one of files, mariadb, postgresql, redis"):
        make_store("mongodb", "cache", {}, tmp_path)
    with pytest.raises(StoreError, match="needs the option `path`"):
        make_store("files", "data", {}, tmp_path)
    with pytest.raises(StoreError, match="overlaps"):
        make_store("files", "data", {"path": tmp_path}, tmp_path / "inside").open()


@pytest.mark.disk
def test_a_full_disk_loses_nothing_and_the_sync_can_be_repeated(disk: Path, start: Start) -> None:
    service, other = start(durable=disk / "state"), start("second")
    service.overwrite(100_000)
    service.state.sync()
    service.overwrite(300_000)
    expected = service.position
    other.overwrite(500_000)
    filling = fill(disk)
    with pytest.raises(JournalError, match="No space left"):
        service.state.sync()
    with pytest.raises(JournalError, match="No space left"):
        service.state.set_state(9, other.state.take_state(4096))
    filling.unlink()
    assert service.state.sync() == 3
    cut_off(disk)
    service.state.close()
    plug_in_again(disk)
    service.state.open()
    assert service.position == expected


@pytest.mark.disk
def test_a_sync_succeeds_without_space_for_a_second_snapshot(disk: Path, start: Start) -> None:
    service = start(durable=disk / "state", compaction_bytes_min=0)
    service.overwrite(4_000_000)
    fill(disk, left_bytes=6_000_000)
    assert service.state.sync() == 2
    assert [path.name for path in service.journal.parent.iterdir()] == ["journal"]
    expected = service.position
    service.restart()
    assert service.position == expected


@pytest.mark.disk
def test_power_cuts_that_also_hit_the_live_stores_or_follow_a_new_state(disk: Path, start: Start) -> None:
    service, source = start(live=disk / "live", durable=disk / "state", compaction_bytes_min=0), random.Random(2)
    states = {1: parts_of(service.state)}

    def start_again() -> None:
        service.state.close()
        plug_in_again(disk)
        service.state.open()

    for _ in range(3):
        durable, asked = run_until_power_cut(service.state, service, disk, states, source)
        start_again()
        assert durable <= service.state.cursor() <= asked
        assert parts_of(service.state) == states[service.state.cursor()]
    service.state.set_state(2, iter(states[2]))
    cut_off(disk)
    start_again()
    assert service.position == (2, states[2])


@pytest.mark.slow
def test_a_service_gains_an_optional_store_with_its_journal_and_snapshots(start: Start, tmp_path: Path) -> None:
    old = start()
    old.execute(2)
    old.state.sync()
    before = old.position
    old.state.close()
    added = [FileSubject(tmp_path / name, name) for name in ("first-added", "next", "upper")]
    for subject in added:
        vars(subject.store)["is_optional"] = True
        subject.change(1)  # What the image has in the store is not part of the state.
    stores = [old.pages.store, old.media.store, *(subject.store for subject in added)]
    with closing(ServiceState(old.journal.parent, stores, nullcontext)) as state:
        state.open()
        assert (state.cursor(), parts_of(state)) == before
        added[1].change(2)
        assert state.capture(3)
        with pytest.raises(StoreError, match="the state has a store 'next'"):
            start("second").state.set_state(4, iter(parts_of(state)))
        state.set_state(3, iter(before[1]))
        assert parts_of(state) == before[1]
