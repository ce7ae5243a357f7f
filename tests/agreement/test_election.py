"""When a server campaigns, whom it asks, and when it gives way to another server."""

import pytest

from agreement.changes import ServerLeft, WitnessReplaced
from agreement.identifiers import Ballot, MemberId
from agreement.output import LeaderChanged, ServerSuspected
from agreement.paxos.context import Role
from agreement.paxos.messages import Accept, CatchUp, Forward, Heartbeat, Nack, Prepare, Promise, Superseded
from tests.agreement.scripted import FIRST, S0, S1, S2, W0, W1, ScriptedServer, batch, ending, leader

NEVER_MS = 60_000
"""An election timeout that does not expire during a test."""


def candidate(servers: int = 2, has_witnesses: bool = True, election_ms: int = NEVER_MS) -> ScriptedServer:
    """Return S0, which has just begun its first campaign."""
    server = ScriptedServer(S0, servers, has_witnesses, election_ms=election_ms)
    server.advance(0)
    return server


# --- timeouts ------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(("own", "at_ms"), [(S0, 0), (S1, 600)])
def test_only_the_first_server_campaigns_without_waiting(own: MemberId, at_ms: int) -> None:
    server = ScriptedServer(own)
    server.advance(at_ms)
    assert server.campaigns_ms() == [at_ms]
    assert server.sent(Prepare) == [Prepare(1, 1, Ballot(1, own), 0, server.cell)]
    assert server.core.role is Role.CANDIDATE


def test_a_candidate_asks_only_for_the_votes_above_its_decided_prefix() -> None:
    server = ScriptedServer(S0)
    server.learn(batch(1), batch(2))
    server.advance(0)
    assert [prepare.first_slot for prepare in server.sent(Prepare)] == [2]


def test_no_member_sees_a_ballot_before_it_is_durable() -> None:
    server = ScriptedServer(S0)
    server.is_disk_hung = True
    server.advance(0)
    assert not server.sent(Prepare)
    server.sync()
    assert server.receivers(Prepare) == [S1]


def test_each_failed_campaign_waits_half_as_long_again_up_to_the_ceiling() -> None:
    server = candidate(election_ms=600)
    server.advance(7_000)
    assert server.campaigns_ms() == [0, 600, 1_500, 2_850, 4_850, 6_850]
    assert sorted({prepare.ballot.round for prepare in server.sent(Prepare)}) == [1, 2, 3, 4, 5, 6]


@pytest.mark.parametrize("outcome", ["follows", "leads", "enters a configuration"])
def test_the_timeout_is_short_again_once_the_campaigns_have_ended(outcome: str) -> None:
    server = candidate(election_ms=600)
    server.advance(1_600)
    if outcome == "follows":
        server.heartbeat(Ballot(9, S1))
    elif outcome == "leads":
        server.promise(S1)
        server.learn(batch(1))
    else:
        server.learn(ending(WitnessReplaced(0, 2)))
    assert server.core.role is Role.FOLLOWER
    server.clear()
    server.advance(600)
    assert server.campaigns_ms() == [600]


@pytest.mark.parametrize("sign", ["heartbeat", "proposal", "candidate"])
def test_a_leader_or_a_candidate_with_a_promise_restarts_the_timeout(sign: str) -> None:
    server = ScriptedServer(S1)
    server.advance(400)
    if sign == "heartbeat":
        server.heartbeat()
    elif sign == "proposal":
        server.accept(0, batch(1))
    else:
        server.prepare(FIRST)
    server.advance(600)
    assert server.campaigns_ms() == [1_000]


def test_refused_messages_do_not_restart_the_timeout() -> None:
    server = ScriptedServer(S1)
    server.prepare(Ballot(5, S0))
    server.advance(400)
    server.prepare(FIRST)
    server.heartbeat(FIRST)
    server.accept(0, batch(1), FIRST)
    assert server.core.leader is None
    server.advance(200)
    assert server.campaigns_ms() == [600]
    assert server.sent(Prepare)[0].ballot == Ballot(6, S1)


@pytest.mark.parametrize(("late_ms", "at_ms"), [(300, 900), (301, 1_501)])
def test_a_timer_that_is_late_by_more_than_half_a_timeout_counts_as_a_pause(late_ms: int, at_ms: int) -> None:
    server = ScriptedServer(S1)
    server.wake_after(600 + late_ms)
    server.advance(at_ms - 600 - late_ms)
    assert server.campaigns_ms() == [at_ms]


@pytest.mark.parametrize(("parts", "at_ms"), [(1, 600), (2, 1_000)])
def test_a_promise_that_is_still_arriving_extends_the_campaign(parts: int, at_ms: int) -> None:
    server = candidate(servers=3, election_ms=600)
    server.advance(400)
    server.receive(S1, Promise(1, 1, FIRST, -1, 0, parts, ()))
    server.advance(600)
    assert server.campaigns_ms() == [0, at_ms]


# --- whom a candidate asks -----------------------------------------------------------------------------------------


def test_a_candidate_asks_again_only_the_servers_that_have_not_promised() -> None:
    server = candidate(servers=3)
    server.promise(S1)
    server.advance(750)
    assert (server.sent_ms(Prepare, S1), server.sent_ms(Prepare, S2)) == ([0], [0, 250, 500, 750])


def test_witnesses_replace_a_server_that_never_started_only_after_the_grace_period() -> None:
    server = candidate()
    server.advance(1_250)
    assert server.sent_ms(Prepare, W0) == [1_000, 1_250]


def test_witnesses_replace_a_server_that_sends_other_messages_but_no_promise() -> None:
    server = candidate()
    for _ in range(5):
        server.receive(S1, Forward(1, 1, ()))
        server.advance(100)
    assert server.sent_ms(Prepare, W0) == [500]


def test_witnesses_replace_a_leader_that_has_timed_out_without_a_further_timeout() -> None:
    server = ScriptedServer(S1)
    server.heartbeat()
    server.advance(850)
    assert server.sent_ms(Prepare, W0) == [850]


def test_witnesses_replace_a_server_that_was_declared_lost_without_a_timeout() -> None:
    server = ScriptedServer(S0)
    server.restart(vouched=(1,))
    server.advance(250)
    assert server.sent_ms(Prepare, W0) == [250]


# --- winning -------------------------------------------------------------------------------------------------------


def test_a_candidate_leads_with_the_promise_that_completes_a_quorum() -> None:
    server = candidate(servers=3)
    server.promise(S1)
    assert not server.reported(LeaderChanged)
    server.promise(W1)
    assert (server.core.role, server.core.leader, server.core.leader_ballot) == (Role.LEADER, S0, FIRST)
    server.promise(S2)
    assert server.reported(LeaderChanged) == [LeaderChanged(1, S0)]


def test_a_promise_for_an_earlier_ballot_does_not_count() -> None:
    server = candidate(election_ms=600)
    server.advance(600)
    server.receive(S1, Promise(1, 1, FIRST, -1, 0, 1, ()))
    assert server.core.role is Role.CANDIDATE


def test_a_candidate_fetches_at_once_what_a_promise_reports_as_decided_and_then_leads() -> None:
    server = candidate()
    server.promise(S1, decided=0)
    server.advance(0)
    assert server.sent(CatchUp, S1) == [CatchUp(1, 1, 0)]
    assert not server.core.is_leader
    server.learn(batch(1))
    assert server.core.is_leader
    server.advance(500)
    assert len(server.sent(CatchUp)) == 1


@pytest.mark.parametrize(("own", "lost", "election_ms", "at_ms"), [(S0, 1, NEVER_MS, 2_000), (S1, 0, 3_000, 3_500)])
def test_a_lone_survivor_leads_only_after_the_witnesses_have_had_time_to_answer(
    own: MemberId, lost: int, election_ms: int, at_ms: int
) -> None:
    server = ScriptedServer(own, election_ms=election_ms)
    server.restart(vouched=(lost,))
    server.advance(at_ms)
    assert server.reported_ms(LeaderChanged)[0] == at_ms
    assert server.delivered == [ServerLeft(lost, fenced=True)]


def test_the_survivors_lead_without_a_majority_only_if_all_of_them_have_promised() -> None:
    server = ScriptedServer(S0, servers=3, election_ms=NEVER_MS)
    server.restart(vouched=(2,))
    server.advance(2_500)
    server.promise(S1)
    assert not server.core.is_leader
    server.advance(250)
    assert server.core.is_leader


def test_a_long_campaign_excludes_no_witness_unless_a_server_was_declared_lost() -> None:
    server = candidate()
    server.promise(S1, decided=0)
    server.advance(2_250)
    server.learn(batch(1, origin=S1))
    server.propose(b"x")
    server.vote(W0, through=1, first=1)
    assert server.core.delivered_sequence == 2


# --- giving way ----------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(("silent_ms", "is_promised"), [(599, False), (600, True)])
def test_a_follower_refuses_other_candidates_until_its_leader_has_timed_out(silent_ms: int, is_promised: bool) -> None:
    server = ScriptedServer(S1, servers=3)
    server.heartbeat()
    server.now_ms += silent_ms
    server.prepare(Ballot(2, S2))
    assert (bool(server.sent(Promise)), bool(server.sent(Nack))) == (is_promised, not is_promised)


def test_a_follower_promises_a_higher_ballot_to_its_own_leader() -> None:
    server = ScriptedServer(S1)
    server.heartbeat()
    server.prepare(Ballot(2, S0))
    assert server.receivers(Promise) == [S0]


@pytest.mark.parametrize(("silent_ms", "role", "led_by"), [(599, Role.LEADER, S0), (600, Role.FOLLOWER, None)])
def test_a_leader_gives_way_to_a_candidate_only_once_it_has_lost_its_quorum(
    silent_ms: int, role: Role, led_by: MemberId | None
) -> None:
    server = leader()
    server.advance(silent_ms)
    server.prepare(Ballot(2, S1))
    assert (server.core.role, server.core.leader) == (role, led_by)


def test_a_candidate_that_gives_way_ignores_late_promises() -> None:
    server = candidate()
    server.prepare(Ballot(2, S1))
    server.promise(W0)
    assert server.core.role is Role.FOLLOWER


def test_a_change_of_leader_is_reported_once_and_a_new_ballot_of_the_same_leader_is_not() -> None:
    server = ScriptedServer(S1, servers=3)
    for ballot in (FIRST, FIRST, Ballot(2, S0), Ballot(3, S2)):
        server.heartbeat(ballot)
        assert server.core.leader_ballot == ballot
    assert server.reported(LeaderChanged) == [LeaderChanged(1, S0), LeaderChanged(1, S2)]


@pytest.mark.parametrize("promised", [Ballot(0, S0), FIRST])
def test_a_refusal_without_a_higher_ballot_stops_a_candidate_but_not_a_leader(promised: Ballot) -> None:
    for server, role in ((candidate(), Role.FOLLOWER), (leader(), Role.LEADER)):
        server.receive(S1, Nack(1, 1, FIRST, promised))
        assert server.core.role is role


def test_a_refusal_of_an_earlier_ballot_is_ignored() -> None:
    server = candidate(election_ms=600)
    server.advance(600)
    server.receive(S1, Nack(1, 1, FIRST, Ballot(7, S1)))
    assert server.core.role is Role.CANDIDATE


def test_a_leader_with_a_quorum_outbids_a_higher_ballot_at_once_and_proposes_nothing_meanwhile() -> None:
    server = leader()
    server.receive(S1, Nack(1, 1, FIRST, Ballot(7, S1)))
    server.propose(b"x")
    assert [prepare.ballot for prepare in server.sent(Prepare)] == [Ballot(8, S0)]
    assert not server.sent(Accept)


def test_a_leader_without_a_quorum_outbids_a_higher_ballot_only_after_a_timeout() -> None:
    server = leader()
    server.advance(700)
    server.receive(S1, Nack(1, 1, FIRST, Ballot(7, S1)))
    assert server.core.role is Role.FOLLOWER
    server.advance(600)
    assert server.campaigns_ms() == [1_300]
    assert server.sent(Prepare)[0].ballot == Ballot(8, S0)


@pytest.mark.parametrize("cause", ["timeout", "refusal"])
def test_a_new_ballot_is_in_force_before_the_next_input_even_if_no_output_was_taken(cause: str) -> None:
    server = ScriptedServer(S1)
    if cause == "timeout":
        server.now_ms += 600
        server.core.on_timer(server.now_ms)
    else:
        server.lead().core.receive(S0, Nack(1, 1, Ballot(1, S1), Ballot(2, S0)), server.now_ms)
    server.receive(S0, Heartbeat(1, 1, FIRST if cause == "timeout" else Ballot(2, S0), -1, 1))
    assert (server.core.leader, server.receivers(Nack)) == (None, [S0])


def test_a_refusal_decides_no_slot() -> None:
    server = candidate()
    server.receive(S1, Nack(1, 1, FIRST, Ballot(7, S1)))
    assert server.core.role is Role.FOLLOWER
    server.accept(0, batch(1), Ballot(7, S1))
    assert not server.delivered


# --- configurations ------------------------------------------------------------------------------------------------


def test_the_leader_of_a_configuration_campaigns_at_once_in_the_next() -> None:
    server = leader()
    server.want(WitnessReplaced(0, 2))
    server.vote(S1, through=0)
    assert server.sent(Prepare) == [Prepare(2, 1, FIRST, 0, server.core.configuration)]


def test_a_leader_that_is_left_alone_campaigns_too_and_leads_once_its_ballot_is_durable() -> None:
    server = leader()
    server.want(ServerLeft(1, fenced=True))
    server.is_disk_hung = True
    server.vote(W0, through=0)
    roles = [server.core.role]
    server.sync()
    assert [*roles, server.core.role] == [Role.CANDIDATE, Role.LEADER]


def test_a_follower_has_no_leader_in_a_new_configuration_and_promises_to_any_candidate() -> None:
    server = ScriptedServer(S1, servers=3)
    server.heartbeat()
    server.learn(ending(WitnessReplaced(0, 2)))
    assert (server.core.leader, server.core.leader_ballot) == (None, None)
    server.prepare(Ballot(1, S2))
    assert server.receivers(Promise) == [S2]


@pytest.mark.parametrize("own", [S0, S1])
def test_a_removed_server_neither_leads_nor_follows_nor_campaigns(own: MemberId) -> None:
    server = ScriptedServer(own, servers=3)
    if own == S0:
        server.lead()
    else:
        server.heartbeat()
    server.receive(S2, Superseded(2, 1, server.cell.after(ServerLeft(own.number, fenced=False))))
    server.want(WitnessReplaced(0, 2))
    server.advance(1_000)
    assert (server.core.role, server.core.leader) == (Role.LEARNER, None)
    assert not server.sent(Prepare)
    assert not server.sent(Accept)


# --- silence -------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(("silent_ms", "is_cut_off"), [(3_999, False), (4_000, True)])
def test_a_server_is_cut_off_after_two_crash_timeouts_without_a_leader_or_a_quorum(
    silent_ms: int, is_cut_off: bool
) -> None:
    following = ScriptedServer(S1)
    assert following.core.is_cut_off
    following.heartbeat()
    for server in (following, leader(has_witnesses=False)):
        server.advance(silent_ms)
        server.wake_after(0)
        assert server.core.is_cut_off is is_cut_off


def test_without_witnesses_a_candidate_suspects_a_silent_server_after_each_crash_timeout() -> None:
    server = candidate(servers=3, has_witnesses=False)
    server.receive(S2, Forward(1, 1, ()))
    server.advance(4_000)
    assert server.reported(ServerSuspected) == [ServerSuspected(2, 2_000), ServerSuspected(2, 4_000)]


def test_with_witnesses_a_candidate_suspects_no_server() -> None:
    server = candidate()
    server.receive(S1, Forward(1, 1, ()))
    server.advance(2_500)
    assert not server.reported(ServerSuspected)


def test_silence_counts_from_the_first_campaign_since_the_last_leader() -> None:
    server = ScriptedServer(S1, servers=3, has_witnesses=False)
    server.advance(1_000)
    server.heartbeat(Ballot(5, S0))
    server.advance(600)
    server.clear()
    server.advance(2_000)
    assert server.reported(ServerSuspected) == [ServerSuspected(0, 2_000), ServerSuspected(2, 2_000)]


def test_a_pause_of_a_follower_does_not_count_as_silence_of_the_others() -> None:
    server = ScriptedServer(S1, has_witnesses=False)
    server.heartbeat()
    server.wake_after(5_000)
    server.clear()
    server.advance(2_600)
    assert server.reported_ms(ServerSuspected) == [2_600]


def test_a_pause_of_a_candidate_does_not_count_as_silence_of_the_others() -> None:
    server = candidate(has_witnesses=False)
    server.receive(S1, Forward(1, 1, ()))
    server.wake_after(NEVER_MS)
    server.advance(2_000)
    assert server.reported(ServerSuspected) == [ServerSuspected(1, 2_000)]
