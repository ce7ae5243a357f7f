"""The journal: which slot covers which sequence numbers, before and after it is cut."""

import pytest

from agreement.pbft.messages import AgreementState, Command
from replica_manager.byzantine.journal import Journal
from tests.replica_manager.byzantine.lockstep import START_US
from tests.replica_manager.byzantine.one_server import OneServer, marks_of


@pytest.fixture
def server():
    """Slot 1 has operations 1 and 2, slot 2 only a command, slot 3 has 3 to 5 with two updates, and slot 4 has 6."""
    server = OneServer()
    server.execute(b"a", b"b")
    server.decide(server.request(b"attachment", command=Command(b"")), server.request(client="bob"))
    server.update(b"abc", b"", b"de")
    server.update(b"fghij")
    return server


def test_each_entry_covers_the_operations_of_its_slot_and_ends_at_the_time_of_the_last(server):
    entries = [server.journal[slot] for slot in range(1, 5)]
    assert [(one.first, one.sequence, one.time_us - START_US, len(one.requests)) for one in entries] == [
        (1, 2, 1, 1),
        (3, 2, 1, 0),
        (3, 5, 4, 1),
        (6, 6, 5, 1),
    ]
    assert server.journal.end == (4, 6, START_US + 5)


def test_a_slot_with_several_requests_ends_with_the_last_one():
    server = OneServer()
    server.decide(server.request(b"a"), server.request(b"b", client="bob"), server.request(b"c", b"d", b"e", session=1))
    assert server.journal.end == (1, 5, START_US + 4)


def test_appending_a_slot_returns_its_entry(server):
    journal = Journal(AgreementState(server.first))
    assert journal.append(server.journal[1].delivery) is journal[1]


def test_only_an_adopted_slot_has_updates_and_marks(server):
    executed, adopted = server.journal[1], server.journal[4]
    assert (executed.updates, executed.marks) == (None, b"")
    assert (adopted.updates, adopted.marks) == (((6, b"fghij"),), marks_of(b"operation"))


def test_only_operations_without_updates_are_left_to_execute():
    server = OneServer()
    server.update(b"x")
    server.update(b"")
    server.decide()
    assert server.journal.last_to_execute == 0
    server.execute(b"a")
    assert server.journal.last_to_execute == 3


@pytest.mark.parametrize("cut", [0, 1, 2, 3])
def test_an_operation_is_found_in_its_slot_unless_that_was_dropped(server, cut):
    journal, slots = server.journal, {1: 1, 2: 1, 3: 3, 4: 3, 5: 3, 6: 4}
    journal.drop_through(cut)
    kept = {sequence: slot for sequence, slot in slots.items() if slot > cut}
    assert {sequence: journal.entry_of(sequence).slot for sequence in kept} == kept
    assert {sequence: entry.slot for sequence in range(8) if (entry := journal.entry_with(sequence))} == kept


def test_the_base_only_moves_forward(server):
    for slot in (1, 3, 3, 2):
        server.journal.drop_through(slot)
    assert server.journal.base == (3, 5, START_US + 4)
    assert server.journal[4].sequence == 6


def test_a_slot_counts_as_reached_once_all_its_operations_are(server):
    assert [server.journal.slot_through(sequence) for sequence in range(-1, 8)] == [0, 0, 0, 2, 2, 2, 3, 4, 4]
    server.journal.drop_through(3)
    assert [server.journal.slot_through(sequence) for sequence in (0, 5, 6)] == [3, 3, 4]


def test_the_updates_that_a_domain_lacks_are_counted_by_whole_slots(server):
    lacking = [server.journal.updates_after(sequence) for sequence in (0, 2, 4, 5, 6, 7)]
    assert lacking == [(3, 10), (3, 10), (3, 10), (1, 5), (0, 0), (0, 0)]
    assert [server.journal[slot].updates_before for slot in (1, 4)] == [(0, 0), (2, 5)]


def test_a_restart_at_a_later_state_drops_all_entries(server):
    server.journal.restart_at(AgreementState(server.first, slot=8, sequence=20, time_us=7))
    assert server.journal.base == server.journal.end == (8, 20, 7)
    assert server.journal.entry_with(6) is None


def test_a_strict_journal_adds_nothing_to_a_snapshot_and_awaits_no_later_slot(server):
    assert (server.journal.extra, server.journal.awaited) == (b"", set())
