"""A log is compacted only up to a durable checkpoint that every domain's disk covers.

Source: docs/internals/rules.md, L4.
"""

from agreement.changes import Entry
from agreement.storage import Put
from replica_manager.core.cell.entries import Progress, encode_entry
from replica_manager.core.cell.restarting import End
from replica_manager.core.cell.state import CellState
from replica_manager.core.cell.transitions.apply import apply
from replica_manager.protocol.identifiers import DomainId
from replica_manager.protocol.member_state import MemberState
from replica_manager.server.storage.stored_state import LogCompactor

INTERVAL = 10
INTERVAL_BYTES = 1000


def cell_at(sequence: int, durable: int) -> CellState:
    """Return the state of a cell of two whose servers have both said how far their disks are."""
    cell = CellState(1, 10)
    for number in range(1, sequence + 1):
        report = Progress(number - 1, number - 1, min(durable, number - 1), 0, b"")
        apply(cell, number, Entry(number % 2, 1, -(-number // 2), encode_entry(report)))
    return cell


def written(cell: CellState, member_state: MemberState = MemberState.SERVING) -> LogCompactor:
    """Return a compactor whose first checkpoint is on disk."""
    keeping = LogCompactor(INTERVAL, INTERVAL_BYTES)
    step = keeping.next_step(cell, member_state, cell.sequence, 0)
    assert step is not None
    assert isinstance(step.write, Put)
    assert step.position == cell.sequence
    keeping.on_written(step.position)
    return keeping


def test_a_log_is_not_cut_before_every_disk_of_the_cell_covers_it() -> None:
    keeping = written(cell_at(12, durable=5))
    assert keeping.next_step(cell_at(14, durable=5), MemberState.SERVING, 14, 0) is None
    step = keeping.next_step(cell_at(16, durable=12), MemberState.SERVING, 14, 0)
    assert step is not None
    assert step.compact_through == 12


def test_a_log_is_not_cut_before_the_disks_of_this_server_cover_it() -> None:
    """A server that has just joined counts as current in the cell state, but its domains restart from its own log."""
    keeping = written(cell_at(12, durable=5))
    assert keeping.next_step(cell_at(16, durable=12), MemberState.SERVING, 11, 0) is None


def test_a_learner_compacts_only_what_the_disks_of_its_domains_cover() -> None:
    keeping = written(cell_at(12, durable=0), MemberState.LEARNING)
    step = keeping.next_step(cell_at(12, durable=0), MemberState.LEARNING, 12, 0)
    assert step is not None
    assert step.compact_through == 12
    later = keeping.next_step(cell_at(30, durable=0), MemberState.LEARNING, 15, 0)
    assert later is not None
    keeping.on_written(later.position)
    assert keeping.next_step(cell_at(32, durable=0), MemberState.LEARNING, 15, 0) is None


def test_nothing_is_written_while_a_checkpoint_is_on_its_way_to_the_disk() -> None:
    keeping = LogCompactor(INTERVAL, INTERVAL_BYTES)
    assert keeping.next_step(cell_at(12, durable=0), MemberState.SERVING, 0, 0) is not None
    assert keeping.next_step(cell_at(30, durable=0), MemberState.SERVING, 0, 0) is None


def test_a_log_of_few_large_entries_is_cut_too() -> None:
    """A request may have a megabyte, so a limit on entries alone would let the log fill every disk at once."""
    keeping = LogCompactor(INTERVAL, INTERVAL_BYTES)
    assert keeping.next_step(cell_at(3, durable=0), MemberState.SERVING, 3, INTERVAL_BYTES - 1) is None
    step = keeping.next_step(cell_at(4, durable=0), MemberState.SERVING, 4, INTERVAL_BYTES)
    assert step is not None
    keeping.on_written(step.position)
    cut = keeping.next_step(cell_at(8, durable=4), MemberState.SERVING, 8, INTERVAL_BYTES + 500)
    assert cut is not None
    assert cut.compact_through == 4
    assert keeping.next_step(cell_at(8, durable=4), MemberState.SERVING, 8, 2 * INTERVAL_BYTES - 1) is None
    assert keeping.next_step(cell_at(8, durable=4), MemberState.SERVING, 8, 2 * INTERVAL_BYTES) is not None


def test_lagging_disks_must_sync_once_the_log_is_twice_its_limit() -> None:
    """At that length, passive replicas must sync at once: their next refresh may be hours away."""
    keeping = LogCompactor(INTERVAL, INTERVAL_BYTES)
    step = keeping.next_step(cell_at(4, durable=0), MemberState.SERVING, 0, INTERVAL_BYTES)
    assert step is not None
    keeping.on_written(step.position)
    assert keeping.next_step(cell_at(6, durable=0), MemberState.SERVING, 0, 2 * INTERVAL_BYTES - 1) is None
    assert keeping.wanted_on_disk == 0
    assert keeping.next_step(cell_at(8, durable=0), MemberState.SERVING, 0, 2 * INTERVAL_BYTES) is None
    assert keeping.wanted_on_disk == 4


def test_a_log_is_not_cut_while_a_stopped_domain_may_be_booted_again() -> None:
    """The disks of a server that has just joined may be older than `durable_all`."""
    keeping, cell = written(cell_at(12, durable=5)), cell_at(16, durable=12)
    cell.revival.ended[DomainId("s1.g3")] = End(15)
    assert keeping.next_step(cell, MemberState.SERVING, 16, 0) is None
    cell.revival.ended.clear()
    assert keeping.next_step(cell, MemberState.SERVING, 16, 0) is not None
