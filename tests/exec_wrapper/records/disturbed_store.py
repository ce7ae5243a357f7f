"""A record store that meets errors, kills and power cuts at any point, while its caller notices none of them.

The files that each fault leaves are opened, and compared with a plain record of the updates. After a kill or an error,
they must have every answered change, and after a power cut everything that was synced.
"""

import os
import random
import resource
import shutil
import sqlite3
import sys
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import closing, contextmanager
from itertools import count
from pathlib import Path
from typing import Any

import pytest

from exec_wrapper.records import RecordAdapter, redo
from exec_wrapper.records.check import check_table
from exec_wrapper.records.encoding import decode_snapshot_with_shares, decode_update, row_bytes
from exec_wrapper.records.quota import Quota
from exec_wrapper.records.table import Table
from exec_wrapper.scrub.steps import Damage
from exec_wrapper.service_adapter import Outcome, RequestContext, SequencedUpdate

Files = dict[str, bytes]
SECTOR_BYTES = 512


def draw_limits(monkeypatch: pytest.MonkeyPatch, source: random.Random, update_bytes: int) -> None:
    """Make each limit of the redo file small, or leave it. `update_bytes` is the size of a rather large update."""
    for name, small in ("UPDATES_MAX", 4), ("BYTES_MAX", 3 * update_bytes), ("UPDATE_BYTES_MAX", update_bytes):
        if source.random() < 0.5:
            monkeypatch.setattr(redo, name, small)


class DisturbedStore:
    """Has the methods of the adapter that `open_store` returns. `share` of the calls meet a fault."""

    def __init__(self, open_store: Callable[[Path], RecordAdapter], root: Path, source: random.Random, share: float):
        self._open_store, self._source, self._share = open_store, source, share
        self._directories = (root / str(number) for number in count())
        self._former: list[RecordAdapter] = []
        """They stay open, because a snapshot may still be read from them."""
        self.seen = Counter[str]()
        self._start({})
        self._begin_record(1, {}, Quota())

    def __getattr__(self, name: str) -> Any:
        return getattr(self._store, name)

    def execute(self, request: bytes, context: RequestContext) -> Outcome:
        def updates_of(outcome: Outcome) -> list[SequencedUpdate]:
            return [SequencedUpdate(context.sequence, outcome.update)] if outcome.update else []

        return self._call(lambda: self._store.execute(request, context), updates_of)

    def apply_updates(self, updates: Sequence[SequencedUpdate], up_to: int) -> None:
        self._call(lambda: self._store.apply_updates(updates, up_to), lambda _: updates)

    def read(self, lane: int, request: bytes, context: RequestContext) -> bytes | None:
        return self._call(lambda: self._store.read(lane, request, context), is_fatal=False)

    def check_disk(self) -> list[object]:
        return self._call(lambda: list(self._store.check_disk()), is_fatal=False)

    def take_state(self, *arguments: int) -> Iterator[bytes]:
        return self._call(lambda: self._store.take_state(*arguments))

    def set_state(self, point: int, state_format: int, parts: Iterable[bytes]) -> None:
        parts = list(parts)
        self._store.set_state(point, state_format, iter(parts))
        quota, rows = decode_snapshot_with_shares(parts)
        self._begin_record(point, dict(rows), quota)

    def sync(self) -> int:
        def sync() -> int:
            def note(_frame: object, event: str, function: object) -> None:
                if event == "c_return" and function is os.fdatasync:
                    self._on_disk = [self._files()]

            with _profiled(note):
                return self._store.sync()

        self._synced = self._call(sync)
        return self._synced

    def close(self) -> None:
        for store in self._former:
            store.close()

    def _begin_record(self, cursor: int, rows: dict[bytes, bytes], quota: Quota) -> None:
        self._record = [(cursor, rows, quota)]
        """Each state, with the lowest cursor that has it."""
        self._synced, self._on_disk = cursor, [self._files()]
        """`_on_disk` has the files at the last sync, and at some later moments."""

    def _note(self, updates: Iterable[SequencedUpdate]) -> None:
        for sequence, update in updates:
            (_, rows, quota), change = self._record[-1], decode_update(update)
            for start, end in change.ranges:
                rows = {key: value for key, value in rows.items() if key < start or (end is not None and key >= end)}
            rows = {key: value for key, value in (rows | dict(change.values)).items() if value is not None}
            self._record.append((sequence + 1, rows, change.quota or quota))

    def _call(self, call: Callable[[], Any], updates_of: Callable = lambda _: (), is_fatal: bool = True) -> Any:
        """The wrapper goes on after an error in a read or a disk check, and exits after any other."""
        answered, cursor, left = self._record[-1][0], self._store.cursor(), list[Files]()
        if self._source.random() >= self._share:
            result = call()
            self._note(updates_of(result))
            return result
        before, fault = self._files(), self._source.choice([self._kill, self._interrupt, self._fill, self._limit_files])
        try:
            with fault(left):
                result = call()
        except sqlite3.Error, OSError, Damage:
            self.seen[fault.__name__ if is_fatal else "survived"] += 1
            left.append(self._files())
            if is_fatal:
                self._start(before)
                self._store.apply_updates([], cursor - 1)
            result = call()
        self._note(updates_of(result))
        for files in left:
            self._require_recorded(files, answered)
        self._on_disk.append(self._files())
        self._require_recorded(self._on_disk[-1], self._record[-1][0])
        self._require_recorded(self._after_power_cut(), self._synced)
        return result

    # -- faults --

    def _kill(self, left: list[Files]) -> Any:
        """Copy the files before some of the calls to SQLite and to the kernel."""

        def copy(_frame: object, event: str, function: Any) -> None:
            is_io = event == "c_call" and function.__name__ in ("execute", "commit", "rollback", "pwrite", "fdatasync")
            if is_io and self._source.random() < (0.05 if function.__name__ == "execute" else 0.5):
                self.seen["_kill"] += 1
                left.append(self._files())

        return _profiled(copy)

    @contextmanager
    def _interrupt(self, _: object) -> Iterator[None]:
        """Fail one step of SQLite. If its statement writes, SQLite undoes the whole transaction."""
        database, steps, chosen = self._store._table._database, count(), int(2 ** self._source.uniform(0, 10))
        database.set_progress_handler(lambda: next(steps) == chosen, 1)
        try:
            yield
        finally:
            database.set_progress_handler(None, 1)

    @contextmanager
    def _fill(self, _: object) -> Iterator[None]:
        """Let the database get no further page."""
        self._store._table._database.execute("PRAGMA max_page_count = 1").fetchall()
        try:
            yield
        finally:
            self._store._table._database.execute("PRAGMA max_page_count = 1000000").fetchall()

    @contextmanager
    def _limit_files(self, _: object) -> Iterator[None]:
        """Let the kernel cut writes short, and then refuse them."""
        former = resource.getrlimit(resource.RLIMIT_FSIZE)
        resource.setrlimit(resource.RLIMIT_FSIZE, (int(2 ** self._source.uniform(4, 18)), former[1]))
        try:
            yield
        finally:
            resource.setrlimit(resource.RLIMIT_FSIZE, former)

    def _after_power_cut(self) -> Files:
        """Return the database of one moment since the last sync, and a redo file with sectors of two others."""
        files, *others = self._source.choices(self._on_disk, k=3)
        (name,) = (name for name in files if name.endswith(redo.REDO_SUFFIX))
        size = max(len(other[name]) for other in others)
        versions = [other[name].ljust(size, b"\0") for other in others]
        sectors = (self._source.choice(versions)[at : at + SECTOR_BYTES] for at in range(0, size, SECTOR_BYTES))
        return files | {name: b"".join(sectors)}

    # -- files --

    def _files(self) -> Files:
        return {path.name: path.read_bytes() for path in self.directory.iterdir() if not path.name.endswith("-shm")}

    def _write(self, files: Files) -> Path:
        (directory := next(self._directories)).mkdir(parents=True)
        for name, content in files.items():
            (directory / name).write_bytes(content)
        return directory

    def _start(self, files: Files) -> None:
        self.directory = self._write(files)
        self._store = self._open_store(self.directory)
        self._former.append(self._store)
        if self._source.random() < 0.5:  # SQLite then writes pages before the commit, even during a read.
            self._store._table._database.execute("PRAGMA cache_size = 1")

    def _require_recorded(self, files: Files, cursor_min: int) -> None:
        with closing(Table(directory := self._write(files))) as table:
            assert cursor_min <= table.head.cursor <= self._store.cursor()
            _, rows, quota = next(state for state in reversed(self._record) if state[0] <= table.head.cursor)
            assert (dict(table.scan(b"", None)), table.quota()) == (rows, quota)
            assert table.total_bytes() == sum(map(row_bytes, rows, rows.values(), strict=False))
            list(check_table(table))
        shutil.rmtree(directory)


@contextmanager
def _profiled(note: Callable[[Any, str, Any], None]) -> Iterator[None]:
    """Call `note` around each call of a function, after any function that is already set."""
    former = sys.getprofile()
    sys.setprofile(note if former is None else lambda *event: (former(*event), note(*event)))
    try:
        yield
    finally:
        sys.setprofile(former)
