"""The life of one cell under load, run with the operator's commands from a fourth host.

`pytest -s` shows every command with its output and its duration, and the slowest replies.
"""

import re
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from tests.hosts.desk import Cell, start_desk
from tests.hosts.layers import CURRENT, package_of
from tests.hosts.load import Load
from tests.hosts.sharing import SharedCell, shared_fixture
from tests.hosts.sites import PATIENT
from tests.hosts.testbed import Bed, Guest, paced
from tests.waiting import until

pytestmark = [pytest.mark.long, pytest.mark.netns]


@shared_fixture
def cell(bed: Bed, _directory: Path) -> Iterator[Cell]:
    cell = Cell(start_desk(bed), "shop", bed.start("alpha", "beta", "gamma"))
    cell.desk.run(f"cp {bed.share(package_of(CURRENT))} shop")
    cell.desk.write("shop/spare.toml", cell.desk.run("cat shop/spare.toml") + PATIENT)
    cell.spare("deploy")
    cell.start_proxy()
    yield cell


@pytest.fixture
def bed(cell: Cell, shared_cell: SharedCell) -> Bed:
    return shared_cell.bed


def test_a_second_deployment_changes_nothing(cell: Cell) -> None:
    assert "unknown" not in cell.spare("status")
    files = "find /etc/spare /etc/systemd/system /var/lib/spare/shop/keys /usr/lib/spare -maxdepth 2 -printf '%p %C@\n'"
    before = cell.processes(), [host.run(files) for host in cell.hosts]
    cell.spare("deploy")
    assert (cell.processes(), [host.run(files) for host in cell.hosts]) == before


def noise(cell: Cell, since_s: float) -> list[str]:
    """Return the events above `info`, which include all alarms. The load of this machine is not the cell's doing."""
    events = cell.ask("events --all --severity warning -n 1000")
    recent = [event for event in events["events"] if event["at_us"] >= since_s * 1e6]
    return [event["text"] for event in recent if event["kind"] != "host_overloaded"]


def test_planned_work_is_quiet_and_a_crash_is_not(cell: Cell, tmp_path: Path) -> None:
    with cell.under_load(tmp_path) as load:
        began_s, before = time.time(), cell.processes()
        cell.desk.run("printf '[updates]\\nrefresh_updates_max = 50\\n' >> shop/spare.toml")
        assert "reloaded server 0" in cell.spare("deploy")
        cell.servers[0].run("systemctl reload spare-server@0")
        cell.witness.run("systemctl reload spare-witness@0")
        assert cell.processes() == before

        cell.desk.run("sed -i '/^crash_ms/a lag_ms = 20000' shop/spare.toml")
        planned_s = load.slowest_during(lambda: cell.spare("deploy"))
        assert (set(cell.processes()) & set(before), noise(cell, began_s)) == (set(), [])

        def crash() -> None:
            leader = next(row["server"] for row in cell.ask("status")["servers"] if row["is_leader"])
            cell.servers[leader].run(f"systemctl kill --signal=KILL spare-server@{leader}")
            until(paced(lambda: noise(cell, began_s)), "the alarms of a crash")
            cell.wait_for_status(0)

        crashed_s = load.slowest_during(crash)
        print(f"slowest reply: changed setting {planned_s:.2f} s, crash {crashed_s:.2f} s")


def active_domains(cell: Cell) -> set[str]:
    return {row["domain"] for row in cell.ask("replicas")["domains"] if row["role"] == "active"}


def test_a_recovery_and_a_drill_fail_no_write(cell: Cell, tmp_path: Path) -> None:
    with cell.under_load(tmp_path):
        before = active_domains(cell)
        cell.spare("recover")
        assert len(before | active_domains(cell)) == 4
        cell.wait_for_status(0)
        assert cell.ask("drill lie --yes")["is_masked"]
        cell.spare("explain")
        cell.wait_for_status(0)


def test_the_cell_can_rely_on_replaced_members(bed: Bed, cell: Cell, tmp_path: Path) -> None:
    with cell.under_load(tmp_path) as load:
        replace_server_and_crash_the_other(bed, cell, load)
        replace_witness(bed, cell)
        freeze_server(cell, load)


def replace_server_and_crash_the_other(bed: Bed, cell: Cell, load: Load) -> None:
    """Afterwards, only the new host serves, so the witness and the proxy must have learned its address."""
    others = cell.processes()[1:]
    lost = cell.servers[0].address
    cell.servers[0].destroy()
    load.require_progress()
    cell.wait_for_status(3)
    (cell.servers[0],) = bed.start("delta")
    cell.servers[0].write("/etc/systemd/system/spare-server@.service.d/watchdog.conf", "[Service]\nWatchdogSec=30\n")
    cell.spare(f"server replace 0 --host {cell.servers[0].address} --yes", code=3)
    cell.desk.run(f"rm {cell.name}/keys/member-hosts/s0,*{lost}")
    cell.spare("status")
    assert cell.processes()[1:] == others

    cell.servers[1].cut_power()
    load.require_progress()
    cell.wait_for_status(3)
    bed.power_on(cell.servers[1])
    cell.wait_for_status(0)


def replace_witness(bed: Bed, cell: Cell) -> None:
    began_s = time.time()
    cell.witness.destroy()
    (cell.witness,) = bed.start("epsilon")
    cell.spare(f"witness replace 0 --host {cell.witness.address} --yes")
    cell.spare("status")
    assert [text for text in noise(cell, began_s) if "without a complete log" in text] == []


def freeze_server(cell: Cell, load: Load) -> None:
    """The cell continues only if the new witness votes. The watchdog restarts this server, and no other member."""
    host, before = cell.servers[0], cell.processes()
    host.run("systemctl kill --kill-whom=main --signal=STOP spare-server@0")
    load.require_progress()
    until(paced(lambda: cell.processes()[0] != before[0]), "the watchdog")
    cell.wait_for_status(0)
    assert cell.processes()[1:] == before[1:]
    journal = host.run("journalctl --unit spare-server@0")
    assert "Watchdog timeout" in journal
    assert "most recent call first" in journal


def test_a_server_that_has_left_stays_stopped_until_it_joins(cell: Cell, tmp_path: Path) -> None:
    with cell.under_load(tmp_path) as load:
        cell.spare("server leave 1 --yes")
        until(
            paced(lambda: cell.servers[1].run("systemctl is-active spare-server@1 || :") == "inactive"),
            "the unit to stop",
        )
        load.require_progress()
        cell.spare("server join 1")
        cell.wait_for_status(0)


def test_the_timer_of_one_server_renews_the_certificates_of_all_hosts(cell: Cell, tmp_path: Path) -> None:
    with cell.under_load(tmp_path):
        host, certificates = cell.servers[0], "cat /var/lib/spare/shop/keys/[sw]*-?.crt"
        host.run("systemctl is-active spare-renew.timer")
        before = [other.run(certificates) for other in cell.hosts]
        host.run("systemctl start spare-renew")
        assert [other.run(certificates) for other in cell.hosts] == before
        host.write("/etc/default/spare-renew", "ARGUMENTS=--always\n")
        host.run("systemctl start spare-renew; rm /etc/default/spare-renew")
        assert all(other.run(certificates) != old for other, old in zip(cell.hosts, before, strict=True))


def test_the_state_outlasts_a_shutdown_and_then_the_loss_of_all_hosts(
    bed: Bed, cell: Cell, shared_cell: SharedCell, tmp_path: Path
) -> None:
    with cell.under_load(tmp_path):
        cell.servers[0].run("systemctl is-active spare-backup.timer; systemctl start spare-backup")
    cell.servers[0].run("spare backup --config /etc/spare/cell.toml --verify")
    state = cell.tokens(), cell.digest()
    power_cycle(bed, cell)
    assert (cell.tokens(), cell.digest()) == state
    copy = restore_elsewhere(bed, cell)
    assert (copy.tokens(), copy.digest()) == state
    shared_cell.close()


def power_cycle(bed: Bed, cell: Cell) -> None:
    """All power buttons are pressed at once, as by an uninterruptible power supply that runs empty."""
    began_s = time.time()
    with ThreadPoolExecutor() as pool:
        list(pool.map(Guest.power_off, cell.hosts))
    bed.power_on(*cell.hosts)
    cell.wait_for_status(0)
    for host in cell.hosts:
        journal = host.run(f"journalctl --boot=-1 --unit 'spare-*' --since=@{began_s:.6f}")
        assert re.search(r"@\d.service: Deactivated successfully", journal)
        assert not re.search("Killing process|Failed with result", journal), journal


def restore_elsewhere(bed: Bed, cell: Cell) -> Cell:
    backup = cell.ask("backup /root/backups")
    for host in cell.hosts:
        host.destroy()
    copy = Cell(cell.desk, "copy", bed.start("zeta", "eta", "theta"))
    copy.spare(f"restore {backup['file']} --yes")
    assert copy.digest() == backup["digest"]
    copy.start_proxy()
    return copy
