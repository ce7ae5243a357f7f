"""A server that lacks entries which no server keeps gets a snapshot in parts, and continues from it."""

import dataclasses
import itertools

import pytest

from agreement.changes import ServerLeft
from agreement.identifiers import MemberId
from agreement.output import LimitReached, SnapshotInstalled, SnapshotWanted
from agreement.paxos.messages import CatchUp, LogPart, Message, SnapshotPart, SnapshotPull, Superseded
from agreement.paxos.records import PREFIX, PREFIX_END, read_storage
from agreement.paxos.settings import AgreementSettings
from tests.agreement.local_cell import S0, S1, S2, LocalCell

SETTINGS = AgreementSettings(history_bytes_max=2_000, part_bytes_max=100, batch_entries_max=2)
STATE = b"the application's state " * 40


def cell_with_lagging_server(settings: AgreementSettings = SETTINGS) -> LocalCell:
    """Return a cell in which server 1 has missed more than the others keep in memory."""
    cell = LocalCell(tolerated_faults=2, settings=settings)
    cell.elect()
    cell.advance(500)
    cell.cut.add(S1)
    for count in range(40):
        cell.propose(S0, b"%d" % count)
        cell.advance(50)
    assert len(cell.payloads(S0)) == len(cell.payloads(S2)) == 40
    cell.cut.clear()
    return cell


def wanted(cell: LocalCell) -> list[tuple[int, SnapshotWanted]]:
    """Return which servers were asked for a snapshot, and for which members."""
    return [
        (member.number, event)
        for member in (S0, S2)
        for event in cell.events[member]
        if isinstance(event, SnapshotWanted)
    ]


def provide(cell: LocalCell, sequence: int | None = None, receiver: MemberId = S1) -> None:
    """Have the application of each server that was asked provide its snapshot."""
    cell.advance_until(lambda: wanted(cell) != [], limit_ms=5_000)
    for source in (S0, S2):
        if any(isinstance(event, SnapshotWanted) for event in cell.events[source]):
            node = cell.node(source)
            node.provide_snapshot(receiver, sequence or node.delivered_sequence, STATE, cell.now_ms)
            cell.pump(source)
            return


def installed(cell: LocalCell) -> list[SnapshotInstalled]:
    """The snapshots that server 1 was given."""
    return [event for event in cell.events[S1] if isinstance(event, SnapshotInstalled)]


def test_a_lagging_server_gets_a_snapshot_in_parts_and_continues() -> None:
    """No entry that the snapshot covers is delivered as well."""
    cell = cell_with_lagging_server()
    provide(cell)
    cell.advance(1_000)
    assert installed(cell) == [SnapshotInstalled(40, STATE)]
    assert cell.payloads(S1) == []
    parts = [message for _, _, message in cell.sent if isinstance(message, SnapshotPart)]
    assert len({part.part for part in parts}) == 1 + -(-len(STATE) // 100)
    assert max(len(part.data) for part in parts) <= 100
    cell.propose(S1, b"on top")
    cell.advance(500)
    assert [delivery.sequence for delivery in cell.deliveries[S1]] == [41]
    assert cell.payloads(S1) == [b"on top"]
    assert cell.payloads(S0)[-1] == b"on top"


@pytest.mark.parametrize("repeated", [0, 1])
def test_a_lost_part_is_requested_again_while_another_part_keeps_arriving(repeated: int) -> None:
    cell = cell_with_lagging_server()
    cell.loses = lambda message: isinstance(message, SnapshotPart) and message.part == 2
    provide(cell)
    cell.advance_until(lambda: any(part.part == 2 for _, _, part in cell.messages(SnapshotPart)))
    sender, _, part = next(flight for flight in cell.messages(SnapshotPart) if flight[2].part == repeated)
    cell.advance(10)
    cell.loses = lambda message: False
    for _ in range(4):
        cell.node(S1).receive(sender, part, cell.now_ms)
        cell.pump(S1)
        cell.advance(SETTINGS.resend_ms // 2)
    assert installed(cell) == [SnapshotInstalled(40, STATE)]


def test_a_server_that_was_away_for_a_moment_gets_the_log() -> None:
    """A short absence needs no snapshot."""
    cell = cell_with_lagging_server(dataclasses.replace(SETTINGS, history_bytes_max=1_000_000))
    cell.advance(1_000)
    assert wanted(cell) == []
    assert cell.payloads(S1) == cell.payloads(S0)
    assert len(cell.messages(LogPart)) > 1


def test_a_member_asks_all_servers_for_the_log_before_it_accepts_a_snapshot() -> None:
    """A member that accepts a snapshot has to leave. The first server began with one, but another has the log."""
    settings = dataclasses.replace(SETTINGS, history_bytes_max=1_000_000, history_bytes_kept=1_500)
    cell = LocalCell(tolerated_faults=2, settings=settings)
    cell.elect()
    for count in range(20):
        cell.propose(S0, b"%d" % count)
        cell.advance(50)
    cell.advance(settings.crash_timeout_ms + 200)
    cell.cut.add(S1)
    cell.propose(S0, b"missed")
    cell.advance(100)
    cell.propose_change(S0, ServerLeft(2, fenced=False))
    cell.advance(1_000)
    cell.crash(S2)
    cell.restart_without_memory(S2, 2)
    provide(cell, receiver=S2)
    cell.advance(1_000)
    joiner = cell.node(S2)
    assert joiner.delivered_sequence == cell.node(S0).delivered_sequence
    cell.cut.clear()
    cell.events[S0].clear()
    cell.node(S1).receive(S2, Superseded(joiner.configuration.number, 2, joiner.configuration), cell.now_ms)
    cell.pump(S1)
    provide(cell)
    assert wanted(cell) == [(2, SnapshotWanted(S1, joiner.delivered_sequence))]
    cell.advance(2_000)
    assert installed(cell) == []
    assert b"missed" in cell.payloads(S1)
    assert cell.node(S1).delivered_sequence == joiner.delivered_sequence


def test_the_log_is_kept_while_a_server_lacks_it_and_no_longer() -> None:
    """The log is kept for lagging servers, so it takes little memory while none lags."""
    settings = dataclasses.replace(SETTINGS, history_bytes_max=1_000_000, history_bytes_kept=1_500)
    cell = cell_with_lagging_server(settings)
    assert cell.leader.history_bytes > 20_000
    assert sum(node.history_bytes > 1_500 for node in cell.nodes) == 1, "who lags asks the leader"
    cell.advance(1_000)
    assert wanted(cell) == []
    assert cell.payloads(S1) == cell.payloads(S0)
    cell.propose(S0, b"tells everybody that the one before is decided")
    cell.advance(settings.crash_timeout_ms + 200)
    assert all(0 < node.history_bytes <= 1_500 for node in cell.nodes)


def test_the_log_is_kept_for_a_learner_that_is_catching_up() -> None:
    """The log must continue the snapshot, or the learner would get one snapshot after the other."""
    settings = dataclasses.replace(SETTINGS, history_bytes_max=1_000_000, history_bytes_kept=1_500)
    cell = LocalCell(tolerated_faults=2, settings=settings)
    cell.elect()
    for count in range(10):
        cell.propose(S0, b"%d" % count)
        cell.advance(50)
    cell.crash(S1)
    cell.restart_without_memory(S1, 2)
    provide(cell)
    cell.cut.add(S1)
    for count in range(20):
        cell.propose(S0, b"meanwhile %d" % count)
        cell.advance(100)
    cell.cut.clear()
    cell.advance(3_000)
    assert len({event.sequence_min for _, event in wanted(cell)}) == 1, "no later one was asked for"
    assert cell.node(S1).delivered_sequence == cell.node(S0).delivered_sequence
    assert cell.payloads(S1)[-1] == b"meanwhile 19"


def test_a_snapshot_may_end_within_a_batch() -> None:
    """The rest of that batch is delivered, and only the rest."""
    cell = LocalCell(tolerated_faults=1, settings=dataclasses.replace(SETTINGS, batch_entries_max=10))
    cell.elect()
    cell.advance(500)
    cell.cut.add(S1)
    for count in range(20):
        for index in range(5):
            cell.node(S0).propose(b"%d" % index, cell.now_ms)
            number = 5 * count + index + 1
            cell.checkers.origins.record_proposal(cell.node(S0).identity, number, b"%d" % index)
        cell.pump(S0)
        cell.advance(50)
    cell.cut.clear()
    cell.advance_until(lambda: any(isinstance(event, SnapshotWanted) for event in cell.events[S0]))
    cell.node(S0).provide_snapshot(S1, 98, STATE, cell.now_ms)
    cell.pump(S0)
    cell.advance(1_000)
    assert installed(cell) == [SnapshotInstalled(98, STATE)]
    assert [delivery.sequence for delivery in cell.deliveries[S1]] == [99, 100]


@pytest.mark.parametrize("kind", [SnapshotPart, SnapshotPull])
def test_lost_parts_are_requested_again(kind: type[Message]) -> None:
    """Every third part is lost."""
    cell = cell_with_lagging_server()
    counter = itertools.count()
    cell.loses = lambda message: isinstance(message, kind) and next(counter) % 3 == 2
    provide(cell)
    cell.advance(10_000)
    assert next(counter) > 3
    assert installed(cell) == [SnapshotInstalled(40, STATE)]


def test_another_server_helps_if_the_sender_is_gone() -> None:
    """The receiver turns to it after a few unanswered requests."""
    cell = cell_with_lagging_server()
    provide(cell)
    for _ in range(6):
        if cell.pool:
            cell.deliver(0)
    source = next(sender for sender, _, message in cell.sent if isinstance(message, SnapshotPart))
    cell.pool = [flight for flight in cell.pool if not isinstance(flight[2], SnapshotPart)]
    cell.crash(source)
    cell.events[S0].clear()
    cell.events[S2].clear()
    provide(cell)
    cell.advance_until(lambda: bool(installed(cell)), limit_ms=20_000)
    assert installed(cell)[0].application == STATE


def test_the_sender_s_application_may_be_ahead_of_its_log() -> None:
    """After a restart, the log may end before the application's durable state. The server can help all the same."""
    cell = cell_with_lagging_server()
    provide(cell, 41)
    cell.advance(1_000)
    assert [event.sequence for event in installed(cell)] == [41]
    cell.propose(S0, b"41")
    cell.propose(S0, b"42")
    cell.advance(500)
    assert cell.payloads(S1) == [b"42"]


def test_a_snapshot_that_the_log_no_longer_continues_is_not_sent_again() -> None:
    """The receiver needs the log from the slot boundary on, however much the application's state covers."""
    cell = cell_with_lagging_server()
    cell.cut.add(S1)
    cell.node(S0).provide_snapshot(S1, 100, STATE, cell.now_ms)
    for count in range(40):
        cell.propose(S0, b"%d" % count)
        cell.advance(50)
    cell.events[S0].clear()
    cell.node(S0).receive(S1, CatchUp(1, 1, 0), cell.now_ms)
    cell.pump(S0)
    assert [type(event) for event in cell.events[S0]] == [SnapshotWanted]


def test_until_the_application_s_copy_is_durable_a_restart_finds_the_old_log() -> None:
    """The votes below the snapshot may be needed, but they do not prove what was decided there."""
    cell = cell_with_lagging_server()
    provide(cell)
    cell.advance(1_000)
    cell.propose(S0, b"later")
    cell.advance(500)
    cell.crash(S1)
    cell.restart(S1)
    assert cell.node(S1).delivered_sequence == 0
    cell.deliveries[S1].clear()
    cell.advance(3_000)
    assert [event.sequence for event in installed(cell)] == [40, 40]
    assert cell.payloads(S1) == [b"later"]


def test_a_gap_is_not_forgotten_before_the_base_is_beyond_it() -> None:
    """Otherwise the next restart would mistake old votes in the gap for decided batches.

    1. s0 has voted for entries that no other server has seen. Other entries were decided without it.
    2. It gets a snapshot, votes again, and loses power before the application's copy is durable.
    3. The application is back at its old state, and reports that state as durable.
    4. The power fails again.
    """
    cell = LocalCell(settings=dataclasses.replace(SETTINGS, declares_crashes=False))
    cell.elect()
    common = [b"common %d" % count for count in range(3)]
    for payload in common:
        cell.propose(S0, payload)
        cell.advance(50)
    cell.cut.add(S0)
    for count in range(3):
        cell.propose(S0, b"an old vote %d" % count)
        cell.run()
    cell.advance_until(lambda: cell.node(S1).is_leader)
    for count in range(40):
        cell.propose(S1, b"decided %d" % count)
        cell.advance(50)
    cell.cut.clear()
    cell.advance_until(lambda: any(isinstance(event, SnapshotWanted) for event in cell.events[S1]))
    cell.node(S1).provide_snapshot(S0, cell.node(S1).delivered_sequence, STATE, cell.now_ms)
    cell.pump(S1)
    cell.advance_until(lambda: any(isinstance(event, SnapshotInstalled) for event in cell.events[S0]))
    for count in range(3):
        cell.propose(S1, b"later %d" % count)
        cell.advance(50)
    cell.cut.add(S0)
    for _ in range(2):
        cell.crash(S0)
        cell.deliveries[S0].clear()
        cell.restart(S0)
        cell.node(S0).compact(2)
        cell.pump(S0)
        cell.run()
    assert cell.payloads(S0) == common[2:]
    cell.cut.clear()
    for events in cell.events.values():
        events.clear()
    cell.advance_until(lambda: any(isinstance(event, SnapshotWanted) for event in cell.events[S1]))
    sequence = cell.node(S1).delivered_sequence
    cell.node(S1).provide_snapshot(S0, sequence, STATE, cell.now_ms)
    cell.pump(S1)
    cell.advance_until(lambda: any(isinstance(event, SnapshotInstalled) for event in cell.events[S0]))
    cell.node(S0).compact(sequence)
    cell.pump(S0)
    cell.run()
    assert read_storage(cell.storages[S0].scan(PREFIX, PREFIX_END)).gap is None


def test_after_compaction_a_restart_begins_at_the_snapshot() -> None:
    """The records below the snapshot are deleted."""
    cell = cell_with_lagging_server()
    provide(cell)
    cell.advance(1_000)
    cell.node(S1).compact(40)
    cell.pump(S1)
    cell.run()
    stored = read_storage(cell.storages[S1].scan(PREFIX, PREFIX_END))
    assert stored.gap is None
    assert stored.base is not None
    assert min(stored.of(1).slots, default=stored.base.next_slot) >= stored.base.next_slot
    cell.crash(S1)
    cell.restart(S1)
    assert cell.node(S1).delivered_sequence == 40
    cell.propose(S1, b"later")
    cell.advance(3_000)
    assert cell.payloads(S1) == [b"later"]


def test_replayed_batches_count_towards_the_size_of_the_log() -> None:
    """Otherwise a server that keeps restarting would never find its log long enough to cut it."""
    cell = LocalCell()
    for _ in range(3):
        cell.propose(S0, bytes(1000))
        cell.advance(50)
    before = cell.node(S1).decided_bytes
    assert before > 3 * 1000
    cell.crash(S1)
    cell.restart(S1)
    cell.propose(S0, bytes(1000))
    cell.advance(2_000)
    assert cell.node(S1).decided_bytes > before + 1000


def test_a_promise_known_from_a_vote_alone_survives_compaction() -> None:
    """The record of the vote is deleted, but the promise must stay."""
    cell = LocalCell()
    cell.elect()
    cell.advance(500)
    cell.crash(S0)
    cell.propose(S1, b"x")
    cell.advance_until(lambda: cell.payloads(S1) == [b"x"])
    promised = max(message.ballot for _, _, message in cell.sent if hasattr(message, "ballot"))
    for member in (S1,):
        cell.node(member).compact(cell.node(member).delivered_sequence)
        cell.pump(member)
        cell.run()
    assert read_storage(cell.storages[S1].scan(PREFIX, PREFIX_END)).of(1).promised == promised
    assert read_storage(cell.storages[S1].scan(PREFIX, PREFIX_END)).of(1).slots == {}


def test_a_snapshot_that_is_too_old_is_asked_for_again() -> None:
    """The log after that snapshot is no longer kept."""
    cell = cell_with_lagging_server()
    cell.advance_until(lambda: wanted(cell) != [])
    asked = len(wanted(cell))
    provide(cell, sequence=1)
    assert len(wanted(cell)) == asked + 1
    assert wanted(cell)[-1][1].sequence_min > 1


def test_a_snapshot_above_the_limit_is_refused_with_an_event() -> None:
    """It must not fill a server's memory."""
    cell = cell_with_lagging_server(dataclasses.replace(SETTINGS, snapshot_bytes_max=500))
    provide(cell)
    events = cell.events[S0] + cell.events[S2]
    assert [event.limit for event in events if isinstance(event, LimitReached)] == ["snapshot_bytes_max"]
    assert cell.messages(SnapshotPart) == []


def test_a_restart_delivers_again_from_the_base_on() -> None:
    """It delivers what its records mark as decided. The rest follows with the next messages."""
    cell = LocalCell()
    cell.elect()
    for count in range(10):
        cell.propose(S0, b"%d" % count)
        cell.advance(20)
    cell.node(S0).compact(4)
    cell.pump(S0)
    cell.run()
    cell.crash(S0)
    cell.deliveries[S0].clear()
    cell.restart(S0)
    assert [delivery.sequence for delivery in cell.deliveries[S0]][:5] == [5, 6, 7, 8, 9]
    cell.advance(2_000)
    assert cell.payloads(S0) == [b"%d" % count for count in range(4, 10)]
