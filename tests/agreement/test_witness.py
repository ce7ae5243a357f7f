"""A witness on its own: its answers to servers, what it discards, and how it announces itself."""

import pytest

from agreement.changes import ServerLeft, WitnessReplaced
from agreement.errors import MalformedMessage
from agreement.identifiers import Ballot, Identity
from agreement.output import LimitReached, Removed
from agreement.paxos.configuration import Configuration
from agreement.paxos.messages import (
    Accept,
    Accepted,
    Announce,
    Nack,
    Prepare,
    Promise,
    Release,
    Released,
    Superseded,
    VoteReport,
)
from agreement.paxos.records import put_slot
from agreement.paxos.witness import CONFIGURATIONS_MAX, INTRODUCTIONS_MAX
from tests.agreement.scripted import FIRST, S0, S1, W0, ScriptedWitness, batch

RIVAL = Ballot(2, S1)


def numbered(witness: ScriptedWitness, number: int) -> Configuration:
    """Return a configuration with the first members and this number."""
    return Configuration(number, witness.cell.servers, witness.cell.witnesses)


def prepare(witness: ScriptedWitness, ballot: Ballot, first_slot: int = 0, number: int = 1) -> None:
    """Play the candidate of `ballot`."""
    witness.receive(ballot.member, Prepare(number, 1, ballot, first_slot, numbered(witness, number)))


def accept(witness: ScriptedWitness, slot: int, ballot: Ballot = FIRST, released: int = -1, number: int = 1) -> None:
    """Play the leader of `ballot`."""
    members = numbered(witness, number)
    witness.receive(ballot.member, Accept(number, 1, ballot, 0, slot, -1, batch(slot + 1), members, released))


def release(witness: ScriptedWitness, through: int, number: int = 1) -> None:
    """Play a leader that lets the witness discard records."""
    witness.receive(S0, Release(number, 1, numbered(witness, number), through))


def stored_slots(witness: ScriptedWitness) -> dict[int, list[int]]:
    """Return the slots that have a stored vote, by configuration."""
    return {number: list(kept.slots) for number, kept in witness.stored.configurations.items()}


# --- promises and votes --------------------------------------------------------------------------------------------


def test_a_vote_is_reported_to_the_leader_once_it_is_durable() -> None:
    witness = ScriptedWitness()
    witness.is_disk_hung = True
    accept(witness, 0)
    assert not witness.sent(Accepted)
    witness.sync()
    assert witness.sent(Accepted, S0) == [Accepted(1, 1, FIRST, 0, 0)]


def test_a_promise_refuses_lower_ballots_even_after_a_restart() -> None:
    witness = ScriptedWitness()
    prepare(witness, RIVAL)
    assert witness.sent(Promise, S1) == [Promise(1, 1, RIVAL, -1, 0, 1, ())]
    witness.restart()
    prepare(witness, FIRST)
    accept(witness, 0)
    assert (witness.sent(Nack, S0), witness.core.votes_count) == ([Nack(1, 1, FIRST, RIVAL)] * 2, 0)


@pytest.mark.parametrize(("first_slot", "slots"), [(0, [1, 2]), (2, [2])])
def test_a_promise_reports_the_released_slots_as_decided_and_the_votes_above(first_slot: int, slots: list[int]) -> None:
    witness = ScriptedWitness()
    for slot in range(3):
        accept(witness, slot, released=slot - 2)
    witness.restart()
    prepare(witness, RIVAL, first_slot)
    votes = tuple(VoteReport(slot, FIRST, batch(slot + 1)) for slot in slots)
    assert witness.sent(Promise) == [Promise(1, 1, RIVAL, 0, 0, 1, votes)]


def test_a_large_promise_is_not_repeated_at_once() -> None:
    witness = ScriptedWitness()
    witness.receive(S0, Accept(1, 1, FIRST, 0, 0, -1, batch(1, payload=bytes(10_000)), witness.cell))
    for _ in range(2):
        prepare(witness, Ballot(2, S0))
    assert len(witness.sent(Promise)) == 1


@pytest.mark.parametrize(
    ("ballot", "silent_ms", "is_promised"), [(RIVAL, 599, False), (RIVAL, 600, True), (Ballot(2, S0), 0, True)]
)
def test_other_candidates_are_refused_while_a_leader_uses_the_witness(
    ballot: Ballot, silent_ms: int, is_promised: bool
) -> None:
    witness = ScriptedWitness()
    accept(witness, 0)
    witness.advance(silent_ms)
    prepare(witness, ballot)
    assert (bool(witness.sent(Promise)), bool(witness.sent(Nack))) == (is_promised, not is_promised)


@pytest.mark.parametrize("flaw", ["no members", "another number", "another witness", "another leader"])
def test_a_proposal_counts_only_with_a_configuration_that_lists_both_sides(flaw: str) -> None:
    witness = ScriptedWitness()
    members = {
        "no members": None,
        "another number": numbered(witness, 3),
        "another witness": witness.cell.after(WitnessReplaced(0, 2)),
        "another leader": Configuration(2, ((0, 2), (1, 1)), witness.cell.witnesses),
    }[flaw]
    witness.receive(S0, Accept(2, 1, FIRST, 0, 0, -1, batch(1), members))
    assert (witness.sent(Accepted), witness.core.votes_count) == ([], 0)


def test_a_malformed_batch_gets_no_vote() -> None:
    witness = ScriptedWitness()
    with pytest.raises(MalformedMessage):
        witness.receive(S0, Accept(1, 1, FIRST, 0, 0, -1, b"\xc1", witness.cell))
    assert witness.core.votes_count == 0


def test_the_number_of_stored_configurations_is_limited_until_some_are_released() -> None:
    witness = ScriptedWitness()
    for number in range(1, CONFIGURATIONS_MAX + 2):
        prepare(witness, FIRST, number=number)
    assert len(witness.sent(Promise)) == CONFIGURATIONS_MAX
    assert [event.limit for event in witness.reported(LimitReached)] == ["configurations"]
    release(witness, -1, number=2)
    prepare(witness, FIRST, number=CONFIGURATIONS_MAX + 1)
    assert len(witness.sent(Promise)) == CONFIGURATIONS_MAX + 1


# --- discarding ----------------------------------------------------------------------------------------------------


def test_released_slots_are_discarded_and_their_ballot_stays_promised() -> None:
    witness = ScriptedWitness()
    for slot in range(3):
        accept(witness, slot, RIVAL)
    release(witness, 1)
    assert (witness.core.votes_count, stored_slots(witness)) == (1, {1: [2]})
    assert witness.sent(Released, S0) == [Released(1, 1, 1)]
    release(witness, 2)
    witness.restart()
    accept(witness, 3)
    assert witness.sent(Nack) == [Nack(1, 1, FIRST, RIVAL)]


def test_a_repeated_release_is_confirmed_without_a_write() -> None:
    witness = ScriptedWitness()
    accept(witness, 0, number=2)
    release(witness, 0, number=2)
    witness.clear()
    release(witness, 0, number=2)
    assert (witness.sent(Released), witness.writes) == ([Released(2, 1, 0)], [])


def test_a_proposal_for_a_released_slot_gets_no_vote_and_the_later_votes_are_reported() -> None:
    witness = ScriptedWitness()
    accept(witness, 1, released=0)
    witness.restart()
    accept(witness, 0)
    assert (witness.sent(Accepted), stored_slots(witness)) == ([Accepted(1, 1, FIRST, 1, 1)], {1: [1]})


@pytest.mark.parametrize("is_restarted", [False, True])
def test_a_released_configuration_is_discarded_and_answered_with_the_current_one(is_restarted: bool) -> None:
    witness = ScriptedWitness()
    accept(witness, 0)
    accept(witness, 1)
    accept(witness, 0, number=2)
    release(witness, -1, number=2)
    if is_restarted:
        witness.restart()
    witness.clear()
    release(witness, 0)
    prepare(witness, RIVAL)
    assert (witness.sent(Superseded, S1), witness.sent(Released)) == ([Superseded(2, 1, numbered(witness, 2))], [])
    assert (witness.core.votes_count, stored_slots(witness)) == (1, {2: [0]})
    assert witness.core.configuration.number == 2


def test_a_restart_discards_the_records_whose_deletion_was_interrupted() -> None:
    witness = ScriptedWitness()
    accept(witness, 2, released=1, number=2)
    release(witness, 1, number=2)
    witness.storage.write([put_slot(number, 1, FIRST, -1, batch(2)) for number in (1, 2)])
    witness.restart()
    assert (witness.core.votes_count, stored_slots(witness)) == (1, {2: [2]})


# --- announcements -------------------------------------------------------------------------------------------------


def test_a_witness_of_a_new_cell_has_nothing_to_announce() -> None:
    witness = ScriptedWitness()
    witness.wake_after(10_000)
    assert (witness.sent(Announce), witness.core.next_timer_ms()) == ([], None)


def test_a_new_incarnation_announces_itself_to_all_servers_until_it_is_listed() -> None:
    witness = ScriptedWitness()
    witness.restart(incarnation=5)
    witness.advance(4_000)
    witness.receive(S0, Release(2, 1, witness.cell.after(WitnessReplaced(0, 5)), -1))
    witness.advance(10_000)
    assert witness.sent_ms(Announce, S0) == witness.sent_ms(Announce, S1) == [0, 2_000, 4_000]
    assert set(witness.sent(Announce)) == {Announce(1, 5)}


def test_a_restarted_witness_announces_itself_at_doubling_intervals_and_then_stops() -> None:
    witness = ScriptedWitness()
    witness.restart()
    witness.advance(24 * 3_600_000)
    assert witness.sent_ms(Announce, S0) == [2_000 * (2**count - 1) for count in range(INTRODUCTIONS_MAX)]


def test_a_witness_keeps_its_state_unless_the_cell_knows_a_later_incarnation() -> None:
    witness = ScriptedWitness()
    accept(witness, 0)
    witness.receive(S0, Superseded(2, 1, witness.cell.after(ServerLeft(1, fenced=True))))
    assert (witness.core.identity, witness.core.votes_count) == (Identity(W0, 1), 1)


def test_an_outdated_witness_starts_over_above_the_latest_incarnation_and_announces_that_at_once() -> None:
    witness = ScriptedWitness()
    accept(witness, 0, number=2)
    release(witness, -1, number=2)
    witness.restart()
    witness.advance(100)
    witness.receive(S0, Superseded(3, 1, numbered(witness, 2).after(WitnessReplaced(0, 9))))
    witness.advance(0)
    identity = witness.core.identity
    assert identity.incarnation > 9
    assert (witness.reported(Removed), witness.core.votes_count) == ([Removed(3, 9)], 0)
    assert (witness.stored.identity, stored_slots(witness)) == (identity, {})
    assert (witness.sent_ms(Announce)[-1], witness.sent(Announce)[-1]) == (100, Announce(1, identity.incarnation))


def test_processes_that_are_told_of_the_same_incarnation_take_different_ones_above_it() -> None:
    latest = 1_800_000_000_000_000
    outdated = [2**40, 2**40 + 1, 2**40 + 1_000, 2**40 + 500_000]
    taken = set()
    for incarnation in outdated:
        witness = ScriptedWitness()
        witness.restart(incarnation)
        witness.receive(S0, Superseded(2, 1, witness.cell.after(WitnessReplaced(0, latest))))
        taken.add(witness.core.identity.incarnation)
    assert len(taken) == len(outdated)
    assert all(latest < incarnation < latest + 10_000_000 for incarnation in taken)  # within seconds of that clock
