"""Seeded requests on an executing and an applying store, compared with a plain dict through faults and snapshots."""

import random
import shutil
from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Any

import pytest

from exec_wrapper.adapter_contract import check_adapter, make_context, state_parts
from exec_wrapper.records import RecordAdapter, Rows, StoreFull, redo, table
from exec_wrapper.records.encoding import decode_snapshot
from exec_wrapper.service_adapter import SequencedUpdate
from tests.exec_wrapper.records.disturbed_store import DisturbedStore, draw_limits
from tests.exec_wrapper.records.scripted_store import QUOTA, UNCOUNTED, handle


class DictRows:
    """What the manual says of `Rows`."""

    def __init__(self) -> None:
        self.values: dict[bytes, bytes] = {}
        self.quota = QUOTA

    def begin(self) -> None:
        self.former = dict(self.values), self.quota

    def discard(self) -> None:
        self.values, self.quota = dict(self.former[0]), self.former[1]

    def get(self, key: bytes) -> bytes | None:
        return self.values.get(key)

    def put(self, key: bytes, value: bytes, is_exempt: bool) -> None:
        after = {**self.values, key: value}
        limit = max(self.quota, size(self.values), size(self.former[0]))
        if not is_exempt and (size(after) > limit or key == UNCOUNTED):
            raise StoreFull
        self.values = after

    def delete(self, key: bytes) -> None:
        self.values.pop(key, None)

    def scan(self, start: bytes, end: bytes | None) -> Iterator[tuple[bytes, bytes]]:
        while keys := [key for key in self.values if start <= key and (end is None or key < end)]:
            yield min(keys), self.values[min(keys)]
            start = min(keys) + b"\0"

    def count(self, start: bytes, end: bytes | None) -> int:
        return len(list(self.scan(start, end)))

    def delete_range(self, start: bytes, end: bytes | None) -> None:
        for key, _ in self.scan(start, end):
            self.delete(key)

    def usage(self) -> tuple[int, int]:
        return size(self.values), self.quota

    def set_quota(self, quota: int) -> None:
        self.quota = quota


def size(values: dict[bytes, bytes]) -> int:
    return sum(len(key) + len(value) + 32 for key, value in values.items() if key != UNCOUNTED)


def open_store(directory: Path) -> RecordAdapter:
    return RecordAdapter(handle, directory, service="seeded", quota_bytes=QUOTA, read_prefixes=[b"1"])


class Stores(ExitStack):
    """Opens stores, and closes them all at the end."""

    def __init__(self, root: Path) -> None:
        super().__init__()
        self.root = root
        self.directories: dict[object, Path] = {}

    def open(self, crashed: object = None) -> RecordAdapter:
        """Return an empty store, or one on the files that a killed process would leave."""
        directory = self.root / str(len(self.directories))
        if crashed:
            shutil.copytree(self.directories[crashed], directory)
        adapter = open_store(directory)
        self.directories[adapter] = directory
        return self.enter_context(closing(adapter))


def compare(root: Path, seed: int, monkeypatch: pytest.MonkeyPatch, fault_share: float = 0.15) -> Counter[str]:
    """Return how often each kind of fault has struck."""
    source, model, pending = random.Random(seed), DictRows(), []
    draw_limits(monkeypatch, source, 400)
    monkeypatch.setattr(table, "_DIRECT_ROWS_MAX", source.choice([0, 64]))
    monkeypatch.setattr(table, "_FREED_BYTES", source.choice([-100, 1 << 16]))
    read_share, swap_share = source.choice([0.1, 1]), source.choice([0.05, 0.2])
    with ExitStack() as stack:
        active, passive = (
            stack.enter_context(closing(DisturbedStore(open_store, root / name, source, fault_share))) for name in "ab"
        )
        snapshot, expected = active.take_state(1, 1, 7), []
        for sequence in range(1, 400):
            request, context = source.randbytes(8), make_context(sequence)
            reads = [active.read(0, request, context)] if source.random() < read_share else []
            reply, update = active.execute(request, context)
            model.begin()
            assert reply == handle(request, context, model)
            assert reads in ([], [None if update else reply])
            pending += [SequencedUpdate(sequence, update)] if update else []
            if source.random() < 0.05:
                assert active.sync() == sequence + 1
            if source.random() < 0.03:
                active.check_disk()
            if source.random() < swap_share:
                assert list(decode_snapshot(snapshot)[1]) == expected
                snapshot, expected = active.take_state(sequence + 1, 1, 7), sorted(model.values.items())
                passive.apply_updates(pending, sequence)
                assert state_parts(passive) == state_parts(active)
                active, passive, pending = passive, active, []
                if source.random() < 0.05:
                    passive.set_state(sequence + 1, 1, iter(state_parts(active)))
        assert list(decode_snapshot(snapshot)[1]) == expected
        active.check_disk()
        return active.seen + passive.seen


@pytest.mark.slow
@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.long) for seed in range(1, 40))])
def test_the_store_behaves_like_a_dict(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, seed: int) -> None:
    assert {"_kill", "_interrupt", "_limit_files"} <= compare(tmp_path, seed, monkeypatch).keys()


@pytest.mark.parametrize("lost", [{"ranges": []}, {"used": []}, {"quota": None}])
def test_the_comparison_finds_an_incomplete_update(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, lost: Any) -> None:
    complete = Rows.as_update
    monkeypatch.setattr(Rows, "as_update", lambda rows: complete(rows)._replace(**lost))
    with pytest.raises(AssertionError):
        compare(tmp_path, 0, monkeypatch, fault_share=0)


def forget_the_updates(self: table.Table) -> None:
    if self._is_changed:
        self._database.rollback()
    self._entries.clear()
    self._is_changed = False


@pytest.mark.long
@pytest.mark.parametrize(
    "fault",
    [
        (table.Table, "_recover", lambda _: None),
        (table.Table, "flush", table.Table.roll_back),
        (table.Table, "sync", table.Table.flush),
        (table.Table, "roll_back", forget_the_updates),
        (redo, "_checksum", lambda *_: bytes(4)),
    ],
    ids=lambda fault: fault[1],
)
def test_the_comparison_finds_a_lost_change(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, fault: Any) -> None:
    monkeypatch.setattr(*fault)
    with pytest.raises((AssertionError, ValueError)):
        [compare(tmp_path / str(seed), seed, monkeypatch) for seed in range(10)]


@pytest.mark.slow
def test_the_store_keeps_the_contract_of_adapters(tmp_path: Path) -> None:
    with Stores(tmp_path) as stores:
        check_adapter(stores.open, [b"%d" % number for number in range(40)], stores.open)
