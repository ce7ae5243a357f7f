"""A cell that has served starts again: from its disks, with every acknowledged request, or it says why not."""

import asyncio
import json
import re
import shutil
import subprocess
import sys
from collections.abc import Callable
from contextlib import closing
from pathlib import Path

import pytest

from agreement.storage import DeleteRange
from replica_manager.protocol.member_state import MODE_FILE
from replica_manager.server.storage.clean_stop import CLEAN, LOG
from replica_manager.server.storage.member_log import open_log
from tests.operations import copying_service
from tests.operations.live_cell import REPOSITORY, LiveCell, write
from tests.operations.repairs import require_refusal_of_empty_disks
from tests.upgrade.former_python import former_python
from tests.upgrade.recordings import unpack_program

pytestmark = pytest.mark.slow


@pytest.mark.long
def test_a_cell_killed_as_a_whole_restarts_with_every_acknowledged_write(make_cell: Callable[..., LiveCell]) -> None:
    """`kill -9` of everything, then `cell up`; the last words on the way say what it waits for."""
    cell = make_cell(cell='restart = "never"')
    cell.ok("cell", "up")
    writers = write(cell, 60)
    cell.kill("server 0", "server 1", "witness 0")
    # As releases that did not sync it could leave it in a power cut: it says nothing then, and hinders nobody.
    (cell.paths.state("server", 0) / MODE_FILE).write_text("")
    said = cell.ok("cell", "up")
    assert "restarting the cell from its disks" in said
    assert asyncio.run(writers.missing()) == []
    assert cell.put_and_get(b"after", b"42").endswith(b"42")
    changes = json.loads(cell.ok("history", "-o", "json"))["changes"]
    assert [change["what"] for change in changes if change["kind"] == "cell_restarted"] == ["restarted"]


@pytest.mark.long
@pytest.mark.parametrize("durability", ["async", "none"])
def test_after_a_clean_stop_a_log_that_is_not_synced_is_complete_too(
    make_cell: Callable[..., LiveCell], durability: str
) -> None:
    """The mark says so, and is gone while the cell runs."""
    cell = make_cell(cell=f'durability = "{durability}"')
    cell.ok("cell", "up")
    writers = write(cell, 30)
    cell.ok("cell", "down")
    marks = [cell.paths.state("server", server) / CLEAN for server in (0, 1)]
    assert all(mark.exists() for mark in marks)
    cell.ok("cell", "up")
    assert not any(mark.exists() for mark in marks)
    assert asyncio.run(writers.missing()) == []


@pytest.mark.long
def test_a_whole_cell_without_complete_logs_refuses_unless_the_loss_is_accepted(
    make_cell: Callable[..., LiveCell],
) -> None:
    """One sentence, and the way on; nothing is changed by the refusal."""
    cell = make_cell(cell='durability = "async"\nrestart = "never"')
    cell.ok("cell", "up")
    writers = write(cell, 30)
    cell.kill("server 0", "server 1", "witness 0")
    code, _, err = cell.spare("cell", "up")
    assert code == 1
    assert "the logs of server 0, server 1 may lack the last acknowledged requests" in err
    cell.file.write_text(cell.file.read_text().replace('"async"', '"sync"'))
    assert cell.spare("cell", "up")[0] == 1, "what they were written with counts, not what the file says by now"
    assert "--accept-loss" in err
    cell.ok("cell", "up", "--accept-loss")
    assert asyncio.run(writers.missing()) == []  # the machine itself went on: nothing was lost in truth
    cell.ok("history", "--verify")


@pytest.mark.long
def test_servers_that_start_by_themselves_without_complete_logs_delete_nothing(
    make_cell: Callable[..., LiveCell],
) -> None:
    """All were killed, and the keeper starts them again: each is somebody new, and nobody is left to learn from."""
    cell = make_cell(cell='durability = "async"')
    cell.ok("cell", "up")
    writers = write(cell, 30)
    cell.kill("server 0", "server 1", "witness 0")
    cell.wait("both to learn", lambda: all(cell.ask(server).get("state") == "learning" for server in (0, 1)))
    cell.ok("cell", "down")
    assert cell.spare("cell", "up")[0] == 1, "what was written since does not count"
    cell.ok("cell", "up", "--accept-loss")
    assert asyncio.run(writers.missing()) == []  # the machine itself went on: nothing was lost in truth


@pytest.mark.long
def test_one_server_whose_log_is_not_synced_comes_back_as_a_learner(make_cell: Callable[..., LiveCell]) -> None:
    """A peer serves: it takes part as somebody new, without any operator."""
    cell = make_cell(cell='durability = "async"')
    cell.ok("cell", "up")
    writers = write(cell, 30)
    cell.kill("server 1")
    cell.wait("the lost memory", lambda: bool(cell.events("memory_lost")))
    cell.wait_whole()
    assert asyncio.run(writers.missing()) == []


@pytest.mark.long
def test_without_witnesses_a_cell_restarts_only_with_all_servers_or_with_the_operators_word(
    make_cell: Callable[..., LiveCell],
) -> None:
    """S5: who starts is nobody.  `--without` names the server for which the operator vouches; it can join later."""
    cell = make_cell(witnesses=0)
    cell.ok("cell", "up")
    writers = write(cell, 30)
    cell.ok("cell", "down")
    cell.ok("cell", "up")
    assert asyncio.run(writers.missing()) == []
    cell.ok("cell", "down")
    code, _, err = cell.spare("cell", "up", "--without", "1", "--yes")
    assert code == 3, err
    assert asyncio.run(writers.missing()) == []
    left = [change for change in json.loads(cell.ok("history", "-o", "json"))["changes"] if "left" in change["what"]]
    assert [change["what"] for change in left] == ["server 1 left"]
    cell.ok("server", "join", "1")
    cell.wait_whole()
    assert asyncio.run(writers.missing()) == []


@pytest.mark.long
def test_a_server_that_waits_for_the_others_orders_no_checkpoint(make_cell: Callable[..., LiveCell]) -> None:
    """Nobody would take the order, and the operator would wait for ever."""
    cell = make_cell(cell='restart = "never"')
    cell.ok("cell", "up")
    cell.kill("server 0", "server 1")
    words = [sys.executable, "-P", "-m", "replica_manager", "server", "run", "--id", "0", "-c", str(cell.file)]
    with (cell.directory / "again.log").open("w") as output:
        again = subprocess.Popen(words, stdin=subprocess.DEVNULL, stdout=output, stderr=output)
    try:
        cell.wait("a server that has come back", lambda: cell.ask(0).get("state") == "returning")
        code, _, err = cell.spare("checkpoint")
        assert (code, "this server is returning" in err) == (1, True), err
    finally:
        again.terminate()
        again.wait(60)


@pytest.mark.long
def test_disks_that_have_lost_compacted_writes_are_not_served(make_cell: Callable[..., LiveCell]) -> None:
    """An adapter that keeps its state only in memory comes back like this too."""
    cell = make_cell(cell='restart = "never"', rest="[limits]\nlog_entries_max = 100\n", crash_ms=30_000)
    cell.up()
    writers = write(cell, 150)

    def is_compacted(server: int) -> bool:
        write(cell, 100)
        return has_noted_change(cell, server)

    cell.wait("a compaction", lambda: all(map(is_compacted, cell.servers)))
    require_refusal_of_empty_disks(cell)
    assert asyncio.run(writers.missing()) == []


@pytest.mark.long
@pytest.mark.parametrize("rejoins", [False, True])
def test_disks_that_have_lost_a_restored_state_are_not_served(
    make_cell: Callable[..., LiveCell], rejoins: bool
) -> None:
    cell = make_cell(cell='restart = "never"', crash_ms=30_000)
    cell.up()
    writers = write(cell, 10)
    cell.ok("restore", cell.json("backup", str(cell.directory / "saved"))["file"], "--fresh", "--yes")
    cell.wait("the notes", lambda: all(has_noted_change(cell, server) for server in cell.servers))
    if rejoins:
        cell.ok("server", "leave", "1", "--yes")
        cell.ok("server", "join", "1")
        cell.wait_whole()
    require_refusal_of_empty_disks(cell)
    assert asyncio.run(writers.missing()) == []


@pytest.mark.long
def test_right_after_an_import_only_disks_with_that_state_are_served(make_cell: Callable[..., LiveCell]) -> None:
    def turn_back(disks) -> None:
        forget_noted_changes(cell)
        for disk in disks:
            shutil.rmtree(disk)
            shutil.copytree(copying_service.copy_of(disk), disk)

    source = make_cell(cell='restart = "never"', crash_ms=30_000)
    cell = make_cell(cell='restart = "never"', crash_ms=30_000, service=copying_service.__name__)
    with source.running():
        source.put_and_get(b"imported", b"1")
        file = source.json("backup", str(source.directory / "saved"), "--no-load")["file"]
    cell.ok("restore", file)
    cell.put_and_get(b"later", b"2")
    digests = set(cell.json("checkpoint")["digests"].values())
    require_refusal_of_empty_disks(cell, turn_back, "has lost the state that the cell has imported")
    assert set(cell.json("checkpoint")["digests"].values()) == digests


@pytest.mark.long
@pytest.mark.parametrize("is_given_up", [False, True])
def test_empty_disks_need_consent_if_an_older_release_has_compacted_the_log(
    make_cell: Callable[..., LiveCell], tmp_path: Path, is_given_up: bool
) -> None:
    cell = make_cell(cell='restart = "never"', rest="[limits]\nlog_entries_max = 100\n", crash_ms=30_000)
    cell.python, cell.program = str(former_python()), unpack_program(4, tmp_path)
    cell.file.write_text(cell.file.read_text().replace("command = [", f'command = ["env", "PYTHONPATH={REPOSITORY}", '))
    cell.ok("cell", "up")
    cell.python, cell.program = sys.executable, REPOSITORY
    writers = write(cell, 150)
    cell.wait("a compaction", lambda: write(cell, 100) and all(compacted_position(cell, one) for one in cell.servers))
    if not is_given_up:
        require_refusal_of_empty_disks(cell, lambda _disks: None)
        assert asyncio.run(writers.missing()) == []
        return
    disks = list(map(cell.disk_of, cell.rows()))
    cell.down()
    for disk in disks:
        shutil.rmtree(disk)
        disk.mkdir()
    cell.ok("cell", "up", "--accept-loss")
    assert cell.put_and_get(b"after", b"42").endswith(b"42")


@pytest.mark.long
def test_a_baseline_restarts_without_data_but_not_from_outdated_disks(make_cell) -> None:
    cell = make_cell(
        cell='restart = "never"\nmode = "crash"', rest="[limits]\nlog_entries_max = 100\n", crash_ms=30_000
    )
    cell.up()
    disks = list(map(cell.disk_of, cell.rows()))

    def compact() -> None:
        def is_compacted() -> bool:
            cell.send(*[b"an invalid command changes nothing"] * 100)
            return all(compacted_position(cell, one) > goal for one in cell.servers)

        goal = cell.status(0)["delivered"] + 100
        cell.wait("a compaction", is_compacted)
        cell.down()

    compact()
    for disk in disks:
        shutil.copytree(disk, cell.directory / disk.name)
    cell.up()
    cell.put_and_get()
    compact()
    for disk in disks:
        shutil.rmtree(disk)
        (cell.directory / disk.name).rename(disk)
    for kind, section in (("server", cell.config.server), ("witness", cell.config.witness)):
        for member in section:
            cell.start_member(kind, member.id)
    cell.wait("the servers", lambda: all(map(cell.ask, cell.servers)))
    cell.wait(
        "the refusals", lambda: cell.serves() or all(one.name in str(cell.events("domain_gone")) for one in disks)
    )
    assert not cell.serves()
    cell.down()
    cell.ok("cell", "up", "--accept-loss")


def compacted_position(cell: LiveCell, server: int) -> int:
    """Return a position up to which the log was compacted: a checkpoint follows the compaction to the one before."""
    files = cell.paths.state("server", server).glob(f"{LOG}*")
    found = {one for file in files for one in re.findall(rb"m/cell-state/\0{6}(..)", file.read_bytes(), re.DOTALL)}
    return sorted([0, 0, *map(int.from_bytes, found)])[-2]


def forget_noted_changes(cell: LiveCell) -> None:
    for server in cell.servers:
        with closing(open_log(cell.paths.state("server", server), "sync")) as log:
            log.write([DeleteRange(b"m/compacted-change", b"m/compacted-change0")])


def has_noted_change(cell: LiveCell, server: int) -> bool:
    files = cell.paths.state("server", server).glob(f"{LOG}*")
    return any(b"m/compacted-change" in file.read_bytes() for file in files)
