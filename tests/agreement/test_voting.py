"""A server as an acceptor: its answers to candidates and leaders, and which messages it takes into account."""

import pytest

from agreement.changes import ServerLeft, WitnessReplaced
from agreement.identifiers import Ballot, MemberId
from agreement.output import LimitReached
from agreement.paxos.messages import (
    Accept,
    Accepted,
    Forward,
    HeartbeatAck,
    LogPart,
    Nack,
    Prepare,
    Promise,
    Superseded,
    VoteReport,
)
from agreement.paxos.voting import promise_parts
from tests.agreement.scripted import FIRST, S0, S1, S2, ScriptedServer, batch, ending, entry, follower

SECOND = Ballot(2, S0)


@pytest.mark.parametrize(
    ("sizes", "pieces"),
    [
        ([], [[]]),
        ([5, 5, 5, 5, 1], [[0, 1], [2, 3], [4]]),
        ([11, 1, 11, 11], [[0], [1], [2], [3]]),
        ([4, 4, 4, 4, 4], [[0, 1], [2, 3], [4]]),
    ],
)
def test_a_promise_is_split_into_full_parts_and_a_large_batch_gets_its_own(
    sizes: list[int], pieces: list[list[int]]
) -> None:
    votes = [VoteReport(slot, FIRST, bytes(size)) for slot, size in enumerate(sizes)]
    parts = promise_parts(1, 1, Prepare(1, 1, SECOND, 0, follower().cell), -1, votes, bytes_max=10)
    assert [[vote.slot for vote in part.votes] for part in parts] == pieces
    assert [(part.part, part.parts) for part in parts] == [(index, len(pieces)) for index in range(len(pieces))]


@pytest.mark.parametrize(("first_slot", "slots"), [(0, [1, 2]), (2, [2])])
def test_a_promise_reports_the_undecided_votes_that_the_candidate_asks_for(first_slot: int, slots: list[int]) -> None:
    server = follower()
    for slot in range(3):
        server.accept(slot, batch(slot + 1))
    server.vote(S0, through=0)
    server.prepare(SECOND, first_slot)
    votes = tuple(VoteReport(slot, FIRST, batch(slot + 1)) for slot in slots)
    assert server.sent(Promise, S0) == [Promise(1, 1, SECOND, 0, 0, 1, votes)]


def test_a_promise_is_sent_once_it_is_durable_and_refuses_lower_ballots_after_a_restart() -> None:
    server = follower()
    server.is_disk_hung = True
    server.prepare(SECOND)
    assert not server.sent(Promise)
    server.sync()
    assert server.sent(Promise)
    server.restart()
    server.prepare(FIRST)
    server.accept(0, batch(1))
    server.heartbeat()
    assert server.sent(Nack, S0) == [Nack(1, 1, FIRST, SECOND)] * 3


def test_a_repeated_prepare_is_answered_without_a_write() -> None:
    server = follower()
    server.prepare(SECOND)
    server.clear()
    server.prepare(SECOND)
    assert (len(server.sent(Promise)), server.writes) == (1, [])


def test_a_candidate_keeps_its_time_while_a_large_promise_is_on_its_way() -> None:
    server = ScriptedServer(S1)
    server.accept(0, batch(1, payload=bytes(100_000)))
    server.prepare(SECOND)
    server.advance(100)
    server.prepare(SECOND)
    server.advance(600)
    assert (server.sent_ms(Promise), server.campaigns_ms()) == ([0], [700])


def test_a_vote_goes_to_every_other_server_once() -> None:
    server = follower(servers=3)
    server.accept(0, batch(1))
    server.advance(100)
    server.heartbeat()
    assert server.receivers(Accepted) == [S0, S2]
    assert set(server.sent(Accepted)) == {Accepted(1, 1, FIRST, 0, 0)}


@pytest.mark.parametrize("is_decided", [False, True])
def test_a_repeated_proposal_is_answered_without_a_write(is_decided: bool) -> None:
    server = follower()
    server.accept(0, batch(1))
    if is_decided:
        server.vote(S0, through=0)
    server.clear()
    server.accept(0, batch(1))
    assert (server.sent(Accepted), server.writes, server.sent(LogPart)) == ([Accepted(1, 1, FIRST, 0, 0)], [], [])


def test_a_vote_from_before_a_restart_is_reported_and_counted_when_the_proposal_is_repeated() -> None:
    server = follower()
    server.accept(0, batch(1))
    server.restart()
    server.vote(S0, through=0, ballot=FIRST)
    server.accept(0, batch(1))
    assert (server.sent(Accepted), server.delivered) == ([Accepted(1, 1, FIRST, 0, 0)], [entry(1)])


def test_a_proposal_in_a_higher_ballot_replaces_the_vote() -> None:
    server = follower()
    server.accept(0, batch(1, payload=b"old"))
    server.accept(0, batch(1), SECOND)
    server.vote(S0, through=0)
    assert server.delivered == [entry(1)]


@pytest.mark.parametrize("ballot", [FIRST, SECOND])
def test_a_leader_that_proposes_for_a_slot_that_was_decided_without_it_gets_the_log(ballot: Ballot) -> None:
    server = follower()
    server.learn(batch(1))
    server.accept(1, batch(2), decided=0, first=1)
    server.accept(0, batch(1, payload=b"other"), ballot)
    assert server.sent(LogPart, S0) == [LogPart(1, 1, 0, (batch(1),), True, S0)]


def test_a_server_votes_only_a_limited_distance_ahead_and_reports_that_once_per_position() -> None:
    server = follower(votes_ahead_max=2)
    server.accept(1, batch(2))
    assert server.core.accepted_sequence == 1
    server.accept(2, batch(3))
    server.accept(3, batch(4), SECOND)
    assert (server.core.accepted_sequence, server.core.leader_ballot) == (1, SECOND)
    assert server.reported(LimitReached) == [LimitReached("votes_ahead_max", "slot 2, decided -1")]
    server.learn(batch(1))
    server.accept(3, batch(4), SECOND)
    assert len(server.reported(LimitReached)) == 2


def test_the_accepted_sequence_counts_the_delivered_entries_and_those_voted_for() -> None:
    server = follower()
    server.learn(batch(1, 2))
    assert server.core.accepted_sequence == 2
    server.accept(1, batch(3, 4, 5))
    assert (server.core.delivered_sequence, server.core.accepted_sequence) == (2, 5)


def test_a_heartbeat_is_acknowledged_with_the_votes_in_its_ballot_and_the_durable_prefix() -> None:
    server = follower()
    server.heartbeat()
    server.accept(0, batch(1))
    server.accept(1, batch(2), decided=0)
    server.heartbeat()
    server.accept(2, batch(3), decided=0)
    server.heartbeat()
    server.heartbeat(SECOND)
    assert server.sent(HeartbeatAck) == [
        HeartbeatAck(1, 1, FIRST, 1, 0, -1, -1, 1, -1),
        HeartbeatAck(1, 1, FIRST, 1, 0, 1, -1, 1, 0),
        HeartbeatAck(1, 1, FIRST, 1, 0, 2, 0, 1, 0),
        HeartbeatAck(1, 1, SECOND, 1, 1, 0, 0, 1, 0),
    ]


def test_a_new_configuration_has_no_durable_prefix_and_no_votes() -> None:
    server = follower()
    server.accept(0, batch(1), SECOND)
    server.vote(S0, through=1)
    server.learn(ending(WitnessReplaced(0, 2)), first_slot=1)
    server.heartbeat()
    assert server.sent(HeartbeatAck) == [HeartbeatAck(2, 1, FIRST, 1, 0, -1, -1, 2, -1)]
    server.accept(0, batch(2))
    server.vote(S0, through=0)
    assert server.delivered[-1] == entry(2)


# --- configurations and incarnations -------------------------------------------------------------------------------


@pytest.mark.parametrize(("sender", "incarnation"), [(S0, 2), (S2, 1)])
def test_a_proposal_from_outside_the_configuration_is_ignored(sender: MemberId, incarnation: int) -> None:
    server = follower()
    server.receive(sender, Accept(1, incarnation, Ballot(2, sender), 0, 0, -1, batch(1)))
    assert (server.writes, server.core.leader_ballot) == ([], FIRST)


def test_a_server_without_state_does_not_vote_in_place_of_its_former_incarnation() -> None:
    server = follower()
    server.restart(incarnation=2)
    server.prepare(FIRST)
    server.accept(0, batch(1))
    assert (server.sent(Promise), server.sent(Accepted)) == ([], [])


def test_a_follower_ignores_forwarded_entries() -> None:
    server = follower()
    server.receive(S0, Forward(1, 1, (entry(1),)))
    assert not server.sent(Accept)


def test_the_end_of_a_configuration_is_announced_only_once_it_is_durable() -> None:
    server = follower()
    server.is_disk_hung = True
    server.learn(ending(WitnessReplaced(0, 2)))
    server.receive(S0, Forward(1, 1, ()))
    assert not server.sent(Superseded)
    server.sync()
    server.accept(0, batch(1))
    server.receive(S0, Forward(1, 1, ()))  # later writes do not delay the answer
    assert server.sent(Superseded, S0) == [Superseded(2, 1, server.core.configuration)] * 2


def test_a_prepare_for_a_later_configuration_is_answered_once_the_log_reaches_it() -> None:
    server = follower(servers=3)
    changes = [ServerLeft(2, fenced=True), WitnessReplaced(0, 2), WitnessReplaced(0, 3)]
    server.receive(S0, Prepare(3, 1, FIRST, 0, server.cell.after(changes[0]).after(changes[1])))
    server.receive(S0, Forward(3, 1, ()))
    answers = []
    for change in changes:
        server.learn(ending(change))
        answers.append(len(server.sent(Promise)))
    assert answers == [0, 1, 1]
    assert not server.sent(Superseded)
