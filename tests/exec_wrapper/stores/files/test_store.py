"""The file store: the contract, and what only files can do."""

import itertools
import mmap
import os
import random
import shutil
import sqlite3
from collections.abc import Iterator
from contextlib import ExitStack, closing, nullcontext
from pathlib import Path

import pytest

from benchmarks.chaos.disk_faults import cut_off, plug_in_again
from exec_wrapper.stores.files.edits import DIRECTORY, FILE, SYMLINK, Edit, Entry, encode_edit, encode_update
from exec_wrapper.stores.files.times import as_mark, marked_ns
from exec_wrapper.stores.service_state import ServiceState
from exec_wrapper.stores.store import StoreError, StrayChange, UndoneChange, UnsupportedChange
from tests.exec_wrapper.stores.contract import MakeSubject, StoreContract, content
from tests.exec_wrapper.stores.file_subject import FileSubject, stamp
from tests.exec_wrapper.stores.files.replication import kept_connection, replicate

A_FILE = Entry(FILE, 0o644, os.getuid(), os.getgid(), 0, 1)


class TestFiles(StoreContract):
    @pytest.fixture
    def make_subject(self, tmp_path: Path) -> MakeSubject:
        numbers = itertools.count()
        return lambda: FileSubject(tmp_path / f"subject-{next(numbers)}")


@pytest.fixture
def pair(tmp_path: Path) -> Iterator[tuple[FileSubject, FileSubject]]:
    options = {"exclude": ["*.lock", "cache/tmp", "*-wal"], "change_bytes_max": 4 << 20}
    subjects = FileSubject(tmp_path / "active", **options), FileSubject(tmp_path / "passive", **options)
    for subject in subjects:
        subject.store.open()
    yield subjects
    for subject in subjects:
        subject.store.close()


@pytest.mark.slow
def test_replicas_that_swap_roles_and_undo_stay_equal(pair) -> None:
    source, (active, passive) = random.Random(1), pair
    for seed in range(80):
        active.change(seed)
        if source.random() < 0.2:
            active.store.apply(active.store.capture().undo)
        elif source.random() < 0.1:
            active.change_unsupported()
            with pytest.raises(UndoneChange):
                active.store.capture()
        replicate(active, passive)
        if source.random() < 0.3:
            active, passive = passive, active


def test_an_update_holds_only_the_changed_blocks(pair) -> None:
    path = pair[0].root / "large"
    path.write_bytes(random.Random(1).randbytes(3 << 20))
    replicate(*pair)
    with path.open("r+b") as file:
        file.seek(2_000_000)
        file.write(b"changed")
    assert 4096 < len(replicate(*pair)) < 4300


def test_a_renamed_directory_is_not_sent_again_and_stays_watched(pair) -> None:
    root = pair[0].root
    (root / "old/inner").mkdir(parents=True)
    (root / "old/inner/large").write_bytes(random.Random(1).randbytes(3 << 20))
    replicate(*pair)
    (root / "old").rename(root / "new")
    assert len(replicate(*pair)) < 300
    (root / "new/inner/small").write_text("text")
    assert b"new/inner/small" in replicate(*pair)


def test_an_update_does_not_depend_on_how_the_file_was_written(pair) -> None:
    first, second = pair
    (first.root / "page").write_text("text")
    (second.root / "random-name").write_text("text")
    (second.root / "random-name").rename(second.root / "page")
    for subject in pair:
        stamp(subject.root / "page", 1)
    assert first.store.capture() == second.store.capture()


@pytest.mark.needs("root")
def test_owner_mode_and_whole_seconds_are_state(pair) -> None:
    path = pair[0].root / "file"
    path.write_text("text")
    replicate(*pair)
    os.chown(path, 33, 34)
    path.chmod(0o4750)
    os.utime(path, ns=(0, 10**19 + 7))
    replicate(*pair)
    status = (pair[1].root / "file").stat()
    assert (status.st_uid, status.st_gid, status.st_mode, status.st_mtime_ns) == (33, 34, 0o104750, 10**19)


def test_a_time_in_whole_microseconds_is_state(pair) -> None:
    (path := pair[0].root / "file").write_text("text")
    for time_ns in (7_000_001_000, 7_000_002_000):
        os.utime(path, ns=(0, time_ns))
        assert replicate(*pair)
        assert (pair[1].root / "file").stat().st_mtime_ns == time_ns


def test_the_time_of_a_directory_follows_only_changes_of_the_state(pair) -> None:
    active, passive = pair

    def seconds() -> set[tuple[float, float]]:
        return {(marked_ns(status) / 1e9, status.st_mtime) for status in ((one.root / "inner").stat() for one in pair)}

    active.store.request_time_us = lambda: 7_000_000 - 1
    (active.root / "inner").mkdir()
    replicate(*pair)
    active.store.request_time_us = lambda: 8_000_000 - 1
    for name in ("temporary", "excluded.lock"):
        (active.root / "inner" / name).touch()
        (active.root / "inner" / name).unlink()
        assert (replicate(*pair), seconds()) == (b"", {(7, 7)})
    (active.root / "inner/file").touch()
    active.store.apply(active.store.capture().undo)
    assert seconds() == {(7, 7)}
    (active.root / "inner/file").touch()
    replicate(*pair)
    assert seconds() == {(8, 8)}
    passive.store.take_state(active.store.snapshot_records())
    assert seconds() == {(8, 8)}


def test_the_birth_of_a_database_is_state_and_outlasts_reads_and_merges(pair) -> None:
    (path := pair[0].root / "data").touch()
    os.utime(path, ns=(as_mark(7 * 10**9), 0))
    with kept_connection(path):
        replicate(*pair)
    assert [marked_ns((one.root / "data").stat()) for one in pair] == [7 * 10**9] * 2


@pytest.mark.slow
def test_changes_after_a_queue_overflow_are_found(pair) -> None:
    root = pair[0].root
    for name in ("x", "y", "same-size", "removed"):
        (root / name).write_text("old")
        stamp(root / name, 1)
    replicate(*pair)
    for _ in range(int(Path("/proc/sys/fs/inotify/max_queued_events").read_text()) // 2 + 1):
        os.utime(root / "x")
        os.utime(root / "y")
    (root / "same-size").write_text("new")
    stamp(root / "same-size", 1)
    (root / "removed").unlink()
    (root / "late").mkdir()
    replicate(*pair)
    (root / "late/file").write_text("text")
    assert replicate(*pair)


def test_a_write_through_a_mapping_is_found_when_the_file_is_closed(pair) -> None:
    path = pair[0].root / "mapped"
    path.write_bytes(b"old")
    replicate(*pair)
    with path.open("r+b") as file, mmap.mmap(file.fileno(), 0) as mapping:
        mapping[:] = b"new"
    assert b"new" in replicate(*pair)


def test_excluded_paths_are_not_state_and_survive_a_state(pair) -> None:
    root, store = pair[0].root, pair[0].store
    (root / "cache/tmp").mkdir(parents=True)
    replicate(*pair)
    (root / "cache/tmp/file").write_text("text")
    os.mkfifo(root / "cache/a.lock")
    assert store.capture().update == b""
    store.take_state(pair[1].store.snapshot_records())
    assert (root / "cache/tmp/file").read_text() == "text"


def make_deep_path(root: Path) -> None:
    root.joinpath("directory", *["x" * 200] * 6).mkdir(parents=True)


def set_attribute(root: Path) -> None:
    os.setxattr(root / "directory", "user.note", b"text")
    (root / "directory/new").write_text("text")


@pytest.mark.parametrize(
    ("change", "message"),
    [
        (lambda root: os.link(root / "file", root / "second"), "file has several hard links"),
        (lambda root: os.mkfifo(root / "directory/pipe"), "pipe is a socket, a pipe or a device"),
        (lambda root: os.truncate(root / "file", 1 << 40), "wrote more than 4194304 bytes: .*file"),
        (set_attribute, "directory has extended attributes"),
        (make_deep_path, "more than 1024 bytes"),
    ],
)
def test_an_unsupported_change_is_undone_with_the_rest_of_its_request(pair, change, message: str) -> None:
    root = pair[0].root
    (root / "directory").mkdir()
    (root / "file").write_text("old")
    replicate(*pair)
    (root / "file").write_text("new")
    change(root)
    with pytest.raises(UndoneChange, match=message):
        pair[0].store.capture()
    assert replicate(*pair) == b""


def test_removing_the_directory_of_the_store_is_named_and_repaired_by_a_state(pair) -> None:
    shutil.rmtree(pair[0].root)
    with pytest.raises(UnsupportedChange, match="was moved or removed"):
        pair[0].store.capture()
    pair[0].store.take_state(iter([]))
    pair[0].change(1)
    assert replicate(*pair)


@pytest.mark.parametrize("path", [b"../../outside/file", b"ABSOLUTE/file", b"link/file", b"a//b", b"", b"a\0"])
def test_updates_and_states_cannot_write_outside(pair, tmp_path: Path, path: bytes) -> None:
    outside = tmp_path / "outside"
    outside.mkdir()
    link = Edit(b"link", Entry(SYMLINK, 0, os.getuid(), os.getgid(), target=bytes(outside)))
    edits = [link, Edit(path.replace(b"ABSOLUTE", bytes(outside)), A_FILE, [(0, b"x")])]
    with pytest.raises(StoreError, match="not inside"):
        pair[0].store.apply(encode_update(edits))
    with pytest.raises(StoreError, match="not inside"):
        pair[1].store.take_state(map(encode_edit, edits))
    assert not list(outside.iterdir())


@pytest.mark.parametrize("entry", [A_FILE, Entry(DIRECTORY, 0o777, os.getuid(), os.getgid())])
def test_an_edit_replaces_a_symbolic_link_and_not_its_target(pair, tmp_path: Path, entry: Entry) -> None:
    outside = tmp_path / "outside"
    outside.write_text("text")
    before = outside.stat()
    (pair[0].root / "link").symlink_to(outside)
    replicate(*pair)
    pair[0].store.apply(encode_update([Edit(b"link", entry)]))
    assert outside.stat() == before
    assert not (pair[0].root / "link").is_symlink()


def test_damaged_updates_raise_only_store_errors(pair) -> None:
    source = random.Random(1)
    update = encode_update([Edit(b"file", A_FILE, [(0, b"x")]), Edit(b"moved", A_FILE, source=b"file")])
    with pytest.raises(StoreError, match="renames a file that does not exist"):
        pair[0].store.apply(update)
    for _ in range(100):
        with pytest.raises(StoreError):
            pair[0].store.apply(update[: source.randrange(1, 40)] + source.randbytes(3))


def connect(subject: FileSubject, mode: str) -> closing[sqlite3.Connection]:
    database = sqlite3.connect(subject.root / "site.db", isolation_level=None)
    database.executescript(f"PRAGMA synchronous=OFF; PRAGMA journal_mode={mode}; CREATE TABLE IF NOT EXISTS t (x)")
    return closing(database)


def test_sqlite_in_wal_mode_works_if_connections_are_closed(pair) -> None:
    for number in range(3):
        for subject in pair:
            with connect(subject, "WAL") as database:
                database.execute("INSERT INTO t VALUES (?)", [number])
            stamp(subject.root / "site.db", number)
        assert pair[0].store.capture() == pair[1].store.capture()
    assert content(pair[0]) == content(pair[1])


def test_a_kept_sqlite_connection_sees_applied_updates(pair) -> None:
    with connect(pair[0], "DELETE") as active:
        replicate(*pair)
        with connect(pair[1], "DELETE") as passive:
            for count in range(1, 4):
                active.execute("INSERT INTO t VALUES (1)")
                replicate(*pair)
                assert passive.execute("SELECT count(*) FROM t").fetchall() == [(count,)]


@pytest.mark.slow
def test_kept_connections_in_wal_mode_agree_whatever_their_history(pair) -> None:
    source, count = random.Random(1), 0
    with ExitStack() as stack:
        runs = [stack.enter_context(kept_connection(pair[0].root / "site.db"))]
        replicate(*pair)
        runs.append(stack.enter_context(kept_connection(pair[1].root / "site.db")))
        for number in range(60):
            statement = f"INSERT INTO t VALUES (printf('%.{source.choice([1, 9000])}c', 'x'))"
            side, way = source.randrange(2), source.choice(["both", "one", "undone"])
            changes = []
            for index in (0, 1) if way == "both" else (side,):
                runs[index](statement)
                stamp(pair[index].root / "site.db-wal", number)
                changes.append(pair[index].store.capture())
            assert changes[0] == changes[-1]
            assert b"site.db-" not in changes[0].update
            if way != "both":
                pair[side if way == "undone" else 1 - side].store.apply(changes[0][way == "undone"])
            count += way != "undone"
            assert runs[source.randrange(2)]("SELECT count(*) FROM t") == [(count,)]
            assert [subject.store.capture().update for subject in pair] == [b"", b""]
            assert content(pair[0]) == content(pair[1])
        assert [run("PRAGMA integrity_check") for run in runs] == [[("ok",)]] * 2


def test_a_log_that_a_killed_process_has_left_is_merged_at_the_start(pair) -> None:
    subject = pair[0]
    subject.store.close()
    (subject.root / "directory").mkdir()
    with kept_connection(subject.root / "directory/site.db") as run:
        run("INSERT INTO t VALUES (7)")
    subject.store.open()
    pair[1].store.take_state(subject.store.snapshot_records())
    with kept_connection(pair[1].root / "directory/site.db") as run:
        assert run("SELECT x FROM t") == [(7,)]


def test_a_snapshot_is_loaded_without_the_log_of_the_earlier_database(pair) -> None:
    subject = pair[0]
    with kept_connection(subject.root / "site.db") as run:
        subject.store.capture()
        records = list(subject.store.snapshot_records())
        run("INSERT INTO t VALUES (7)")
        subject.store.take_state(iter(records))
    assert [path.name for path in subject.root.iterdir()] == ["site.db"]
    assert list(subject.store.snapshot_records()) == records


@pytest.mark.parametrize("statement", ["BEGIN IMMEDIATE", "PRAGMA locking_mode = EXCLUSIVE"])
def test_a_request_that_keeps_a_database_in_wal_mode_locked_is_undone(pair, statement: str) -> None:
    subject = pair[0]
    with kept_connection(subject.root / "site.db") as run:
        subject.store.capture()
        before = content(subject)
        for line in ("INSERT INTO t VALUES (1)", statement, "INSERT INTO t VALUES (2)"):
            run(line)
        with pytest.raises(UndoneChange, match=r"site\.db-wal .* end each transaction"):
            subject.store.capture()
    assert content(subject) == before
    with kept_connection(subject.root / "site.db") as run:
        assert run("SELECT x FROM t") == []


@pytest.mark.parametrize("is_valid", [True, False])
def test_files_that_are_only_named_like_a_log_stay(pair, is_valid: bool) -> None:
    directory = pair[0].root / "first"
    directory.mkdir()
    with closing(sqlite3.connect(directory / "site.db")) as database:
        database.execute("CREATE TABLE t (x)")
    if not is_valid:
        os.truncate(directory / "site.db", 120)
    for name in ("site.db-wal", "site.db-shm"):
        (directory / name).write_text("text")
    pair[0].store.capture()
    directory.rename(pair[0].root / "second")
    pair[0].store.capture()
    pair[1].store.take_state(pair[0].store.snapshot_records())
    assert [len(list(subject.root.glob("second/*"))) for subject in pair] == [3, 3]


def test_a_database_in_wal_mode_is_captured_at_the_path_of_one_that_has_moved(pair) -> None:
    directory = pair[0].root / "directory"
    for name in ("first", "second"):
        directory.mkdir()
        with kept_connection(directory / "site.db") as run:
            run(f"INSERT INTO t VALUES ('{name}')")
            replicate(*pair)
            pair[0].store.capture()
            assert name.encode() in (pair[1].root / "directory/site.db").read_bytes()
            directory.rename(pair[0].root / name)


@pytest.mark.parametrize("neighbour", [None, "text"])
def test_an_empty_file_that_is_named_like_a_log_is_stored(pair, neighbour: str | None) -> None:
    if neighbour:
        (pair[0].root / "fire").write_text(neighbour)
    for name in ("fire-wal", "fire-shm", "-wal"):
        (pair[0].root / name).touch()
        replicate(*pair)
    pair[0].store.open()
    pair[1].store.take_state(pair[0].store.snapshot_records())
    assert content(pair[0]) == content(pair[1])
    assert (pair[1].root / "fire-wal").read_bytes() == b""


def test_a_database_that_would_make_a_stored_file_its_log_is_refused(pair) -> None:
    (pair[0].root / "site.db-wal").touch()
    replicate(*pair)
    (pair[0].root / "site.db").write_bytes(b"SQLite format 3\0")
    with pytest.raises(UndoneChange, match=r"site\.db-wal"):
        pair[0].store.capture()
    assert content(pair[0]) == content(pair[1])
    assert list(pair[0].store.snapshot_records()) == list(pair[1].store.snapshot_records())


def test_an_uploaded_log_is_refused_and_not_merged(pair, tmp_path: Path) -> None:
    with kept_connection(tmp_path / "site.db"):
        pass
    for name in ("site.db", "site.db-shm"):
        shutil.copy(tmp_path / name, pair[0].root)
        replicate(*pair)
    shutil.copy(tmp_path / "site.db-wal", pair[0].root)
    with pytest.raises(UndoneChange, match=r"site\.db-wal"):
        pair[0].store.capture()
    assert content(pair[0]) == content(pair[1])


@pytest.mark.needs("root")
def test_loading_merges_sqlite_logs_copies_hard_links_and_uses_local_owners(pair, tmp_path: Path) -> None:
    outside, subject = FileSubject(tmp_path / "outside"), pair[0]
    os.chown(subject.root, 33, 33)
    (outside.root / "file").write_text("text")
    os.link(outside.root / "file", outside.root / "second")
    with connect(outside, "WAL") as database:
        database.execute("INSERT INTO t VALUES (7)")
        subject.store.load(outside.root)
    assert {path.name: path.stat().st_uid for path in subject.root.iterdir()} == {
        "file": 33,
        "second": 33,
        "site.db": 33,
    }
    assert len(content(subject)) == 3
    with connect(subject, "WAL") as database:
        assert database.execute("SELECT x FROM t").fetchall() == [(7,)]


def test_a_refused_load_or_dump_changes_nothing(pair, tmp_path: Path) -> None:
    subject, other = pair
    subject.change(1)
    before = content(subject)
    other.change_unsupported()
    with pytest.raises(StoreError, match="No such file"):
        subject.store.load(tmp_path / "missing")
    with pytest.raises(StoreError, match="queue"):
        subject.store.load(other.root)
    with pytest.raises(StoreError, match="is not empty"):
        subject.store.dump(other.root)
    assert content(subject) == before
    assert (other.root / "queue").exists()


@pytest.mark.disk
@pytest.mark.parametrize("way", ["capture", "apply", "take_state"])
def test_flushed_content_survives_a_power_cut(disk: Path, tmp_path: Path, way: str) -> None:
    source, subject = FileSubject(tmp_path / "source"), FileSubject(disk)
    with closing(source.store), closing(subject.store):
        source.store.open()
        subject.store.open()
        for seed in range(12):
            source.change(seed)
            update = source.store.capture().update
            if way == "capture":
                subject.change(seed)
                subject.store.capture()
            elif way == "apply":
                subject.store.apply(update)
            else:
                subject.store.take_state(source.store.snapshot_records())
            subject.store.flush()
            assert subject.store.capture().update == b""
        cut_off(disk)
    plug_in_again(disk)
    assert content(subject) == content(source)


@pytest.fixture(params=[None, 0], ids=["watched", "polled"])
def linked(request, tmp_path: Path) -> Iterator[tuple[FileSubject, FileSubject]]:
    """An active and a passive store with a file and a symbolic link."""
    options = {"exclude": ["*.lock"], "file_watches_max": request.param}
    subjects = FileSubject(tmp_path / "active", **options), FileSubject(tmp_path / "passive", **options)
    for subject in subjects:
        subject.store.open()
    (subjects[0].root / "directory").mkdir()
    (subjects[0].root / "directory/file").write_text("old")
    (subjects[0].root / "symbolic").symlink_to("directory")
    replicate(*subjects)
    yield subjects
    for subject in subjects:
        subject.store.close()


@pytest.mark.parametrize("place", ["../outside", "excluded.lock"])
def test_a_write_through_a_hard_link_that_is_removed_again_is_captured(linked, place: str) -> None:
    """The file is in turn created, applied, loaded, and moved with its directory."""
    active, passive = linked
    for number, directory in enumerate(["directory", "directory", "directory", "moved"]):
        if number == 2:
            active.store.take_state(passive.store.snapshot_records())
        if number == 3:
            (active.root / "directory").rename(active.root / directory)
            replicate(active, passive)
        os.link(active.root / directory / "file", active.root / place)
        (active.root / place).write_text(f"new {number}")
        (active.root / place).unlink()
        assert b"new %d" % number in replicate(active, passive)
        active, passive = passive, active


@pytest.mark.parametrize("name", ["directory/file", "symbolic"])
@pytest.mark.needs("root")
def test_a_hard_link_to_the_outside_is_undone_and_cut(linked, tmp_path: Path, name: str) -> None:
    for outside in (tmp_path / "first", tmp_path / "second"):
        os.link(linked[0].root / name, outside, follow_symlinks=False)
        os.chown(outside, 33, 33, follow_symlinks=False)
        with pytest.raises(UndoneChange, match="has several hard links"):
            linked[0].store.capture()
        os.chown(outside, 34, 34, follow_symlinks=False)
        assert replicate(*linked) == b""


def test_a_write_through_a_descriptor_that_was_opened_outside_is_captured(linked, tmp_path: Path) -> None:
    with (tmp_path / "outside").open("wb", buffering=0) as file:
        os.link(tmp_path / "outside", linked[0].root / "inside")
        (tmp_path / "outside").unlink()
        replicate(*linked)
        file.write(b"later")
        assert b"later" in replicate(*linked)


def test_an_unsupported_stray_change_can_follow_the_word_changed(tmp_path: Path) -> None:
    subject = FileSubject(tmp_path)
    with closing(ServiceState(tmp_path / "state", [subject.store], nullcontext)) as state:
        state.open()
        subject.change_unsupported()
        with pytest.raises(StrayChange) as raised:
            state.check_unchanged()
    assert raised.value.places.startswith(f"a store ({subject.root}/queue is a socket")
