"""State transfer, and the replacement of a server's domain."""

from dataclasses import replace as changed

import pytest
from msgspec.structs import replace

from agreement.pbft.membership import OPERATOR, Server
from agreement.pbft.messages import Checkpoint, Command, Handover, Reconfigure, Request, Stable
from exec_wrapper.protocol.wire import Execute, Synced, TakeState
from replica_manager.byzantine import donor
from replica_manager.byzantine.messages import FetchState, StateFetched, StateOffer, StateWanted
from replica_manager.protocol.state_digest import part_digest
from replica_manager.records.events.alarms import alarm_of
from tests.agreement.pbft.fake_signer import key_of
from tests.replica_manager.byzantine.lockstep import SETTINGS, Cell, Domain
from tests.replica_manager.byzantine.transfers import hold_back, lose_disk, replaced, write_steadily

SHORT_HISTORY = changed(SETTINGS.agreement, history_slots=8)


def want_state(cell, number, state_format=1):
    cell[number].core.context.submit_command(0, StateWanted(state_format).command)
    cell.settle()


@pytest.mark.parametrize("mode", ["pbft", "rebft"])
def test_a_server_that_the_logs_have_passed_takes_the_state(mode):
    cell = Cell(mode, agreement=SHORT_HISTORY)
    cell[3].is_up = False
    for _ in range(6):
        cell.write(4)
        cell.run(100)
    cell[3].start()
    replaced(cell, 3)
    assert cell[3].seen("slots_skipped")
    assert cell[3].discards == [("s3.g1", False)]
    assert cell.has_equal_states()


@pytest.mark.slow
def test_a_server_that_is_left_behind_cuts_its_log_and_takes_the_state():
    cell = Cell(agreement=SHORT_HISTORY, execution_limit_ms=100_000)
    cell[3].domain.is_hanging = True
    for _ in range(70):
        cell.submit(*[b"get a"] * 4)
    cell.run(50)
    assert cell[3].core.context.journal.base.slot > 50
    cell.submit(*[b"get a"] * 200)
    cell.write(16)
    replaced(cell, 3)
    assert cell.has_equal_states()


FEW_SLOTS = changed(SETTINGS.agreement, history_slots=2)
FEW_BYTES = changed(SETTINGS.agreement, history_bytes=2000)


def alarms_about_the_log(server):
    named = [event for event in server.events if "log_bytes_max and log_entries_max" in event.data.get("reason", "")]
    return {alarm for kind, data in named if (alarm := alarm_of(kind, data))}


@pytest.mark.parametrize("slow", [StateOffer, StateFetched])
def test_a_transfer_outlasts_a_small_limit_on_entries(slow):
    cell = Cell(agreement=FEW_SLOTS)
    hold_back(cell, slow)
    lose_disk(cell[3])
    cell.run_until(lambda: cell[0].seen("state_given"))
    write_steadily(cell)
    hold_back(cell, ())
    replaced(cell, 3)
    assert (len(cell[0].seen("state_given")), cell[3].seen("replacement_retried")) == (1, [])
    assert cell.has_equal_states()


@pytest.mark.long
@pytest.mark.parametrize("slow", [StateOffer, StateFetched])
def test_a_transfer_that_the_writes_outrun_raises_an_alarm_and_finishes_when_it_is_faster(slow):
    cell = Cell(agreement=FEW_BYTES)
    lose_disk(cell[3])
    for count in (1, 2):
        hold_back(cell, slow)
        cell.run_until(lambda: len(cell[0].seen("state_given")) == count)  # noqa: B023
        write_steadily(cell)
        hold_back(cell, ())
        cell.run(50)
    assert alarms_about_the_log(cell[3]) == {"repair_failing"}
    replaced(cell, 3)


def test_the_log_is_kept_for_the_next_snapshot_after_one_was_missed():
    cell = Cell(agreement=changed(FEW_BYTES, history_bytes=4000))
    hold_back(cell, StateOffer)
    lose_disk(cell[3])
    cell.run_until(lambda: cell[0].seen("state_given"))
    write_steadily(cell, 12)
    assert cell[3].core.context.journal.base.slot > 1
    cell.run(50)
    assert cell[3].core._recovery.needed_slot == cell[3].core.context.journal.base.slot


def with_a_new_domain_that_is_slow(settings):
    """Return a cell whose server 3 has loaded a snapshot and must replay 4 slots, and the answers that it owes."""
    held = []

    class SlowReplay(Domain):
        def receive(self, frame):
            answers = super().receive(frame)
            if self.name == "s3.g2" and (held or isinstance(frame, Execute)):
                held.extend(answers)
                return []
            return answers

    cell = Cell(agreement=settings, domain_type=SlowReplay)
    hold_back(cell, StateOffer)
    lose_disk(cell[3])
    cell.run_until(lambda: cell[0].seen("state_given"))
    write_steadily(cell, 4)
    hold_back(cell, ())
    replaced(cell, 3)
    return cell, held


def test_the_log_is_kept_until_the_new_domain_has_caught_up():
    cell, held = with_a_new_domain_that_is_slow(FEW_SLOTS)
    write_steadily(cell, 8)
    assert cell[3].core.context.journal.base.slot == 0
    cell[3].core.on_domain_frames("s3.g2", held, cell.now_ms)
    cell.run(100)
    assert cell[3].core.status().executed_slot == cell[0].core.status().executed_slot
    assert cell[3].core._recovery.needed_slot is None


def test_a_new_domain_that_the_writes_outrun_raises_an_alarm():
    cell, _ = with_a_new_domain_that_is_slow(changed(FEW_BYTES, history_bytes=4000))
    write_steadily(cell, 12)
    assert alarms_about_the_log(cell[3]) == {"recovery_incomplete"}
    assert cell[3].core.context.journal.base.slot > 0


def test_a_long_log_is_not_cut_while_the_domain_boots_after_a_restart():
    cell = Cell(agreement=SHORT_HISTORY)
    cell.write(30)
    cell[3].cut_power()
    cell[3].start()
    cell[3].core.take_output()  # the boot takes a while
    for now_ms in range(0, 500, 50):
        cell[3].core.on_timer(now_ms)
    assert cell[3].core.context.journal.base.slot == 0


@pytest.mark.parametrize(
    "falsify",
    [
        lambda answer: answer if answer.data is None else replace(answer, data=b"a wrong"),
        lambda answer: replace(
            answer, manifest=answer.manifest and replace(answer.manifest, parts=answer.manifest.parts[:32])
        ),
        lambda answer: StateFetched(answer.digest, answer.index),
        lambda answer: answer if answer.data is None else None,
    ],
    ids=["wrong part", "shortened state", "gone", "silent"],
)
def test_a_bad_source_is_replaced(falsify):
    cell = Cell()
    cell.write(12)
    cell.network = lambda sender, _, message: (
        falsify(message) if sender == 0 and isinstance(message, StateFetched) else message
    )
    lose_disk(cell[3])
    replaced(cell, 3)
    assert {receiver for _, receiver, message in cell.sent if isinstance(message, FetchState)} == {0, 1}
    assert cell.has_equal_states()


def test_a_single_offer_is_not_believed_and_only_a_few_parts_are_in_flight():
    cell = Cell()
    cell.write(20)
    cell.network = lambda sender, _, message: None if sender > 0 and isinstance(message, StateOffer) else message
    lose_disk(cell[3])
    cell.run(600)
    assert cell[3].core._recovery.transfer.offers
    assert not any(isinstance(message, FetchState) for _, _, message in cell.sent)
    cell.network = lambda _s, _r, message: None if isinstance(message, StateFetched) and message.data else message
    cell.run(100)
    assert [message.index for _, _, message in cell.sent if isinstance(message, FetchState)] == [None, 0, 1, 2, 3]


@pytest.mark.parametrize("ends_epoch", [False, True])
def test_a_server_gets_the_state_although_nothing_can_be_ordered_without_it(ends_epoch):
    cell = Cell()
    cell.write(1)
    cell.network = lambda sender, _, message: (
        None if sender == 1 and isinstance(message, Checkpoint | Stable | Handover | StateOffer) else message
    )
    lose_disk(cell[3])
    if ends_epoch:
        cell.submit(client=OPERATOR, command=Reconfigure(cell.first.successor()))
    else:
        cell.write(7)
    request = cell.submit(b"set a 1")
    assert not cell.is_answered(request)
    cell.run_until(lambda: cell.is_answered(request))
    assert cell.has_equal_states()


def with_slow_syncs():
    """Return a cell, and the acknowledgements of syncs that its domains hold back."""
    held = []

    class SlowSync(Domain):
        def receive(self, frame):
            answers = super().receive(frame)
            held.extend(one for one in answers if isinstance(one, Synced))
            return [one for one in answers if not isinstance(one, Synced)]

    return Cell(domain_type=SlowSync), held


def test_the_old_domain_serves_until_the_new_one_has_synced_and_the_log_knows():
    cell, held = with_slow_syncs()
    cell.write(3)
    assert cell[1].core.recover("next") == ""
    assert "already" in cell[1].core.recover()
    cell.run_until(lambda: held)
    request = cell.call(b"append a x")
    assert 1 in cell.results(request)
    assert set(cell[1].domains) == {"s1.g1", "s1.g2"}
    cell[1].is_disk_slow = True
    cell[1].core.on_domain_frames("s1.g2", held, cell.now_ms)
    cell.settle()
    assert not cell[1].discards
    cell[1].is_disk_slow = False
    assert 1 in cell.results(cell.call(b"append a y"))
    assert set(cell[1].disks) == {"s1.g2"}
    cell[1].start()
    cell.settle()
    assert cell[1].boots[-1][:3] == ("s1.g2", "next", False)
    assert cell.has_equal_states()


def test_a_restart_during_a_transfer_keeps_the_old_disk_and_reuses_no_name():
    cell = Cell()
    cell.write(3)
    cell.network = lambda _s, _r, message: None if isinstance(message, StateOffer) else message
    cell[1].core.recover()
    cell.run(100)
    cell[1].start()
    cell.settle()
    assert set(cell[1].disks) == {"s1.g1"}
    cell.network = lambda _s, _r, message: message
    cell[1].core.recover()
    replaced(cell, 1)
    assert set(cell[1].disks) == {"s1.g3"}


def test_a_domain_is_not_booted_again_in_the_output_that_replaces_it():
    cell, held = with_slow_syncs()
    cell[1].core.recover()
    cell.run_until(lambda: held)
    cell[1].kill_domain("s1.g1")
    cell[1].step()
    cell[1].core.on_domain_frames("s1.g2", held, cell.now_ms)
    cell.settle()
    assert [boot.domain for boot in cell[1].boots] == ["s1.g1", "s1.g2"]
    assert set(cell[1].disks) == {"s1.g2"}


def test_a_roll_to_an_image_that_does_not_boot_is_abandoned():
    cell = Cell()
    cell[1].core.recover("broken")
    cell.run_until(lambda: cell[1].core.status().recovery.abandoned)
    assert set(cell[1].disks) == {"s1.g1"}
    assert 1 in cell.results(cell.call(b"set a 1"))


def test_a_server_cannot_keep_a_donor_busy():
    cell = Cell()
    domain, receive, held = cell[0].domain, cell[0].domain.receive, []
    domain.receive = lambda frame: held.extend(receive(frame)) or []
    want_state(cell, 3)
    cell.run(200)
    del domain.receive
    cell[0].core.on_domain_frames(domain.name, held, cell.now_ms)
    for _ in range(19):
        cell.run(100)
        want_state(cell, 3)
    assert len(cell[0].seen("state_given")) == 1
    cell.run(100)
    want_state(cell, 3)
    cell.run_until(lambda: len(cell[0].seen("state_given")) == 2, SETTINGS.agreement.election_ms)


def test_a_donor_serves_parts_within_a_budget_and_deletes_an_unused_snapshot(monkeypatch):
    monkeypatch.setattr(donor, "BUDGET_BYTES", 3 * donor.FETCH_COST_MIN)
    cell = Cell()
    want_state(cell, 3)
    for _ in range(100):
        cell.send(3, 0, FetchState(cell[0].core.offer_for("s3")[1].digest, 0))
    cell.settle()
    assert sum(isinstance(message, StateFetched) for _, _, message in cell.sent) == 3
    cell.run(2500)
    assert sum(isinstance(message, StateFetched) for _, _, message in cell.sent) == 3 + donor.FETCHES_MAX
    assert cell[0].core.offer_for("s3") is None
    assert not cell[0].spool._parts


def test_a_donor_with_a_full_disk_makes_no_offer_and_serves_on():
    cell = Cell()
    cell.write(6)
    cell[0].spool.is_full = True
    want_state(cell, 3)
    assert cell[0].core.offer_for("s3") is None
    assert 0 in cell.results(cell.call(b"get a"))


def test_a_server_cannot_choose_a_format_that_the_donor_may_not_support():
    taken = []

    class Versioned(Domain):
        def __init__(self, name, disk, image):
            super().__init__(name, disk, image)
            self.newest_format = 2 if image or name == "s0.g1" else 1

        def receive(self, frame):
            taken.extend([(self.name, frame.state_format)] if isinstance(frame, TakeState) else [])
            return super().receive(frame)

    cell = Cell(domain_type=Versioned)
    cell.write(3)
    for number in (1, 2, 3):
        cell[number].core.recover("next")
        replaced(cell, number)
    assert {state_format for name, state_format in taken if name == "s0.g1"} == {2}
    assert {state_format for name, state_format in taken if name != "s0.g1"} == {1}


@pytest.mark.parametrize("mode", ["pbft", "rebft"])
def test_the_operator_gets_equal_manifests_and_their_parts(mode):
    cell = Cell(mode)
    cell.write(3)
    cell.call(client=OPERATOR, command=Command(b"\xc1 not a command"))
    request = cell.call(client=OPERATOR, command=StateWanted().command)
    ((number, manifest),) = {server.core.offer_for(OPERATOR) for server in cell.servers}
    assert (number, manifest.slot, manifest.sequence) == (request.number, 5, 3)
    parts = [cell[3].core.read_part(OPERATOR, index) for index in range(2)]
    assert [part_digest(4, index, index == 1, part) for index, part in enumerate(parts)] == manifest.part_digests
    cell.call(client=OPERATOR, command=StateWanted(keeps_parts=False).command)
    assert cell[0].core.offer_for(OPERATOR)[1].content_digest == manifest.content_digest
    assert not cell[0].spool._parts


@pytest.mark.parametrize(
    ("mode", "trigger"), [("pbft", {"recovery_interval_ms": 2000}), ("rebft", {"recovery_updates": 20})]
)
def test_proactive_recovery_takes_the_servers_in_turn(mode, trigger):
    cell, order = Cell(mode, **trigger), []
    for _ in range(21):
        cell.write(1)
        cell.run(100)
        finished = [server.id for server in cell.servers if server.seen("domain_replaced") and server.id not in order]
        assert len(finished) <= 1
        order += finished
    assert order == [1, 2, 3, 0]
    assert not any(server.seen("results_contradicted") for server in cell.servers)


def test_a_server_joins_with_weight_0_and_a_removed_one_keeps_its_disk():
    cell = Cell()
    cell.write(5)
    joiner = cell.add_server()
    cell.run(200)
    assert (joiner.core.status().member, joiner.boots) == ("joining", [])
    cell.reconfigure(servers=(*cell.first.servers, Server(4, key_of(4), 0)))
    replaced(cell, 4)
    assert joiner.core.status().member == "follower"
    cell.reconfigure(servers=(*cell.first.servers[:3], Server(4, key_of(4), 1)))
    cell[1].is_up = False
    cell.write(9)
    assert cell.has_equal_states(0, 2, 4)
    assert cell[3].core.status().member == "removed"
    assert "not a member" in cell[3].core.recover()
    assert cell[3].domain.is_suspended
    assert not cell[3].discards


def test_the_mode_changes_by_reconfiguration():
    cell = Cell()
    for is_rebft in (True, False):
        cell.reconfigure(rules=replace(cell.first.rules, has_passive_servers=is_rebft))
        cell.write(6)
        assert cell[3].domain.is_suspended == is_rebft
    assert cell.has_equal_states()


def test_a_refused_reconfiguration_is_answered_with_the_reason():
    cell = Cell()
    request = cell.call(client=OPERATOR, command=Reconfigure(cell.first))
    assert {result.reply for result in cell.results(request).values()} == {b"the next epoch is 1, not 0"}


def test_a_server_that_is_behind_does_not_continue_the_numbers_of_its_stolen_key():
    cell = Cell()
    stolen = Request("s3", 0, 2**62, 3, (), Command(b""))
    cell[0].core.submit(cell[3].core.context.agreement.signatures.signed_request(cell.first, stolen), cell.now_ms)
    cell.settle()
    cell[3].is_up = False
    cell[3].signer.keys.add(key_of(3, 1))
    cell.reconfigure(servers=(*cell.first.servers[:3], Server(3, key_of(3, 1))))
    cell[3].core.receive(0, cell[0].core.context.agreement.epochs.handovers[0], cell.now_ms)
    assert cell[3].core.context.submit_command(0, StateWanted().command).number == cell.wall_us()


@pytest.mark.parametrize("mode", ["pbft", "rebft"])
def test_a_server_without_state_leads_a_new_epoch_without_a_view_change(mode):
    cell = Cell(mode)
    hold_back(cell, StateOffer)
    lose_disk(cell[0])
    cell.reconfigure()
    cell.write(12)
    assert not cell[0].core.status().has_state
    assert [server.core.status().view for server in cell.servers] == [0] * 4
