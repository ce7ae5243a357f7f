"""A domain that does not send its snapshot correctly blocks neither checkpoints nor repairs."""

from collections.abc import Iterator

import pytest

from agreement.changes import Entry
from exec_wrapper.protocol.wire import StatePart
from replica_manager.core.cell.entries import CellEntry, PointClosed, decode_entry
from replica_manager.protocol.identifiers import DomainId
from replica_manager.protocol.peer_messages import StateDigests
from tests.replica_manager.core.lockstep_cell import LockstepCell, RecordingSink
from tests.simulation.fake_domain import FakeDomain

TICKS, TICK_MS = 200, 100


@pytest.fixture
def cell() -> LockstepCell:
    cell, sink = LockstepCell(), RecordingSink()
    client = cell.open_client(0, sink)
    for number in range(1, 6):
        cell.submit(0, sink, client, number, b"set k%d v" % number)
    return cell


def pass_time(cell: LockstepCell) -> None:
    for _ in range(TICKS):
        cell.tick(TICK_MS)


@pytest.mark.parametrize("silent", ["s1.g1", "s1.g2"])
def test_a_domain_that_sends_no_snapshot_at_a_checkpoint_is_suspected_and_replaced(
    cell: LockstepCell, silent: str
) -> None:
    """The repair does not wait for the checkpoint, which waits for the domain that is to be replaced."""
    cell.muted.add(DomainId(silent))
    cell.cores[0].order_checkpoint(7)
    cell.settle()
    pass_time(cell)
    assert {data["domain"] for _, kind, data in cell.events if kind == "domain_suspected"} == {silent}
    assert any(kind == "repaired" for _, kind, _ in cell.events)
    assert [core.cell.open_point for core in cell.cores] == [0, 0]
    assert all(DomainId(silent) not in core.feeds for core in cell.cores)


def test_a_server_that_missed_a_digest_does_not_end_a_checkpoint_again_when_the_domain_is_gone(
    cell: LockstepCell,
) -> None:
    """The other servers ended it long ago (seed 704242)."""
    domain = DomainId("s1.g2")
    cell.is_lost = lambda sender, _receiver, message: (
        sender == 1 and isinstance(message, StateDigests) and message.domain == domain
    )
    cell.cores[0].order_checkpoint(7)
    cell.settle()
    assert len(ends_of_checkpoints(cell)) == 1
    cell.cores[1].order_retirement(domain, "by the operator")
    cell.settle()
    assert domain not in cell.cores[0].feeds
    assert len(ends_of_checkpoints(cell)) == 1


def ends_of_checkpoints(cell: LockstepCell) -> list[CellEntry]:
    """Return the entries that end a checkpoint, including those without effect."""
    entries = [decode_entry(agreed.payload) for agreed in cell.agreed if isinstance(agreed, Entry)]
    return [entry for entry in entries if isinstance(entry, PointClosed)]


class Endless(FakeDomain):
    """Its snapshot never ends."""

    def _state(self, point: int) -> Iterator[StatePart]:
        index = 0
        while True:
            yield StatePart(point, index, False, b"k v")
            index += 1


def test_a_snapshot_that_is_longer_than_the_agreed_one_stops_its_domain(cell: LockstepCell) -> None:
    """Every part arrives in time, so only the length reveals the fault."""
    liar = DomainId("s1.g2")
    cell.domains[liar].__class__ = Endless
    cell.cores[0].order_checkpoint(7)
    pass_time(cell)
    assert [data["domain"] for _, kind, data in cell.events if kind == "domain_misbehaved"] == [liar]
    assert [core.cell.open_point for core in cell.cores] == [0, 0]
