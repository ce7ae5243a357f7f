"""Clean disks in cells of processes (docs/internals/rules/clean-disks.md)."""

import signal
import sys
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from tests.operations.live_cell import COMMAND, SERVICE, LiveCell

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]

MARKED = "tests.operations.marked_service"
SETTINGS = "[recovery]\nclean_disk_bytes_min = 1000\nclean_disk_updates_max = 10\n"
VALUE = b"precious" * 200


def clean_disks(cell: LiveCell, server: int) -> list[Path]:
    return sorted(cell.paths.state("server", server).glob("*/s?.clean-*"), key=lambda path: path.name)


def count(cell: LiveCell, kind: str) -> int:
    return len(cell.events(kind))


def started(make_cell: Callable[..., LiveCell], rest: str = "", **options: str) -> LiveCell:
    cell = make_cell(service=MARKED, rest=SETTINGS + rest, **options)
    cell.ok("cell", "up")
    cell.wait("version 7", lambda: all(cell.ask(one)["version"]["cell"] >= 7 for one in (0, 1)))
    cell.put_and_get(b"kept", VALUE)
    cell.ok("checkpoint")
    cell.wait("the clean disks", lambda: count(cell, "clean_disk_built") == 4)
    return cell


def convicted(cell: LiveCell) -> set[str]:
    changes = (event["data"] for event in cell.events("role_changed"))
    return {data["domain"] for data in changes if data["reason"].startswith("convicted")}


def test_nothing_on_an_active_disk_reaches_a_fresh_domain(make_cell: Callable[..., LiveCell]) -> None:
    cell = started(make_cell)
    for number in range(25):
        cell.put_and_get(b"%d" % number)
    cell.wait("an updater", lambda: count(cell, "clean_disk_updated") >= 4)
    (cell.disk_of("s1.g1") / "lie").touch()
    cell.put_and_get(b"after")
    cell.wait("the repair", lambda: count(cell, "repaired") > 0 and cell.is_whole())
    cell.ok("recover")
    cell.ok("checkpoint")
    assert (convicted(cell), count(cell, "filling_began")) == ({"s1.g1"}, 0)
    assert count(cell, "domain_cloned") >= 3
    assert not [disk for disk in cell.paths.state_dir.glob("s?/*/*/lie") if "s1.g1" not in disk.parent.name]


@pytest.mark.long
def test_updaters_run_during_and_after_a_drill(make_cell: Callable[..., LiveCell]) -> None:
    cell = started(make_cell, "[drills]\nenabled = true\n", cell='restart = "never"')
    with ThreadPoolExecutor() as pool:
        drill = pool.submit(cell.ok, "drill", "lie", "--yes")
        while not drill.done():
            cell.put_and_get()
        drill.result()
    earlier = count(cell, "clean_disk_updated")
    for number in range(25):
        cell.put_and_get(b"%d" % number)
    cell.wait("the updaters", lambda: count(cell, "clean_disk_updated") >= earlier + 4)
    assert not cell.events("internal_error", "clean_disk_discarded")


@pytest.mark.long
def test_a_damaged_clean_disk_convicts_only_its_clones_and_is_rebuilt(make_cell: Callable[..., LiveCell]) -> None:
    cell = started(make_cell)
    damaged = clean_disks(cell, 1)[0]
    (damaged / "lie").touch()
    liars = set()
    for number in range(12):
        cell.ok("recover")
        liars |= {path.parent.name for path in damaged.parent.glob("s1.g*/lie")}
        cell.put_and_get(b"%d" % number)
        cell.wait_whole()
        if not damaged.exists():
            break
        liars |= {path.parent.name for path in damaged.parent.glob("s1.g*/lie")}
    cell.wait("the rebuild", lambda: not damaged.exists() and len(clean_disks(cell, 1)) == 2)
    assert set() < convicted(cell) <= liars


@pytest.mark.long
def test_a_changed_byte_on_a_clean_disk_discards_it(make_cell: Callable[..., LiveCell]) -> None:
    cell = started(make_cell)
    damaged = clean_disks(cell, 1)[0]
    file = next(path for path in damaged.iterdir() if b"precious" in path.read_bytes())
    file.write_bytes(file.read_bytes().replace(b"precious", b"Precious", 1))
    cell.ok("recover")
    cell.wait("the rebuild", lambda: not damaged.exists() and len(clean_disks(cell, 1)) == 2)
    cell.ok("checkpoint")
    assert not convicted(cell)


@pytest.mark.long
@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGKILL])
def test_a_server_that_resumes_keeps_its_clean_disks(make_cell: Callable[..., LiveCell], number: int) -> None:
    cell = started(make_cell, cell='restart = "never"')
    cell.put_and_get(b"before")
    notes = cell.paths.state("server", 1) / "clean-disks" / "notes.json"
    cell.wait("the notes", lambda: notes.exists() and notes.read_text().count('"point"') == 2)
    cell.kill("server 1", number=number)
    cell.wait("the departure", lambda: not cell.record("server 1").is_alive and cell.ask(0).get("f_prime") == 0)
    cell.put_and_get(b"missed")
    cell.start_member("server", 1)
    cell.wait_whole()
    cell.ok("recover")
    cell.ok("checkpoint")
    assert (count(cell, "clean_disk_discarded"), count(cell, "filling_began")) == (0, 0)


@pytest.mark.long
def test_clean_disks_outlast_a_restart_but_not_a_resilient_recovery(make_cell: Callable[..., LiveCell]) -> None:
    cell = started(make_cell)
    cell.put_and_get(b"before")
    cell.ok("cell", "down")
    cell.ok("cell", "up")
    cell.put_and_get(b"after")
    cell.ok("recover")
    assert (count(cell, "clean_disk_discarded"), count(cell, "filling_began")) == (0, 0)
    former = {*clean_disks(cell, 0), *clean_disks(cell, 1)}
    cell.ok("recover", "--resilient")
    cell.wait("the rebuild", lambda: count(cell, "clean_disk_built") == 8)
    cell.wait("the deletion", lambda: not any(map(Path.exists, former)))
    cell.ok("checkpoint")


@pytest.mark.long
def test_a_service_in_memory_goes_on_with_snapshots(make_cell: Callable[..., LiveCell]) -> None:
    command = COMMAND.format(python=sys.executable, service=SERVICE).replace(', "--directory", "{disk}"', "")
    cell = started(make_cell, service_lines=command)
    for number in range(12):
        cell.put_and_get(b"%d" % number)
    cell.wait("the end of the clean disks", lambda: not any("clean_disks" in cell.ask(one) for one in (0, 1)))
    discarded = count(cell, "clean_disk_discarded")
    cell.ok("recover")
    assert (count(cell, "clean_disk_discarded"), count(cell, "domain_cloned")) == (discarded, 0)
