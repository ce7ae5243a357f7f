"""Comparing only the written blocks gives the updates of a comparison in full, however a file is written.

SPARE_WRITTEN_SEEDS=FIRST:END selects other seeds.
"""

import os
import re
import socket
import subprocess
import sys
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path
from random import Random
from typing import Any

import pytest

from exec_wrapper.adapters.shim import LOGGED_WRITES_MAX, Shim
from exec_wrapper.protocol.description import Command, Periodic, StoreSpec
from exec_wrapper.protocol.operator_requests import JOB, OperatorRequest
from exec_wrapper.stores.files.edits import FILE, decode_update
from exec_wrapper.stores.files.store import FileStore
from exec_wrapper.stores.store import Change, StoreError
from tests.exec_wrapper.adapters.http.conftest import USER, Sites, execute
from tests.exec_wrapper.scrub.replicas import damage_in
from tests.exec_wrapper.stores.file_subject import FileSubject, stamp
from tests.exec_wrapper.stores.files import writer
from tests.tiers import long

pytestmark = [pytest.mark.slow, pytest.mark.disk]

SEEDS = range(*map(int, os.environ.get("SPARE_WRITTEN_SEEDS", "0:1").split(":")))
FILE_BYTES, BLOCK_BYTES = 300_000, 4096
MOMENTS = ("before the entries", "after the entries", "before the count", "after the count")
FILES = ("live/one/plain", "live/two/database")


class Writer:
    """A process that runs `writer`."""

    def __init__(self, directory: Path, environment: dict[str, str]) -> None:
        self._directory, self._environment = directory, environment
        self._start()

    def _start(self) -> None:
        self._socket, other = socket.socketpair(type=socket.SOCK_SEQPACKET)
        with other:
            command = [sys.executable, "-S", writer.__file__, str(other.fileno())]
            self._process = subprocess.Popen(
                command, cwd=self._directory, env=self._environment, pass_fds=[other.fileno()]
            )
        self._socket.settimeout(120)

    def call(self, function: str, *arguments: object) -> None:
        self._socket.send(f"{function}(*{arguments!r})".encode())
        assert self._socket.recv(1), (function, arguments)

    def restart(self) -> None:
        self.close()
        self._start()

    def close(self) -> None:
        self._process.kill()
        self._process.wait()
        self._socket.close()


class InterruptedLog:
    """Lets the service write just before or just after the store looks at the log."""

    def __init__(self, shim: Shim) -> None:
        self._shim, self.touched_path = shim, shim.touched_path
        self.counts_mappings = False
        self.interruptions: dict[str, Callable[[], None]] = {}

    @property
    def write_count(self) -> int:
        return self._around("the count", lambda: self._shim.write_count)

    @property
    def mapping_count(self) -> int:
        """A mapping that the store does not know of must not defeat the log either."""
        return self._shim.mapping_count if self.counts_mappings else 0

    def logged_writes(self, first: int) -> list:
        return self._around("the entries", lambda: self._shim.logged_writes(first))

    def _around(self, name: str, look: Callable[[], Any]) -> Any:
        self.interruptions.pop(f"before {name}", lambda: None)()
        seen = look()
        self.interruptions.pop(f"after {name}", lambda: None)()
        return seen


class Replicas:
    """An active store with a service, and a passive store that gets its updates."""

    def __init__(self, stack: ExitStack, top: Path, scratch: Path, shim_library: str, **options: int) -> None:
        self.top = top
        self.shim = stack.enter_context(closing(Shim(shim_library, scratch / "run")))
        self.active, self.passive = FileSubject(top, **options), FileSubject(scratch / "passive")
        self.log = self.active.store.write_log = InterruptedLog(self.shim)
        for subject in (self.active, self.passive):
            stack.enter_context(closing(subject.store)).open()
        self.service = stack.enter_context(closing(Writer(top, self.shim.preloaded(dict(os.environ)))))
        self.stranger = stack.enter_context(closing(Writer(top, dict(os.environ))))
        self.read_bytes = 0
        """What the last capture has read."""

    def add_files(self) -> None:
        for name, head in zip(FILES, (b"", b"SQLite format 3\0"), strict=True):
            (self.top / name).parent.mkdir()
            (self.top / name).write_bytes(head + Random(name).randbytes(FILE_BYTES))
            stamp(self.top / name, 0)
        self.replicate()

    @contextmanager
    def request(self) -> Iterator[Callable[..., None]]:
        with self.shim.request(1_700_000_000_000_000, b""):
            yield self.service.call

    def capture(self) -> Change:
        before = _read_bytes()
        change = self.active.store.capture()
        self.read_bytes = _read_bytes() - before
        return change

    def replicate(self) -> None:
        """Pass on an update, which must have exactly the blocks that differ."""
        update, old, new = self.capture().update, _content(self.passive), _content(self.active)
        extents = {edit.path: edit.extents for edit in decode_update(update) if edit.entry.kind == FILE}
        for path in old.keys() & new.keys():
            sent = {at for start, data in extents.get(path, ()) for at in _blocks(start, start + len(data))}
            assert sent == _differing_blocks(old[path], new[path]), path
        self.passive.store.apply(update)
        assert _content(self.passive) == new

    def undo(self) -> None:
        self.active.store.apply(self.capture().undo)
        assert _content(self.active) == _content(self.passive)

    def track(self, path: str) -> None:
        """Write until a capture no longer reads the whole file."""
        for seed in range(3):
            with self.request() as call:
                call("run", "pwrite", path, 5000, 10, seed)
            self.replicate()
        assert self.read_bytes < FILE_BYTES / 4


def _read_bytes() -> int:
    return int(re.findall(r"rchar: (\d+)", Path("/proc/thread-self/io").read_text())[0])


def _content(subject: FileSubject) -> dict[bytes, bytes]:
    files = (path for path in subject.root.rglob("*") if path.is_file() and not path.name.endswith(("-wal", "-shm")))
    return {bytes(path.relative_to(subject.root)): path.read_bytes() for path in files}


def _blocks(start: int, end: int) -> range:
    return range(start - start % BLOCK_BYTES, end, BLOCK_BYTES)


def _differing_blocks(old: bytes, new: bytes) -> set[int]:
    return {at for at in _blocks(0, len(new)) if not old.startswith(new[at : at + BLOCK_BYTES], at)}


@pytest.fixture
def stack() -> Iterator[ExitStack]:
    with ExitStack() as stack:
        yield stack


@pytest.fixture
def replicas(disk: Path, stack: ExitStack, tmp_path: Path, shim_library: str) -> Replicas:
    return Replicas(stack, disk, tmp_path, shim_library)


@contextmanager
def mounted(kind: str, disk: Path) -> Iterator[Path]:
    """Give a directory on another kind of file system."""
    for name in ("lower", "upper", "work", "top"):
        (disk / name).mkdir()
    arguments = ["--bind", disk / "upper"]
    if kind == "tmpfs":
        arguments = ["-t", kind, kind]
    elif kind == "strictatime":
        arguments = ["-t", "tmpfs", "-o", kind, "tmpfs"]
    elif kind == "overlay":
        arguments = ["-t", kind, kind, "-o", f"lowerdir={disk}/lower,upperdir={disk}/upper,workdir={disk}/work"]
    elif kind == "whole seconds":
        subprocess.run(["mkfs.ext4", "-q", "-I", "128", disk / "image", "24M"], check=True, capture_output=True)
        arguments = ["-o", "loop", disk / "image"]
    subprocess.run(["mount", *arguments, disk / "top"], check=True)
    try:
        yield disk / "top"
    finally:
        subprocess.run(["umount", disk / "top"], check=True)


class History:
    """Seeded requests. Most have only logged writes, so that the others usually meet a tracked file."""

    def __init__(self, replicas: Replicas, seed: int) -> None:
        self._replicas, self._source, self._call = replicas, Random(seed), replicas.service.call
        self.counts: Counter[str] = Counter()

    def step(self) -> None:
        source, replicas, path = self._source, self._replicas, self._source.choice(FILES)
        ways = [self._unlogged, self._silent, self._unnoticed, self._stranger, self._stalled, self._interrupted] * 8
        way = source.choice([self._logged] * 80 + ways + [self._flood, self._killed])
        with replicas.request():
            way(path)
        replicas.undo() if source.random() < 0.1 else replicas.replicate()
        self.counts["partial" if replicas.read_bytes < FILE_BYTES else "full"] += 1
        if source.random() < 0.3:
            replicas.active.store.flush()
        if source.random() < 0.05:
            assert not damage_in(replicas.active.store.check_disk(replicas.active.root))

    def _write(self, path: str) -> tuple[str, int, int, int]:
        source = self._source
        offset = source.choice(
            [source.randrange(FILE_BYTES), source.randrange(1, 70) * BLOCK_BYTES - source.randrange(2)]
        )
        return path, max(offset, 100), source.choice([1, 2, BLOCK_BYTES, 9000]), source.getrandbits(32)

    def _run(self, routes: dict, path: str) -> None:
        self._call("run", self._source.choice(list(routes)), *self._write(path))

    def _logged(self, path: str) -> None:
        for _ in range(self._source.randint(1, 3)):
            self._run(writer.LOGGED, path)

    def _among_logged(self, path: str, other: Callable[[], None], count_min: int = 0) -> None:
        steps = [other, *[lambda: self._run(writer.LOGGED, path)] * self._source.randint(count_min, 2)]
        self._source.shuffle(steps)
        for step in steps:
            step()

    def _maybe_set_time(self, path: str) -> None:
        if self._source.random() < 0.5:
            os.utime(self._replicas.top / path, (1_700_000_000, 1_700_000_000))

    def _unlogged(self, path: str) -> None:
        self._among_logged(path, lambda: (self._run(writer.UNLOGGED, path), self._maybe_set_time(path)))

    def _silent(self, path: str) -> None:
        self._among_logged(path, lambda: (self._run(writer.SILENT, path), self._maybe_set_time(path)), count_min=1)

    def _unnoticed(self, path: str) -> None:
        """A comparison in full finds a write without an event at the file's next write, also after an update."""
        replicas = self._replicas
        self._run(writer.SILENT, path)
        self._maybe_set_time(path)
        replicas.passive.store.apply(replicas.capture().update)
        if self._source.random() < 0.5:
            replicas.passive.store.capture()
            stamp(replicas.passive.root.parent / path, self._source.randrange(9))
            replicas.active.store.apply(replicas.passive.store.capture().update)
        self._logged(path)

    def _stranger(self, path: str) -> None:
        """A process without the shim. The supervisor of a static program sets the time after each write."""
        name = self._source.choice([*writer.LOGGED, *writer.UNLOGGED, *writer.SILENT])
        call = self._replicas.stranger.call
        self._among_logged(path, lambda: (call("run", name, *self._write(path)), self._maybe_set_time(path)), 1)

    def _bypass(self, path: str) -> None:
        """Write with just the events of a logged write."""
        self._call("run", "write_with_syscall", *self._write(path))
        os.utime(self._replicas.top / path, (1_700_000_000, 1_700_000_000))

    def _stalled(self, path: str) -> None:
        """A capture falls between the steps of a logged write."""
        self._call("stall", self._source.choice([writer.PWRITE, writer.UTIMENSAT]), *self._write(path))
        if self._source.random() < 0.5:
            self._bypass(path)
        self._replicas.replicate()
        self._call("resume")
        if self._source.random() < 0.5:
            self._bypass(path)

    def _killed(self, path: str) -> None:
        self._call("stall", self._source.choice([writer.PWRITE, writer.UTIMENSAT]), *self._write(path))
        self._replicas.service.restart()
        self._bypass(path) if self._source.random() < 0.5 else self._logged(path)

    def _interrupted(self, path: str) -> None:
        """A whole logged write falls between the steps of a capture."""
        replicas = self._replicas
        moment = self._source.choice(MOMENTS)
        replicas.log.interruptions[moment] = lambda: self._call("run", "pwrite", *self._write(path))
        self._bypass(path) if self._source.random() < 0.5 else self._logged(path)
        replicas.passive.store.apply(replicas.capture().update)
        self._bypass(path)

    def _flood(self, path: str) -> None:
        """The log overflows, and sometimes the queue of events."""
        self._logged(path)
        self._call("flood", self._source.choice(FILES), self._source.choice([1, 2]) * LOGGED_WRITES_MAX)


@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize("kind", ["ext4", "overlay", "tmpfs", "without watches", long("known mappings")])
def test_generated_writes_give_the_updates_of_a_full_comparison(disk, tmp_path, shim_library, kind, seed) -> None:
    with mounted(kind, disk) as top, ExitStack() as stack:
        options = {"file_watches_max": 0} if kind == "without watches" else {}
        replicas = Replicas(stack, top, tmp_path, shim_library, **options)
        replicas.add_files()
        replicas.log.counts_mappings = kind == "known mappings"
        history, is_tracked = History(replicas, seed), kind in ("ext4", "overlay", "known mappings")
        for _ in range(400 if is_tracked else 60):
            history.step()
        if is_tracked and kind != "known mappings":
            assert min(history.counts["partial"], history.counts["full"]) > 80, history.counts


@pytest.mark.parametrize("kind", ["whole seconds", "strictatime"])
def test_a_disk_that_does_not_keep_times_is_refused(disk, tmp_path, kind: str) -> None:
    with mounted(kind, disk) as top, pytest.raises(StoreError, match=kind):
        FileStore("files", top, tmp_path / "shadow").open()


@pytest.mark.parametrize("is_last", [False, True])
def test_each_other_way_of_writing_is_found_beside_a_logged_write(replicas: Replicas, is_last: bool) -> None:
    replicas.add_files()
    for seed, name in enumerate([*writer.UNLOGGED, *writer.SILENT] * 2):
        replicas.track(path := FILES[seed % 2])
        with replicas.request() as call:
            for one, offset in [(name, 100_001), ("pwrite_to_a_kept_descriptor", 20_000)][:: -1 if is_last else 1]:
                call("run", one, path, offset, 100, seed)
        replicas.replicate()


def test_the_shim_reports_a_write_to_an_open_file_that_the_kernel_may_not(replicas: Replicas) -> None:
    replicas.add_files()
    replicas.track(FILES[0])
    with replicas.request() as call:
        call("run", "splice_through_the_shim", FILES[0], 100_000, 100, 0)
    replicas.replicate()
    assert (replicas.top / FILES[0]).stat().st_mtime == 1_700_000_000


@pytest.mark.parametrize("moment", MOMENTS)
def test_a_write_during_a_capture_does_not_explain_the_events_of_a_later_one(replicas: Replicas, moment: str) -> None:
    replicas.add_files()
    replicas.track(FILES[0])
    with replicas.request() as call:
        replicas.log.interruptions[moment] = lambda: call("run", "pwrite", FILES[0], 100_000, 100, 0)
        replicas.passive.store.apply(replicas.capture().update)
        call("run", "write_with_syscall", FILES[0], 200_000, 100, 0)
    os.utime(replicas.top / FILES[0], (7, 7))
    replicas.replicate()


def test_a_mapping_cannot_write_unseen_to_a_page_that_it_has_made_dirty(replicas: Replicas) -> None:
    replicas.add_files()
    for seed in range(3):
        with replicas.request() as call:
            call("run", "write_a_kept_mapping", FILES[0], 100, 100, seed)
            call("run", "pwrite", FILES[0], 100_000, 100, seed)
        replicas.replicate()
        replicas.track(FILES[0])


def test_an_undo_does_not_hide_a_write_through_a_mapping(replicas: Replicas) -> None:
    replicas.add_files()
    replicas.track(FILES[0])
    with replicas.request() as call:
        call("run", "pwrite", FILES[0], 100_000, 100, 0)
        undo = replicas.capture().undo
        call("run", "write_a_kept_mapping", FILES[0], 100, 100, 0)
        replicas.active.store.apply(undo)
        call("run", "pwrite", FILES[0], 200_000, 100, 0)
    replicas.replicate()


@pytest.mark.parametrize("name", writer.LOGGED)
def test_a_logged_write_and_its_undo_do_not_read_the_whole_file(replicas: Replicas, name: str) -> None:
    replicas.add_files()
    replicas.track(FILES[0])
    for seed, finish in enumerate([replicas.replicate, replicas.undo, replicas.replicate]):
        with replicas.request() as call:
            call("run", name, FILES[0], 100_000, 100, seed)
        finish()
        assert replicas.read_bytes < FILE_BYTES / 4


@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize("keeps_connection", [False, True])
@pytest.mark.parametrize("mode", ["DELETE", "TRUNCATE", "WAL"])
def test_sqlite_s_writes_do_not_read_the_whole_file(replicas: Replicas, mode: str, keeps_connection: bool, seed: int):
    source, partial_count = Random(seed), 0

    def execute(script: str) -> None:
        with replicas.request() as call:
            call("sql", "live/db", f"PRAGMA journal_mode = {mode}; {script}", keeps_connection)

    rows = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 2000) "
    rows += "SELECT i, i, zeroblob(990) FROM n"
    execute(f"CREATE TABLE t (id INTEGER PRIMARY KEY, k, v); CREATE INDEX i ON t (k); INSERT INTO t {rows}")
    replicas.replicate()
    for number in range(60):
        at = source.randrange(2000)
        statements = [
            f"INSERT INTO t VALUES (NULL, {at}, randomblob({at * 4}))",
            f"DELETE FROM t WHERE id BETWEEN {at} AND {at + 9}",
            f"UPDATE t SET k = {number} WHERE id = {at}",
            f"BEGIN; DELETE FROM t WHERE id = {at}; ROLLBACK",
            "PRAGMA wal_checkpoint",
        ]
        execute("VACUUM" if number == 30 else ";".join(source.choices(statements, k=3)))
        replicas.undo() if not keeps_connection and source.random() < 0.2 else replicas.replicate()
        partial_count += replicas.read_bytes < 1 << 20
        assert not replicas.capture().update
        assert replicas.read_bytes < 1 << 20
    assert partial_count >= 55


def test_an_adapter_gives_its_stores_the_log(disk: Path, shim_library: str) -> None:
    (disk / "live").mkdir()
    (disk / "live/log").write_bytes(bytes(10 * FILE_BYTES))
    append = Command("append", ["sh", "-c", f"echo text >> {disk}/live/log"], USER)
    stores = [StoreSpec("files", "files", {"path": f"{disk}/live"})]
    with closing(Sites(shim_library)) as sites:
        options = {"commands": [append], "periodic": [Periodic("append", 60, command=["append"])]}
        adapter = sites.start(stores=stores, state_directory=f"{disk}/state", **options)
        for _ in range(3):
            before = _read_bytes()
            assert b"text" in execute(adapter, OperatorRequest(JOB, "append").encode()).update
        assert _read_bytes() - before < 5 * FILE_BYTES


def test_a_check_of_the_disk_reports_a_write_that_the_log_has_misplaced(replicas: Replicas) -> None:
    replicas.add_files()
    replicas.track(FILES[0])
    replicas.log.logged_writes = lambda first: [(file, (0, 1)) for file, _ in replicas.shim.logged_writes(first)]
    with replicas.request() as call:
        call("run", "pwrite", FILES[0], 100_000, 100, 0)
    assert not replicas.capture().update
    assert "plain differs from its shadow copy" in damage_in(replicas.active.store.check_disk(replicas.active.root))
