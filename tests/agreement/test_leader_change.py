"""A leader that is silent, frozen, cut off or behind is replaced, and no delivered entry is lost."""

import itertools

import pytest

from agreement.identifiers import MemberId
from agreement.output import LeaderChanged
from agreement.paxos.context import Role
from agreement.paxos.messages import Accept, CatchUp, LogPart, Message, Nack, Prepare, Promise
from agreement.paxos.settings import AgreementSettings
from tests.agreement.local_cell import S0, S1, S2, W0, W1, LocalCell


def test_a_crashed_leader_is_replaced_with_the_witness_s_help() -> None:
    """This takes at most the election timeout plus the time until witnesses are asked."""
    cell = LocalCell()
    cell.elect()
    cell.propose(S1, b"before")
    cell.run()
    cell.crash(S0)
    cell.propose(S1, b"after")
    began_ms = cell.now_ms
    cell.advance_until(lambda: cell.node(S1).is_leader)
    assert cell.now_ms - began_ms < cell.settings.election_timeout_max_ms + 2 * cell.settings.resend_ms
    cell.advance_until(lambda: cell.payloads(S1)[:2] == [b"before", b"after"])
    assert LeaderChanged(1, S1) in cell.events[S1]


def test_a_frozen_leader_whose_sockets_stay_open_is_replaced() -> None:
    """The messages that it sent before and after the freeze then have no effect."""
    cell = LocalCell(tolerated_faults=2)
    cell.elect()
    cell.run()
    cell.propose(S0, b"frozen in flight")
    cell.cut.add(S0)
    frozen = [flight for flight in cell.pool if flight[0] == S0]
    cell.pool.clear()
    cell.tokens.pop(S0)
    cell.advance_until(lambda: cell.node(S1).is_leader or cell.node(S2).is_leader)
    cell.propose(S1, b"meanwhile")
    cell.advance_until(lambda: b"meanwhile" in cell.payloads(S2), limit_ms=2_000)
    cell.cut.clear()
    cell.pool = frozen + cell.pool
    cell.advance_until(lambda: b"frozen in flight" in cell.payloads(S0), limit_ms=10_000)
    assert cell.payloads(S0) == cell.payloads(S1) == cell.payloads(S2)


def test_a_chosen_entry_survives_its_leader() -> None:
    """The next leader finds the entry in phase 1, although only the old leader has delivered it."""
    cell = LocalCell()
    cell.elect()
    cell.run()
    cell.propose(S0, b"chosen")
    cell.deliver(0)
    cell.sync(S1)
    cell.sync(S0)
    index = next(index for index, flight in enumerate(cell.pool) if flight[1] == S0)
    cell.deliver(index)
    assert cell.payloads(S0) == [b"chosen"]
    cell.pool.clear()
    cell.crash(S0)
    cell.advance_until(lambda: cell.payloads(S1)[:1] == [b"chosen"])


def test_an_origin_forwards_again_to_the_next_leader() -> None:
    """It does so until it has delivered the entry itself."""
    cell = LocalCell(tolerated_faults=2)
    cell.elect()
    cell.run()
    cell.propose(S2, b"x")
    cell.pool.clear()
    cell.crash(S0)
    cell.advance_until(lambda: cell.payloads(S2)[:1] == [b"x"])
    assert cell.payloads(S1)[:1] == [b"x"]


def test_a_server_that_cannot_hear_the_leader_does_not_stop_the_others() -> None:
    """The others keep the leader that they hear. When the server is back, that leader exceeds its ballot."""
    cell = LocalCell(tolerated_faults=2)
    cell.elect()
    cell.advance(1_000)
    cell.cut.add(S2)
    for _ in range(8):
        cell.advance(200)
        assert cell.leader.identity.member == S0
    cell.cut.clear()
    cell.propose(S2, b"x")
    cell.advance_until(lambda: cell.payloads(S2)[-1:] == [b"x"], limit_ms=3_000)
    assert cell.leader.identity.member == S0
    assert cell.messages(Nack)


def test_a_paused_server_does_not_mistake_the_pause_for_silence_of_the_others() -> None:
    """It first reads the messages that were sent meanwhile, and restarts its timeouts."""
    cell = LocalCell()
    cell.elect()
    cell.advance(1_000)
    cell.sent.clear()
    cell.now_ms += 30_000
    cell.fire_timers()
    cell.run()
    cell.advance(2_000)
    assert cell.messages(Prepare) == []
    assert cell.leader.identity.member == S0
    assert cell.leader.configuration.number == 1


def test_the_timeout_grows_with_each_failed_campaign() -> None:
    """Two candidates thus do not block each other for ever, and an isolated one sends little."""
    cell = LocalCell()
    cell.elect()
    cell.advance(1_000)
    cell.crash(S0)
    cell.crash(W0)
    times: list[int] = []
    while len(times) < 9:
        cell.sent.clear()
        cell.advance(10)
        if any(message.ballot.round > len(times) + 1 for _, _, message in cell.sent if isinstance(message, Prepare)):
            times.append(cell.now_ms)
    gaps = [later - earlier for earlier, later in itertools.pairwise(times)]
    settings = cell.settings
    assert settings.election_timeout_min_ms <= gaps[0] <= 2 * settings.election_timeout_max_ms
    assert settings.election_timeout_ceiling_ms - 20 <= gaps[-1] <= settings.election_timeout_ceiling_ms + 20


def test_a_candidate_that_lacks_decided_slots_gets_them_before_it_leads() -> None:
    """A member's promise has no votes for the slots that it knows as decided."""
    cell = LocalCell(tolerated_faults=2)
    cell.elect()
    cell.run()
    cell.cut.add(S1)
    for count in range(30):
        cell.propose(S0, b"%d" % count)
        cell.advance(60)
    cell.cut.clear()
    cell.crash(S0)
    cell.node(S1).on_timer(cell.now_ms + 250)
    cell.advance_until(lambda: any(node.is_leader for node in cell.nodes))
    cell.propose(S1, b"on top")
    cell.advance_until(lambda: b"on top" in cell.payloads(S1) and b"on top" in cell.payloads(S2))
    assert cell.payloads(S1)[:30] == [b"%d" % count for count in range(30)]


def test_a_promise_in_several_parts_reports_every_vote() -> None:
    """The votes do not fit into one message. Here, a witness is the only other member that has them."""
    settings = AgreementSettings(part_bytes_max=250, batch_entries_max=1, slots_in_flight_max=8)
    cell = LocalCell(settings=settings)
    cell.elect()
    cell.advance(1_000)
    cell.cut.add(S1)
    cell.advance(settings.witness_timeout_ms + 100)
    for count in range(8):
        cell.propose(S0, b"%d" % count * 100)
    while cell.pool or W0 in cell.tokens:
        if cell.pool:
            cell.deliver(0)
        else:
            cell.sync(W0)
    cell.crash(S0)
    cell.cut.clear()
    cell.advance_until(lambda: len(cell.payloads(S1)) >= 8)
    assert max(message.parts for _, _, message in cell.sent if isinstance(message, Promise)) > 1
    assert cell.payloads(S1)[:8] == [b"%d" % count * 100 for count in range(8)]


def test_parts_of_two_promises_do_not_combine_into_one_with_a_hole() -> None:
    """The candidate learns a slot between the two. If it asked from there on, the second would be split elsewhere.

    1. Only a witness holds the decided slots 0 to 11, which take six parts.
    2. Only the first part arrives.
    3. Slot 0 arrives too, from the log of the leader that has crashed.
    4. The witness is asked again, and only the first part is lost.
    """
    settings = AgreementSettings(part_bytes_max=250, batch_entries_max=1)
    cell = LocalCell(settings=settings)
    cell.elect()
    cell.advance(1_000)
    cell.cut.add(S1)
    cell.advance(settings.witness_timeout_ms + 100)
    payloads = [b"%02d" % count * 45 for count in range(12)]
    for payload in payloads:
        cell.propose(S0, payload)
        cell.advance(10)
    assert cell.payloads(S0) == payloads
    cell.crash(S0)
    cell.cut.clear()
    first_pieces: list[Promise] = []

    def loses(message: Message) -> bool:
        if not isinstance(message, Promise) or message.parts == 1:
            return False
        if message.part == 0:
            first_pieces.append(message)
        return (message.part == 0) != (len(first_pieces) == 1)

    cell.loses = loses
    cell.advance_until(lambda: bool(first_pieces))
    first = next(message for _, _, message in cell.messages(Accept) if message.slot == 0)
    cell.cores[S1].receive(S0, LogPart(1, 1, 0, (first.batch,), False, None), cell.now_ms)
    cell.pump(S1)
    assert cell.payloads(S1) == payloads[:1]
    cell.propose(S1, b"next")
    cell.advance_until(lambda: b"next" in cell.payloads(S1))
    assert cell.payloads(S1) == [*payloads, b"next"]


def test_a_candidate_waits_for_a_server_that_starts_late_before_it_asks_witnesses() -> None:
    """Servers do not start in the same millisecond."""
    cell = LocalCell()
    cell.crash(S1)
    cell.advance(cell.settings.startup_grace_ms - 500)
    assert cell.witness_messages() == []
    assert cell.node(S0).role is Role.CANDIDATE
    cell.advance_until(lambda: cell.node(S0).is_leader)
    assert cell.witness_messages()


@pytest.mark.parametrize("crashed", [S1, S2])
def test_a_follower_s_crash_needs_no_new_leader(crashed: MemberId) -> None:
    """The leader only has to use witnesses."""
    cell = LocalCell(tolerated_faults=2)
    cell.elect()
    cell.advance(1_000)
    cell.crash(crashed)
    cell.propose(S0, b"x")
    cell.advance(cell.settings.witness_timeout_ms + 200)
    assert cell.payloads(S0) == [b"x"]
    assert {flight[1] for flight in cell.messages(Accept) if not flight[1].is_server} <= {W0, W1}
    assert len(cell.messages(Prepare)) == 2


def test_a_leader_steps_down_when_it_learns_of_a_decision_in_another_ballot() -> None:
    """When it announces a slot as decided, its followers deliver what it has proposed there.

    1. s0 (ballot 1) and s1 vote for x. They are not a quorum.
    2. s2 does not hear of that, and gets y decided with both witnesses (ballot 2).
    3. s0 is sent the log, but hears nothing of ballot 2.
    4. Its next heartbeat reaches s1.
    """
    cell = LocalCell(tolerated_faults=2)
    cell.elect()
    cell.run()
    cell.propose(S0, b"x")
    cell.deliver(next(index for index, flight in enumerate(cell.pool) if flight[1] == S1))
    cell.pool.clear()
    cell.sync(S0)
    cell.sync(S1)
    cell.pool.clear()
    cell.cut = {S0, S1}
    cell.propose(S2, b"y")
    cell.advance_until(lambda: cell.payloads(S2) == [b"y"])
    cell.loses = lambda message: getattr(message, "ballot", None) == cell.node(S2).leader_ballot
    cell.cut.clear()
    assert cell.node(S0).is_leader
    cell.cores[S2].receive(S0, CatchUp(1, 1, 0), cell.now_ms)
    cell.pump(S2)
    cell.run()
    assert cell.payloads(S0) == [b"y"]
    assert not cell.node(S0).is_leader
    cell.advance(200)
    assert cell.payloads(S1) in ([], [b"y"])


def test_a_leader_whose_storage_hangs_is_replaced() -> None:
    """Its heartbeats are sent and answered, but its own votes never become durable."""
    cell = LocalCell()
    cell.elect()
    cell.advance(500)
    cell.hung.add(S0)
    cell.propose(S0, b"hung")
    cell.propose(S1, b"x")
    began_ms = cell.now_ms
    cell.advance_until(lambda: b"x" in cell.payloads(S1))
    assert cell.node(S1).is_leader
    assert cell.now_ms - began_ms < cell.settings.crash_timeout_ms + 2 * cell.settings.election_timeout_max_ms
    cell.hung.clear()
    cell.advance_until(lambda: b"x" in cell.payloads(S0))


def test_a_follower_whose_storage_hangs_counts_as_silent() -> None:
    """It does not answer a heartbeat before its writes are durable."""
    cell = LocalCell()
    cell.elect()
    cell.advance(500)
    cell.hung.add(S1)
    cell.propose(S0, b"x")
    cell.advance(cell.settings.witness_timeout_ms + 200)
    assert cell.payloads(S0) == [b"x"]
    cell.advance_until(lambda: cell.node(S0).configuration.server_ids == (S0,))


def test_a_leader_behind_its_followers_learns_from_them() -> None:
    """Witnesses have elected it. It proposes slots that the followers have decided, so they will not vote."""
    cell = LocalCell(tolerated_faults=2)
    cell.elect()
    cell.advance(500)
    cell.cut.add(S2)
    for count in range(3):
        cell.propose(S0, b"%d" % count)
        cell.run()
    assert cell.payloads(S0) == []
    cell.advance(cell.settings.witness_timeout_ms + 100)
    assert cell.payloads(S1) == [b"0", b"1", b"2"]
    cell.cut = {S0, S1}
    cell.propose(S2, b"x")
    cell.advance_until(lambda: cell.node(S2).is_leader)
    cell.cut = set()
    cell.advance_until(lambda: b"x" in cell.payloads(S0), limit_ms=5_000)
    assert cell.payloads(S2) == cell.payloads(S1) == cell.payloads(S0) == [b"0", b"1", b"2", b"x"]
