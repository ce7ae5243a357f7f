"""Rule X7: when a core has its domain sync, and how far it then cuts the log."""

from dataclasses import replace

import pytest

from exec_wrapper.protocol.wire import Sync
from replica_manager.byzantine import core
from replica_manager.byzantine.client_messages import Submit
from replica_manager.protocol.requests import Outcome
from tests.replica_manager.byzantine.lockstep import SETTINGS, TICK_MS, Cell


def cell_with_history(slots, mode="pbft", **settings):
    return Cell(mode, agreement=replace(SETTINGS.agreement, history_slots=slots), **settings)


def base_of(server):
    return server.core.context.journal.base.slot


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


def test_a_slow_domain_is_asked_for_one_sync_at_a_time_and_keeps_a_log_that_is_within_the_history():
    cell = cell_with_history(8)
    cell[3].domain.is_hanging = True
    cell.write(8)
    cell.run(2 * TICK_MS)
    assert [base_of(server) for server in cell.servers] == [0] * 4
    cell.write(4)
    cell.run(2 * TICK_MS)
    assert [base_of(server) for server in cell.servers] == [4] * 4


def test_the_log_is_not_cut_beyond_what_the_domain_has_synced():
    cell = cell_with_history(2)
    cell.write(4)
    cell.run(TICK_MS)
    receive = cell[3].domain.receive
    cell[3].domain.receive = lambda frame: [] if isinstance(frame, Sync) else receive(frame)
    cell.write(6)
    cell.run(2 * TICK_MS)
    assert [base_of(server) for server in cell.servers] == [8, 8, 8, 4]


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
    receive = cell[1].domain.receive
    cell[1].domain.receive = lambda frame: [] if isinstance(frame, Sync) else receive(frame)
    cell.write(2)
    cell.run(2 * TICK_MS)
    cell[1].kill_domain("s1.g1")
    cell.settle()
    syncs = syncs_of(cell[1])
    cell.run(3 * TICK_MS)
    assert syncs == [2]
