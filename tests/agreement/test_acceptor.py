"""Promises, votes and runs of one acceptor."""

import pytest

from agreement.changes import EMPTY_BATCH, EMPTY_BATCH_RAW
from agreement.identifiers import NO_BALLOT, Ballot
from agreement.paxos.acceptor import Acceptor
from agreement.paxos.quorum import Run
from agreement.paxos.records import SlotRecord, StoredConfiguration
from tests.agreement.local_cell import S0, S1

LOW, HIGH = Ballot(1, S0), Ballot(2, S1)


def vote(acceptor: Acceptor, ballot: Ballot, first: int, slot: int) -> None:
    """Vote for an empty batch."""
    acceptor.vote(ballot, first, slot, EMPTY_BATCH_RAW, EMPTY_BATCH)


def test_a_promise_refuses_lower_ballots_and_only_those() -> None:
    """This is Lamport's P1a."""
    acceptor = Acceptor(1)
    assert acceptor.promise(HIGH)
    assert not acceptor.promise(HIGH)
    assert not acceptor.can_promise(LOW)
    assert not acceptor.can_vote(LOW)
    assert acceptor.can_vote(HIGH)
    with pytest.raises(AssertionError, match="promised"):
        vote(acceptor, LOW, 0, 0)


def test_a_vote_is_a_promise() -> None:
    """A restart can then restore the promise from the vote alone."""
    acceptor = Acceptor(1)
    vote(acceptor, HIGH, 0, 0)
    assert not acceptor.can_promise(LOW)
    restored = Acceptor(1, StoredConfiguration(NO_BALLOT, {0: SlotRecord(HIGH, -1, EMPTY_BATCH_RAW)}))
    assert restored.promised == HIGH
    assert restored.report(0) == acceptor.report(0)


def test_a_large_promise_is_not_repeated_while_it_may_be_in_transit() -> None:
    """This applies to the same ballot. A small promise, or one for another ballot, is sent every time."""
    acceptor = Acceptor(1)
    vote(acceptor, LOW, 0, 0)
    assert acceptor.answer(HIGH, 0, 0) == acceptor.answer(HIGH, 0, 0) == acceptor.report(0)
    acceptor.vote(LOW, 0, 1, b"x" * 1_000_000, EMPTY_BATCH)
    assert acceptor.answer(HIGH, 0, 0) == acceptor.report(0)
    assert acceptor.answer(HIGH, 0, 1_999) is None
    assert acceptor.answer(Ballot(3, S1), 0, 1_999) == acceptor.report(0)
    assert acceptor.answer(HIGH, 0, 2_000) == acceptor.report(0)


def test_a_run_stops_at_a_hole_and_continues_when_it_closes() -> None:
    """An acceptor reports only consecutive votes."""
    acceptor = Acceptor(1)
    for slot in (0, 1, 3, 4):
        vote(acceptor, LOW, 0, slot)
    assert acceptor.run_after(-1) == Run(0, 1)
    vote(acceptor, LOW, 0, 2)
    assert acceptor.run_after(-1) == Run(0, 4)


def test_a_run_restarts_above_a_hole_that_is_decided() -> None:
    """The slot is never proposed again, so the hole would stay. A higher ballot may have decided it."""
    acceptor = Acceptor(1)
    vote(acceptor, LOW, 0, 4)
    assert acceptor.run_after(2) == Run(3, 2)
    assert acceptor.run_after(3) == Run(4, 4)


def test_another_ballot_begins_another_run() -> None:
    """Votes in the former ballot do not count for the new one."""
    acceptor = Acceptor(1)
    for slot in (0, 1, 2):
        vote(acceptor, LOW, 0, slot)
    vote(acceptor, HIGH, 1, 1)
    assert acceptor.run_after(0) == Run(1, 1)
    assert [report.ballot for report in acceptor.report(0)] == [LOW, HIGH, LOW]


def test_a_witness_that_is_used_again_reports_only_the_slots_that_it_was_asked_for() -> None:
    """It was not asked to vote for the slots in between."""
    acceptor = Acceptor(1)
    vote(acceptor, LOW, 0, 0)
    vote(acceptor, LOW, 10, 10)
    assert acceptor.run_after(-1) == Run(10, 10)


def test_votes_for_decided_slots_are_not_restored_after_a_restart() -> None:
    """These slots are in the log already."""
    records = {slot: SlotRecord(LOW, -1, EMPTY_BATCH_RAW) for slot in range(4)}
    acceptor = Acceptor(1, StoredConfiguration(HIGH, records), decided=1)
    assert [report.slot for report in acceptor.report(0)] == [2, 3]
    assert acceptor.promised == HIGH
    acceptor.forget_through([2])
    assert [report.slot for report in acceptor.report(0)] == [3]


def test_a_new_acceptor_has_an_empty_run_at_the_first_slot() -> None:
    """It claims no vote."""
    acceptor = Acceptor(7)
    assert (acceptor.configuration, acceptor.run_after(-1)) == (7, Run(0, -1))


@pytest.mark.parametrize(("ballot", "first"), [(HIGH, 0), (HIGH, 5), (LOW, 5)])
def test_a_run_is_empty_until_its_first_slot_has_a_vote(ballot: Ballot, first: int) -> None:
    """The first proposal of a ballot, or the first after a pause in the use of a witness, may be lost."""
    acceptor = Acceptor(1)
    vote(acceptor, LOW, 0, 0)
    vote(acceptor, ballot, first, first + 1)
    assert acceptor.run_after(-1) == Run(first, first - 1)


@pytest.mark.parametrize(("first", "run"), [(1, Run(0, 1)), (2, Run(2, 2))])
def test_a_run_continues_if_the_leader_skips_no_slot(first: int, run: Run) -> None:
    """The leader may still be waiting for the earlier votes."""
    acceptor = Acceptor(1)
    vote(acceptor, LOW, 0, 0)
    assert acceptor.run_after(-1) == Run(0, 0)
    vote(acceptor, LOW, first, first)
    assert acceptor.run_after(-1) == run
