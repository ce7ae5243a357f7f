"""Updates that wait for a fresh domain go to disk, and nothing else grows in memory meanwhile."""

from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from agreement.errors import StorageError
from exec_wrapper.protocol.wire import ApplyUpdates, Sync, ToWrapper
from replica_manager.core.cell.entries import Suspected
from replica_manager.core.execution.feed import Feed
from replica_manager.core.execution.power import PowerAction
from replica_manager.core.execution.request_log import RequestLog
from replica_manager.core.execution.update_buffer import SpoolSettings, UpdateBuffer
from replica_manager.protocol.identifiers import DomainId
from replica_manager.protocol.large_values import view_of
from replica_manager.protocol.requests import Outcome
from replica_manager.protocol.roles import Role
from replica_manager.server.transfer.part_spool import SEGMENTS_PER_FILE, UpdateSpool
from tests.replica_manager.core.lockstep_cell import FEED, LockstepCell, RecordingSink, core_settings
from tests.simulation.fake_part_spool import MemorySpool

FRESH = DomainId("s0.g3")
PASSIVE = DomainId("s0.g2")
ENTRIES_MAX = 20


def spooling_buffer(spool: MemorySpool | None = None) -> UpdateBuffer:
    return UpdateBuffer(store=UpdateSpool(spool or MemorySpool()))


def drain(buffer: UpdateBuffer, cursor: int, bytes_max: int) -> list[tuple[int, bytes]]:
    found: list[tuple[int, bytes]] = []
    while cursor <= buffer.prefix:
        batch = buffer.batch(cursor, buffer.prefix, bytes_max)
        assert batch.up_to >= cursor
        found += batch.updates
        cursor = batch.up_to + 1
    return found


@given(st.lists(st.binary(max_size=5), max_size=60), st.integers(0, 24), st.integers(1, 60), st.integers(16, 80))
def test_every_update_is_read_once_and_in_order_wherever_it_is(
    taken: list[bytes], in_memory: int, cursor: int, bytes_max: int
) -> None:
    """A query about a cursor inside a segment may overestimate what waits, but never underestimates it."""
    buffer = spooling_buffer()
    for sequence, update in enumerate(taken, 1):
        buffer.take_in(sequence, update)
        assert buffer.spool(SpoolSettings(memory_entries=in_memory)) == ""
    assert buffer.memory_count <= in_memory
    assert (buffer.entry_count, buffer.byte_count) == (sum(map(bool, taken)), sum(map(len, taken)))
    buffer.drop_below(cursor)
    waiting = [(sequence, update) for sequence, update in enumerate(taken, 1) if update and sequence >= cursor]
    assert drain(buffer, cursor, bytes_max) == waiting
    assert len(waiting) <= buffer.waiting_count(cursor) <= len(waiting) + (3 if waiting else 0)
    assert sum(len(update) for _, update in waiting) <= buffer.waiting_bytes(cursor) == buffer.byte_count
    assert buffer.next_update(cursor) <= (waiting[0][0] if waiting else len(taken) + 1)


def test_files_are_deleted_as_their_updates_are_confirmed() -> None:
    spool = MemorySpool()
    buffer = spooling_buffer(spool)
    for sequence in range(1, 2 * SEGMENTS_PER_FILE + 2):
        buffer.take_in(sequence, b"u")
    buffer.spool(SpoolSettings(memory_entries=0))
    assert len(spool._parts) == 3
    buffer.drop_below(SEGMENTS_PER_FILE + 1)
    assert len(spool._parts) == 2
    buffer.restart_at(buffer.prefix)
    assert (spool._parts, buffer.entry_count, buffer.byte_count) == ({}, 0, 0)


def test_an_update_that_is_already_in_a_file_is_not_copied() -> None:
    spool, update = MemorySpool(), view_of(bytes(100))
    buffer = spooling_buffer(spool)
    buffer.take_in(1, update)
    buffer.spool(SpoolSettings(memory_bytes=50))
    assert (spool._parts, buffer.memory_bytes, buffer.disk_bytes) == ({}, 0, 100)
    assert buffer.batch(1, 1, 10).updates[0][1] is update


def test_a_damaged_segment_reaches_no_domain() -> None:
    spool = MemorySpool()
    buffer = spooling_buffer(spool)
    buffer.take_in(1, b"correct")
    buffer.spool(SpoolSettings(memory_entries=0))
    (file,) = spool._parts.values()
    file[0] = file[0].replace(b"correct", b"corrupt")
    with pytest.raises(StorageError, match="check that disk"):
        buffer.batch(1, 1, 100)


def test_a_fresh_domain_syncs_once_it_has_caught_up_although_more_updates_keep_arriving() -> None:
    buffer, feed = UpdateBuffer(), Feed(FRESH, Role.STARTING, FEED, FEED.refresh_updates_max)
    feed.on_linked(1, 0)
    feed.await_state(1)
    feed.on_filled()
    frames: list[ToWrapper] = []
    for _ in range(2):
        for _ in range(FEED.refresh_updates_max):
            buffer.take_in(buffer.prefix + 1, b"u")
        feed.pump(RequestLog(), buffer, frames)
        feed.on_applied(buffer.prefix)
    assert [type(frame) for frame in frames] == [ApplyUpdates, Sync, ApplyUpdates]


class SlowRecovery:
    """A cell with tiny limits on memory, in a recovery whose fresh domain on server 0 loads nothing yet."""

    def __init__(self, disk_bytes_max: int = 1 << 20, *, recovers: bool = True) -> None:
        self.cell = cell = LockstepCell(1)
        for core, spool in zip(cell.cores, cell.spools, strict=True):
            core.settings = core.parts.settings = replace(
                core_settings(core.settings.server, 1),
                buffer_entries_max=ENTRIES_MAX,
                spool=SpoolSettings(disk_bytes_max, memory_entries=ENTRIES_MAX // 2),
                progress_ms=50,
            )
            core.parts.gate._settings = replace(core.parts.gate._settings, buffer_entries_max=ENTRIES_MAX)
            core.parts.buffer._store, core.parts.retention._records_kept = UpdateSpool(spool), 10
        self.core, self.sink = cell.cores[0], RecordingSink()
        self.client = cell.open_client(0, self.sink)
        cell.pass_time(1_000)
        if recovers:
            cell.pause(FRESH)
            self.core.order_recovery("lightweight", 1)
            cell.pass_time(500)
            assert self.core.parts.repair.filling is not None

    def write(self, count: int) -> list[Outcome]:
        """Send `count` writes, and return their outcomes."""
        for _ in range(count):
            number = sum(outcome is Outcome.ANSWERED for _, _, outcome, _ in self.sink.replies) + 1
            self.cell.submit(0, self.sink, self.client, number, b"append a %d" % (number % 10))
            self.cell.tick(25)
        return [outcome for _, _, outcome, _ in self.sink.replies[-count:]]

    def finish(self) -> None:
        """Let the fresh domain run, and check that the recovery ends with the right state and an empty disk."""
        self.cell.proceed(FRESH)
        self.cell.pass_time(3_000)
        assert len(self.cell.told("recovery_complete")) == 2
        self.core.order_checkpoint(2)
        self.cell.pass_time(500)
        assert self.cell.domains[FRESH].rows == self.cell.domains[PASSIVE].rows != {}
        assert (self.core.parts.buffer.disk_bytes, self.cell.spools[0]._parts) == (0, {})
        assert self.write(1) == [Outcome.ANSWERED]


def test_a_recovery_refuses_no_request_although_far_more_updates_wait_than_fit_into_memory() -> None:
    slow = SlowRecovery()
    assert set(slow.write(5 * ENTRIES_MAX)) == {Outcome.ANSWERED}
    assert slow.core.parts.buffer.entry_count == 5 * ENTRIES_MAX
    assert slow.core.parts.buffer.memory_count <= ENTRIES_MAX // 2
    assert slow.core.parts.requests.last - slow.core.parts.requests.first < 2 * ENTRIES_MAX
    assert (len(slow.cell.told("updates_spooled")), slow.cell.told("limit_reached")) == (1, [])
    assert (FRESH, PowerAction.SERVE) not in slow.cell.power_actions
    slow.finish()


@pytest.mark.parametrize(("is_disk_full", "cause"), [(True, "no space"), (False, "buffer_disk_bytes_max = 200")])
def test_without_disk_space_the_fresh_domain_is_hurried_and_clients_are_refused(is_disk_full: bool, cause: str) -> None:
    slow = SlowRecovery(1 << 20 if is_disk_full else 200)
    slow.cell.spools[0].is_full = is_disk_full
    outcomes = slow.write(2 * ENTRIES_MAX)
    assert (outcomes[ENTRIES_MAX - 1], outcomes[-1]) == (Outcome.ANSWERED, Outcome.UNAVAILABLE)
    (reached,) = slow.cell.told("limit_reached")
    assert reached["limit"] == "buffer_disk"
    assert cause in str(reached["detail"])
    assert (FRESH, PowerAction.SERVE) in slow.cell.power_actions
    slow.finish()


def test_nothing_goes_to_disk_for_a_replica_that_lags_without_a_transfer() -> None:
    slow = SlowRecovery(recovers=False)
    slow.cell.pause(PASSIVE)
    assert slow.write(2 * ENTRIES_MAX)[-1] is Outcome.UNAVAILABLE
    assert slow.core.parts.buffer.disk_count == 0


def test_a_recovery_is_unhurried_only_while_every_replica_is_sound() -> None:
    assert not SlowRecovery(recovers=False).core.parts.recovery.is_unhurried
    slow = SlowRecovery()
    assert slow.core.parts.recovery.is_unhurried
    slow.cell.order_entry(Suspected(PASSIVE, "late", slow.cell.sequence))
    assert not slow.core.parts.recovery.is_unhurried
