"""A cell of processes with `passive_mode = "stopped"`."""

from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor

import psutil
import pytest

from exec_wrapper.examples.key_value_commands import OK, encode_get, encode_set
from tests.operations.live_cell import LiveCell

pytestmark = [pytest.mark.long, pytest.mark.timeout(900)]

SETTINGS = {
    "cell": 'passive_mode = "stopped"',
    "rest": "[updates]\nrefresh_updates_max = 40\n[drills]\nenabled = true\n",
}
KEYS = [b"key %d" % number for number in range(50)]
BLAME = ("domain_suspected", "domain_misbehaved", "domain_gone")


def wait_until_stopped(cell: LiveCell) -> None:
    """Wait until the cell is whole, and only its two active domains have processes."""

    def is_stopped() -> bool:
        rows = [(row.role, row.power) for row in cell.own_domains().values() if row.role != "retired"]
        managers = [cell.manager_pid(server) for server in cell.servers]
        found = [one.info for one in psutil.process_iter(["ppid", "cmdline"])]
        wrappers = [one for one in found if one["ppid"] in managers and "exec_wrapper" in (one["cmdline"] or ())]
        return sorted(rows) == [("active", "running")] * 2 + [("passive", "stopped")] * 2 and len(wrappers) == 2

    cell.wait("stopped passive replicas", lambda: cell.is_whole() and is_stopped())


def started(cell: LiveCell) -> LiveCell:
    cell.ok("cell", "up")
    wait_until_stopped(cell)
    cell.send(*(encode_set(key, key) for key in KEYS))
    cell.wait("a refresh on each server", lambda: all(cell.status_of(one).last_refresh for one in cell.servers))
    wait_until_stopped(cell)
    return cell


def require_equal_states(cell: LiveCell) -> None:
    wait_until_stopped(cell)
    digests = cell.json("checkpoint")["digests"]
    assert (len(digests), len(set(digests.values()))) == (4, 1)
    assert all(key in reply for key, reply in zip(KEYS, cell.send(*map(encode_get, KEYS)), strict=True))


def test_a_lie_is_masked_and_a_replica_that_has_lost_its_disk_is_replaced(make_cell: Callable[..., LiveCell]) -> None:
    cell = started(make_cell(**SETTINGS))
    assert "stopped" in cell.ok("status")
    with ThreadPoolExecutor() as pool:
        drill = pool.submit(cell.ok, "drill", "lie", "--yes")
        while not drill.done():
            assert cell.send(encode_set(KEYS[0], KEYS[0])) == [OK]
        drill.result()
    require_equal_states(cell)
    assert not cell.events(*BLAME)

    wait_until_stopped(cell)
    victim = cell.domain(1, "passive")
    for file in cell.disk_of(victim).iterdir():
        file.unlink()
    cell.send(*(encode_set(key, key) for key in KEYS))
    cell.wait("the loss", lambda: "had synced" in str(cell.events("domain_gone")))
    require_equal_states(cell)
    assert {event["data"]["domain"] for event in cell.events(*BLAME)} == {victim}
    assert not cell.events("restart_began")


def test_planned_work_boots_the_replicas_and_stops_them_again(make_cell: Callable[..., LiveCell]) -> None:
    cell = started(make_cell(**SETTINGS))
    cell.ok("recover")
    require_equal_states(cell)
    wait_until_stopped(cell)
    cell.ok("backup", str(cell.directory / "saved"))
    wait_until_stopped(cell)
    assert not cell.events(*BLAME, "restart_began")

    cell.ok("cell", "down", "--yes")
    cell.ok("cell", "up")
    require_equal_states(cell)
    cell.ok("restore", str(cell.directory / "saved"), "--fresh", "--yes")
    require_equal_states(cell)
    assert not cell.events(*BLAME)


def test_a_scheduled_scrub_checks_the_disks_of_stopped_replicas(make_cell: Callable[..., LiveCell]) -> None:
    cell = make_cell(cell=SETTINGS["cell"], rest="[recovery]\nscrub_interval_s = 15\n")
    cell.ok("cell", "up")
    cell.put_and_get()
    wait_until_stopped(cell)
    count = len(cell.events("scrub_complete"))
    cell.wait("a scrub", lambda: len(cell.events("scrub_complete")) > count)
    assert cell.events("sleeper_booted")
    assert not cell.events(*BLAME, "scrub_incomplete", "replica_damaged")
