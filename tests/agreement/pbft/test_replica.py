"""What one replica does with its inputs as a whole: its clock, its heartbeats, its start and its epochs."""

from typing import Any

import pytest
from msgspec.structs import replace

from agreement.errors import StorageError
from agreement.pbft import records
from agreement.pbft.context import Settings
from agreement.pbft.messages import (
    Checkpoint,
    Command,
    Commit,
    Fetch,
    Fetched,
    Forward,
    Handover,
    Kind,
    NewView,
    Prepare,
    PrePrepare,
    Reconfigure,
    SignedHandover,
    Stable,
    Status,
)
from agreement.pbft.output import EpochBegan, SlotsSkipped
from replica_manager.config.schema import ByzantineSection, LimitsSection, TimeoutsSection
from tests.agreement.pbft.fake_signer import RULES, FakeSigner, handover_of, key_of, membership_of, unsigned
from tests.agreement.pbft.solo import DIGEST, Solo


def chain(solo: Solo, *slots: int) -> list[Handover]:
    """Return handovers from epoch 0 on, which end their epochs with these slots."""
    membership, signer, handovers = solo.first, FakeSigner(*solo.first.client_keys.values()), []
    for slot in slots:
        handovers.append(handover_of(membership, membership := membership.successor(), signer, slot))
    return handovers


def at_end_of_epoch(*, is_adopted: bool = False, **options: Any) -> tuple[Solo, Handover]:
    """Return a server that has delivered a reconfiguration in slot 1, and the unsigned handover for it."""
    solo = Solo(**options)
    batch = solo.batch(solo.request(), solo.order(Reconfigure(solo.first.successor())))
    if is_adopted:
        solo.replica.adopt(1, batch.head, b"")
    else:
        solo.learn(batch)
    state = solo.context.history.states[1]
    return solo, Handover(solo.certificate(Kind.CHECKPOINT, 1, state.digest), state)


# -- time and heartbeats -------------------------------------------------------------------------------------------


def test_the_default_settings_are_those_of_a_cell_file() -> None:
    timeouts, limits = TimeoutsSection(), LimitsSection()
    assert Settings() == Settings(
        heartbeat_ms=timeouts.heartbeat_ms,
        election_ms=timeouts.election_ms,
        stall_ms=timeouts.stall_start_ms,
        calm_slots=ByzantineSection().calm_slots,
        history_bytes=limits.log_bytes_max,
        history_slots=limits.log_entries_max,
    )


def test_by_default_a_backup_accepts_several_batches_of_4_mib_and_allows_a_second_for_each() -> None:
    solo = Solo(first=membership_of(rules=replace(RULES, request_bytes_max=2**22)), settings=Settings())
    batch = solo.batch(solo.submit(solo.request(bytes(2**22))))
    for slot in (1, 2):
        solo.propose(batch, slot)
    solo.run(2000, 100)
    assert (len(solo.messages(Prepare, to=3)), solo.asked_for_view_ms()) == (2, 2000)


def test_a_heartbeat_goes_to_all_peers_once_per_interval_and_states_the_position() -> None:
    solo = Solo()
    solo.run(200, 50)
    assert (solo.times(Status, to=0), solo.receivers(Status)) == ([0, 100, 200], [0, 1, 3] * 3)
    assert set(solo.messages(Status)) == {Status(0, 0, True, 0, 0, 0, 0)}


@pytest.mark.parametrize(("tick_ms", "expected_ms"), [(200, 1000), (1000, 5000)])
def test_a_tick_counts_for_at_most_two_heartbeats_against_the_leader(tick_ms: int, expected_ms: int) -> None:
    solo = Solo()
    solo.submit()
    solo.run(6000, tick_ms)
    assert solo.asked_for_view_ms() == expected_ms


@pytest.mark.parametrize("event", ["request", "sync"])
def test_a_proposal_is_timed_from_the_input_that_caused_it_and_not_from_the_last_tick(event: str) -> None:
    solo = Solo(0)
    if event == "sync":
        for session in range(3):
            solo.submit(solo.request(session=session))
        solo.is_syncing = False
        for kind in (Prepare, Commit):
            solo.votes(kind, [1, 2], solo.messages(PrePrepare)[0].batch.digest)
        solo.now_ms, solo.is_syncing = 90, True
        solo.flush()
    else:
        solo.now_ms = 90
        solo.submit()
    newest = solo.messages(PrePrepare, to=3)[-1]
    solo.hear(3)
    solo.now_ms = 150
    solo.hear(3)
    assert solo.messages(PrePrepare, to=3).count(newest) == 1


@pytest.mark.parametrize(
    ("earlier", "repeated"),
    [
        ({}, [Stable, NewView]),
        ({"stable_slot": 1}, [NewView]),
        ({"view": 0}, [Stable]),
        ({"has_begun": True}, [Stable]),
    ],
)
def test_a_peer_is_sent_only_what_it_has_lacked_in_two_heartbeats_in_a_row(
    earlier: dict[str, Any], repeated: list[type]
) -> None:
    solo = Solo()
    solo.begin(1)
    solo.stabilize(4)
    solo.sent.clear()
    solo.hear(3, **{"has_begun": False} | earlier)
    solo.hear(3, has_begun=False)
    assert [type(one.message) for one in solo.sent] == repeated


def test_a_peer_in_an_earlier_epoch_is_sent_only_its_next_handover_and_one_in_a_later_epoch_nothing() -> None:
    solo = Solo()
    handovers = [solo.hand_over(slot) for slot in (1, 2)]
    solo.stabilize(6)
    solo.sent.clear()
    for peer, epoch in ((0, 0), (1, 1), (3, 3)):
        solo.hear([peer] * 3, epoch=epoch)
    assert [(one.receiver, one.message) for one in solo.sent] == [(0, handovers[0]), (1, handovers[1])]


# -- forwarded requests --------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("client", "session", "attachment", "sender", "is_pending", "blamed"),
    [
        ("s1", 1, b"votes", 1, True, []),
        ("s1", 0, None, 1, True, []),
        ("s1", 0, b"votes", 1, False, [1]),
        ("s1", 0, b"votes", 3, False, []),
        ("operator", 0, b"votes", 1, True, []),
        ("alice", 0, None, 3, False, [3]),
    ],
)
def test_the_command_of_a_server_may_have_attachments_only_in_the_session_for_them(
    client: str, session: int, attachment: bytes | None, sender: int, is_pending: bool, blamed: list[int]
) -> None:
    solo = Solo(attaching_session=1)
    request = solo.request(attachment, client, session=session, command=Command(b""))
    solo.receive(sender, Forward(0, request))
    assert (solo.replica.pending, solo.blamed) == ([request] * is_pending, blamed)


def test_a_peer_that_forwards_the_operations_of_a_server_is_reported() -> None:
    solo = Solo()
    solo.receive(3, Forward(0, solo.request(client="s1")))
    assert (solo.replica.pending, solo.blamed) == ([], [3])


# -- starting ------------------------------------------------------------------------------------------------------


def test_a_new_log_starts_after_the_last_handover_that_the_operator_supplies() -> None:
    handovers = chain(Solo(), 3, 5, 7)
    solo = Solo(trust=handovers)
    assert solo.reported(SlotsSkipped) == [SlotsSkipped(handovers[-1].state)]
    solo.restart()
    assert (solo.context.epoch, solo.context.delivered_slot) == (3, 7)


def test_an_existing_log_enters_the_supplied_epochs_that_it_lacks_but_skips_no_slot() -> None:
    solo = Solo()
    handovers = chain(solo, 3, 5)
    solo.receive(0, handovers[0])
    solo.restart(trust=handovers)
    assert (solo.context.epoch, solo.context.delivered_slot) == (2, 0)


def test_a_supplied_handover_that_does_not_fit_is_refused() -> None:
    with pytest.raises(StorageError, match="trusted handover from epoch 0"):
        Solo(trust=chain(Solo(), 3, 5)[1:])


def test_the_first_state_the_position_and_the_new_view_have_the_keys_that_released_logs_use() -> None:
    solo = Solo()
    solo.begin(1)
    keys = [key for key, _ in solo.storage.scan(records.PREFIX, records.PREFIX_END)]
    assert keys == [b"pbft/" + table + bytes(8) for table in (b"n", b"p", b"s")]


def test_a_stored_handover_that_does_not_fit_is_refused() -> None:
    solo = Solo()
    solo.storage.write([records.put(records.HANDOVER, 0, chain(solo, 3, 5)[1])])
    with pytest.raises(StorageError, match="no valid handover from epoch 0"):
        solo.restart()


# -- epochs --------------------------------------------------------------------------------------------------------


def test_a_handover_without_the_order_of_the_operator_is_ignored() -> None:
    solo = Solo()
    solo.receive(0, unsigned(chain(solo, 3)[0]))
    assert (solo.context.epoch, solo.blamed) == (0, [])


def test_an_invalid_handover_is_reported() -> None:
    solo = Solo()
    [handover] = chain(solo, 3)
    solo.receive(0, replace(handover, state=replace(handover.state, sequence=1)))
    assert (solo.context.epoch, solo.blamed) == (0, [0])


@pytest.mark.parametrize("proof", ["checkpoint", "unsigned handover"])
def test_a_server_adds_the_order_from_the_batch_that_has_ended_the_epoch(proof: str) -> None:
    solo, handover = at_end_of_epoch()
    solo.replica.receive(0, Stable(0, handover.certificate) if proof == "checkpoint" else handover, 0)
    assert solo.context.epoch == 1
    solo.flush()
    assert solo.receivers(SignedHandover) == [0, 1, 3]
    assert solo.reported(EpochBegan) == [EpochBegan(handover.state.membership)]


def test_a_server_that_has_adopted_the_last_slot_waits_for_a_signed_handover() -> None:
    solo, handover = at_end_of_epoch(is_adopted=True)
    solo.receive(0, Stable(0, handover.certificate))
    assert solo.context.epoch == 0


def test_the_slot_after_an_adopted_end_of_an_epoch_is_adopted_only_with_the_signed_handover() -> None:
    twin, handover = at_end_of_epoch()
    last, solo = twin.context.history.decided(1), Solo()
    assert last is not None
    solo.receive(0, Stable(0, handover.certificate))
    assert solo.replica.adopt(1, last.batch.head, b"")
    assert not solo.replica.adopt(2, solo.batch().head, b"")
    twin.receive(0, handover)
    solo.receive(0, twin.context.epochs.handovers[0])
    assert solo.replica.adopt(2, solo.batch().head, b"")


def test_no_slot_is_adopted_beyond_the_end_of_the_epoch() -> None:
    solo, _ = at_end_of_epoch()
    assert not solo.replica.adopt(2, solo.batch().head, b"")


def test_an_epoch_ends_when_the_own_checkpoint_vote_completes_the_quorum() -> None:
    solo, handover = at_end_of_epoch()
    solo.votes(Checkpoint, [0, 1], handover.state.digest)
    solo.replica.on_executed(1)
    solo.flush()
    assert solo.context.epoch == 1


def test_an_earlier_checkpoint_does_not_end_the_epoch() -> None:
    solo = Solo()
    solo.learn(*[solo.batch()] * 4, solo.batch(solo.order(Reconfigure(solo.first.successor()))))
    solo.stabilize(4)
    assert solo.context.epoch == 0


@pytest.mark.parametrize("is_restarted", [False, True])
def test_a_new_epoch_voids_the_view_and_the_votes_and_batches_beyond_its_handover(is_restarted: bool) -> None:
    solo = Solo()
    solo.begin(1)
    solo.learn(count=1)
    solo.votes(Prepare, [0], (void := solo.propose(slot=2)).digest, slot=2)
    solo.hand_over(1)
    if is_restarted:
        solo.restart()
    solo.sent.clear()
    solo.receive(3, Fetch(2, void.digest))
    solo.votes(Prepare, [1], solo.propose(slot=2).digest, slot=2)
    assert [type(message) for message in solo.messages(object, to=3)] == [Fetched, Prepare, Commit]
    assert solo.messages(Fetched) == [Fetched(2)]
    assert solo.context.status == Status(1, 0, True, 0, 1, 1, 0)


def test_the_first_leader_of_a_new_epoch_proposes_again_what_it_had_left_open() -> None:
    solo = Solo(0)
    for session in range(2):
        solo.submit(solo.request(session=session))
    solo.hand_over(1)
    assert [(one.epoch, one.slot) for one in solo.messages(PrePrepare, to=3)] == [(0, 1), (0, 2), (1, 2)]


def test_a_new_epoch_forgets_only_the_heartbeats_of_peers_whose_key_has_changed() -> None:
    solo = Solo()
    solo.hear([0, 1, 3])
    servers = solo.first.servers
    solo.hand_over(1, servers=(servers[0], replace(servers[1], key=key_of(1, 1)), servers[2]))
    assert list(solo.replica.statuses) == [0]


def test_the_votes_of_a_former_epoch_are_dropped() -> None:
    solo = Solo()
    solo.hand_over(1)
    solo.receive([0, 1, 3], Prepare(0, 0, 2, DIGEST, b"signed in epoch 0"))
    assert solo.blamed == []
