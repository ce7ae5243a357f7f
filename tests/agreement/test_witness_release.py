"""When the leader lets a witness discard its records: only once no server could need them after a restart."""

from typing import Any

import pytest

from agreement.changes import ServerLeft, WitnessReplaced
from agreement.identifiers import Ballot, MemberId
from agreement.paxos.messages import Accept, Nack, Release, Released
from agreement.paxos.records import BaseRecord
from tests.agreement.scripted import FIRST, S0, S1, S2, W0, W1, ScriptedServer, ending, follower, leader


def leader_of_the_second_configuration(**settings: Any) -> ScriptedServer:
    """Return S0, after S2 has left. S1 answers, and would restart in the new configuration."""
    server = ScriptedServer(S0, servers=3, **settings)
    server.learn(ending(ServerLeft(2, fenced=True)))
    server.answering, server.peers_durable = {S1}, (2, -1)
    return server.lead()


def leader_that_used_the_witness(slots: int) -> ScriptedServer:
    """Return S0, which has decided `slots` slots with the witness. S1 is back, but has none of them yet."""
    server = leader()
    server.advance(500)
    for slot in range(slots):
        server.propose(b"x")
        server.vote(W0, through=slot)
    server.answering = {S1}
    server.advance(100)
    server.clear()
    return server


def test_nothing_is_released_if_no_witness_was_ever_needed() -> None:
    server = leader()
    server.answering, server.peers_durable = {S1}, (1, 0)
    server.propose(b"x")
    server.vote(S1, through=0)
    server.propose(b"x")
    server.advance(300)
    assert not server.sent(Release)


def test_every_witness_of_the_cell_is_told_of_a_new_configuration_until_it_confirms() -> None:
    server = leader_of_the_second_configuration()
    server.advance(50)
    assert server.sent(Release, W1) == [Release(2, 1, server.core.configuration, -1)]
    server.receive(W0, Released(2, 1, -1))
    server.advance(1_750)
    assert (server.sent_ms(Release, W0), server.sent_ms(Release, W1)) == ([50], [50, 300, 800, 1_800])


def test_a_new_configuration_releases_no_slot_that_only_the_other_servers_have() -> None:
    server = ScriptedServer(S0)
    server.learn(ending(WitnessReplaced(0, 2)))
    server.answering, server.peers_durable = {S1}, (2, 0)
    server.lead().advance(50)
    assert [release.through for release in server.sent(Release)] == [-1]


def test_a_silent_witness_is_still_told_once_a_minute() -> None:
    server = leader_of_the_second_configuration(
        heartbeat_ms=10_000, election_ms=20_000, crash_timeout_ms=30_000, resend_ms=40_000
    )
    server.advance(170_000)
    assert server.sent_ms(Release, W0) == [10_000, 50_000, 110_000, 170_000]


@pytest.mark.parametrize(("sender", "number"), [(W0, 1), (S1, 2)])
def test_a_confirmation_counts_only_from_the_witness_and_for_this_configuration(sender: MemberId, number: int) -> None:
    server = leader_of_the_second_configuration()
    server.receive(sender, Released(number, 1, -1))
    server.advance(50)
    assert server.sent(Release, W0)


def test_a_server_that_has_never_led_ignores_a_confirmation() -> None:
    server = follower()
    server.receive(W0, Released(1, 1, 0))
    server.advance(300)
    assert not server.sent(Release)


@pytest.mark.parametrize("answering", [{S1}, {S1, S2}])
def test_a_configuration_is_not_released_while_a_server_might_restart_in_it(answering: set[MemberId]) -> None:
    server = ScriptedServer(S0, servers=3)
    server.learn(ending(WitnessReplaced(0, 2)))
    server.answering, server.peers_durable = answering, (1 if S2 in answering else 2, -1)
    server.lead().advance(300)
    assert not server.sent(Release)


def test_a_configuration_is_not_released_while_the_leader_itself_would_restart_in_it() -> None:
    server = ScriptedServer(S1)
    server.ask_in_vain(decided=4)
    server.offer_snapshot(BaseRecord(server.cell.after(WitnessReplaced(0, 2)), 0, 5, ()))
    server.answering, server.peers_durable = {S0}, (2, -1)
    server.lead().advance(300)
    assert not server.sent(Release)
    server.compact(5)
    server.advance(50)
    assert server.receivers(Release) == [W0]


@pytest.mark.parametrize("slots", [1, 2])
def test_slots_are_released_once_every_server_has_stored_all_that_the_witness_voted_for(slots: int) -> None:
    server = leader_that_used_the_witness(slots)
    server.propose(b"x")  # the record of this vote marks the earlier slots as decided
    server.peers_durable = (1, slots - 2)
    server.advance(150)
    assert not server.sent(Release)
    server.peers_durable = (1, slots - 1)
    server.advance(100)
    assert server.sent(Release) == [Release(1, 1, server.cell, slots - 1)]
    server.receive(W0, Released(1, 1, slots - 1))
    server.receive(W0, Released(1, 1, -1))
    server.advance(600)
    assert len(server.sent(Release)) == 1


def test_slots_are_not_released_before_the_leader_has_durably_marked_them_as_decided() -> None:
    server = leader_that_used_the_witness(1)
    server.peers_durable = (1, 0)
    server.advance(150)
    server.is_disk_hung = True
    server.propose(b"x")
    server.advance(150)
    server.sync()
    assert not server.sent(Release)
    server.advance(50)
    assert server.receivers(Release) == [W0]


def test_a_release_is_repeated_promptly_after_the_witness_has_confirmed_an_earlier_one() -> None:
    server = leader_that_used_the_witness(2)
    server.propose(b"x")
    server.peers_durable = (1, 1)
    server.advance(900)
    server.clear()
    server.receive(W0, Released(1, 1, 0))
    server.advance(300)
    assert server.sent_ms(Release) == [50, 300]


def test_a_witness_that_has_confirmed_its_slots_is_not_told_again_with_another_one() -> None:
    server = leader(servers=3)
    server.answering = {S1}
    server.advance(500)
    server.propose(b"x")
    server.vote(S1, through=0)
    server.vote(W0, through=0)
    server.answering, server.peers_durable = {S1, S2}, (1, 0)
    server.advance(100)
    server.propose(b"x")
    server.advance(100)
    server.receive(W0, Released(1, 1, 0))
    server.advance(300)
    assert server.receivers(Release) == [W0, W1, W1]


def test_a_proposal_to_a_witness_releases_only_what_the_servers_have_reported_in_this_ballot() -> None:
    server = leader_that_used_the_witness(1)
    server.propose(b"x")
    server.peers_durable = (1, 0)
    server.advance(100)
    server.answering = set()
    server.advance(500)
    assert server.sent(Accept, W0)[-1].released == 0
    server.receive(W0, Nack(1, 1, FIRST, Ballot(1, S1)))
    server.promise(W0)
    server.advance(200)
    server.propose(b"x")
    assert server.sent(Accept, W0)[-1].released == -1
