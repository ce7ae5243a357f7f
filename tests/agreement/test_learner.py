"""How a server learns what was decided: from votes, from other servers' logs, and from its storage."""

import sys

import pytest

from agreement.changes import ServerJoined, ServerLeft, WitnessReplaced
from agreement.errors import MalformedMessage
from agreement.identifiers import Ballot, MemberId
from agreement.output import ConfigurationChanged, Removed
from agreement.paxos.context import Role
from agreement.paxos.messages import CatchUp, Decision, Forward, HeartbeatAck, LogPart, Nack, Superseded
from agreement.paxos.records import BaseRecord, put_slot
from tests.agreement.scripted import FIRST, S0, S2, W0, ScriptedServer, batch, ending, entry, follower, leader

SECOND = Ballot(2, S0)
REPLACED = WitnessReplaced(0, 2)
OWN_DEPARTURE = ServerLeft(1, fenced=False)


# --- from votes ----------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("news", ["vote", "decision", "heartbeat", "proposal"])
def test_a_server_delivers_its_vote_when_it_hears_that_the_slot_is_decided(news: str) -> None:
    server = follower()
    server.accept(0, batch(1))
    server.accept(1, batch(2))
    assert not server.delivered
    if news == "vote":
        server.vote(S0, through=0)
    elif news == "decision":
        server.receive(S0, Decision(1, 1, FIRST, 0))
    elif news == "heartbeat":
        server.heartbeat(decided=0)
    else:
        server.accept(2, batch(3), decided=0)
    assert server.delivered == [entry(1)]
    server.advance(300)
    assert not server.sent(CatchUp)


def test_a_vote_from_another_ballot_is_not_delivered_and_the_decided_batch_is_fetched() -> None:
    server = follower(servers=3)
    server.accept(0, batch(1, payload=b"outvoted"))
    server.receive(S2, Decision(1, 1, Ballot(2, S2), 0))
    server.advance(50)
    assert server.sent(CatchUp, S2) == [CatchUp(1, 1, 0)]
    server.learn(batch(1))
    server.advance(600)
    assert (server.delivered, len(server.sent(CatchUp))) == ([entry(1)], 1)
    server.restart()
    assert server.delivered == [entry(1)]


def test_a_decision_in_an_older_ballot_is_fetched() -> None:
    server = follower()
    server.accept(0, batch(1, payload=b"undecided"), SECOND)
    server.receive(S0, Decision(1, 1, FIRST, 0))
    server.advance(50)
    server.learn(batch(1))
    server.advance(600)
    assert (server.delivered, server.sent_ms(CatchUp)) == ([entry(1)], [50])


def test_slots_above_a_change_are_not_delivered() -> None:
    voting, fetching = follower(), follower()
    voting.accept(0, ending(REPLACED))
    voting.accept(1, batch(1))
    voting.vote(S0, through=1)
    fetching.learn(ending(REPLACED), batch(1))
    for server in (voting, fetching):
        assert server.delivered == [REPLACED]
        assert server.reported(ConfigurationChanged) == [ConfigurationChanged(server.cell.after(REPLACED))]
        server.restart()
        assert server.delivered == [REPLACED]


@pytest.mark.parametrize("source", ["votes", "log", "snapshot"])
def test_a_decided_batch_stays_in_memory_only_as_part_of_the_history(source: str) -> None:
    server = follower(history_bytes_max=0)
    raw = batch(1, payload=b"old")
    references = sys.getrefcount(raw)
    server.accept(0, raw)
    if source == "votes":
        server.vote(S0, through=0)
    elif source == "log":
        server.learn(batch(1))
    else:
        server.ask_in_vain(0, SECOND)
        server.offer_snapshot(BaseRecord(server.cell, 1, 1, ((0, 1),)))
    assert sys.getrefcount(raw) == references


# --- asking for the log --------------------------------------------------------------------------------------------


def test_a_lagging_server_first_waits_a_heartbeat_for_the_missing_slots() -> None:
    server = follower()
    server.heartbeat(decided=0)
    server.advance(30)
    server.heartbeat(decided=1)
    server.advance(520)
    assert server.sent_ms(CatchUp) == [50, 300, 550]


def test_nothing_is_asked_if_the_missing_slot_arrives_meanwhile() -> None:
    server = follower()
    server.heartbeat(decided=0)
    server.accept(0, batch(1), decided=0)
    server.advance(300)
    assert not server.sent(CatchUp)


def test_a_later_configuration_is_asked_for_at_once_but_not_with_every_message() -> None:
    server = follower()
    server.heartbeat(decided=0)
    for _ in range(3):
        server.receive(S0, Forward(2, 1, ()))
        server.advance(100)
    assert server.sent_ms(CatchUp) == [0, 250]
    server.learn(ending(REPLACED))
    server.advance(600)
    assert len(server.sent(CatchUp)) == 2


def test_a_server_that_caught_up_by_itself_asks_at_once_the_next_time() -> None:
    server = follower(servers=3)
    server.heartbeat(decided=0)
    server.advance(50)
    server.accept(0, batch(1), decided=0)
    server.advance(300)
    server.clear()
    server.receive(S0, Forward(2, 1, ()))
    server.advance(0)
    assert server.receivers(CatchUp) == [S0]


@pytest.mark.parametrize(("ahead", "other"), [(S0, S2), (S2, S0)])
def test_servers_are_asked_in_rounds_that_begin_with_the_one_that_is_ahead(ahead: MemberId, other: MemberId) -> None:
    server = follower(servers=3)
    server.receive(ahead, Forward(2, 1, ()))
    server.receive(W0, Superseded(2, 1, server.cell.after(REPLACED)))
    server.advance(1_500)
    assert server.receivers(CatchUp) == [ahead, other] * 3 + [ahead]
    server.learn(batch(1))
    server.clear()
    server.advance(50)
    assert (server.receivers(CatchUp), server.sent_ms(CatchUp)) == ([ahead], [50])


def test_news_from_a_server_that_is_not_ahead_does_not_change_whom_to_ask() -> None:
    server = follower(servers=3)
    server.receive(S2, Forward(2, 1, ()))
    server.receive(S0, HeartbeatAck(1, 1, FIRST, 1, 0, -1, -1, 1, -1))
    server.advance(0)
    assert server.receivers(CatchUp) == [S2]


def test_the_next_part_of_the_log_is_requested_at_once_and_only_once() -> None:
    server = follower()
    for _ in range(2):
        server.learn(batch(1), batch(2), is_last=False)
    server.learn(batch(3), first_slot=2)
    assert server.sent(CatchUp, S0) == [CatchUp(1, 1, 2)]


@pytest.mark.parametrize("led_by", [S0, S2])
def test_a_server_outside_the_configuration_polls_the_leader(led_by: MemberId) -> None:
    server = follower(servers=3)
    server.restart(incarnation=2)
    for slot in range(4):
        server.receive(S0, LogPart(1, 1, slot, (batch(slot + 1),), True, led_by))
        server.advance(50)
    assert server.receivers(CatchUp) == [led_by] * 4
    server.advance(100)
    assert server.sent_ms(CatchUp) == [50, 100, 150, 200, 250, 300]


def test_a_new_incarnation_begins_to_poll_by_itself() -> None:
    server = follower()
    server.restart(incarnation=2)
    server.advance(100)
    assert (server.sent_ms(CatchUp), set(server.sent(CatchUp))) == ([50, 100], {CatchUp(1, 2, 0)})


def test_the_only_server_of_a_cell_has_nobody_to_ask() -> None:
    server = ScriptedServer(S0, servers=1)
    server.restart(incarnation=2)
    server.advance(200)
    assert not server.sent(CatchUp)


# --- parts of the log ----------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("number", "first_slot", "delivered"), [(1, 0, []), (1, 1, [3]), (1, 2, [3, 4]), (1, 3, []), (2, 2, [])]
)
def test_only_batches_that_continue_the_log_are_taken(number: int, first_slot: int, delivered: list[int]) -> None:
    server = follower()
    server.learn(batch(1), batch(2))
    server.clear()
    server.receive(S0, LogPart(number, 1, first_slot, (batch(first_slot + 1), batch(first_slot + 2)), True, None))
    assert server.delivered == [entry(one) for one in delivered]
    assert len(server.writes) == len(delivered)


def test_a_part_with_a_malformed_batch_changes_nothing() -> None:
    server = follower()
    with pytest.raises(MalformedMessage):
        server.learn(batch(1), b"\xc1")
    assert server.core.delivered_sequence == 0


def test_a_fetched_batch_is_stored_unless_the_server_has_voted_for_it() -> None:
    server = follower()
    server.accept(0, batch(1))
    server.clear()
    server.learn(batch(1), batch(2))
    server.heartbeat()
    assert (len(server.writes), server.sent(HeartbeatAck)[0].decided_durable) == (1, 1)
    server.restart()
    assert server.delivered == [entry(1), entry(2)]


def test_votes_that_waited_for_a_missing_slot_count_when_it_is_fetched() -> None:
    server = follower()
    server.accept(1, batch(2), first=1)
    server.vote(S0, through=1, first=1)
    server.learn(batch(1))
    assert server.delivered == [entry(1), entry(2)]


@pytest.mark.parametrize(("proposed", "is_leader"), [([b"x"], True), ([b"other"], False), ([], False)])
def test_a_leader_stays_only_if_a_fetched_batch_is_its_own_proposal(proposed: list[bytes], is_leader: bool) -> None:
    server = leader()
    server.advance(400)
    server.propose(*proposed)
    server.learn(batch(1))
    server.advance(599)
    assert server.core.role is (Role.LEADER if is_leader else Role.FOLLOWER)


# --- its own departure ---------------------------------------------------------------------------------------------


def departing(servers: int = 2) -> ScriptedServer:
    """Return S1, which has voted for its own removal and knows that it is decided."""
    server = follower(servers)
    server.accept(0, ending(OWN_DEPARTURE))
    server.accept(1, batch(1))
    server.heartbeat(decided=1)
    return server


def test_a_departing_server_repeats_the_decision_and_delivers_nothing() -> None:
    server = departing()
    server.advance(70)
    server.heartbeat(decided=1)
    server.advance(30)
    assert (server.sent_ms(Decision), set(server.sent(Decision))) == ([0, 50, 100], {Decision(1, 1, FIRST, 0)})
    assert (server.delivered, server.core.is_member) == ([], True)


def test_a_departing_server_asks_for_the_log_of_a_leader_that_knows_the_decision() -> None:
    server = follower()
    server.accept(0, ending(OWN_DEPARTURE))
    server.heartbeat(decided=0)
    server.advance(50)
    assert server.sent(CatchUp, S0) == [CatchUp(1, 1, 0)]


@pytest.mark.parametrize("news", ["superseded", "log"])
def test_a_departing_server_leaves_when_another_server_knows_the_decision(news: str) -> None:
    server = departing()
    if news == "superseded":
        server.receive(S0, Superseded(2, 1, server.cell.after(OWN_DEPARTURE)))
    else:
        server.learn(ending(OWN_DEPARTURE))
    server.advance(200)
    assert (server.delivered, server.reported(Removed)) == ([OWN_DEPARTURE], [Removed(2, 1)])
    assert server.sent_ms(Decision) == [0]


def test_a_departing_server_leaves_when_all_the_others_are_fenced() -> None:
    server = departing(servers=3)
    server.want(ServerLeft(0, fenced=True))
    server.want(ServerLeft(2, fenced=False))
    server.advance(50)
    assert not server.delivered
    server.want(ServerLeft(2, fenced=True))
    server.advance(50)
    assert server.delivered == [OWN_DEPARTURE]


@pytest.mark.parametrize(("waited_ms", "is_cut_off"), [(3_999, False), (4_000, True)])
def test_a_departing_server_that_gets_no_answer_is_cut_off(waited_ms: int, is_cut_off: bool) -> None:
    server = departing()
    server.now_ms += waited_ms
    server.heartbeat()
    assert server.core.is_cut_off is is_cut_off


def test_the_departure_of_another_server_is_delivered_at_once() -> None:
    server = follower()
    server.accept(0, ending(ServerLeft(0, fenced=False)), decided=0)
    assert server.delivered == [ServerLeft(0, fenced=False)]


# --- removal -------------------------------------------------------------------------------------------------------


def test_a_removal_is_reported_once_and_the_server_stays_out_while_it_catches_up() -> None:
    server = follower()
    later = server.cell.after(REPLACED).after(OWN_DEPARTURE).after(ServerJoined(1, 5, b""))
    server.receive(S0, Superseded(4, 1, later))
    assert (server.core.is_removed, server.core.is_member) == (True, False)
    server.learn(ending(REPLACED))
    assert not server.core.is_member
    server.learn(ending(OWN_DEPARTURE))
    assert server.reported(Removed) == [Removed(4, 5)]


def test_a_removed_server_knows_it_after_a_restart() -> None:
    server = follower()
    server.learn(ending(OWN_DEPARTURE))
    server.restart(vouched=(0,))
    assert (server.reported(Removed), server.core.role) == ([Removed(2, 1)], Role.LEARNER)


@pytest.mark.parametrize("incarnation", [None, 2])
def test_a_later_configuration_removes_neither_its_members_nor_a_joining_server(incarnation: int | None) -> None:
    server = follower()
    server.restart(incarnation)
    server.receive(S0, Superseded(2, 1, server.cell.after(REPLACED)))
    server.advance(0)
    assert server.sent_ms(CatchUp) == [0]
    server.learn(ending(REPLACED))
    server.advance(40)
    assert not server.core.is_removed
    assert server.core.is_member is (incarnation is None)


def test_a_member_stops_asking_once_it_has_reached_the_configuration_that_it_was_told_of() -> None:
    server = follower()
    server.receive(S0, Superseded(2, 1, server.cell.after(REPLACED)))
    server.learn(ending(REPLACED))
    server.advance(300)
    assert not server.sent(CatchUp)


def test_a_notice_of_the_current_configuration_does_not_end_a_departure() -> None:
    server = departing()
    server.receive(W0, Superseded(1, 1, server.cell))
    assert not server.delivered


# --- from the storage ----------------------------------------------------------------------------------------------


def test_a_restart_replays_all_configurations_and_restores_the_votes_of_the_last() -> None:
    server = follower()
    server.learn(batch(1), ending(REPLACED))
    server.learn(batch(2))
    server.accept(1, batch(3), SECOND, first=1)
    server.restart()
    assert server.delivered == [entry(1), REPLACED, entry(2)]
    server.heartbeat(FIRST)
    assert server.sent(Nack) == [Nack(2, 1, FIRST, SECOND)]
    server.heartbeat(SECOND, decided=1)
    assert server.delivered[-1] == entry(3)


def test_a_replay_stops_at_a_missing_record() -> None:
    server = follower()
    server.storage.write([put_slot(1, slot, None, slot, batch(slot + 1)) for slot in (0, 2)])
    server.restart()
    assert server.delivered == [entry(1)]
