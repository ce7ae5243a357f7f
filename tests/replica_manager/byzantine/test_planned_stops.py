"""Q5: what the announcement of a stop does, and that a liar gains nothing by it. Also a reload of the settings."""

from dataclasses import replace

from replica_manager.protocol.maintenance import Maintenance
from tests.replica_manager.byzantine.lockstep import Cell


def announce(cell: Cell, sender: int) -> None:
    for receiver in {0, 1, 2, 3} - {sender}:
        cell.send(sender, receiver, Maintenance(is_on=True))
    cell[sender].core.begin_stop(cell.now_ms)
    cell.settle()


def test_a_leader_that_announces_its_stop_is_replaced_before_any_timeout() -> None:
    cell = Cell()
    cell.write(2)
    announce(cell, 0)
    cell[0].cut_power()
    assert cell.is_answered(cell.submit(b"set a 1"))
    assert [server.core.status().leader for server in cell.servers] == [1] * 4


def test_the_announcements_of_a_backup_change_no_view() -> None:
    cell = Cell()
    for _ in range(3):
        announce(cell, 3)
        cell.write(1)
    assert [server.core.replica.context.wanted_view for server in cell.servers] == [0] * 4


def test_only_an_active_server_ends_the_rest_of_the_passive_ones() -> None:
    cell = Cell("rebft")
    cell.write(2)
    announce(cell, 3)
    cell.write(1)
    assert cell[0].core.status().passive == (3,)
    announce(cell, 1)
    cell[1].cut_power()
    assert cell.is_answered(cell.submit(b"set a 1"))
    assert cell[0].core.status().passive == ()


def test_a_reloaded_schedule_does_not_replace_all_domains_at_once() -> None:
    cell = Cell()
    cell.run(100)
    for server in cell.servers:
        server.core.reconfigure(replace(cell.settings, recovery_interval_ms=4000))
    cell.run_until(lambda: any(server.seen("replacement_began") for server in cell.servers))
    assert sum(len(server.seen("replacement_began")) for server in cell.servers) == 1
