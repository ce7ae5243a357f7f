"""A serving cell of the previous release is upgraded member by member. Cells of older releases must stop first.

The former releases are the recorded ones, on Python 3.11 with the libraries that the previous release has locked.
"""

import asyncio
import os
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any, NamedTuple

import pytest

from exec_wrapper.examples.key_value_commands import OK, encode_field, encode_get, encode_set
from replica_manager.cli.exit_codes import ExitCode
from replica_manager.config.paths import MemberKind
from replica_manager.deploy.machine.member_process import member_command, start_member
from replica_manager.deploy.machine.network.cell_network import network_of
from replica_manager.protocol.version import FLOOR_VERSION, NEWEST_VERSION, PREVIOUS_RELEASE
from replica_manager.system.release import release
from tests.operations.live_cell import COMMAND, REPOSITORY, SERVICE, LiveCell, write
from tests.upgrade.former_python import former_python
from tests.upgrade.recordings import RELEASES, VERSIONS

pytestmark = [pytest.mark.long, pytest.mark.timeout(1200)]

CELL = 'restart = "never"'
ALL_NEWEST = [NEWEST_VERSION, NEWEST_VERSION]
MEMBERS: tuple[tuple[MemberKind, int], ...] = (("witness", 0), ("server", 1), ("server", 0))
"""In the order in which they are replaced."""
MakeCell = Callable[..., LiveCell]


class Program(NamedTuple):
    python: str
    path: Path


CURRENT = Program(sys.executable, REPOSITORY)


@pytest.fixture(scope="module")
def former(programs: dict[int, Path]) -> dict[int, Program]:
    return {version: Program(str(former_python()), path) for version, path in programs.items()}


@contextmanager
def using(cell: LiveCell, program: Program) -> Iterator[None]:
    """Let `program` run the commands."""
    cell.python, cell.program = program
    try:
        yield
    finally:
        cell.python, cell.program = CURRENT


def created(make_cell: MakeCell, program: Program, **options: Any) -> LiveCell:
    """Return a cell whose domains run `program` whatever its members run, as they would keep their images."""
    command = COMMAND.format(python=program.python, service=SERVICE)
    lines = command.replace("command = [", f'command = ["env", "PYTHONPATH={program.path}", ')
    return make_cell(service_lines=lines, **options)


def started(make_cell: MakeCell, program: Program, **options: Any) -> LiveCell:
    cell = created(make_cell, program, **options)
    with using(cell, program):
        cell.ok("cell", "up")
    return cell


def start(cell: LiveCell, kind: MemberKind, number: int, program: Program) -> None:
    """Start one member with `program`."""
    command = ["env", f"PYTHONPATH={program.path}", program.python, *member_command(kind, number, cell.file)[1:]]
    start_member(cell.paths, network_of(cell.config), kind, number, command)


def stop(cell: LiveCell, kind: MemberKind, number: int, how: signal.Signals = signal.SIGTERM) -> None:
    """End a member in good order. After SIGTERM, but not after SIGINT, a server has left the cell."""
    name = f"{kind} {number}"
    cell.kill(name, number=how)
    cell.wait(f"the end of {name}", lambda: not cell.record(name).is_alive)


def replace(cell: LiveCell, kind: MemberKind, number: int, program: Program) -> None:
    """Stop a member and start it with another program; return when the cell is whole."""
    stop(cell, kind, number)
    start(cell, kind, number, program)
    cell.wait(f"{kind} {number}", lambda: cell.record(f"{kind} {number}").is_alive)
    cell.wait_whole()


def versions(cell: LiveCell) -> list[Any]:
    """Return the cell's protocol version according to each server; None for one that does not say."""
    return [(cell.ask(server).get("version") or {}).get("cell") for server in (0, 1)]


def releases(cell: LiveCell) -> set[str]:
    """Return the servers' releases. A release is recorded just before it loses the suffix."""
    return {cell.ask(server).get("release", "").removesuffix(".dev0") for server in cell.servers}


def interpreters(cell: LiveCell) -> set[Path]:
    return {Path(f"/proc/{cell.record(f'server {server}').identity.pid}/exe").resolve() for server in cell.servers}


@contextmanager
def appending(cell: LiveCell, key: str, program: Program) -> Iterator[Callable[[], None]]:
    """Run a client of `program`, and yield a function that waits for more writes.

    No request may fail, and the key must then have each acknowledged number exactly once.
    """
    output = cell.directory / f"{key}.acknowledged"
    ports = [str(address.port) for address in cell.client_addresses]
    command = [program.python, "-P", Path(__file__).with_name("appender.py"), cell.file, key, *ports]
    environment = os.environ | {"PYTHONPATH": str(program.path)}

    def wait_for_more() -> None:
        wanted = len(output.read_text().split()) + 10
        cell.wait("more writes", lambda: client.poll() is not None or len(output.read_text().split()) >= wanted)

    with (
        output.open("w") as file,
        subprocess.Popen(command, stdin=subprocess.PIPE, stdout=file, env=environment) as client,
    ):
        wait_for_more()
        yield wait_for_more
    assert client.returncode == 0, f"a request of the client {key} has failed"
    written = "".join(f"{number}," for number in output.read_text().split())
    assert cell.send(encode_get(key.encode())) == [OK + encode_field(written.encode())]


# -- from the previous release ---------------------------------------------------------------------------------------


@pytest.mark.parametrize("mode", ["spare", "pbft"])
def test_a_cell_is_upgraded_member_by_member_under_load(
    make_cell: MakeCell, former: dict[int, Program], mode: str
) -> None:
    """`spare deploy` restarts one member at a time, while a client of each release writes."""
    previous = former[FLOOR_VERSION]
    cell = started(make_cell, previous, mode=mode, byzantine={"clients": ["proxy", "old", "new"]}, crash_ms=10_000)
    assert (releases(cell), interpreters(cell)) == ({PREVIOUS_RELEASE}, {Path("/usr/bin/python3.11")})

    with ExitStack() as stack:
        clients = [stack.enter_context(appending(cell, *one)) for one in (("old", previous), ("new", CURRENT))]
        cell.ok("deploy", "--yes")
        if mode == "spare":
            cell.wait("the newest version", lambda: versions(cell) == ALL_NEWEST)
        for wait_for_more in clients:
            wait_for_more()

    assert (releases(cell), interpreters(cell)) == ({release().removesuffix(".dev0")}, {Path(sys.executable).resolve()})
    assert cell.spare_status()["state"] == "serving"
    assert cell.events("internal_error", "program_too_old", "link_shut_out", "peer_refused") == []


def test_an_upgraded_cell_gets_clean_disks_while_it_serves_and_recovers_from_them(
    make_cell: MakeCell, former: dict[int, Program]
) -> None:
    """The cell file has the default threshold, and the domains and updaters still run the previous release."""
    previous = former[FLOOR_VERSION]
    cell = started(make_cell, previous, crash_ms=10_000)
    large = {b"large %d" % number: os.urandom(1 << 18) for number in range(68)}
    cell.send(*(encode_set(key, value) for key, value in large.items()))

    with ExitStack() as stack:
        clients = [stack.enter_context(appending(cell, *one)) for one in (("old", previous), ("new", CURRENT))]
        cell.ok("deploy", "--yes")
        cell.wait("the newest version", lambda: versions(cell) == ALL_NEWEST)
        cell.ok("checkpoint")
        cell.wait("the clean disks", lambda: len(cell.events("clean_disk_built")) == 4)
        before = cell.newest_events()
        for _ in range(2):  # The second recovery makes the first clones active.
            cell.ok("recover")
            for wait_for_more in clients:
                wait_for_more()
            cell.ok("checkpoint")

    kinds = ["domain_cloned", "filling_began", "clean_disk_discarded", "domain_suspected"]
    assert [event["kind"] for event in cell.events_since(before, kinds)] == ["domain_cloned"] * 4
    assert cell.send(*map(encode_get, large)) == [OK + encode_field(value) for value in large.values()]


def test_a_serving_pbft_cell_is_downgraded_member_by_member(make_cell: MakeCell, former: dict[int, Program]) -> None:
    cell = started(make_cell, CURRENT, mode="pbft")
    writers = write(cell, 50)
    with using(cell, former[FLOOR_VERSION]):
        cell.ok("deploy", "--yes")
    assert (releases(cell), asyncio.run(writers.missing())) == ({PREVIOUS_RELEASE}, [])


def test_a_cell_that_is_held_back_can_go_back_and_one_that_went_over_cannot(
    make_cell: MakeCell, former: dict[int, Program]
) -> None:
    """This release begins the cell, so the previous one reads its entry for the floor."""
    previous, limit = former[FLOOR_VERSION], f"max_protocol_version = {FLOOR_VERSION}\n"
    cell = started(make_cell, CURRENT, cell=f"{CELL}\n{limit}")
    cell.put_and_get()
    with using(cell, previous):
        cell.ok("deploy", "--yes")
    assert (releases(cell), cell.send(encode_get(b"probe"))[0][-1:]) == ({PREVIOUS_RELEASE}, b"1")
    cell.ok("deploy", "--yes")
    cell.ok("cell", "down")
    with using(cell, previous):
        cell.ok("cell", "up")
    assert (releases(cell), cell.send(encode_get(b"probe"))[0][-1:]) == ({PREVIOUS_RELEASE}, b"1")

    held_back = cell.file.read_text()
    cell.file.write_text(held_back.replace(limit, ""))
    for kind, number in MEMBERS:
        assert versions(cell) == [FLOOR_VERSION] * 2
        if (kind, number) == MEMBERS[-1]:
            assert "s0 on an older release or with a version limit" in "\n".join(cell.spare_status()["trouble"])
        replace(cell, kind, number, CURRENT)
    cell.wait("the mark in the log", lambda: (cell.ask(1).get("version") or {}).get("on_disk") == NEWEST_VERSION)

    # The previous release ends at the mark in its log; and without a log it gets no link.
    stop(cell, "server", 1, signal.SIGINT)  # a server that has left may set its log aside without reading it
    with using(cell, previous):
        code, _, err = cell.spare("server", "run", "--id", "1")
    assert code == ExitCode.OUTDATED, err
    assert f"has protocol version {NEWEST_VERSION}, but this process supports only up to version {FLOOR_VERSION}" in err
    for path in cell.paths.state("server", 1).glob("agreement.db*"):
        path.unlink()
    start(cell, "server", 1, previous)
    refused = f"this member supports version {NEWEST_VERSION}"
    cell.wait("the refusal", lambda: refused in str(cell.events("peer_refused")))
    assert cell.put_and_get().endswith(b"1"), "the other one serves"


def test_pbft_signs_the_same_handovers_as_the_previous_release(make_cell: MakeCell, former: dict[int, Program]) -> None:
    """Every quorum has servers of both releases, and the proxy is the older one."""
    cell = started(make_cell, former[FLOOR_VERSION], cell=CELL, mode="pbft")
    for server in (3, 2):
        stop(cell, "server", server)
        start(cell, "server", server, CURRENT)
        cell.wait("a whole cell", cell.is_whole)
    for epoch, program in enumerate((former[FLOOR_VERSION], CURRENT), 1):
        with using(cell, program):
            cell.ok("keys", "refresh", "s1", "--yes")
        assert cell.put_and_get(b"key", value := b"%d" % epoch).endswith(value)
        assert cell.json("status")["state"] == "serving"
    assert cell.events("link_shut_out") == []


# -- from older ones -------------------------------------------------------------------------------------------------


def require_refusal(cell: LiveCell, *texts: str) -> None:
    """`spare deploy` must fail with these texts, and leave every member running."""
    before = [cell.record(f"server {server}") for server in cell.servers]
    code, _, err = cell.spare("deploy", "--yes")
    assert code != 0
    assert all(text in " ".join(err.split()) for text in texts), err
    assert [cell.record(f"server {server}") for server in cell.servers] == before
    assert cell.put_and_get().endswith(b"1")


@pytest.mark.parametrize("version", RELEASES[:-1])
def test_a_running_cell_of_an_older_release_is_refused_and_so_is_its_link(
    make_cell: MakeCell, former: dict[int, Program], version: int
) -> None:
    cell = started(make_cell, former[version], cell=CELL)
    require_refusal(cell, f"upgrade the cell with release {PREVIOUS_RELEASE} first")
    stop(cell, "witness", 0)
    start(cell, "witness", 0, CURRENT)
    step = f"upgrade the cell to release {PREVIOUS_RELEASE}"
    events = cell.paths.state_dir / "log/witness-events-0.jsonl"
    cell.wait("the refusal", lambda: events.exists() and step in events.read_text())


def test_a_running_pbft_cell_of_an_older_release_is_refused(make_cell: MakeCell, former: dict[int, Program]) -> None:
    cell = started(make_cell, former[FLOOR_VERSION - 1], cell=CELL, mode="pbft")
    require_refusal(cell, "runs release 0.4")


def test_a_running_cell_below_the_floor_is_refused(make_cell: MakeCell, former: dict[int, Program]) -> None:
    cell = created(make_cell, former[FLOOR_VERSION], cell=CELL)
    text = cell.file.read_text()
    cell.file.write_text(text.replace(CELL, f"{CELL}\nmax_protocol_version = {FLOOR_VERSION - 1}"))
    try:
        with using(cell, former[FLOOR_VERSION]):
            cell.ok("cell", "up")
    finally:
        cell.file.write_text(text)
    cell.wait("its version", lambda: versions(cell) == [FLOOR_VERSION - 1] * 2)
    require_refusal(cell, f"uses protocol version {FLOOR_VERSION - 1}", "remove `max_protocol_version`")
    stop(cell, "server", 1)
    code, _, err = cell.spare("server", "join", "1", "--wait", "20")
    assert (code != 0, f"uses protocol version {FLOOR_VERSION - 1}" in err) == (True, True), err
    assert not cell.record("server 1").is_alive


@pytest.mark.parametrize("version", VERSIONS)
@pytest.mark.parametrize("is_whole", [True, False], ids=["whole", "a server is out"])
def test_a_cell_comes_back_from_the_disks_that_an_older_release_left(
    make_cell: MakeCell, former: dict[int, Program], version: int, is_whole: bool
) -> None:
    """It is stopped as a whole, and started with this release: logs with checkpoints, domains with data."""
    cell = started(make_cell, former[version], cell=CELL, rest="[limits]\nlog_entries_max = 1000\n")
    if not is_whole:
        cell.put_and_get()
        stop(cell, "server", 0, signal.SIGKILL)
    writers = write(cell, 1500)
    cell.ok("deploy", "--stop", "--yes")
    text = cell.file.read_text().replace(former[version].python, CURRENT.python)
    cell.file.write_text(text.replace(str(former[version].path), str(CURRENT.path)))
    cell.ok("cell", "up")
    assert asyncio.run(writers.missing()) == []
    cell.wait("the newest version", lambda: versions(cell) == ALL_NEWEST)
