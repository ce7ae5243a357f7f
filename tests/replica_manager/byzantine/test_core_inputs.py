"""What a core makes of its inputs: who may say what, what an epoch voids, and what the timer drives."""

import pytest
from msgspec.structs import replace

from agreement.pbft.membership import OPERATOR
from agreement.pbft.messages import Checkpoint, Handover, Prepare, Reconfigure, Stable, Status
from agreement.storage import Put
from exec_wrapper.protocol.wire import Executed, Failed, Pong, StatePart
from replica_manager.byzantine.client_messages import Recall, Submit
from replica_manager.byzantine.messages import Beacon, StateFetched, StateOffer, StateWanted, Stuck, Update
from replica_manager.core.execution.power import PowerAction
from tests.agreement.pbft.fake_signer import FakeSigner, handover_of
from tests.replica_manager.byzantine.lockstep import SETTINGS, START_US, TICK_MS, Cell
from tests.replica_manager.byzantine.one_server import hello
from tests.simulation.fake_storage import FakeStableStorage

DIGEST = b"\xff" * 32


def next_handover(membership):
    return handover_of(membership, membership.successor(), FakeSigner(*membership.client_keys.values()))


def hold_back(cell, receiver, kinds):
    """Keep these kinds of message from one server, and return the list that collects them with their senders."""
    held = []
    cell.network = lambda sender, to, one: (
        held.append((sender, one)) if to == receiver and isinstance(one, kinds) else one
    )
    return held


# -- clients -------------------------------------------------------------------------------------------------------


def test_a_client_may_bring_a_handover_and_no_server_is_blamed_for_a_false_one():
    cell = Cell()
    core, handover = cell[1].core, next_handover(cell.first)
    assert core.on_client("alice", replace(handover, certificate=replace(handover.certificate, signatures=())), 0) == ""
    assert (core.take_output().offenders, core.membership, core.handover(0)) == ([], cell.first, None)
    assert core.on_client("alice", handover, 0) == ""
    output = core.take_output()
    assert output.membership == core.membership == core.epochs.membership == cell.first.successor()
    assert ("epoch_began", {"epoch": 1, "servers": [0, 1, 2, 3], "f": 1}) in output.events
    assert (core.handover(0), core.handover(1)) == (handover, None)


@pytest.mark.parametrize("sender", range(3))
def test_a_server_that_sends_a_false_handover_is_blamed(sender):
    cell = Cell()
    handover = next_handover(cell.first)
    cell[3].core.receive(sender, replace(handover, certificate=replace(handover.certificate, signatures=())), 0)
    assert cell[3].core.take_output().offenders == [sender]


def test_a_request_without_a_valid_signature_is_refused_with_the_reason():
    cell = Cell()
    forged = replace(cell.request(b"get a"), signature=b"forged")
    assert "signature" in cell[0].core.on_client("alice", Submit(forged), 0)
    assert "signature" in cell[0].core.submit(forged, 0)


def test_a_recall_of_an_undelivered_request_is_not_answered():
    cell = Cell()
    assert cell[0].core.on_client("alice", Recall(cell.request(b"get a").summary, ()), 0) == ""
    cell.settle()
    assert not cell.replies


# -- servers and epochs --------------------------------------------------------------------------------------------


@pytest.mark.parametrize(("senders", "count"), [((1, 2), 1), ((7, 8), 0)])
def test_only_members_can_contradict_the_results_of_a_server(senders, count):
    cell = Cell()
    hold_back(cell, 0, Checkpoint)
    cell.write(4)
    for sender in senders:
        cell[0].core.receive(sender, Checkpoint(0, 0, 4, DIGEST, b"", DIGEST), cell.now_ms)
    cell.run(SETTINGS.agreement.election_ms)
    assert cell[0].core.status().contradictions == count


@pytest.mark.parametrize("message", [StateOffer(0, DIGEST), StateFetched(DIGEST)])
def test_a_snapshot_that_nobody_has_asked_for_is_ignored(message):
    cell = Cell()
    cell.send(1, 0, message)
    assert not cell[0].step()


@pytest.mark.parametrize("is_epoch_between", [False, True])
def test_contradictions_of_different_epochs_do_not_add_up(is_epoch_between):
    cell = Cell()
    slot = 5 if is_epoch_between else 4
    cell.send(1, 0, Checkpoint(0, 1, slot, DIGEST, b"", DIGEST))
    if is_epoch_between:
        cell.reconfigure()
    hold_back(cell, 0, Checkpoint)
    cell.write(4)
    cell[0].core.receive(2, Checkpoint(0, 1, slot, DIGEST, b"", DIGEST), cell.now_ms)
    cell.run(SETTINGS.agreement.election_ms)
    assert cell[0].core.status().contradictions == (not is_epoch_between)


@pytest.mark.parametrize("is_epoch_between", [False, True])
def test_claims_to_be_stuck_of_different_epochs_do_not_add_up(is_epoch_between):
    cell = Cell()
    cell.send(1, 0, Stuck(9))
    if is_epoch_between:
        cell.reconfigure()
    cell.send(2, 0, Stuck(9))
    cell.run(TICK_MS)
    assert any(isinstance(one, Stuck) for sender, _, one in cell.sent if sender == 0) != is_epoch_between


@pytest.mark.parametrize("is_epoch_between", [False, True])
def test_offers_of_different_epochs_do_not_add_up(is_epoch_between):
    cell = Cell()
    held = hold_back(cell, 3, StateOffer)
    cell[3].disks.clear()
    cell[3].kill_domain("s3.g1")
    cell.run_until(lambda: held)
    (first, offer), (second, _), *_ = held
    cell[3].core.receive(first, offer, cell.now_ms)
    if is_epoch_between:
        cell.reconfigure()
    cell[3].core.receive(second, offer, cell.now_ms)
    cell.settle()
    assert cell[3].core.status().has_state != is_epoch_between


@pytest.mark.parametrize(("early_count", "slot"), [(0, 2), (2, 1), (3, 1)])
def test_updates_count_only_if_they_arrive_in_the_same_epoch(early_count, slot):
    cell = Cell("rebft")
    hold_back(cell, 3, (Handover, Checkpoint, Stable, Status))
    cell.reconfigure()
    held = hold_back(cell, 3, object)
    cell.write(1)
    updates = sorted([one for one in held if isinstance(one[1], Update)], key=lambda one: not one[1].body)
    core = cell[3].core
    for sender, update in updates[:early_count]:
        core.receive(sender, update, cell.now_ms)
    core.on_client("alice", cell[0].core.handover(0), cell.now_ms)
    for sender, update in updates[early_count:]:
        core.receive(sender, update, cell.now_ms)
    core.take_output()
    assert (core.status().epoch, core.status().executed_slot) == (1, slot)


def test_a_server_that_has_left_is_removed_once_a_quorum_has_shown_it_the_newest_handover():
    cell = Cell(weights=[1] * 5)
    hold_back(cell, 4, object)
    cell.reconfigure(servers=cell.first.servers[:4])
    cell.reconfigure()
    core, (older, newer), states = cell[4].core, cell[0].core.epochs.handovers, []
    for sender, handover in [(0, older), (1, older), (2, older), (0, newer), (1, older), (2, newer), (3, newer)]:
        core.receive(sender, handover, cell.now_ms)
        states.append(core.status().member)
    assert states == ["leaving", "leaving", "removed", "leaving", "leaving", "leaving", "removed"]


def test_a_server_whose_log_is_an_older_copy_says_so_and_only_follows():
    cell = Cell()
    older = FakeStableStorage()
    older.write([Put(*record) for record in cell[3].storage.scan(b"", b"\xff")])
    cell.write(1)
    cell[3].storage = older
    cell[3].start()
    cell.run(TICK_MS)
    assert "spare keys refresh s3" in cell[3].seen("memory_lost")[0]["text"]
    assert [cell[one].core.status().member for one in (2, 3)] == ["voter", "follower"]


def test_a_new_view_is_reported():
    cell = Cell()
    cell[0].is_up = False
    cell.write(1)
    assert cell[2].seen("view_began") == [{"view": 1, "leader": 1}]


def test_two_conflicting_votes_are_reported():
    cell = Cell()
    for digest in (bytes(32), DIGEST):
        cell.send(3, 1, Prepare(0, 0, 1, digest, cell[3].core.context.agreement.sign(Prepare.kind, 0, 1, digest)))
    cell.settle()
    assert [(event["server"], event["slot"]) for event in cell[1].seen("server_equivocated")] == [(3, 1)]


def test_a_change_of_the_passive_set_is_reported_once_and_not_again_after_a_restart():
    cell = Cell("rebft")
    cell.write(2)
    assert cell[1].seen("passive_set_changed") == [{"slot": 1, "passive": [3]}]
    cell[1].start()
    cell.run(TICK_MS)
    cell.write(1)
    assert (len(cell[1].seen("passive_set_changed")), cell[1].core.status().passive) == (1, (3,))


def test_a_snapshot_is_not_taken_again_after_a_restart():
    cell = Cell()
    cell.call(client=OPERATOR, command=StateWanted().command)
    assert cell[1].core.offer_for(OPERATOR)
    cell[1].start()
    cell.settle()
    assert cell[1].core.offer_for(OPERATOR) is None


# -- time ----------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "give",
    [
        lambda cell, now_ms: cell[0].core.on_client("alice", Submit(cell.request(b"get a")), now_ms),
        lambda cell, now_ms: cell[0].core.receive(1, Stuck(1), now_ms),
        lambda cell, now_ms: cell[0].core.on_timer(now_ms),
        lambda cell, now_ms: cell[0].core.on_persisted(1, now_ms),
        lambda cell, now_ms: cell[0].core.on_domain_linked("s0.g9", hello(), now_ms),
        lambda cell, now_ms: cell[0].core.on_domain_frames("s0.g9", [], now_ms),
        lambda cell, now_ms: cell[0].core.on_domain_gone("s0.g9", "it died", now_ms),
        lambda cell, now_ms: cell[0].core.on_power_done("s0.g9", PowerAction.SERVE, now_ms),
    ],
)
def test_every_input_sets_the_time_from_which_the_deadlines_that_it_starts_are_counted(give):
    cell = Cell()
    give(cell, 7)
    assert cell[0].core.context.now_ms == 7


def test_beacons_go_to_every_peer_once_a_second_and_return_its_lead():
    cell = Cell()
    cell[0].core.context.agreement.wall_us = lambda: cell.wall_us() + 7
    cell.run(1000 + 2 * TICK_MS)
    beacons = [one for sender, receiver, one in cell.sent if (sender, receiver) == (1, 0) and isinstance(one, Beacon)]
    assert beacons == [Beacon(START_US + 1000 * TICK_MS, 0, True), Beacon(START_US + 1000 * (1000 + TICK_MS), 7, True)]


def test_a_server_names_the_peer_whose_beacons_are_early():
    cell = Cell()
    for now_ms in (0, 1000, 2000):
        cell[0].core.receive(2, Beacon(2 * START_US, 0, True), now_ms)
        cell[0].core.on_timer(now_ms)
    assert list(cell[0].core.status().wrong_clocks) == [2]


def test_a_waiting_request_is_confirmed_by_heartbeats_and_not_by_every_tick():
    cell = Cell()
    cell.submit(b"hang")
    confirmed = []
    for now_ms in (0, 25, 49, 50):
        cell[0].core.on_timer(now_ms)
        confirmed.append(len(cell[0].core.take_output().replies))
    assert confirmed == [0, 0, 0, 1]


def test_a_heartbeat_counts_the_answers_that_have_come_just_before_it():
    cell = Cell()
    cell.submit(b"hang")
    cell[0].core.on_domain_frames("s0.g1", [Executed(1, b"", b"")], 0)
    cell[0].core.on_timer(0)
    assert {one.executed_slot for _, one in cell[0].core.take_output().sends if isinstance(one, Status)} == {1}


def test_a_pause_of_the_process_counts_as_two_heartbeats_against_a_silent_domain():
    cell = Cell(execution_limit_ms=250)
    cell.submit(b"hang")
    has_state = []
    for now_ms in (10_000, 20_000, 20_050, 20_051):
        cell[0].core.on_timer(now_ms)
        has_state.append(cell[0].core.status().has_state)
    assert has_state == [True, True, True, False]


def test_every_answer_gives_a_domain_the_whole_limit_again():
    cell = Cell(execution_limit_ms=100)
    cell.submit(b"hang", b"get a")
    core = cell[0].core
    core.on_timer(100)
    core.on_domain_frames("s0.g1", [Executed(1, b"", b"")], 100)
    core.on_timer(200)
    assert core.status().has_state


# -- domains -------------------------------------------------------------------------------------------------------


def test_a_domain_that_reports_a_failure_is_stopped_without_suspicion_and_its_later_frames_are_ignored():
    cell = Cell()
    cell[0].core.on_domain_frames("s0.g1", [Failed("disk full"), Pong(0)], 0)
    cell[0].core.on_domain_frames("s0.g1", [Pong(0)], 0)
    cell.run(TICK_MS)
    assert ["disk full" in event["reason"] for event in cell[0].seen("domain_gone")] == [True]
    assert not cell[0].seen("domain_misbehaved") + cell[0].seen("replacement_began")


@pytest.mark.parametrize("frame", [Executed(1, b"", b""), Pong(0), StatePart(1, 0, True, b"")])
def test_a_frame_that_nobody_has_asked_for_stops_the_domain_and_has_it_replaced(frame):
    cell = Cell()
    cell[0].core.on_domain_frames("s0.g1", [frame], 0)
    assert not cell[0].core.status().has_state
    cell.run_until(lambda: cell[0].seen("domain_replaced"), limit_ms=500)
    assert [event["domain"] for event in cell[0].seen("domain_misbehaved")] == ["s0.g1"]


def test_a_server_claims_its_new_state_in_the_output_that_replaces_its_domain():
    cell = Cell()
    cell.write(2)
    cell[3].disks.clear()
    cell[3].start()
    step, claimed = cell[3].step, []

    def watch():
        is_busy = step()
        claimed.extend(cell[3].core.status().executed_sequence for _ in cell[3].seen("domain_replaced"))
        return is_busy

    cell[3].step = watch
    cell.run_until(lambda: claimed)
    assert claimed[0] == 2


def test_only_a_server_that_stays_a_member_keeps_its_idle_domain_running():
    cell = Cell(weights=[1] * 5)
    cell.call(client=OPERATOR, command=Reconfigure(cell.first.successor(servers=cell.first.servers[:4])))
    assert [server.domain.is_suspended for server in cell.servers] == [False] * 4 + [True]
