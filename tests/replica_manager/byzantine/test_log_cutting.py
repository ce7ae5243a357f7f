"""Rule X7: when a core has its domain sync, and how far it then cuts the log."""

from dataclasses import replace

import pytest

from agreement.pbft.membership import OPERATOR
from agreement.pbft.messages import Command
from exec_wrapper.protocol.wire import Sync
from replica_manager.byzantine import core
from replica_manager.byzantine.client_messages import Submit
from replica_manager.protocol.requests import Outcome
from tests.replica_manager.byzantine.lockstep import SETTINGS, TICK_MS, Cell
from tests.simulation.fake_domain import FakeDisk


def cell_with_history(slots):
    return Cell(agreement=replace(SETTINGS.agreement, history_slots=slots))


def base_of(server):
    return server.core.context.journal.base.slot


def ignore_syncs(server):
    receive = server.domain.receive
    server.domain.receive = lambda frame: [] if isinstance(frame, Sync) else receive(frame)


def syncs_of(server):
    """Return a list that collects the domain's last sequence number at each sync."""
    domain, receive, syncs = server.domain, server.domain.receive, []
    domain.receive = lambda frame: syncs.extend([domain.previous] * isinstance(frame, Sync)) or receive(frame)
    return syncs


@pytest.mark.parametrize(("history_slots", "operations_max"), [(6, None), (64, 3)])
def test_a_domain_syncs_after_half_the_history_or_enough_operations(monkeypatch, history_slots, operations_max):
    if operations_max:
        monkeypatch.setattr(core, "SYNC_OPERATIONS", operations_max)
    cell = cell_with_history(history_slots)
    syncs = syncs_of(cell[1])
    for _ in range(7):
        cell.write(1)
        cell.run(TICK_MS)
    assert syncs == [3, 6]


@pytest.mark.parametrize(
    ("history_slots", "executed", "delivered", "base"), [(4, 4, 8, 0), (4, 4, 9, 4), (2, 8, 11, 0), (8, 0, 12, 4)]
)
def test_the_log_passes_an_unsynced_domain_only_if_that_is_behind_the_stable_checkpoint_and_the_history(
    history_slots, executed, delivered, base
):
    cell = cell_with_history(history_slots)
    ignore_syncs(cell[3])
    cell.write(executed)
    cell[3].domain.is_hanging = True
    cell.write(delivered - executed)
    cell.run(TICK_MS)
    assert base_of(cell[3]) == base


def cell_with_unsynced_server():
    """Return a cell of 10 slots, of which the domain of server 3 has synced 4."""
    cell = cell_with_history(2)
    cell.write(4)
    cell.run(TICK_MS)
    ignore_syncs(cell[3])
    cell.write(6)
    cell.run(2 * TICK_MS)
    return cell


def test_the_log_is_not_cut_beyond_what_the_domain_has_synced():
    assert [base_of(server) for server in cell_with_unsynced_server().servers] == [8, 8, 8, 4]


@pytest.mark.parametrize(("is_disk_empty", "base"), [(False, 4), (True, 8)])
def test_after_a_restart_the_log_is_kept_for_the_domain_unless_that_comes_back_from_before_it(is_disk_empty, base):
    cell = cell_with_unsynced_server()
    server = cell[3]
    server.cut_power()
    if is_disk_empty:
        server.disks["s3.g1"] = FakeDisk()
    server.start()
    server.core.on_timer(cell.now_ms)
    assert base_of(server) == 4
    server.step()
    server.core.on_timer(cell.now_ms + TICK_MS)
    assert base_of(server) == base


def test_a_server_that_skips_only_commands_keeps_its_domain_and_has_it_sync():
    cell = cell_with_history(2)
    cell[3].settings = SETTINGS
    cell[3].start()
    cell.run(TICK_MS)
    cell.write(1)
    cell[3].is_up = False
    for _ in range(11):
        cell.call(client=OPERATOR, command=Command(b""))
    cell.run(2 * TICK_MS)
    cell[3].is_up = True
    cell.run_until(lambda: cell[3].seen("slots_skipped"))
    cell.run(TICK_MS)
    assert (cell[3].core.status().executed_slot, cell[3].seen("replacement_began")) == (12, [])


def test_a_request_whose_slot_is_cut_before_the_domain_has_answered_has_lost_its_reply():
    cell = cell_with_history(2)
    cell[3].domain.is_hanging = True
    request = cell.call(b"get a", client="bob")
    cell.write(5)
    cell.run(TICK_MS)
    cell[3].core.on_client("bob", Submit(request), cell.now_ms)
    cell.settle()
    assert cell.results(request)[3].outcome is Outcome.REPLY_LOST


def test_a_server_that_skips_slots_reports_them_gives_up_their_replies_and_takes_the_state():
    cell = cell_with_history(2)
    cell[3].domain.is_hanging = True
    request = cell.call(b"get a", client="bob")
    cell[3].is_up = False
    cell.write(11)
    cell.run(2 * TICK_MS)
    cell[3].is_up = True
    cell.run_until(lambda: cell[3].seen("slots_skipped"))
    assert cell[3].seen("slots_skipped") == [{"first": 2, "last": 12}]
    cell[3].core.on_client("bob", Submit(request), cell.now_ms)
    cell.settle()
    assert cell.results(request)[3].outcome is Outcome.REPLY_LOST
    cell.run_until(lambda: cell[3].seen("domain_replaced"))
    assert cell.has_equal_states()


def test_a_sync_that_was_lost_with_the_domain_is_repeated_once():
    cell = cell_with_history(4)
    ignore_syncs(cell[1])
    cell.write(2)
    cell.run(2 * TICK_MS)
    cell[1].kill_domain("s1.g1")
    cell.settle()
    syncs = syncs_of(cell[1])
    cell.run(3 * TICK_MS)
    assert syncs == [2]
