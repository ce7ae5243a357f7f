"""A cell of real processes loses all its domains, or is sent requests that kill them, and goes on by itself."""

import json
import os
import signal
from collections.abc import Callable
from pathlib import Path

import pytest

from exec_wrapper.examples.key_value_commands import encode_get
from replica_manager.protocol.requests import Outcome
from replica_manager.protocol.version import NEWEST_VERSION
from tests.operations.live_cell import LiveCell
from tests.operations.poisonous_service import POISON, POISONOUS_READ

pytestmark = pytest.mark.slow


def start(cell: LiveCell) -> None:
    """Start the cell, and write a value that has to survive."""
    cell.ok("cell", "up")
    cell.wait("the newest version", lambda: cell.ask(0).get("version", {}).get("cell") == NEWEST_VERSION)
    cell.put_and_get(b"kept", b"acknowledged")


def read(cell: LiveCell, key: bytes) -> bytes:
    return cell.send(encode_get(key))[0]


def kill_domains(cell: LiveCell) -> None:
    """Domains are the children of the servers."""
    tasks = [task for n in (0, 1) for task in Path(f"/proc/{cell.record(f'server {n}').identity.pid}/task").iterdir()]
    for pid in [int(word) for task in tasks for word in (task / "children").read_text().split()]:
        os.kill(pid, signal.SIGKILL)


def set_aside(cell: LiveCell) -> dict[str, dict[str, str]]:
    """Return what `spare disks list` shows, by name."""
    return {Path(one["path"]).name: one for one in json.loads(cell.ok("disks", "list", "-o", "json"))["set_aside"]}


@pytest.mark.long
@pytest.mark.parametrize(("witnesses", "durability"), [(1, "sync"), (0, "async")])
def test_domains_that_all_end_are_booted_again_from_their_disks(
    make_cell: Callable[..., LiveCell], witnesses: int, durability: str
) -> None:
    """Once while the servers run on, and once as in a shutdown of the hosts."""
    cell = make_cell(witnesses=witnesses, cell=f'durability = "{durability}"', crash_ms=10_000)
    start(cell)
    kill_domains(cell)
    cell.wait("a restart", lambda: bool(cell.events("cell_restarted")))
    assert read(cell, b"kept").endswith(b"acknowledged")
    cell.wait_whole()
    kill_domains(cell)
    cell.ok("cell", "down", "--yes")
    cell.ok("cell", "up")
    assert read(cell, b"kept").endswith(b"acknowledged")


@pytest.mark.long
@pytest.mark.parametrize("remedy", ["join", "up", "up --without 1 --yes"])
def test_a_silent_server_with_the_last_copies_stays_a_member(make_cell: Callable[..., LiveCell], remedy: str) -> None:
    cell = make_cell(cell='repair = "next-recovery"\nrestart = "never"', crash_ms=2000)
    start(cell)
    cell.ok("retire", "s0.g2", "--yes")
    cell.kill("server 1")
    cell.wait("two crash timeouts", lambda: len(cell.events("server_suspected")) >= 2)
    assert "not serving: waiting for server 1" in cell.spare("status")[1]
    assert cell.events("membership_changed") == []
    if remedy == "join":
        cell.spare("server", "join", "1")
    else:
        cell.ok("cell", "down", "--yes")
        code, _, err = cell.spare("cell", *remedy.split())
        assert code == 3, err
    cell.wait("a restart", lambda: bool(cell.events("cell_restarted")))
    assert read(cell, b"kept").endswith(b"acknowledged")


@pytest.mark.long
def test_a_request_that_kills_is_skipped_however_often_it_is_sent(make_cell: Callable[..., LiveCell]) -> None:
    """Without repairs the second one ends the last domains."""
    cell = make_cell(service="tests.operations.poisonous_service", cell='repair = "next-recovery"', crash_ms=10_000)
    start(cell)
    for _ in range(3):
        cell.ask_for(POISON, Outcome.SKIPPED)
    assert read(cell, b"kept").endswith(b"acknowledged")
    assert cell.events("cell_reboots")
    assert len(cell.events("request_skipped")) >= 3


@pytest.mark.long
def test_a_read_that_kills_is_skipped_and_spares_the_passive_replicas(make_cell: Callable[..., LiveCell]) -> None:
    cell = make_cell(service="tests.operations.poisonous_service", cell='repair = "next-recovery"', crash_ms=10_000)
    start(cell)
    cell.wait("a read", lambda: read(cell, b"kept") and any(cell.ask(one)["reads"]["answered"] for one in (0, 1)))
    cell.ask_for(POISONOUS_READ, Outcome.SKIPPED)
    assert read(cell, b"kept").endswith(b"acknowledged")
    assert (len(cell.events("read_skipped")), cell.events("cell_reboots")) == (1, [])


@pytest.mark.long
def test_needed_disks_are_set_aside_and_no_command_takes_the_last_ones(make_cell: Callable[..., LiveCell]) -> None:
    """The bound on space raises an alarm and deletes nothing."""
    cell = make_cell(cell='repair = "next-recovery"', rest="[limits]\nset_aside_bytes_max = 1024", crash_ms=10_000)
    start(cell)
    cell.ok("retire", "s0.g2", "--yes")
    cell.wait("the deletion of a disk that is not needed", lambda: bool(cell.events("set_aside_deleted")))
    cell.ok("retire", "s1.g2", "--yes")
    cell.wait("the alarm", lambda: bool(cell.events("set_aside_full")))
    kept = set_aside(cell)["s1.g2"]
    assert kept["kept_because"] == "2 other domains hold the state, and 3 are needed"
    for words in (("retire", "s0.g1"), ("server", "leave", "1")):
        code, _, err = cell.spare(*words, "--yes")
        assert (code, "too few domains" in err) == (1, True)
    assert cell.ok("disks", "prune", "--yes").startswith("kept ")
    assert Path(kept["path"]).exists()
    assert cell.ok("disks", "prune", kept["path"], "--force", "--yes").startswith("deleted ")
    assert not Path(kept["path"]).exists()
    assert read(cell, b"kept").endswith(b"acknowledged")
