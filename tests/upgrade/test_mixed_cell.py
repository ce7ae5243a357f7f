"""A cell of processes goes over from the recorded program to this one, while clients write.

The older program is the real one, unpacked beside this tree; see `recordings`.
"""

import asyncio
import os
import signal
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any

import pytest

from exec_wrapper.examples.key_value_commands import encode_get
from replica_manager.cli.exit_codes import ExitCode
from replica_manager.client.voting_client import VotingClient
from replica_manager.config.paths import MemberKind
from replica_manager.config.signing_files import migrate_handovers
from replica_manager.deploy.machine.member_process import member_command, start_member
from replica_manager.deploy.machine.network.cell_network import network_of
from replica_manager.protocol.version import NEWEST_VERSION, VersionRange
from tests.operations.live_cell import REPOSITORY, LiveCell, Writers, write
from tests.upgrade.recordings import VERSIONS

pytestmark = [pytest.mark.long, pytest.mark.timeout(1200)]

CELL = 'restart = "never"'
ALL_NEWEST = [NEWEST_VERSION, NEWEST_VERSION]
MEMBERS: tuple[tuple[MemberKind, int], ...] = (("witness", 0), ("server", 1), ("server", 0))
"""In the order in which they are replaced."""


def start(cell: LiveCell, kind: MemberKind, number: int, program: Path) -> None:
    """Start a member as the program at `program`."""
    previous = os.environ.get("PYTHONPATH")
    os.environ["PYTHONPATH"] = str(program)
    try:
        command = member_command(kind, number, cell.file)
        start_member(cell.paths, network_of(cell.config), kind, number, command)
    finally:
        if previous is None:
            del os.environ["PYTHONPATH"]
        else:
            os.environ["PYTHONPATH"] = previous


def stop(cell: LiveCell, kind: MemberKind, number: int, how: signal.Signals = signal.SIGTERM) -> None:
    """End a member in good order. After SIGTERM, but not after SIGINT, a server of this release has left the cell."""
    name = f"{kind} {number}"
    cell.kill(name, number=how)
    cell.wait(f"the end of {name}", lambda: not cell.record(name).is_alive)


def replace(cell: LiveCell, kind: MemberKind, number: int, program: Path) -> None:
    """Stop a member and start it as another program; return when the cell is whole."""
    stop(cell, kind, number)
    start(cell, kind, number, program)
    cell.wait(f"{kind} {number}", lambda: cell.record(f"{kind} {number}").is_alive)
    cell.wait_whole()


def versions(cell: LiveCell) -> list[Any]:
    """Return what each server says that the cell speaks; None: it says nothing of it."""
    return [(cell.ask(server).get("version") or {}).get("cell") for server in (0, 1)]


def write_during(cell: LiveCell, work: Callable[[Writers], Awaitable[None]]) -> None:
    """Have clients write while `work` goes on; everything that was acknowledged must be there afterwards."""
    writers = Writers(cell)

    async def scenario() -> None:
        writing = asyncio.create_task(writers.write())
        await work(writers)
        writers.stop()
        await writing
        assert await writers.missing() == []

    asyncio.run(scenario())


@pytest.mark.parametrize("version", VERSIONS)
def test_a_cell_is_upgraded_member_by_member_under_load(
    make_cell: Callable[..., LiveCell], programs: dict[int, Path], version: int
) -> None:
    """It serves with both programs, says who is old, and goes over by itself with the last member."""
    old_program = programs[version]
    reported = None if version == 1 else version  # version 1 reports no version
    cell = make_cell(cell=CELL)
    cell.program = old_program
    cell.ok("cell", "up")
    cell.program = REPOSITORY
    cell.wait("the older program's version", lambda: versions(cell) == [reported, reported])

    async def upgrade(writers: Writers) -> None:
        await writers.wait_for_more()
        for kind, number in MEMBERS:
            await asyncio.to_thread(replace, cell, kind, number, REPOSITORY)
            await writers.wait_for_more()
            if kind == "server" and number == 1:
                assert versions(cell) == [reported, version]
                trouble = "\n".join(cell.spare_status()["trouble"])
                assert (
                    f"uses protocol version {version}, not {NEWEST_VERSION}: "
                    "s0 on an older release or with a version limit" in trouble
                )
        await asyncio.to_thread(cell.wait, "the newest version", lambda: versions(cell) == ALL_NEWEST)
        await writers.wait_for_more()

    write_during(cell, upgrade)
    status = cell.spare_status()
    assert (status["state"], status["version"]) == ("serving", NEWEST_VERSION)
    assert not [line for line in status["trouble"] if "version" in line]
    raised = [event for event in cell.events("version_raised") if event["data"]["version"] == NEWEST_VERSION]
    assert {event["server"] for event in raised} == {0, 1}
    assert len({event["data"]["sequence"] for event in raised}) == 1
    assert not cell.events("internal_error", "program_too_old")
    cell.wait("the usual roles", lambda: cell.put_and_get() and cell.is_whole())  # A demotion needs a recent vote.
    checkpoint = cell.ok("checkpoint", "-o", "json")
    assert checkpoint, "all domains of both lives have one state"

    # There is no way back: the older program ends at the entry in its log; and without a log it is given no link.
    cell.wait("the mark in the log", lambda: (cell.ask(1).get("version") or {}).get("on_disk") == NEWEST_VERSION)
    stop(cell, "server", 1, signal.SIGINT)  # a server that has left may set its log aside without reading that entry
    start(cell, "server", 1, old_program)
    cell.wait("the older program's end", lambda: not cell.record("server 1").is_alive)
    if version == 1:
        assert "agreed bytes are no entry" in str(cell.events("internal_error"))
    else:
        assert cell.events("program_too_old")
    for path in cell.paths.state("server", 1).glob("agreement.db*"):
        path.unlink()
    start(cell, "server", 1, old_program)
    refused = f"the peer supports {VersionRange(1, version)}, this member supports version {NEWEST_VERSION}"
    cell.wait("the refusal", lambda: refused in str(cell.events("peer_refused")))
    assert cell.put_and_get().endswith(b"1"), "the other one serves"


@pytest.mark.parametrize("version", VERSIONS)
def test_a_cell_comes_back_from_the_disks_that_the_older_program_left(
    make_cell: Callable[..., LiveCell], programs: dict[int, Path], version: int
) -> None:
    """All at once: stopped as a whole, started again as this program; logs with checkpoints, domains with data."""
    cell = make_cell(cell=CELL, rest="[limits]\nlog_entries_max = 1000\n")
    cell.program = programs[version]
    cell.ok("cell", "up")
    writers = write(cell, 1500)
    cell.ok("cell", "down")
    cell.program = REPOSITORY
    assert "restarting the cell from its disks" in cell.ok("cell", "up")
    assert asyncio.run(writers.missing()) == []
    cell.wait("the newest version", lambda: versions(cell) == ALL_NEWEST)
    cell.ok("cell", "down")
    assert cell.ok("cell", "up"), "and from its own"
    assert versions(cell) == ALL_NEWEST
    assert asyncio.run(writers.missing()) == []


def test_a_cell_that_is_held_back_can_go_back_and_one_that_went_over_cannot(
    make_cell: Callable[..., LiveCell], programs: dict[int, Path]
) -> None:
    """`speak_at_most = 1`: one server goes to and fro between the programs; afterwards it ends, with exit code 6."""
    cell = make_cell(cell=f"{CELL}\nspeak_at_most = 1")
    cell.ok("cell", "up")
    held_back = cell.file.read_text()
    newest = held_back.replace("speak_at_most = 1\n", "")
    cell.file.write_text(newest)  # the older program does not know the key
    replace(cell, "server", 1, programs[1])
    assert versions(cell) == [1, None]
    assert cell.put_and_get().endswith(b"1")
    for kind, number in MEMBERS:
        replace(cell, kind, number, REPOSITORY)
    cell.wait("the newest version", lambda: versions(cell) == ALL_NEWEST)
    cell.wait("the mark in the log", lambda: (cell.ask(1).get("version") or {}).get("on_disk") == NEWEST_VERSION)
    stop(cell, "server", 1)
    cell.file.write_text(held_back)
    code, _, err = cell.spare("server", "run", "--id", "1")
    assert code == ExitCode.OUTDATED, err
    assert f"has protocol version {NEWEST_VERSION}, but this process supports only up to version 1" in err
    assert "Traceback" not in err
    assert cell.events("program_too_old")


def test_pbft_orders_reads_until_their_client_and_a_quorum_are_upgraded(
    make_cell: Callable[..., LiveCell], programs: dict[int, Path]
) -> None:
    cell = make_cell(cell=CELL, mode="pbft", byzantine={"clients": ["proxy", "new"]})
    cell.program = programs[3]
    cell.ok("cell", "up")
    migrate_handovers(cell.paths.keys)

    async def unordered_count(value: bytes) -> int:
        async with VotingClient.of(cell.config, "new") as client:
            for _ in range(20):
                assert (await client.request(encode_get(b"key")))[1].endswith(value)
            return client.core.reads.answered_count

    for server in (3, 2, 1):
        assert cell.put_and_get(b"key", value := b"%d" % server).endswith(value)
        assert asyncio.run(unordered_count(value)) == 0
        stop(cell, "server", server)
        start(cell, "server", server, REPOSITORY)
        cell.wait("a whole cell", cell.is_whole)
    assert cell.put_and_get(b"key", b"last").endswith(b"last")
    cell.wait("unordered reads", lambda: asyncio.run(unordered_count(b"last")) > 0)
    assert cell.events("link_shut_out") == []
    assert "misbehaved" not in cell.record("proxy 0").log_path.read_text()


def test_pbft_without_a_standby_signs_the_same_handovers_as_release_0_3(
    make_cell: Callable[..., LiveCell], programs: dict[int, Path]
) -> None:
    """Every quorum has servers of both programs, and the proxy is the older one."""
    cell = make_cell(cell=CELL, mode="pbft")
    cell.program = programs[4]
    cell.ok("cell", "up")
    for server in (3, 2):
        stop(cell, "server", server)
        start(cell, "server", server, REPOSITORY)
        cell.wait("a whole cell", cell.is_whole)
    for epoch, cell.program in enumerate((REPOSITORY, programs[4]), 1):
        cell.ok("keys", "refresh", "s1", "--yes")
        assert cell.put_and_get(b"key", value := b"%d" % epoch).endswith(value)
        assert cell.json("status")["state"] == "serving"
    assert cell.events("link_shut_out") == []
    assert [*cell.paths.state_dir.glob("s*/archive"), *cell.paths.state_dir.glob("s*/follower.json")] == []
