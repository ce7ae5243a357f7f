"""How a request for a change reaches the leader, how long it is kept, and when the leader proposes it."""

import pytest

from agreement.changes import EMPTY_BATCH_RAW, Change, ServerJoined, ServerLeft, WitnessReplaced
from agreement.identifiers import Ballot, MemberId
from agreement.output import ChangeRefused, ServerRestarted
from agreement.paxos.messages import Accept, Announce, CatchUp, ForwardChange, Nack, Superseded
from tests.agreement.scripted import FIRST, S0, S1, S2, W0, W1, ScriptedServer, batch, ending, entry, follower, leader

REPLACED = WitnessReplaced(0, 2)
JOINED = ServerJoined(2, 5, b"")


def evicted(server: int) -> ServerLeft:
    """Return the removal of a server that may still be running."""
    return ServerLeft(server, fenced=False)


def fenced(server: int) -> ServerLeft:
    """Return the removal of a server that has stopped."""
    return ServerLeft(server, fenced=True)


def still_requested(server: ScriptedServer) -> list[Change]:
    """Return the changes that a follower sends to S0 in one resend interval."""
    server.clear()
    server.advance(250)
    return [message.change for message in server.sent(ForwardChange, S0)]


# --- requests ------------------------------------------------------------------------------------------------------


def test_a_follower_sends_a_request_to_its_leader_until_it_is_decided() -> None:
    server = follower(servers=3)
    server.advance(100)
    server.want(REPLACED)
    server.advance(500)
    server.learn(ending(REPLACED))
    server.advance(500)
    assert server.sent_ms(ForwardChange) == [100, 350, 600]
    assert server.sent(ForwardChange, S0) == [ForwardChange(1, 1, REPLACED)] * 3
    assert not server.reported(ChangeRefused)


def test_without_a_leader_a_request_goes_to_all_other_servers() -> None:
    server = ScriptedServer(S1, servers=3)
    server.want(REPLACED)
    assert server.receivers(ForwardChange) == [S0, S2]


def test_an_impossible_request_is_refused_and_not_kept() -> None:
    server = follower()
    server.want(evicted(2))
    server.receive(S0, ForwardChange(1, 1, evicted(2)))
    assert server.reported(ChangeRefused) == [ChangeRefused(evicted(2), "server 2 is not in configuration 1")]
    assert not still_requested(server)


@pytest.mark.parametrize(
    ("has_witnesses", "change", "is_kept"),
    [(True, fenced(2), True), (False, fenced(2), False), (False, evicted(2), True)],
)
def test_another_server_may_declare_a_server_fenced_only_in_a_cell_with_witnesses(
    has_witnesses: bool, change: ServerLeft, is_kept: bool
) -> None:
    server = follower(3, has_witnesses)
    server.receive(S2, ForwardChange(1, 1, change))
    assert still_requested(server) == [change] * is_kept


@pytest.mark.parametrize(
    ("first", "second", "kept"),
    [
        (fenced(2), evicted(2), fenced(2)),
        (evicted(2), fenced(2), fenced(2)),
        (REPLACED, WitnessReplaced(0, 3), WitnessReplaced(0, 3)),
    ],
)
def test_a_later_request_for_a_member_replaces_the_earlier_unless_that_was_a_fence(
    first: Change, second: Change, kept: Change
) -> None:
    server = follower(servers=3)
    server.want(first)
    server.want(second)
    assert still_requested(server) == [kept]


@pytest.mark.parametrize(
    ("change", "sources", "is_kept"),
    [
        (fenced(2), ["caller"], True),
        (WitnessReplaced(1, 2), ["server"], True),
        (WitnessReplaced(0, 9), ["caller"], False),
        (evicted(2), ["caller"], False),
        (evicted(1), ["caller"], True),
        (evicted(1), ["server"], False),
        (evicted(1), ["caller", "server"], True),
        (evicted(1), ["server", "caller"], True),
    ],
)
def test_a_new_configuration_drops_evictions_and_requests_for_a_member_that_has_changed(
    change: Change, sources: list[str], is_kept: bool
) -> None:
    server = follower(servers=3)
    for source in sources:
        if source == "caller":
            server.want(change)
        else:
            server.receive(S2, ForwardChange(1, 1, change))
    server.learn(ending(REPLACED))
    assert still_requested(server) == [change] * is_kept


def test_a_fence_is_dropped_once_the_server_has_left() -> None:
    server = follower(servers=3)
    server.want(fenced(2))
    server.learn(ending(evicted(2)))
    assert not still_requested(server)


def test_a_server_that_wants_to_leave_is_told_when_it_has_become_the_last_one() -> None:
    server = follower()
    server.want(evicted(1))
    server.learn(ending(evicted(0)))
    assert server.reported(ChangeRefused) == [ChangeRefused(evicted(1), "the last server cannot leave")]


def test_a_new_incarnation_of_a_member_fences_the_old_one_and_is_reported_once() -> None:
    server = follower(servers=3)
    for incarnation in (1, 5, 5):
        server.receive(S2, CatchUp(1, incarnation, 0))
    assert server.reported(ServerRestarted) == [ServerRestarted(2, 5)]
    assert still_requested(server) == [fenced(2)]


def test_a_new_incarnation_of_the_last_server_does_not_remove_it() -> None:
    server = follower()
    server.learn(ending(evicted(1)))
    server.receive(S0, CatchUp(1, 5, 0))
    assert not server.reported(ServerRestarted)


@pytest.mark.parametrize(("incarnation", "requested"), [(1, []), (2, [REPLACED])])
def test_only_a_new_incarnation_of_a_witness_needs_a_change(incarnation: int, requested: list[Change]) -> None:
    server = follower()
    server.receive(W0, Announce(1, incarnation))
    assert (server.sent(Superseded), server.reported(ChangeRefused)) == ([], [])
    assert still_requested(server) == requested


def test_an_outdated_witness_is_always_answered_but_reported_only_once() -> None:
    server = follower()
    server.learn(ending(REPLACED))
    for _ in range(2):
        server.receive(W0, Announce(1, 1))
    assert server.sent(Superseded, W0) == [Superseded(2, 1, server.core.configuration)] * 2
    reason = "incarnation 1 of w0 is not newer than 2"
    assert server.reported(ChangeRefused) == [ChangeRefused(WitnessReplaced(0, 1), reason)]


# --- fences and the quorum -----------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("has_witnesses", "change", "is_excused"),
    [(False, fenced(1), True), (False, evicted(1), False), (False, fenced(0), False), (True, fenced(1), False)],
)
def test_only_a_fenced_peer_in_a_cell_without_witnesses_is_excused_from_the_quorum(
    has_witnesses: bool, change: ServerLeft, is_excused: bool
) -> None:
    server = leader(2, has_witnesses)
    server.propose(b"x")
    server.is_disk_hung = True
    server.want(change)
    assert server.delivered == [entry(1)] * is_excused
    server.vote(S1, through=0)
    assert server.delivered == [entry(1)]


def test_a_server_that_declares_itself_fenced_still_needs_its_own_vote() -> None:
    server = follower(has_witnesses=False)
    server.want(fenced(1))
    server.is_disk_hung = True
    server.accept(0, batch(1))
    server.vote(S0, through=0)
    assert not server.delivered


def test_a_server_outside_the_configuration_only_passes_fences_on() -> None:
    server = follower(servers=3, has_witnesses=False)
    server.learn(ending(evicted(1)))
    server.want(fenced(0))
    server.want(fenced(2))
    assert still_requested(server) == [fenced(0), fenced(2)]


def test_a_removed_server_cannot_declare_a_member_lost() -> None:
    server = follower(servers=3)
    server.learn(ending(evicted(1)))
    server.restart(vouched=(2,))
    assert not still_requested(server)


def test_with_witnesses_a_fence_does_not_raise_the_quorum() -> None:
    server = leader(servers=3)
    server.want(fenced(2))
    server.vote(S1, through=0)
    server.vote(W0, through=0)
    assert server.delivered == [fenced(2)]


def test_a_candidate_leads_as_soon_as_the_silent_server_is_fenced() -> None:
    server = ScriptedServer(S0, servers=3, has_witnesses=False)
    server.advance(0)
    server.promise(S1)
    server.want(fenced(2))
    assert server.core.is_leader


def test_a_fence_also_holds_in_the_next_configuration() -> None:
    server = leader(servers=3, has_witnesses=False)
    server.want(fenced(1))
    server.want(fenced(2))
    assert server.delivered == [fenced(1), fenced(2)]


def test_a_server_that_was_fenced_is_needed_again_once_it_has_rejoined() -> None:
    server = follower(servers=3, has_witnesses=False)
    server.want(fenced(2))
    server.learn(ending(fenced(2)))
    server.learn(ending(JOINED))
    server.clear()
    server.accept(0, batch(1))
    server.vote(S0, through=0)
    assert not server.delivered


# --- the leader's judgement ----------------------------------------------------------------------------------------


def test_the_leader_proposes_one_change_at_a_time_and_forwards_none() -> None:
    server = leader(servers=3)
    server.want(fenced(2))
    server.want(REPLACED)
    server.advance(300)
    assert (server.changes_proposed(), server.sent(ForwardChange)) == ([fenced(2)], [])


@pytest.mark.parametrize(("silent_ms", "is_proposed"), [(499, True), (500, False)])
def test_a_running_server_leaves_only_while_the_others_answer(silent_ms: int, is_proposed: bool) -> None:
    server = leader(servers=3)
    server.vote(S1, through=-1)
    server.advance(silent_ms)
    server.want(evicted(2))
    assert server.changes_proposed() == [evicted(2)] * is_proposed


@pytest.mark.parametrize("interruption", ["pause", "election"])
def test_an_answer_from_before_a_pause_or_an_election_does_not_justify_an_eviction(interruption: str) -> None:
    server = leader(servers=3)
    server.vote(S1, through=-1)
    if interruption == "pause":
        server.wake_after(400)
    else:
        server.receive(W0, Nack(1, 1, FIRST, Ballot(1, S1)))
        server.promise(W0)
        server.promise(W1)
    server.want(evicted(2))
    assert not server.changes_proposed()
    server.vote(S1, through=-1)
    assert server.changes_proposed() == [evicted(2)]


@pytest.mark.parametrize(
    ("has_witnesses", "declares_crashes", "is_proposed"),
    [(True, True, True), (True, False, False), (False, True, False)],
)
def test_the_leader_itself_removes_a_silent_server_only_with_witnesses_and_permission(
    has_witnesses: bool, declares_crashes: bool, is_proposed: bool
) -> None:
    server = leader(2, has_witnesses, declares_crashes=declares_crashes)
    server.advance(1_999)
    assert not server.sent(Accept)
    server.advance(1)
    assert server.changes_proposed() == [evicted(1)] * is_proposed
    assert bool(server.sent(Accept)) is is_proposed


@pytest.mark.parametrize("declares_crashes", [True, False])
def test_with_two_silent_servers_the_leader_probes_the_witnesses_before_it_removes_one(declares_crashes: bool) -> None:
    server = leader(servers=3, declares_crashes=declares_crashes)
    if not declares_crashes:
        server.want(evicted(1))
    server.advance(2_200)
    assert server.sent_ms(Accept, W0) == [2_000]
    assert server.sent(Accept, W0)[0].batch == EMPTY_BATCH_RAW
    server.vote(W0, through=0)
    server.vote(W1, through=0)
    assert (server.changes_proposed(), len(server.sent(Accept, W0))) == ([], 1)  # only the timer can judge silence
    server.advance(50)
    assert server.changes_proposed() == [evicted(1)]


def test_witnesses_are_not_probed_before_they_are_in_use() -> None:
    server = leader(servers=3, witness_timeout_ms=2_500, election_ms=3_000)
    server.advance(2_500)
    assert server.sent_ms(Accept, S1) == [2_500]


def test_without_witnesses_a_silent_server_may_be_evicted_although_another_is_silent_too() -> None:
    server = leader(servers=3, has_witnesses=False)
    server.want(evicted(1))
    server.advance(2_000)
    assert (server.changes_proposed(), server.sent_ms(Accept, S1)) == ([evicted(1)], [2_000])


def test_a_leader_that_is_paused_between_its_timer_and_its_output_removes_no_server() -> None:
    server = leader()
    server.advance(1_950)
    server.core.on_timer(server.now_ms)
    server.now_ms += 50
    server.receive(W0, Announce(1, 1))
    assert not server.changes_proposed()


def leader_after_a_departure() -> ScriptedServer:
    """Return S0, which has decided three slots of two entries since S2 left, and has only the last two in memory."""
    server = ScriptedServer(S0, servers=3, join_lag_entries_max=2, history_bytes_max=2_000)
    server.learn(ending(fenced(2)))
    server.learn(*(batch(number, number + 1, origin=S1) for number in (1, 3, 5)))
    server.answering = {S1}
    return server.lead()


@pytest.mark.parametrize(
    ("sender", "request_", "silent_ms", "is_proposed"),
    [
        (S2, CatchUp(2, 5, 3), 600, True),
        (S2, CatchUp(2, 5, 3), 601, False),
        (S2, CatchUp(2, 5, 1), 0, True),
        (S2, CatchUp(2, 5, 0), 0, False),
        (S2, CatchUp(2, 4, 3), 0, False),
        (S1, CatchUp(2, 1, 3), 0, False),
    ],
)
def test_a_server_joins_only_while_that_incarnation_is_polling_near_the_end_of_the_log(
    sender: MemberId, request_: CatchUp, silent_ms: int, is_proposed: bool
) -> None:
    server = leader_after_a_departure()
    server.receive(sender, request_)
    server.advance(silent_ms)
    server.receive(S2, ForwardChange(2, 5, JOINED))
    assert server.changes_proposed() == [JOINED] * is_proposed
    assert not server.reported(ServerRestarted)
