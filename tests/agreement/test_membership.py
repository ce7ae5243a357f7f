"""Departures and joins are log entries. These tests show who may cause them, and what they end."""

import pytest

from agreement.errors import NotAMember
from agreement.identifiers import MemberId
from agreement.output import ChangeRefused, ConfigurationChanged, Removed, ServerRestarted, ServerSuspected
from agreement.paxos.messages import Accepted, CatchUp, Decision, Entry, ForwardChange, ServerJoined, ServerLeft
from agreement.paxos.settings import AgreementSettings
from tests.agreement.local_cell import S0, S1, S2, W0, W1, LocalCell


def changes(cell: LocalCell) -> list[object]:
    """Return all configuration changes in the log."""
    return [entry for entry in cell.checkers.order.history if not isinstance(entry, Entry)]


def join(cell: LocalCell, number: int, incarnation: int) -> None:
    """Repeat a learner's request to join until it is a member. While it lags, it cannot know that it may join."""
    server = MemberId.server(number)
    for _ in range(100):
        if cell.node(server).is_member:
            return
        cell.propose_change(server, ServerJoined(number, incarnation, b"ready"))
        cell.advance(200)
    raise AssertionError(f"{server} does not become a member")


def test_a_leader_that_is_paused_just_after_its_timer_declares_no_crash() -> None:
    """It acts on the timer's findings later in the same loop iteration, and the pause lies in between."""
    cell = LocalCell()
    leader = cell.elect().identity.member
    cell.advance(1_000)
    node = cell.node(leader)
    due_ms = node.next_timer_ms()
    assert due_ms is not None
    cell.now_ms = due_ms
    node.on_timer(cell.now_ms)
    cell.now_ms += cell.settings.crash_timeout_ms
    number = node.propose(b"x", cell.now_ms)
    cell.checkers.origins.record_proposal(node.identity, number, b"x")
    cell.pump(leader)
    cell.advance(3_000)
    assert changes(cell) == []


def test_a_crashed_server_leaves_after_the_crash_timeout() -> None:
    """The leader proposes this by itself when the server has been silent for that long."""
    cell = LocalCell()
    cell.elect()
    cell.advance(1_000)
    cell.crash(S1)
    began_ms = cell.now_ms
    cell.advance_until(lambda: changes(cell) != [])
    assert cell.now_ms - began_ms >= cell.settings.crash_timeout_ms - cell.settings.heartbeat_ms
    assert changes(cell) == [ServerLeft(1, fenced=False)]
    assert any(isinstance(event, ServerSuspected) for event in cell.events[S0])
    cell.elect()
    cell.propose(S0, b"alone")
    cell.run()
    assert cell.payloads(S0)[-1] == b"alone"


def test_two_crashed_servers_leave_an_idle_cell() -> None:
    cell = LocalCell(tolerated_faults=2)
    cell.elect()
    cell.advance(1_000)
    cell.crash(S1)
    cell.crash(S2)
    cell.advance_until(lambda: len(changes(cell)) == 2)
    assert changes(cell) == [ServerLeft(1, fenced=False), ServerLeft(2, fenced=False)]


@pytest.mark.parametrize("is_requested", [False, True])
def test_s10_a_slow_server_stays_if_the_next_configuration_would_have_no_quorum(is_requested: bool) -> None:
    cell = LocalCell(tolerated_faults=2, settings=AgreementSettings(declares_crashes=not is_requested))
    cell.elect()
    cell.advance(1_000)
    cell.crash(S2)
    cell.crash(W0)
    cell.cut.add(S1)
    for server in (1, 2) if is_requested else ():
        cell.advance(cell.settings.crash_timeout_ms)
        cell.propose_change(S0, ServerLeft(server, fenced=False))
    cell.advance(2 * cell.settings.crash_timeout_ms)
    cell.cut.clear()
    cell.advance_until(lambda: changes(cell) != [])
    assert changes(cell) == [ServerLeft(2, fenced=False)]
    cell.propose(S0, b"goes on")
    cell.advance_until(lambda: b"goes on" in cell.payloads(S1))


def test_a_silent_server_stays_while_the_application_needs_it() -> None:
    cell, needed = LocalCell(), {1}
    cell.elect()
    cell.node(S0).keep_needed_servers(needed.issuperset)
    cell.crash(S1)
    cell.propose(S0, b"goes on")
    cell.advance(3 * cell.settings.crash_timeout_ms)
    assert (changes(cell), cell.payloads(S0)) == ([], [b"goes on"])
    needed.clear()
    cell.advance_until(lambda: changes(cell) == [ServerLeft(1, fenced=False)])


def test_a_short_silence_is_no_crash() -> None:
    """A departure costs much more than the wait."""
    cell = LocalCell()
    cell.elect()
    cell.advance(1_000)
    cell.cut.add(S1)
    cell.advance(cell.settings.crash_timeout_ms - 500)
    cell.cut.clear()
    cell.advance(5_000)
    assert changes(cell) == []


def test_a_paused_leader_declares_no_crash() -> None:
    """This holds even if a server waits to join, and the first input after the pause is a request."""
    cell = LocalCell(tolerated_faults=2)
    cell.elect()
    cell.advance(1_000)
    cell.crash(S2)
    cell.advance_until(lambda: changes(cell) != [])
    leader = cell.elect().identity.member
    cell.propose_change(leader, ServerJoined(2, 5, b"not near"))
    cell.advance(1_000)
    cell.now_ms += cell.settings.crash_timeout_ms
    cell.propose(leader, b"x")
    cell.advance(5_000)
    assert changes(cell) == [ServerLeft(2, fenced=False)]


def test_a_paused_leader_removes_no_running_server_while_another_is_silent() -> None:
    """Both seem silent to it, and one of them was to leave only if the others could do without it."""
    cell = LocalCell(tolerated_faults=2)
    leader = cell.elect().identity.member
    cell.advance(1_000)
    silent, living = (server for server in (S0, S1, S2) if server != leader)
    cell.cut.add(silent)
    cell.advance(1_000)
    cell.propose_change(leader, ServerLeft(living.number, fenced=False))
    cell.now_ms += cell.settings.crash_timeout_ms
    cell.propose(leader, b"x")
    cell.advance(5_000)
    assert changes(cell) == [ServerLeft(silent.number, fenced=False)]


def test_a_caller_who_fences_declares_crashes_itself() -> None:
    """With `declares_crashes = False`, the leader only reports the event."""
    cell = LocalCell(settings=AgreementSettings(declares_crashes=False))
    cell.elect()
    cell.advance(1_000)
    cell.crash(S1)
    cell.advance(2 * cell.settings.crash_timeout_ms + 500)
    assert changes(cell) == []
    assert len([event for event in cell.events[S0] if isinstance(event, ServerSuspected)]) == 2
    cell.propose_change(S0, ServerLeft(1, fenced=True))
    cell.advance(1_000)
    assert changes(cell) == [ServerLeft(1, fenced=True)]


def test_a_server_may_leave_at_its_own_request() -> None:
    """The request may be made on any server, and the leader orders it."""
    cell = LocalCell(tolerated_faults=2)
    cell.elect()
    cell.advance(200)
    cell.propose_change(S2, ServerLeft(2, fenced=True))
    cell.advance(500)
    assert changes(cell) == [ServerLeft(2, fenced=True)]
    assert Removed(2, 1) in cell.events[S2]
    with pytest.raises(NotAMember, match="s2#1 is not in configuration 2"):
        cell.propose(S2, b"x")


def test_the_leader_may_leave_too() -> None:
    """The others elect a new leader in the next configuration."""
    cell = LocalCell(tolerated_faults=2)
    cell.elect()
    cell.advance(200)
    cell.propose(S1, b"before")
    cell.propose_change(S1, ServerLeft(0, fenced=False))
    cell.propose(S1, b"after")
    cell.advance_until(lambda: b"after" in cell.payloads(S2))
    assert cell.leader.identity.member in (S1, S2)
    assert cell.node(S0).is_removed


def is_removed(cell: LocalCell, server: MemberId) -> bool:
    """Return whether a server was told to exit."""
    return any(isinstance(event, Removed) for event in cell.events[server])


def leave_unheard(cell: LocalCell, server: MemberId) -> None:
    """Have a server count the votes for its own departure, while its own vote is lost."""
    cell.propose_change(server, ServerLeft(server.number, fenced=False))
    while cell.pool or cell.tokens:
        cell.pool = [one for one in cell.pool if one[0] != server or not isinstance(one[2], Accepted | Decision)]
        cell.deliver(0) if cell.pool else cell.sync(min(cell.tokens, default=server))


@pytest.mark.parametrize("tolerated_faults", [1, 2])
@pytest.mark.parametrize("leaving", [S0, S1], ids=["leader", "follower"])
@pytest.mark.parametrize("silence_ms", [0, 20_000])
def test_s9_a_server_leaves_only_when_another_knows_it(tolerated_faults, leaving, silence_ms) -> None:
    """Without witnesses, the others are not a quorum of the old configuration, so they could not find out."""
    cell = LocalCell(tolerated_faults)
    cell.elect()
    cell.advance(200)
    for witness in (W0, W1)[:tolerated_faults]:
        cell.crash(witness)
    leave_unheard(cell, leaving)
    cell.cut.add(leaving)
    cell.advance(silence_ms)
    assert not is_removed(cell, leaving)
    cell.cut.clear()
    cell.advance_until(lambda: is_removed(cell, leaving), limit_ms=200)
    assert cell.deliveries[leaving][-1].entry == ServerLeft(leaving.number, fenced=False)
    cell.crash(leaving)
    staying = S1 if leaving == S0 else S0
    cell.propose(staying, b"after")
    cell.advance_until(lambda: b"after" in cell.payloads(staying))


def test_s9_a_server_leaves_only_when_the_other_would_know_it_after_a_restart() -> None:
    cell = LocalCell()
    cell.elect()
    cell.advance(200)
    leave_unheard(cell, S0)
    cell.hung.add(S1)
    cell.advance(300)
    assert (cell.node(S1).configuration.number, is_removed(cell, S0)) == (2, False)
    cell.hung.clear()
    cell.run()
    assert is_removed(cell, S0)


@pytest.mark.parametrize("news", ["it restarts", "it has lost its log", "it is fenced"])
def test_s9_a_leaving_leader_whose_successor_has_crashed_is_cut_off_until_there_is_news(news) -> None:
    """The witness has voted in the successor's place, and only the leader has heard that vote."""
    cell = LocalCell()
    cell.elect()
    cell.advance(200)
    cell.crash(S1)
    cell.propose_change(S0, ServerLeft(0, fenced=False))
    cell.advance(20_000)
    assert (cell.node(S0).is_cut_off, is_removed(cell, S0)) == (True, False)
    if news == "it restarts":
        cell.restart(S1)
    elif news == "it has lost its log":
        cell.restart_without_memory(S1, 2)
    else:
        cell.propose_change(S0, ServerLeft(1, fenced=True))
    cell.advance_until(lambda: is_removed(cell, S0), limit_ms=2_000)
    assert changes(cell) == [ServerLeft(0, fenced=False)]


@pytest.mark.parametrize("tolerated_faults", [1, 2])
def test_q2_a_departing_leader_has_a_successor_before_any_timeout(tolerated_faults) -> None:
    cell = LocalCell(tolerated_faults)
    cell.elect()
    cell.advance(200)
    cell.propose_change(S0, ServerLeft(0, fenced=False))
    cell.propose(S1, b"during")
    cell.advance_until(lambda: is_removed(cell, S0) and b"during" in cell.payloads(S1), limit_ms=100)
    assert cell.node(S1).is_leader


def test_a_healthy_server_leaves_only_while_all_others_answer() -> None:
    """If another server were down, the next configuration would begin with a fault that it does not tolerate."""
    cell = LocalCell()
    cell.elect()
    cell.advance(200)
    cell.crash(S1)
    cell.advance(cell.settings.witness_timeout_ms + 100)
    cell.propose_change(S0, ServerLeft(0, fenced=False))
    cell.advance(200)
    assert changes(cell) == []
    cell.advance_until(lambda: changes(cell) != [])
    assert changes(cell) == [ServerLeft(1, fenced=False)]


def test_a_running_server_is_not_removed_right_after_another_one() -> None:
    """Its removal was requested when the others could do without it. The caller must decide again."""
    cell = LocalCell(tolerated_faults=2)
    cell.elect()
    cell.advance(200)
    cell.cut.add(S1)
    cell.advance(1_000)
    cell.propose_change(S0, ServerLeft(2, fenced=False))
    cell.advance_until(lambda: changes(cell) != [])
    cell.advance(5_000)
    assert changes(cell) == [ServerLeft(1, fenced=False)]
    cell.propose_change(S0, ServerLeft(2, fenced=False))
    cell.advance(1_000)
    assert changes(cell) == [ServerLeft(1, fenced=False), ServerLeft(2, fenced=False)]


def test_a_server_s_own_request_to_leave_outlasts_the_departure_of_another() -> None:
    """It asks only once, and it knows best that it is of no use."""
    cell = LocalCell(tolerated_faults=2)
    cell.elect()
    cell.advance(200)
    cell.cut.add(S1)
    cell.advance(1_000)
    cell.propose_change(S2, ServerLeft(2, fenced=False))
    cell.advance(10_000)
    assert changes(cell) == [ServerLeft(1, fenced=False), ServerLeft(2, fenced=False)]


def test_a_server_does_not_mistake_a_forwarded_eviction_for_its_own_request() -> None:
    """A server that knows no leader sends its request to all servers, including the one that it wants to evict."""
    cell = LocalCell(tolerated_faults=2)
    cell.elect()
    cell.advance(200)
    cell.cut.add(S1)
    cell.advance(1_000)
    cell.node(S2).receive(S0, ForwardChange(1, 1, ServerLeft(2, fenced=False)), cell.now_ms)
    cell.advance(10_000)
    assert changes(cell) == [ServerLeft(1, fenced=False)]


def test_an_eviction_does_not_weaken_a_fence() -> None:
    cell = LocalCell()
    cell.elect()
    cell.advance(200)
    cell.crash(S0)
    cell.propose_change(S1, ServerLeft(0, fenced=True))
    cell.propose_change(S1, ServerLeft(0, fenced=False))
    cell.advance_until(lambda: cell.node(S1).configuration.number == 2)
    assert changes(cell) == [ServerLeft(0, fenced=True)]


def test_entries_after_a_change_are_void_and_forwarded_again() -> None:
    """They are delivered once, in the next configuration."""
    cell = LocalCell()
    cell.elect()
    cell.advance(200)
    cell.propose(S1, b"with the change")
    cell.propose_change(S0, ServerLeft(1, fenced=True))
    cell.propose(S0, b"x")
    cell.advance(1_000)
    assert cell.payloads(S0)[-1] == b"x"
    assert cell.payloads(S0).count(b"x") == 1
    assert [node.configuration.number for node in cell.nodes] == [2, 2]


def test_an_impossible_change_is_refused_with_a_reason() -> None:
    """The caller can pass the reason on to the operator."""
    cell = LocalCell()
    cell.elect()
    cell.propose_change(S0, ServerLeft(7, fenced=True))
    assert cell.events[S0][-1] == ChangeRefused(ServerLeft(7, fenced=True), "server 7 is not in configuration 1")


def test_a_server_that_wants_to_leave_is_refused_once_it_is_the_last_one() -> None:
    """The operator expects it to leave, and would otherwise end its process."""
    cell = LocalCell()
    cell.elect()
    cell.advance(1_000)
    cell.crash(S1)
    cell.advance(cell.settings.crash_timeout_ms // 2)
    cell.propose_change(S0, ServerLeft(0, fenced=False))
    cell.advance_until(lambda: changes(cell) != [])
    cell.advance(1_000)
    assert changes(cell) == [ServerLeft(1, fenced=False)]
    assert ChangeRefused(ServerLeft(0, fenced=False), "the last server cannot leave") in cell.events[S0]


def test_a_server_without_a_quorum_reports_that_it_is_cut_off() -> None:
    """It still believes that it leads or follows, but a health check must not be told that it serves."""
    cell = LocalCell()
    cell.elect()
    cell.advance(3 * cell.settings.crash_timeout_ms)
    assert [node.is_cut_off for node in cell.nodes] == [False, False]
    cell.crash(W0)
    cell.cut.add(S1)
    cell.advance(cell.settings.crash_timeout_ms)
    assert [node.is_cut_off for node in cell.nodes] == [False, False], "whoever is silent may still leave"
    cell.advance(2 * cell.settings.crash_timeout_ms)
    assert [node.is_cut_off for node in cell.nodes] == [True, True]
    cell.cut.clear()
    cell.advance_until(lambda: not cell.node(S0).is_cut_off)


def test_a_server_that_lost_its_storage_counts_as_stopped_and_joins_again() -> None:
    """The new incarnation proves that the old one has stopped, so no timeout is needed."""
    cell = LocalCell()
    cell.elect()
    cell.propose(S1, b"first run")
    cell.advance(1_000)
    cell.crash(S1)
    cell.restart_without_memory(S1, 5)
    cell.advance(1_000)
    assert changes(cell) == [ServerLeft(1, fenced=True)]
    assert ServerRestarted(1, 5) in cell.events[S0]
    join(cell, 1, 5)
    cell.elect()
    assert cell.propose(S1, b"second run") == 1
    cell.advance(500)
    assert changes(cell)[1:] == [ServerJoined(1, 5, b"ready")]
    assert cell.payloads(S0) == [b"first run", b"", b"ready", b"second run"]
    assert cell.payloads(S1) == [b"first run", *cell.payloads(S0)]
    assert cell.node(S0).configuration.number == 3


def test_a_new_incarnation_sends_nothing_before_its_identity_is_durable() -> None:
    """Its messages prove that the old storage is gone, so that must be true even after a crash."""
    cell = LocalCell()
    cell.elect()
    cell.advance(500)
    cell.crash(S1)
    cell.restart_without_memory(S1, 2)
    cell.now_ms += 5_000
    cell.cores[S1].on_timer(cell.now_ms)
    cell.pump(S1)
    assert cell.messages(CatchUp) == []
    cell.sync(S1)
    assert len(cell.messages(CatchUp)) == 1


def test_a_joiner_far_behind_is_not_ordered_yet() -> None:
    """The new configuration would begin with a server that cannot vote."""
    cell = LocalCell(settings=AgreementSettings(join_lag_entries_max=5, batch_entries_max=2))
    cell.elect()
    cell.advance(200)
    cell.crash(S1)
    cell.restart_without_memory(S1, 2)
    cell.advance_until(lambda: cell.node(S1).delivered_sequence == 1)
    cell.cut.add(S1)
    for count in range(20):
        cell.propose(S0, b"%d" % count)
    cell.run()
    cell.propose_change(S0, ServerJoined(1, 2, b""))
    cell.advance(3_000)
    assert len(changes(cell)) == 1
    cell.cut.clear()
    cell.advance_until(lambda: cell.node(S1).is_member)
    assert cell.payloads(S1) == cell.payloads(S0)


def test_learners_deliver_but_do_not_vote() -> None:
    """A learner belongs to no quorum."""
    cell = LocalCell()
    cell.elect()
    cell.advance(200)
    cell.crash(S1)
    cell.restart_without_memory(S1, 2)
    cell.advance(1_000)
    cell.propose(S0, b"x")
    cell.advance(500)
    assert cell.payloads(S1)[-1] == b"x"
    assert {sender for sender, _, message in cell.sent if sender == S1 and not isinstance(message, CatchUp)} <= {S1}
    with pytest.raises(NotAMember):
        cell.propose(S1, b"y")


def test_all_servers_but_one_may_leave_and_come_back() -> None:
    """A witness stops and resumes voting with each of them, and ordering continues throughout."""
    cell = LocalCell(tolerated_faults=2)
    cell.elect()
    cell.advance(500)
    for server in (S1, S2):
        cell.crash(server)
        cell.propose(S0, b"without %d" % server.number)
        cell.advance_until(lambda: not cell.node(S0).undelivered_count, limit_ms=10_000)
        cell.advance(4_000)
    assert cell.node(S0).configuration.servers == ((0, 1),)
    for server in (S1, S2):
        cell.restart_without_memory(server, 2)
        join(cell, server.number, 2)
        cell.elect()
        cell.propose(server, b"with %d" % server.number)
        cell.advance(1_000)
    assert cell.payloads(S0)[-1] == cell.payloads(S1)[-1] == cell.payloads(S2)[-1] == b"with 2"
    assert [type(change).__name__ for change in changes(cell)] == ["ServerLeft"] * 2 + ["ServerJoined"] * 2
    assert len([event for event in cell.events[S0] if isinstance(event, ConfigurationChanged)]) == 4


def test_a_removed_server_that_restarts_knows_that_it_is_removed() -> None:
    """It finds the removal in its own log."""
    cell = LocalCell()
    cell.elect()
    cell.advance(200)
    cell.propose_change(S0, ServerLeft(1, fenced=False))
    cell.advance(1_000)
    assert cell.node(S1).is_removed
    cell.crash(S1)
    cell.events[S1].clear()
    cell.restart(S1)
    assert cell.node(S1).is_removed
    assert any(isinstance(event, Removed) for event in cell.events[S1])
