"""When a server accepts a snapshot, how it pulls the parts, and what it relies on until the snapshot is durable."""

import pytest

from agreement.changes import WitnessReplaced
from agreement.errors import MalformedMessage
from agreement.identifiers import Ballot, MemberId
from agreement.output import LimitReached, SnapshotInstalled
from agreement.paxos.context import Role
from agreement.paxos.messages import CatchUp, HeartbeatAck, LogPart, Nack, SnapshotPart, SnapshotPull
from agreement.paxos.records import BaseRecord
from agreement.paxos.snapshot_transfer import PULLS_MAX
from tests.agreement.scripted import FIRST, S0, S1, S2, ScriptedServer, batch, ending, entry, follower

SECOND = Ballot(2, S0)
REPLACED = WitnessReplaced(0, 2)


def after_slots(server: ScriptedServer, count: int) -> BaseRecord:
    """Return the log state after `count` slots with one entry of S0 each."""
    return BaseRecord(server.cell, count, count, ((0, count),))


def lagging(**settings: int) -> ScriptedServer:
    """Return S1, which has one of five slots and has asked in vain for the others."""
    server = follower(2, True, **settings)
    server.learn(batch(1))
    server.ask_in_vain(decided=4)
    server.clear()
    return server


def send_part(server: ScriptedServer, part: int, sender: MemberId = S0, snapshot: int = 7) -> None:
    """Send a part whose data is its own number."""
    server.receive(sender, SnapshotPart(1, 1, snapshot, 5, part, 0, b"%d" % part))


def pulled(server: ScriptedServer) -> list[int]:
    """Return the parts that were requested."""
    return [pull.part for pull in server.sent(SnapshotPull, S0)]


def durable_position(server: ScriptedServer) -> tuple[int, int]:
    """Return the configuration and the decided slot that the server reports as durable."""
    server.heartbeat(SECOND)
    ack = server.sent(HeartbeatAck)[-1]
    return ack.configuration_durable, ack.decided_durable


# --- accepting -----------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(("requests", "is_installed"), [(3, False), (4, True)])
def test_a_member_accepts_a_snapshot_only_after_asking_each_server_twice(requests: int, is_installed: bool) -> None:
    server = follower(servers=3)
    server.heartbeat(decided=4)
    server.advance(250 * requests)
    assert len(server.sent(CatchUp)) == requests
    server.offer_snapshot(after_slots(server, 5))
    assert bool(server.reported(SnapshotInstalled)) is is_installed


def test_a_server_outside_the_configuration_accepts_a_snapshot_at_once() -> None:
    server = follower()
    server.restart(incarnation=2)
    server.offer_snapshot(after_slots(server, 5))
    assert server.reported(SnapshotInstalled) == [SnapshotInstalled(5, b"")]


@pytest.mark.parametrize(("slots", "sequence", "is_pulled"), [(1, 1, False), (2, 0, False), (2, 1, True)])
def test_only_a_snapshot_that_is_ahead_of_the_log_is_pulled(slots: int, sequence: int, is_pulled: bool) -> None:
    server = lagging()
    server.offer_snapshot(BaseRecord(server.cell, slots, sequence, ()), parts=2)
    assert bool(pulled(server)) is is_pulled
    send_part(server, 1)
    assert bool(server.reported(SnapshotInstalled)) is is_pulled


@pytest.mark.parametrize(("parts", "is_pulled"), [(3, True), (4, False)])
def test_a_snapshot_is_pulled_only_up_to_the_size_limit(parts: int, is_pulled: bool) -> None:
    server = lagging(part_bytes_max=10, snapshot_bytes_max=30)
    server.offer_snapshot(after_slots(server, 5), parts)
    assert (bool(pulled(server)), bool(server.reported(LimitReached))) == (is_pulled, not is_pulled)


def test_an_offer_that_cannot_be_decoded_is_malformed() -> None:
    with pytest.raises(MalformedMessage, match="snapshot header"):
        send_part(lagging(), 0)


def test_a_part_without_an_offer_is_ignored() -> None:
    server = lagging()
    send_part(server, 1)
    assert not pulled(server)


# --- pulling -------------------------------------------------------------------------------------------------------


def test_a_few_parts_are_requested_at_a_time_and_joined_in_order() -> None:
    server = lagging()
    server.offer_snapshot(after_slots(server, 5), parts=12)
    window = len(pulled(server))
    assert 1 < window < 10
    send_part(server, 2)
    assert len(pulled(server)) == window + 1
    for part in (1, *range(3, 12)):
        assert not server.reported(SnapshotInstalled)
        send_part(server, part)
    assert pulled(server) == list(range(1, 12))
    assert server.reported(SnapshotInstalled) == [SnapshotInstalled(5, b"1234567891011")]
    server.advance(600)
    assert (len(pulled(server)), server.sent(CatchUp)) == (11, [])


@pytest.mark.parametrize(
    ("part", "sender", "snapshot"), [(2, S2, 7), (2, S0, 8), (0, S0, 8), (0, S0, 7), (1, S0, 7), (3, S0, 7)]
)
def test_a_foreign_or_repeated_part_neither_counts_nor_delays_the_resend(
    part: int, sender: MemberId, snapshot: int
) -> None:
    server = lagging()
    server.offer_snapshot(after_slots(server, 5), parts=3)
    server.advance(100)
    send_part(server, 1)
    server.clear()
    server.advance(200)
    send_part(server, part, sender, snapshot)
    server.advance(50)
    assert (pulled(server), server.sent_ms(SnapshotPull)) == ([2], [250])


def test_a_stalled_transfer_is_given_up_and_only_then_is_the_log_requested_again() -> None:
    server = lagging()
    server.advance(100)
    server.clear()
    server.offer_snapshot(after_slots(server, 5), parts=2)
    server.advance(4_000)
    pulls_ms = server.sent_ms(SnapshotPull)
    assert len(pulls_ms) == 1 + PULLS_MAX
    assert [*pulls_ms, server.sent_ms(CatchUp)[0]] == [250 * count for count in range(len(pulls_ms) + 1)]
    assert set(pulled(server)) == {1}
    server.offer_snapshot(after_slots(server, 5))
    assert server.reported(SnapshotInstalled)


def test_a_missing_part_is_requested_again_although_the_log_has_advanced_meanwhile() -> None:
    server = lagging()
    server.offer_snapshot(after_slots(server, 9), parts=2)
    server.learn(*[batch()] * 4, first_slot=1)
    server.advance(250)
    assert server.sent_ms(SnapshotPull) == [0, 250]


def test_each_part_that_arrives_renews_all_attempts() -> None:
    attempts = []
    for stalled_ms in (None, 1_000):
        server = lagging()
        server.offer_snapshot(after_slots(server, 5), parts=3)
        if stalled_ms is not None:
            server.advance(stalled_ms)
            send_part(server, 1)
        server.clear()
        server.advance(4_000)
        attempts.append(pulled(server).count(2))
    assert attempts[0] == attempts[1]


def test_after_a_failed_transfer_the_log_is_tried_again_before_another_snapshot() -> None:
    server = lagging()
    server.offer_snapshot(after_slots(server, 5), parts=2)
    for _ in range(20):
        if not server.sent(CatchUp):
            server.advance(250)
    server.offer_snapshot(after_slots(server, 5))
    assert not server.reported(SnapshotInstalled)


# --- installing ----------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("raws", [[batch()] * 4, [batch(2, 3, 4, 5, 6)]])
def test_a_snapshot_is_not_installed_if_the_log_has_caught_up_meanwhile(raws: list[bytes]) -> None:
    server = lagging()
    server.offer_snapshot(after_slots(server, 5), parts=2)
    server.learn(*raws, first_slot=1)
    send_part(server, 1)
    assert not server.reported(SnapshotInstalled)


def test_a_snapshot_replaces_the_deliveries_that_the_application_has_not_taken_yet() -> None:
    server = lagging()
    server.offer_snapshot(after_slots(server, 5), parts=2)
    server.core.receive(S0, LogPart(1, 1, 1, (batch(2),), True, None), server.now_ms)
    send_part(server, 1)
    assert (server.delivered, server.core.delivered_sequence) == ([], 5)


def test_decided_votes_just_above_a_snapshot_are_delivered_with_it() -> None:
    server = lagging()
    server.accept(5, batch(6), decided=5, first=5)
    server.offer_snapshot(after_slots(server, 5))
    assert server.delivered == [entry(6)]


def test_own_entries_that_a_snapshot_covers_count_as_delivered() -> None:
    server = lagging()
    server.propose(b"x", b"x")
    server.offer_snapshot(BaseRecord(server.cell, 5, 5, ((0, 4), (1, 1))))
    assert server.core.undelivered_count == 1


def test_a_leader_that_needs_a_snapshot_steps_down() -> None:
    server = ScriptedServer(S1).lead()
    server.receive(S0, HeartbeatAck(1, 1, FIRST, 1, 0, -1, -1, 1, 4))
    server.advance(300)
    server.offer_snapshot(after_slots(server, 5))
    assert server.core.role is Role.FOLLOWER


# --- until the snapshot is durable ---------------------------------------------------------------------------------


def with_outvoted_records() -> ScriptedServer:
    """Return S1 with slot 0 decided, votes for slots 1 to 4 that lost, a snapshot of five slots, and a later vote."""
    server = follower()
    server.learn(batch(1))
    for slot in range(1, 5):
        server.accept(slot, batch(slot + 1, payload=b"outvoted"), first=1)
    server.ask_in_vain(4, SECOND)
    server.offer_snapshot(after_slots(server, 5))
    server.accept(5, batch(6), SECOND, decided=4, first=5)
    return server


def test_the_slots_of_a_snapshot_count_as_durable_only_after_compaction() -> None:
    server = with_outvoted_records()
    assert durable_position(server) == (1, 0)
    server.compact(5)
    assert (durable_position(server), server.stored.gap) == ((1, 4), None)


def test_a_second_snapshot_does_not_make_the_slots_of_the_first_count() -> None:
    server = with_outvoted_records()
    server.heartbeat(Ballot(3, S0), decided=8)
    server.advance(500)
    server.offer_snapshot(after_slots(server, 9))
    assert server.core.delivered_sequence == 9
    server.restart()
    assert server.delivered == [entry(1)]


@pytest.mark.parametrize("fetched", [0, 1, 3])
def test_outvoted_records_are_never_replayed_however_far_the_log_is_compacted_below_them(fetched: int) -> None:
    server = with_outvoted_records()
    server.restart()
    assert server.delivered == [entry(1)]
    server.learn(*(batch(slot + 2) for slot in range(fetched)), first_slot=1)
    server.compact(1 + fetched)
    server.accept(5, batch(6), SECOND, first=5)
    server.restart()
    assert (server.delivered, server.core.delivered_sequence) == ([], 1 + fetched)


def test_the_log_counts_as_durable_again_once_it_is_compacted_beyond_a_lost_snapshot() -> None:
    server = with_outvoted_records()
    server.restart()
    server.learn(batch(2), batch(3), first_slot=1)
    server.compact(2)
    assert durable_position(server) == (1, 1)
    server.learn(batch(4), batch(5), first_slot=3)
    server.compact(5)
    server.learn(batch(6, payload=b"new"), first_slot=5)
    assert durable_position(server) == (1, 5)


def test_compaction_below_a_lost_snapshot_does_not_shorten_the_replay() -> None:
    server = follower()
    server.learn(batch(1), batch(2))
    server.ask_in_vain(decided=4)
    server.offer_snapshot(after_slots(server, 5))
    server.accept(5, batch(6), first=5)
    server.restart()
    server.compact(1)
    server.restart()
    assert server.delivered == [entry(2)]


def test_a_snapshot_of_a_later_configuration_counts_as_durable_only_after_compaction() -> None:
    server = lagging()
    server.offer_snapshot(BaseRecord(server.cell.after(REPLACED), 2, 5, ((0, 4),)))
    server.learn(batch(5), first_slot=2)
    assert durable_position(server) == (1, -1)
    server.compact(5)
    assert durable_position(server) == (2, 2)


def test_a_promise_made_after_a_lost_snapshot_holds_when_the_log_reaches_its_configuration() -> None:
    server = lagging()
    server.offer_snapshot(BaseRecord(server.cell.after(REPLACED), 0, 2, ((0, 1),)))
    server.prepare(SECOND)
    server.restart()
    assert server.core.configuration.number == 1
    server.learn(ending(REPLACED), first_slot=1)
    server.prepare(FIRST)
    assert server.sent(Nack) == [Nack(2, 1, FIRST, SECOND)]


def test_outvoted_records_of_a_later_configuration_are_not_replayed_after_compaction_up_to_its_start() -> None:
    server = lagging()
    second = server.cell.after(REPLACED)
    server.offer_snapshot(BaseRecord(second, 0, 2, ((0, 1),)))
    server.accept(0, batch(2, payload=b"outvoted"))
    server.heartbeat(SECOND, decided=0)
    server.advance(500)
    server.offer_snapshot(BaseRecord(second, 1, 3, ((0, 2),)))
    server.accept(1, batch(3), SECOND, first=1)
    assert len(server.reported(SnapshotInstalled)) == 2
    server.restart()
    server.learn(ending(REPLACED), first_slot=1)
    server.compact(2)
    server.restart()
    assert (server.delivered, server.core.configuration) == ([], second)
