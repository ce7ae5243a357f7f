"""The contract of every store, alone and under `ServiceState`.

To run it over a store, subclass `StoreContract` as `Test...` and define the fixture `make_subject`.
"""

import random
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack, nullcontext
from pathlib import Path
from typing import Protocol

import pytest

from benchmarks.chaos.disk_faults import cut_off, plug_in_again
from exec_wrapper.service_adapter import SequencedUpdate
from exec_wrapper.stores.service_state import ServiceState
from exec_wrapper.stores.store import Store, StoreError, StrayChange, UnsupportedChange
from tests.tiers import long, release

PART_BYTES = 4096


class Subject(Protocol):
    """A store, and a service that changes it."""

    @property
    def store(self) -> Store:
        """Not yet open.  The tests open and close it."""
        ...

    def change(self, seed: int) -> None:
        """Change the content as a request does.  The change is never empty, and depends only on seed and content.

        Over a dozen seeds, it should cover every kind of change that the store supports.
        """
        ...

    def change_unsupported(self) -> str:
        """Make a change that no update can represent; return a word that the error must contain."""
        ...


MakeSubject = Callable[[], Subject]
"""Returns independent subjects with equal content.  A test asks for at most two."""


def content(subject: Subject) -> list[bytes]:
    return list(subject.store.snapshot_records())


def parts_of(state: ServiceState) -> list[bytes]:
    return list(state.take_state(PART_BYTES))


def execute(state: ServiceState, subject: Subject, seed: int) -> bytes:
    state.check_unchanged()
    subject.change(seed)
    return state.capture(state.cursor())


class StoreContract:
    """The tests.  A subclass provides the fixture `make_subject`."""

    @pytest.fixture
    def opened(self, make_subject: MakeSubject) -> Iterator[MakeSubject]:
        with ExitStack() as stack:

            def make() -> Subject:
                subject = make_subject()
                subject.store.open()
                stack.callback(subject.store.close)
                return subject

            yield make

    @pytest.fixture
    def start(self, make_subject: MakeSubject) -> Iterator[Callable[[Subject, Path], ServiceState]]:
        """Opens a `ServiceState` that compacts its journal early.  Depends on `make_subject` to end before it."""
        with ExitStack() as stack:

            def make(subject: Subject, directory: Path) -> ServiceState:
                state = ServiceState(directory, [subject.store], nullcontext, compaction_bytes_min=0)
                stack.callback(state.close)
                state.open()
                return state

            yield make

    def test_reading_is_no_change(self, opened: MakeSubject) -> None:
        subject = opened()
        assert subject.store.capture().update == b""
        assert content(subject) == content(subject)
        assert subject.store.capture().update == b""

    def test_equal_changes_give_equal_updates_and_states(self, opened: MakeSubject) -> None:
        first, second = opened(), opened()
        for seed in range(12):
            first.change(seed)
            second.change(seed)
            assert first.store.capture().update == second.store.capture().update != b""
            assert first.store.capture().update == b""
        assert content(first) == content(second)

    @pytest.mark.long
    def test_a_group_is_applied_and_undone_like_its_members(
        self, make_subject: MakeSubject, start: Callable[[Subject, Path], ServiceState], tmp_path: Path
    ) -> None:
        """Rule W2. The second replica executes the members one by one, rewinds, and applies their joint update."""
        subject, twin = make_subject(), make_subject()
        grouped, single = start(subject, tmp_path / "grouped"), start(twin, tmp_path / "single")

        def execute_group(seeds: range) -> None:
            for seed in seeds:
                subject.change(seed)
                grouped.gather()

        joined_count = 0
        for seeds in [range(0), *(range(first, first + 3) for first in range(0, 24, 3))]:
            cursor, before = grouped.cursor(), parts_of(grouped)
            try:
                execute_group(seeds)
            except UnsupportedChange:
                grouped.discard()
                assert parts_of(grouped) == before
                continue
            joined_count += 1
            update = grouped.capture_group(cursor, b"digest")
            for seed in seeds:
                execute(single, twin, seed)
            after = parts_of(single)
            assert parts_of(grouped) == after
            for state in (grouped, single):
                state.rewind(cursor)
                assert parts_of(state) == before
                state.apply_updates([SequencedUpdate(cursor, update)], cursor)
                assert parts_of(state) == after
        assert joined_count > 2

    def test_applying_equals_executing_also_for_later_requests(self, opened: MakeSubject) -> None:
        active, passive = opened(), opened()
        for seed in range(12):
            active.change(seed)
            passive.store.apply(active.store.capture().update)
            assert passive.store.capture().update == b""
            assert content(passive) == content(active)
        self._assert_continue_equally(active, passive)

    def test_a_state_replaces_any_content_also_for_later_requests(self, opened: MakeSubject) -> None:
        giver, taker = opened(), opened()
        for seed in range(8):
            giver.change(seed)
            taker.change(100 + seed)
        giver.store.capture()
        taker.change_unsupported()
        taker.store.take_state(giver.store.snapshot_records())
        assert taker.store.capture().update == b""
        assert content(taker) == content(giver)
        self._assert_continue_equally(giver, taker)

    def test_undo_data_restores_the_content(self, opened: MakeSubject) -> None:
        subject = opened()
        for seed in range(12):
            before = content(subject)
            subject.change(seed)
            change = subject.store.capture()
            if change.undo is None:
                subject.store.take_state(iter(before))
            else:
                subject.store.apply(change.undo)
            assert subject.store.capture().update == b""
            assert content(subject) == before
            subject.change(seed)
            assert subject.store.capture().update == change.update

    def test_a_dump_loads_as_the_same_content(self, opened: MakeSubject, tmp_path: Path) -> None:
        source, target = opened(), opened()
        for seed in range(8):
            source.change(seed)
        target.change(100)
        source.store.capture()
        source.store.dump(tmp_path / "dump")
        target.store.load(tmp_path / "dump")
        assert source.store.capture().update == target.store.capture().update == b""
        assert content(target) == content(source)

    def test_descriptions_show_what_differs(self, opened: MakeSubject) -> None:
        subject = opened()
        before = content(subject)
        subject.change(1)
        update, after = subject.store.capture().update, content(subject)
        subject.store.close()
        assert subject.store.describe_update(update)
        assert list(subject.store.describe_state(iter(before))) != list(subject.store.describe_state(iter(after)))

    def test_an_unsupported_change_is_named_and_discarded(self, make_subject, start, tmp_path: Path) -> None:
        subject = make_subject()
        state = start(subject, tmp_path / "state")
        execute(state, subject, 1)
        state.sync()
        execute(state, subject, 2)
        before = parts_of(state)
        subject.change(3)
        word = subject.change_unsupported()
        with pytest.raises(UnsupportedChange, match=word):
            state.capture(3)
        state.discard()
        assert (state.cursor(), parts_of(state)) == (3, before)
        assert execute(state, subject, 3)

    def test_a_change_between_requests_is_named(self, make_subject, start, tmp_path: Path) -> None:
        subject = make_subject()
        state = start(subject, tmp_path / "state")
        before = parts_of(state)
        subject.change(1)
        with pytest.raises(StrayChange, match=f"between requests: {subject.store.name}: "):
            state.check_unchanged()
        assert state.discard()
        assert parts_of(state) == before

    @pytest.mark.parametrize("seed", [long(1), *map(release, range(2, 8))])
    def test_random_operations_keep_the_state_of_the_cursor(self, make_subject, start, tmp_path, seed: int) -> None:
        """After any rewind, discard, sync or restart, the state is the one first seen at that cursor."""
        source, subject, directory = random.Random(seed), make_subject(), tmp_path / "state"
        state = start(subject, directory)
        states, durable = {1: parts_of(state)}, 1
        for _ in range(40):
            step = source.choice(
                ["execute"] * 5 + ["sync", "sync", "rewind", "apply", "discard", "restart", "fill", "reopen"]
            )
            cursor = state.cursor()
            if step in ("execute", "apply"):
                update = execute(state, subject, source.randrange(1000))
                states[cursor + 1] = parts_of(state)
                if step == "apply":
                    state.rewind(cursor)
                    state.apply_updates([SequencedUpdate(cursor, update)], cursor)
                cursor += 1
            elif step == "sync":
                durable = source.randint(durable, cursor)
                assert state.sync_before(durable) == durable
            elif step == "rewind":
                cursor = source.randint(durable, cursor)
                state.rewind(cursor)
            elif step == "discard":
                subject.change(source.randrange(1000))
                assert state.discard()
            elif step == "reopen":
                subject.change(source.randrange(1000))
                state.reopen()
            elif step == "fill":
                cursor = durable = source.randint(1, cursor)
                state.set_state(cursor, iter(states[cursor]))
            else:
                state.close()
                state, cursor = start(subject, directory), durable
            assert (state.cursor(), parts_of(state)) == (cursor, states[cursor]), step

    @pytest.mark.disk
    @pytest.mark.long
    def test_ten_power_cuts_lose_and_double_nothing(self, disk: Path, make_subject, start) -> None:
        """The journal's disk is cut off without a flush while requests, syncs and compactions run."""
        source, subject = random.Random(1), make_subject()
        state = start(subject, disk / "state")
        states = {1: parts_of(state)}
        for _ in range(10):
            durable, asked = run_until_power_cut(state, subject, disk, states, source)
            state.close()
            plug_in_again(disk)
            state = start(subject, disk / "state")
            assert state.cursor() in range(durable, asked + 1)
            assert parts_of(state) == states[state.cursor()]
        assert state.cursor() > 10

    def _assert_continue_equally(self, first: Subject, second: Subject) -> None:
        for seed in range(50, 56):
            first.change(seed)
            second.change(seed)
            assert first.store.capture().update == second.store.capture().update
        assert content(first) == content(second)


def run_until_power_cut(
    state: ServiceState, subject: Subject, disk: Path, states: dict[int, list[bytes]], source: random.Random
) -> tuple[int, int]:
    """Execute and sync, with one request always tentative, and record the `states`.

    Returns:
        The last cursor that was reported durable before the cut, and the last one that was asked for.  A process does
        not outlive a real power cut, and ext4 may report success for an fsync that overlaps its shutdown.
    """
    durable = asked = state.cursor()
    is_cut = threading.Event()
    power_cut = threading.Timer(source.random() * 0.01, lambda: (is_cut.set(), cut_off(disk)))
    for count in range(10_000):
        try:
            execute(state, subject, source.randrange(1000))
            states[state.cursor()] = parts_of(state)
            if count == 3:
                power_cut.start()
            asked = state.cursor() - 1
            reported = state.sync_before(asked)
            durable = durable if is_cut.is_set() else reported
        except StoreError, OSError:
            if count < 3:
                raise
            power_cut.join()
            return durable, asked
    raise AssertionError("the disk was never cut off")
