"""What a server sends to one that lags, how long it keeps the log for that, and how it truncates its own."""

import pytest

from agreement.changes import WitnessReplaced
from agreement.identifiers import Ballot
from agreement.output import LimitReached, SnapshotWanted
from agreement.paxos.messages import CatchUp, LogPart, Nack, SnapshotPart, SnapshotPull
from tests.agreement.scripted import FIRST, S0, S2, ScriptedServer, batch, ending, entry, follower, leader

ONE_BATCH_BYTES = 1_000
"""A history of this size holds one small batch."""


# --- the log -------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(("slot", "numbers", "is_last"), [(0, [1, 2], False), (1, [2, 3], True), (3, [], True)])
def test_the_log_is_sent_in_parts_of_limited_size(slot: int, numbers: list[int], is_last: bool) -> None:
    server = follower(servers=3, part_bytes_max=2 * len(batch(1)))
    server.learn(batch(1), batch(2), batch(3))
    server.receive(S2, CatchUp(1, 1, slot))
    assert server.sent(LogPart, S2) == [LogPart(1, 1, slot, tuple(map(batch, numbers)), is_last, S0)]


@pytest.mark.parametrize(
    ("request_", "idle_ms", "is_kept"),
    [
        (CatchUp(1, 1, 1), 1_999, True),
        (CatchUp(1, 1, 1), 2_000, False),
        (CatchUp(1, 1, 2), 0, False),
        (CatchUp(1, 1, 0), 1_999, True),
        (SnapshotPull(1, 1, 7, 1), 1_999, True),
    ],
)
def test_a_follower_keeps_its_history_only_while_another_server_is_catching_up(
    request_: CatchUp | SnapshotPull, idle_ms: int, is_kept: bool
) -> None:
    server = follower(servers=3, part_bytes_max=1, history_bytes_kept=0, history_bytes_max=2 * ONE_BATCH_BYTES)
    server.learn(batch(1), batch(2), batch(3))
    server.receive(S2, request_)
    server.advance(idle_ms)
    server.heartbeat()
    assert (server.core.history_bytes > 0) is is_kept


def test_the_leader_keeps_exactly_the_batches_that_a_server_has_not_stored() -> None:
    server = leader(history_bytes_kept=0)
    peer = server.cell.server_ids[1]
    for slot in range(4):
        server.propose(b"x")
        server.vote(peer, through=slot)
    server.answering, server.peers_durable = {peer}, (1, 1)
    server.advance(150)
    server.receive(peer, CatchUp(1, 1, 2))
    server.receive(peer, CatchUp(1, 1, 1))
    assert [part.first_slot for part in server.sent(LogPart)] == [2]
    assert server.reported(SnapshotWanted) == [SnapshotWanted(peer, 2)]
    assert server.core.decided_bytes == 4 * len(batch(1))


# --- compaction ----------------------------------------------------------------------------------------------------


def test_compaction_discards_the_records_that_the_application_covers() -> None:
    server = follower()
    server.learn(batch(1), ending(WitnessReplaced(0, 2)))
    server.learn(batch(2), batch(3))
    server.compact(3)
    assert {number: list(kept.slots) for number, kept in server.stored.configurations.items()} == {2: [1]}
    server.restart()
    assert server.delivered == [entry(3)]
    server.clear()
    server.compact(3)
    assert not server.writes


def test_compaction_keeps_the_ballot_of_a_discarded_vote_as_a_promise() -> None:
    server = follower()
    server.accept(0, batch(1), Ballot(2, S0), decided=0)
    server.compact(1)
    server.restart()
    server.prepare(FIRST)
    assert server.sent(Nack) == [Nack(1, 1, FIRST, Ballot(2, S0))]


# --- sending a snapshot --------------------------------------------------------------------------------------------


def supplier(**settings: int) -> ScriptedServer:
    """Return S1, which has only the second of two batches, after S2 has asked for the first."""
    server = follower(3, True, history_bytes_max=ONE_BATCH_BYTES, part_bytes_max=4, **settings)
    server.learn(batch(1), batch(2))
    server.receive(S2, CatchUp(1, 1, 0))
    return server


def pull(server: ScriptedServer, part: int) -> list[bytes]:
    """Play S2, which requests a part of the snapshot that it was offered last. Return the data of the answers."""
    before = server.sent(SnapshotPart)
    server.receive(S2, SnapshotPull(1, 1, before[-1].snapshot, part))
    return [answer.data for answer in server.sent(SnapshotPart, S2)[len(before) :]]


def test_the_application_is_asked_for_a_snapshot_once_per_crash_timeout() -> None:
    server = supplier()
    for wait_ms in (1_999, 1):
        server.advance(wait_ms)
        server.receive(S2, CatchUp(1, 1, 0))
    assert server.reported_ms(SnapshotWanted) == [0, 2_000]
    assert set(server.reported(SnapshotWanted)) == {SnapshotWanted(S2, 1)}


@pytest.mark.parametrize("pieces", [[], [b"a"], [b"abcd"], [b"abcd", b"efgh", b"i"]])
def test_a_snapshot_is_offered_and_then_sent_part_by_part_on_request(pieces: list[bytes]) -> None:
    server = supplier()
    server.provide(S2, 2, b"".join(pieces))
    (offer,) = server.sent(SnapshotPart, S2)
    assert (offer.sequence, offer.part, offer.parts) == (2, 0, len(pieces) + 1)
    answers = [pull(server, part) for part in range(-1, len(pieces) + 2)]
    assert answers == [[], [offer.data], *([piece] for piece in pieces), []]


def test_a_request_for_another_snapshot_or_from_another_server_is_ignored() -> None:
    server = supplier()
    server.provide(S2, 2, b"old")
    server.provide(S2, 2, b"new")
    old, new = server.sent(SnapshotPart)
    server.receive(S2, SnapshotPull(1, 1, old.snapshot, 1))
    server.receive(S0, SnapshotPull(1, 1, new.snapshot, 1))
    assert server.sent(SnapshotPart) == [old, new]


def test_a_restarted_server_does_not_reuse_the_id_of_a_snapshot() -> None:
    server = supplier()
    ids = set()
    for _ in range(4):
        server.provide(S2, 2, b"state")
        ids.add(server.sent(SnapshotPart)[0].snapshot)
        server.restart()
    assert len(ids) == 4


def test_a_snapshot_is_offered_again_only_while_the_log_continues_from_it() -> None:
    server = supplier()
    server.provide(S2, 1, b"state")
    server.receive(S2, CatchUp(1, 1, 0))
    first, second = server.sent(SnapshotPart)
    assert first == second
    server.learn(batch(3), first_slot=2)
    server.receive(S2, CatchUp(1, 1, 0))
    assert server.reported(SnapshotWanted) == [SnapshotWanted(S2, 1), SnapshotWanted(S2, 2)]
    assert not pull(server, 1)


def test_a_snapshot_is_dropped_when_its_receiver_continues_with_the_log() -> None:
    server = supplier()
    server.provide(S2, 1, b"state")
    server.receive(S2, CatchUp(1, 1, 1))
    assert not pull(server, 1)


def test_a_snapshot_is_dropped_a_minute_after_the_last_request() -> None:
    server = supplier()
    server.now_ms += 10_000
    server.provide(S2, 2, b"abc")
    answers = []
    for idle_ms in (60_000, 60_000, 60_001):
        server.wake_after(idle_ms)
        answers.append(pull(server, 1))
    assert answers == [[b"abc"], [b"abc"], []]


def test_a_state_that_the_log_no_longer_continues_is_requested_again() -> None:
    server = supplier()
    server.provide(S2, 0, b"state")
    assert (server.reported(SnapshotWanted), server.sent(SnapshotPart)) == ([SnapshotWanted(S2, 1)] * 2, [])


@pytest.mark.parametrize(("size", "is_sent"), [(8, True), (9, False)])
def test_a_snapshot_is_sent_only_up_to_the_size_limit(size: int, is_sent: bool) -> None:
    server = supplier(snapshot_bytes_max=8)
    server.provide(S2, 2, bytes(size))
    assert (bool(server.sent(SnapshotPart)), bool(server.reported(LimitReached))) == (is_sent, not is_sent)
