"""How one server joins, returns after a restart, and leaves.

Source: docs/internals/rules.md, L3, L4 and L9.
"""

import pytest

from replica_manager.core.cell.effects import CellRestarted
from replica_manager.core.cell.entries import (
    DomainReady,
    Ended,
    OpenClient,
    Paused,
    RestartBegun,
    Stopped,
    encode_entry,
)
from replica_manager.core.cell.restarting import Restarting
from replica_manager.core.cell.state import MemberRecord
from replica_manager.core.cell.state_points import REPAIR, StatePoint
from replica_manager.core.membership.cell_restart import LEAVE_MS, SETTLE_MS
from replica_manager.core.membership.membership import (
    ASK_AGAIN_MS,
    JOIN_AGAIN_MS,
    PAUSED_MS,
    RELAY_AGAIN_MS,
    RESTART_MS,
)
from replica_manager.core.named_events import NamedEvent
from replica_manager.core.output import CoreOutput
from replica_manager.protocol.identifiers import DomainId
from replica_manager.protocol.member_state import MemberState
from replica_manager.protocol.peer_messages import Relay, Returned, StatusMessage
from tests.replica_manager.core.membership.member_bench import (
    A0,
    A1,
    INCARNATION,
    NOW_MS,
    P0,
    RUN_ID,
    TIMEOUT_MS,
    MemberBench,
)

LEARNING, SERVING = MemberState.LEARNING, MemberState.SERVING
RETURNING, RESTARTING = MemberState.RETURNING, MemberState.RESTARTING
FRESH = DomainId("s0.g3")
READY, STOPPED = encode_entry(DomainReady(FRESH, 1, 0)), encode_entry(Stopped(FRESH, "crashed", 0))


def tick(bench: MemberBench, now_ms: int) -> CoreOutput:
    bench.membership.on_timer(now_ms, bench.output)
    return bench.take()


def look_around(bench: MemberBench, now_ms: int = NOW_MS) -> CoreOutput:
    bench.membership.look_around(now_ms, bench.output)
    return bench.take()


def hear(bench: MemberBench, server: int, member_state: MemberState, delivered: int = 0) -> CoreOutput:
    bench.membership.on_status_message(server, member_state, delivered, bench.output)
    return bench.take()


def times_to_repeat(again_ms: int) -> list[tuple[int, bool]]:
    """Return points in time, and whether something that is repeated every `again_ms` happens at each."""
    return [(0, True), (1, False), (again_ms - 1, False), (again_ms, True), (again_ms + 1, False)]


# -- peers ---------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("member_state", MemberState)
def test_what_a_server_knows_when_it_starts(member_state: MemberState) -> None:
    bench = MemberBench(member_state)
    assert bench.membership.is_coming_back is (member_state in (RETURNING, RESTARTING))
    assert bench.membership.is_current is (member_state is SERVING)
    assert bench.need.is_joining is (member_state is LEARNING)
    assert bench.membership.learners == ({0} if member_state is LEARNING else set())


@pytest.mark.parametrize(
    ("member_state", "counts"),
    [(SERVING, []), (RESTARTING, [(1, Returned(0, 0))])],
)
def test_a_restarting_server_adds_its_counts_of_domains_to_its_status(
    member_state: MemberState, counts: list[tuple[int, Returned]]
) -> None:
    bench = MemberBench(member_state)
    bench.cell.sequence = 9
    bench.membership.send_status(1, bench.output)
    assert bench.output.sends == [(1, StatusMessage(member_state.value, 9)), *counts]


@pytest.mark.parametrize("member_state", [SERVING, RETURNING, LEARNING])
def test_only_a_server_that_does_not_serve_repeats_its_status_to_all_others(member_state: MemberState) -> None:
    bench = MemberBench(member_state, f=2, server=1)
    for now_ms, is_due in times_to_repeat(ASK_AGAIN_MS):
        bench.membership.maybe_ask(now_ms, bench.output)
        receivers = [server for server, _ in bench.take().sends]
        assert receivers == ([0, 2] if is_due and member_state is not SERVING else [])


@pytest.mark.parametrize(
    ("own", "peer", "is_answered"),
    [(SERVING, RETURNING, True), (SERVING, LEARNING, True), (SERVING, SERVING, False), (LEARNING, RETURNING, False)],
)
def test_a_status_is_answered_only_by_a_serving_server_to_one_that_waits(
    own: MemberState, peer: MemberState, is_answered: bool
) -> None:
    assert hear(MemberBench(own), 1, peer).sends == [(1, StatusMessage("serving", 0))] * is_answered


def test_a_peer_counts_as_a_learner_from_its_removal_until_it_disconnects() -> None:
    bench = MemberBench(f=2)
    membership = bench.membership
    hear(bench, 1, LEARNING)
    assert (membership.is_learning(1), membership.is_learning(2)) == (True, False)
    bench.remove(1)
    membership.on_membership_changed(bench.output)
    assert (membership.follows(1), membership.follows(2)) == (True, True)
    membership.on_peer_down(1)
    assert not membership.follows(1)
    assert bench.learners_reported == [set(), {1}, set()]


def test_a_serving_server_gives_up_on_a_joining_one_that_has_disappeared() -> None:
    bench = MemberBench(server=1, version=2)
    bench.remove(0)
    bench.cell.state_point = StatePoint(1, REPAIR, (A1,), 0, (FRESH,), 0)
    assert not tick(bench, NOW_MS).proposals
    assert len(tick(bench, NOW_MS + TIMEOUT_MS).proposals) == 1


# -- joining -------------------------------------------------------------------------------------------------------


def test_a_learner_is_current_when_it_has_read_its_removal_and_all_that_the_first_serving_peer_had_read() -> None:
    bench = MemberBench(LEARNING, f=2)
    hear(bench, 2, RETURNING, 1)
    hear(bench, 1, SERVING, 5)
    hear(bench, 2, SERVING, 9)
    bench.cell.sequence = 5
    assert not bench.membership.is_current
    bench.cell.members[0].is_live = False
    assert bench.membership.is_current
    bench.cell.sequence = 4
    assert not bench.membership.is_current


def test_a_learner_asks_to_join_when_its_domains_are_ready_and_repeats_that() -> None:
    bench = MemberBench(LEARNING)
    assert tick(bench, 0).joins_with is None
    bench.need.ready = (FRESH,)
    for now_ms, is_due in times_to_repeat(JOIN_AGAIN_MS):
        assert tick(bench, now_ms).joins_with == ((FRESH,) if is_due else None)


@pytest.mark.parametrize(("is_live", "incarnation"), [(True, INCARNATION - 1), (False, INCARNATION)])
def test_a_learner_does_not_serve_before_its_own_incarnation_is_live(is_live: bool, incarnation: int) -> None:
    bench = MemberBench(LEARNING)
    bench.cell.members[0] = MemberRecord(is_live, incarnation)
    bench.membership.on_membership_changed(bench.output)
    assert (bench.membership.member_state, bench.membership.learners) == (LEARNING, {0})


def test_a_learner_that_has_joined_serves_says_so_and_proposes_what_was_not_delivered() -> None:
    bench = MemberBench(LEARNING)
    bench.output.proposals = [READY, STOPPED]
    bench.membership.relay(bench.take())
    bench.membership.on_ordered(READY)
    bench.cell.members[0] = MemberRecord(True, INCARNATION)
    for _ in range(2):
        bench.membership.on_membership_changed(bench.output)
    assert (bench.membership.member_state, bench.membership.learners, bench.need.is_joining) == (SERVING, set(), False)
    assert bench.output == CoreOutput(
        proposals=[STOPPED],
        sends=[(1, StatusMessage("serving", 0))],
        events=[NamedEvent("standing_changed", {"standing": "serving", "former": "learning"})],
        has_new_member_state=True,
    )


def test_a_learner_relays_entries_about_its_domains_to_one_serving_peer_until_they_are_delivered() -> None:
    bench = MemberBench(LEARNING, f=2)
    hear(bench, 2, SERVING)
    hear(bench, 1, SERVING)
    bench.output.proposals = [encode_entry(OpenClient(bytes(16), 0)), READY]
    bench.membership.relay(bench.output)
    assert bench.take() == CoreOutput(sends=[(2, Relay(READY))])
    for now_ms, is_due in times_to_repeat(RELAY_AGAIN_MS):
        assert tick(bench, now_ms).sends == [(2, Relay(READY))] * is_due
    bench.membership.on_ordered(READY)
    assert tick(bench, NOW_MS).sends == []


def test_a_member_proposes_its_entries_itself() -> None:
    output = CoreOutput(proposals=[READY])
    MemberBench().membership.relay(output)
    assert output == CoreOutput(proposals=[READY])


# -- returning -----------------------------------------------------------------------------------------------------


def test_a_returning_server_waits_for_its_peers_and_rejoins_if_one_serves() -> None:
    bench = MemberBench(RETURNING)
    assert look_around(bench) == CoreOutput()
    hear(bench, 1, SERVING)
    assert look_around(bench) == CoreOutput(must_rejoin=True)


def test_a_peer_that_still_serves_after_the_cell_has_agreed_to_restart_is_no_reason_to_rejoin() -> None:
    bench = MemberBench(RETURNING)
    bench.cell.revival.wanted_at = 1
    hear(bench, 1, SERVING)
    assert look_around(bench) == CoreOutput()


def test_when_all_have_returned_a_server_begins_the_restart_boots_its_domains_and_retires_lost_ones() -> None:
    bench = MemberBench(RETURNING)
    bench.cell.sequence = 9
    hear(bench, 1, RETURNING)
    assert look_around(bench).proposals == [encode_entry(RestartBegun(10))]
    assert bench.membership.member_state is RESTARTING
    bench.cell.restarting = Restarting(10, [A0, P0])
    assert look_around(bench) == CoreOutput(boots_from_disk=[A0, P0])
    bench.restart.on_lost(A0, "no memory", NOW_MS)
    bench.restart.lost.note_peer(1, Returned(2, 0))
    assert look_around(bench, NOW_MS + SETTLE_MS).proposals == [encode_entry(Ended(A0, "no memory", 9))]


@pytest.mark.parametrize(
    ("member_state", "run_id", "is_live", "starts_serving"),
    [
        (RESTARTING, RUN_ID, True, True),
        (RESTARTING, RUN_ID - 1, True, False),
        (RESTARTING, RUN_ID, False, False),
        (RETURNING, RUN_ID, True, False),
    ],
)
def test_a_server_serves_again_only_after_its_own_restart_and_as_a_member(
    member_state: MemberState, run_id: int, is_live: bool, starts_serving: bool
) -> None:
    bench = MemberBench(member_state)
    bench.cell.members[0].is_live = is_live
    effect = CellRestarted(((A0, 4),), ((A0, run_id),), 3, 0)
    assert bench.membership.on_cell_restarted(effect, bench.output) is starts_serving
    assert bench.membership.member_state is (SERVING if starts_serving else member_state)
    assert bench.output.events[0] == NamedEvent("cell_restarted", {"settled_through": 3, "cursors": {A0: 4}})


def paused() -> MemberBench:
    """A server that has paused for a restart at `NOW_MS`, while its peer still serves."""
    bench = MemberBench()
    hear(bench, 1, SERVING)
    assert tick(bench, 0) == CoreOutput()
    bench.cell.revival.wanted_at = 1
    assert tick(bench, NOW_MS).proposals == [encode_entry(Paused(1, 0))]
    return bench


def test_a_paused_server_stops_serving_when_all_have_paused() -> None:
    bench = paused()
    for server, expected in ((0, SERVING), (1, RETURNING)):
        bench.cell.revival.paused[server] = 0
        tick(bench, NOW_MS)
        assert bench.membership.member_state is expected


def test_a_paused_server_does_not_wait_for_ever_for_a_crashed_peer() -> None:
    bench = paused()
    for waited_ms, expected in ((PAUSED_MS - 1, SERVING), (PAUSED_MS, RETURNING)):
        tick(bench, NOW_MS + waited_ms)
        assert bench.membership.member_state is expected


def test_a_paused_server_restarts_when_no_live_peer_serves_or_after_a_timeout() -> None:
    bench = paused()
    tick(bench, NOW_MS + PAUSED_MS)
    assert look_around(bench, NOW_MS + PAUSED_MS) == look_around(bench, NOW_MS + RESTART_MS - 1) == CoreOutput()
    assert look_around(bench, NOW_MS + RESTART_MS) == CoreOutput(must_restart=True)
    hear(bench, 1, RETURNING)
    assert look_around(bench, NOW_MS + PAUSED_MS) == CoreOutput(must_restart=True)


# -- leaving -------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("member_state", "retired", "departed", "is_leaving"),
    [
        (SERVING, (A0, P0), None, True),
        (SERVING, (A0,), None, False),
        (SERVING, (P0,), None, False),
        (SERVING, (A0, P0), 0, False),
        (SERVING, (A0, P0), 1, False),
        (RESTARTING, (A0, P0), None, False),
    ],
)
def test_a_member_without_domains_asks_once_to_leave_unless_it_is_the_last(
    member_state: MemberState, retired: tuple[DomainId, ...], departed: int | None, is_leaving: bool
) -> None:
    bench = MemberBench(member_state, version=2)
    bench.convict(*retired)
    if departed is not None:
        bench.remove(departed)
    for _ in range(2):
        bench.membership.maybe_leave(bench.output)
    assert bench.output.is_leaving is is_leaving
    assert [event.kind for event in bench.output.events] == ["server_leaves"] * is_leaving


def test_a_server_whose_domains_have_crashed_leaves_when_the_time_to_replace_them_is_over() -> None:
    bench = MemberBench()
    hear(bench, 1, SERVING)
    bench.crash(A0, P0)
    bench.membership.maybe_leave(bench.output)
    assert not tick(bench, LEAVE_MS - 1).is_leaving
    assert tick(bench, LEAVE_MS).is_leaving
