"""A backlog answers with all updates from a cursor on, or refuses. It is bounded, and its failure stops no server."""

import pytest

from replica_manager.core.cell.state import Absence, CellState
from replica_manager.core.execution.backlog import LARGE_UPDATES_MAX, Backlog
from replica_manager.core.execution.update_buffer import SpoolSettings, UpdateBuffer
from replica_manager.protocol.large_values import view_of
from replica_manager.protocol.peer_messages import FetchUpdates, Updates, UpdatesDropped
from replica_manager.server.transfer.part_spool import UpdateSpool
from tests.simulation.fake_part_spool import MemorySpool


class Peer:
    """Server 1 has left at position 5, with everything through 3 on its disks."""

    def __init__(self, memory_entries: int = 0) -> None:
        self.cell, self.buffer, self.spool = CellState(1, 10), UpdateBuffer(), MemorySpool()
        self.cell.version, self.cell.absences[1], self.cell.members[1].durable = 4, Absence(5, ()), 3
        self.events: list[str] = []
        settings = SpoolSettings(10_000, memory_entries)
        self.backlog = Backlog(
            settings, self.cell, self.buffer, UpdateSpool(self.spool), lambda kind, **_: self.events.append(kind)
        )
        self.add(b"one", b"", b"", b"four", b"")

    def add(self, *updates: bytes) -> None:
        for update in updates:
            self.buffer.take_in(self.buffer.prefix + 1, update)
            self.backlog.follow()
            self.cell.durable_all = self.buffer.prefix
            self.buffer.drop_below(self.buffer.prefix + 1)

    def fetch(self, cursor: int, through: int = 4, offset: int = 0, bytes_max: int = 100) -> object:
        return self.backlog.answer(FetchUpdates(cursor, through, offset, bytes_max))


@pytest.mark.parametrize("memory_entries", [0, 10])
def test_a_cursor_must_follow_the_last_dropped_update(memory_entries: int) -> None:
    peer = Peer(memory_entries)
    assert (peer.fetch(1), peer.fetch(2)) == (UpdatesDropped(1), Updates(2, 4, [(4, b"four")]))
    assert (peer.fetch(5, 9), peer.fetch(6, 9)) == (Updates(5, 5, []), None)
    peer.cell.absences.clear()
    assert (peer.fetch(2), peer.backlog.updates.entry_count) == (UpdatesDropped(4), 0)


def test_a_large_update_is_sent_in_pieces() -> None:
    assert Peer().fetch(2, offset=3, bytes_max=3) == Updates(2, 4, [(4, b"r")], 3, 4)


def test_positions_that_the_server_has_jumped_over_count_as_dropped() -> None:
    peer = Peer()
    peer.buffer.restart_at(8)
    assert peer.fetch(4) == UpdatesDropped(8)


@pytest.mark.parametrize(
    "updates", [[bytes(1000)] * 30, [view_of(b"x")] * (LARGE_UPDATES_MAX + 2)], ids=["bytes", "files"]
)
def test_beyond_a_limit_nothing_more_is_kept_for_the_absent_server(updates: list[bytes]) -> None:
    peer = Peer()
    peer.add(*updates)
    assert isinstance(peer.fetch(4), UpdatesDropped)
    assert (peer.events, peer.backlog.updates.entry_count) == (["backlog_dropped"], 0)


def test_an_unreadable_backlog_is_refused() -> None:
    peer = Peer()
    peer.spool.close()
    assert (peer.fetch(4), peer.events) == (UpdatesDropped(5), ["backlog_dropped"])
