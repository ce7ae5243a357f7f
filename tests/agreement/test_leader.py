"""What a leader sends and when: heartbeats, proposals, resends, requests to witnesses, and reports of silence."""

import pytest

from agreement.changes import ServerLeft
from agreement.identifiers import Ballot, MemberId
from agreement.output import LeaderChanged, ServerSuspected, WitnessUsed
from agreement.paxos.context import Role
from agreement.paxos.messages import (
    Accept,
    Accepted,
    CatchUp,
    Decision,
    Forward,
    Heartbeat,
    HeartbeatAck,
    Nack,
    VoteReport,
)
from tests.agreement.scripted import FIRST, S0, S1, S2, W0, W1, ScriptedServer, batch, entry, leader


def inherited(count: int) -> list[VoteReport]:
    """Return an earlier leader's proposals for the first slots."""
    return [VoteReport(slot, Ballot(0, S1), batch(slot + 1, origin=S1)) for slot in range(count)]


def reelect(server: ScriptedServer, voter: MemberId = S1) -> None:
    """Let a leader that has a quorum outbid a higher ballot, and win with the promise of `voter`."""
    server.receive(voter, Nack(1, 1, FIRST, Ballot(1, S1)))
    server.promise(voter)
    assert server.core.leader_ballot == Ballot(2, S0)


# --- heartbeats and proposals --------------------------------------------------------------------------------------


def test_an_idle_leader_sends_only_heartbeats_which_are_numbered_in_each_ballot() -> None:
    server = leader()
    server.answering = {S1}
    server.advance(520)
    reelect(server)
    assert server.sent_ms(Heartbeat) == [*range(50, 501, 50), 520]
    assert [heartbeat.beat for heartbeat in server.sent(Heartbeat)] == [*range(2, 12), 1]
    assert not server.sent(Accepted)


def test_a_new_leader_first_proposes_what_the_promises_report_above_its_decided_prefix() -> None:
    server = ScriptedServer(S0)
    server.learn(batch(1, origin=S1))
    server.advance(0)
    server.propose(b"x")
    server.promise(S1, *inherited(2))
    assert server.sent(Accept) == [
        Accept(1, 1, FIRST, 1, 1, 0, batch(2, origin=S1)),
        Accept(1, 1, FIRST, 1, 2, 0, batch(1)),
    ]


def test_waiting_entries_fill_all_free_slots_and_move_up_when_one_is_decided() -> None:
    server = leader(batch_entries_max=1)
    server.receive(S1, Forward(1, 1, tuple(entry(number, S1) for number in range(1, 7))))
    assert [accept.slot for accept in server.sent(Accept)] == [0, 1, 2, 3]
    server.vote(S1, through=0)
    assert [accept.slot for accept in server.sent(Accept)] == [0, 1, 2, 3, 4]


def test_the_acknowledgement_of_a_heartbeat_makes_up_for_a_lost_vote() -> None:
    server = leader()
    server.propose(b"x")
    server.receive(S1, HeartbeatAck(1, 1, FIRST, 1, 0, 0, -1, 1))
    assert server.delivered == [entry(1)]


@pytest.mark.parametrize(("decided", "asked_ms"), [(-1, []), (0, [50])])
def test_a_leader_asks_for_the_log_only_if_a_follower_is_ahead(decided: int, asked_ms: list[int]) -> None:
    server = leader()
    server.receive(S1, HeartbeatAck(1, 1, FIRST, 1, 0, -1, -1, 1, decided))
    server.advance(100)
    assert server.sent_ms(CatchUp, S1) == asked_ms


# --- resends -------------------------------------------------------------------------------------------------------


def test_a_proposal_is_resent_to_those_without_a_vote_once_it_is_a_whole_interval_old() -> None:
    server = leader(servers=3, has_witnesses=False)
    server.propose(b"x")
    server.vote(S1, through=0)
    server.advance(300)
    server.propose(b"x")
    server.clear()
    server.advance(450)
    assert (server.sent_ms(Accept, S1), server.sent_ms(Accept, S2)) == ([450], [200, 450, 450])
    assert [accept.slot for accept in server.sent(Accept, S2)] == [0, 0, 1]


def test_the_leader_repeats_its_own_vote_whenever_it_resends() -> None:
    server = leader(has_witnesses=False)
    server.propose(b"x")
    server.advance(750)
    assert server.sent_ms(Accepted) == server.sent_ms(Accept) == [0, 500, 750]


def test_a_new_ballot_restarts_the_resend_interval() -> None:
    server = leader(has_witnesses=False)
    server.propose(b"x")
    server.advance(300)
    server.clear()
    reelect(server)
    server.advance(500)
    assert server.sent_ms(Accept) == [0, 500]


@pytest.mark.parametrize(
    ("slots", "resent_ms"), [(4, [500, 750, 1_000, 1_250, 1_500, 1_750, 2_000]), (5, [1_250, 2_000])]
)
def test_a_long_backlog_is_resent_only_after_an_election_timeout_without_votes(
    slots: int, resent_ms: list[int]
) -> None:
    server = ScriptedServer(S0, has_witnesses=False, election_ms=750).lead(*inherited(slots))
    server.advance(2_000)
    assert sorted(set(server.sent_ms(Accept))) == resent_ms


def test_a_long_backlog_is_not_resent_to_a_server_whose_votes_keep_arriving() -> None:
    server = ScriptedServer(S0, servers=3, has_witnesses=False).lead(*inherited(12))
    for through in range(4):
        server.advance(500)
        server.vote(S1, through)
    assert not server.sent(Accept, S1)
    assert server.sent(Accept, S2)


def test_a_new_ballot_gives_a_long_backlog_time_again() -> None:
    server = ScriptedServer(S0, has_witnesses=False, election_ms=750).lead(*inherited(5))
    server.answering = {S1}
    server.advance(1_000)
    reelect(server)
    server.clear()
    server.advance(1_250)
    assert set(server.sent_ms(Accept)) == {1_250}


# --- witnesses -----------------------------------------------------------------------------------------------------


def test_witnesses_get_the_undecided_proposals_once_a_server_is_silent() -> None:
    server = leader(servers=3, resend_ms=1_000)
    server.answering = {S1}
    server.propose(b"x")
    server.propose(b"x")
    server.vote(S1, through=0)
    server.vote(S2, through=0)
    server.advance(600)
    server.propose(b"x")
    assert server.reported(WitnessUsed) == [WitnessUsed((S2,))]
    for witness in (W0, W1):
        assert server.sent_ms(Accept, witness) == [500, 600]
        assert server.sent(Accept, witness) == [
            Accept(1, 1, FIRST, 1, slot, 0, batch(slot + 1), server.cell, -1) for slot in (1, 2)
        ]


def test_a_proposal_is_resent_to_a_witness_with_the_configuration() -> None:
    server = leader()
    server.advance(500)
    server.propose(b"x")
    server.advance(500)
    assert server.sent_ms(Accept, W0) == [500, 1_000]
    assert [accept.members for accept in server.sent(Accept, W0)] == [server.cell] * 2


def test_witnesses_are_no_longer_asked_once_the_server_answers_again() -> None:
    server = leader()
    server.advance(500)
    server.answering = {S1}
    server.advance(100)
    server.propose(b"x")
    assert server.receivers(Accept) == [S1]


def test_a_cell_without_witnesses_reports_no_use_of_them() -> None:
    server = leader(has_witnesses=False)
    server.advance(600)
    assert not server.reported(WitnessUsed)


def test_a_witness_that_missed_a_decided_slot_is_asked_for_the_later_slots_only() -> None:
    server = leader(servers=3)
    server.advance(500)
    server.propose(b"x")
    server.vote(S1, through=0)
    server.vote(W0, through=0)
    server.propose(b"x")
    assert (server.sent(Accept, W0)[-1].first, server.sent(Accept, W1)[-1].first) == (0, 1)


def test_a_witness_that_is_used_again_is_asked_from_the_first_undecided_slot() -> None:
    server = leader()
    server.propose(b"x")
    server.vote(W0, through=0)
    server.advance(500)
    server.propose(b"x")
    assert [accept.first for accept in server.sent(Accept, W0)] == [1]


def test_a_new_ballot_begins_without_witnesses() -> None:
    server = leader()
    server.advance(500)
    reelect(server, W0)
    server.propose(b"x")
    assert server.receivers(Accept) == [S1]


def test_a_decision_is_announced_once_and_only_if_the_followers_cannot_count_the_votes() -> None:
    server = leader()
    server.propose(b"x")
    server.vote(S1, through=0)
    assert not server.sent(Decision)
    server.propose(b"x")
    server.advance(500)
    server.clear()
    server.vote(W0, through=1, first=1)
    server.advance(100)
    assert server.sent(Decision) == [Decision(1, 1, FIRST, 1)]


def test_a_leader_does_not_announce_what_was_decided_before_its_ballot() -> None:
    server = ScriptedServer(S0)
    server.learn(batch(1, origin=S1))
    server.lead().advance(600)
    assert not server.sent(Decision)


def test_a_decision_is_announced_while_a_server_is_fenced() -> None:
    server = leader(servers=3, has_witnesses=False)
    server.propose(b"x")
    server.vote(S1, through=0)
    server.want(ServerLeft(2, fenced=True))
    assert server.sent(Decision, S1) == [Decision(1, 1, FIRST, 0)]


def test_a_former_leader_announces_no_decision_while_it_campaigns() -> None:
    server = leader()
    server.advance(500)
    server.receive(S1, Nack(1, 1, FIRST, Ballot(1, S1)))
    server.learn(batch(1, origin=S1))
    assert not server.sent(Decision)


# --- silence -------------------------------------------------------------------------------------------------------


def test_each_silent_server_is_suspected_after_each_crash_timeout() -> None:
    server = leader(servers=3, has_witnesses=False)
    server.advance(100)
    server.vote(S2, through=-1)
    server.advance(3_900)
    assert server.reported_ms(ServerSuspected) == [2_000, 2_100, 4_000]
    assert server.reported(ServerSuspected) == [
        ServerSuspected(1, 2_000),
        ServerSuspected(2, 2_000),
        ServerSuspected(1, 4_000),
    ]


def test_an_answer_in_another_ballot_does_not_end_the_silence() -> None:
    server = leader(has_witnesses=False)
    reelect(server)
    server.advance(1_000)
    server.receive(S1, HeartbeatAck(1, 1, FIRST, 1, 0, -1, -1, 1))
    server.vote(S1, through=-1, ballot=FIRST)
    server.advance(1_000)
    assert server.reported_ms(ServerSuspected) == [2_000]


@pytest.mark.parametrize(("campaign_ms", "suspected_ms"), [(550, 2_000), (600, 3_600)])
def test_silence_carries_over_to_the_next_ballot_only_after_a_short_campaign(
    campaign_ms: int, suspected_ms: int
) -> None:
    server = leader(declares_crashes=False)
    server.advance(1_000)
    server.vote(W0, through=-1)
    server.receive(W0, Nack(1, 1, FIRST, Ballot(1, S1)))
    server.now_ms += campaign_ms
    server.promise(W0)
    server.advance(2_000)
    assert server.reported_ms(ServerSuspected)[0] == suspected_ms


def test_a_pause_of_the_leader_does_not_count_as_silence_of_the_others() -> None:
    server = leader(has_witnesses=False)
    server.wake_after(5_000)
    server.advance(2_000)
    assert server.reported_ms(ServerSuspected) == [7_000]


# --- its own storage -----------------------------------------------------------------------------------------------


def test_a_leader_steps_down_when_a_write_has_hung_for_the_crash_timeout_and_then_waits() -> None:
    server = leader(election_ms=2_400)
    server.answering = {S1}
    server.advance(500)
    server.is_disk_hung = True
    server.propose(b"x")
    server.advance(2_100)
    (stepped_down_ms,) = server.reported_ms(LeaderChanged)
    assert stepped_down_ms == 2_550  # the first heartbeat after the write starts the count
    server.advance(2_349)
    assert server.core.role is Role.FOLLOWER


def test_a_pause_of_the_leader_does_not_count_against_its_storage() -> None:
    server = leader()
    server.is_disk_hung = True
    server.propose(b"x")
    server.advance(50)
    server.wake_after(5_000)
    assert server.core.is_leader


def test_a_slow_write_of_an_earlier_ballot_does_not_count_against_the_next() -> None:
    server = leader(declares_crashes=False)
    server.answering = {S1}
    server.is_disk_hung = True
    server.propose(b"x")
    server.advance(2_000)
    server.receive(S1, Nack(1, 1, FIRST, Ballot(1, S1)))
    server.sync()
    server.promise(S1)
    server.advance(1_000)
    assert server.core.is_leader
