"""Every command, from a workstation that has only the cell file and an operator's certificate."""

import asyncio
import contextlib
import json
import shutil
import signal
import tempfile
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import click
import pytest
from click.testing import CliRunner, Result

from agreement.identifiers import MemberId
from exec_wrapper.examples.key_value_commands import encode_set
from images.programs import add_program
from replica_manager.admin.cell_view import look
from replica_manager.admin.connections import members_of
from replica_manager.admin.events.reader import EventQuery, follow_events
from replica_manager.admin.pki.cell_keys import ensure_keys
from replica_manager.cli.root import COMMANDS, spare
from replica_manager.client.framed_client import FramedClient
from replica_manager.config.loader import load
from replica_manager.config.paths import CellPaths
from replica_manager.deploy.hosts import deployment
from replica_manager.protocol.addresses import parse_address
from replica_manager.records.state_files.fitting import ImportedState
from tests.operations.live_cell import LiveCell
from tests.replica_manager.hosts_cell import S0, S1, W0, HostsCell, wait_until

SMALL_PARTS = "[limits]\nstate_part_bytes_max = 1024\n"
SETTINGS = f"{SMALL_PARTS}[recovery]\nproving_votes = 1\n"
WITH_AN_IMAGE = 'image = "shop"\ncommand = ["env", "PROGRAM={program}", '

NEED_NO_RUNNING_CELL = {
    *("cell check", "doctor", "version", "completion", "init", "state show"),
    *(f"image {name}" for name in ("add", "build", "keygen", "list", "outdated", "show", "verify")),
    *(f"service {name}" for name in ("check", "get", "migrate", "new", "rehearse", "shell")),
    *("keys init", "keys issue", "keys operator list", "keys proxy add", "keys proxy list"),
    *("keys front rotate", "keys front finish", "keys migrate", "disks put-back"),
}
ARE_PROCESSES_OF_THE_CELL = {"server run", "witness run", "cell supervise", "proxy", "certificate keep"}
HAVE_THEIR_OWN_TESTS = {
    *("image approve", "image revoke"),  # approvals need a driver that boots images
    *("deploy", "undeploy", "server replace", "witness replace"),  # these need SSH
    *("logs", "service import", "service upgrade", "certificate status", "certificate renew"),  # these too
    *("outbox list", "outbox retry", "outbox delete"),  # these need a wrapped service
    *("cell reconfigure", "keys refresh"),  # these need `pbft` or `rebft`
    *("server reload", "witness reload"),
    *("clock accept", "dashboard", "drill", "keys renew", "keys operator add", "keys operator revoke"),
    "keys proxy revoke",
    *(f"standby {name}" for name in ("create", "follow", "promote", "detach")),  # these need a second cell
    "image reject",  # this needs a cell with two images
}
ALTERNATIVES = {
    "cell up": "spare deploy",
    "cell apply": "spare deploy",
    "cell down": "spare deploy --stop",
    "state import FILE": "spare restore",
}
"""Commands for one-machine cells, and what their error recommends."""


class Workstation:
    """Runs commands in this process."""

    def __init__(self, cell: HostsCell) -> None:
        self.cell = cell
        self.directory = cell.workstation

    def run(self, *words: object) -> Result:
        return CliRunner().invoke(spare, list(map(str, words)), env={"SPARE_CONFIG": str(self.cell.config.path)})

    def json(self, *words: object, code: int = 0) -> Any:
        result = self.run(*words, "-o", "json")
        assert result.exit_code == code, result.output
        return json.loads(result.stdout)

    def refusal(self, *words: object) -> str:
        result = self.run(*words)
        assert result.exit_code in (1, 2), result.output
        return result.stderr

    def domain(self, role: str) -> str:
        return str(next(row["domain"] for row in self.json("replicas")["domains"] if row["role"] == role))

    def digest(self) -> str:
        [digest] = set(self.json("checkpoint")["digests"].values())
        return str(digest)

    def wait_whole(self) -> None:
        wait_until(lambda: look(self.cell.config).is_redundancy_whole, "redundancy is whole")

    def write(self, count: int) -> None:
        async def write_all() -> None:
            connection = await FramedClient.connect(*parse_address(self.cell.config.server[0].public_address))
            with contextlib.closing(connection):
                client = await connection.open_client()
                for number in range(1, count + 1):
                    await connection.request(client, number, encode_set(b"key %d" % number, b"v" * 200))

        asyncio.run(write_all())

    def add_image(self, version: str, *servers: MemberId) -> str:
        """Put a program image into the catalogs of `servers`; without any, into the workstation's."""
        source = self.cell.root / version
        source.mkdir(exist_ok=True)
        (source / "version").write_text(version)
        configs = [self.cell.host(server) for server in servers] or [self.cell.config]
        [image] = {add_program(Path(one.hypervisor.image_dir), "shop", source).image_id for one in configs}
        return image


@pytest.fixture(scope="module")
def desk() -> Iterator[Workstation]:
    with tempfile.TemporaryDirectory(prefix="spare-") as directory:
        cell = HostsCell(Path(directory), SETTINGS)
        cell.config.path.write_text(cell.config.path.read_text().replace("command = [", WITH_AN_IMAGE))
        cell.config = load(cell.config.path)
        for member in members_of(cell.config):
            cell.install(member)
        it = Workstation(cell)
        it.add_image("first", S0, S1)
        certificate = (cell.keys / "operator.pem").read_bytes()
        shutil.rmtree(cell.keys)
        cell.keys.mkdir()
        (cell.keys / "operator.pem").write_bytes(certificate)
        try:
            for member in members_of(cell.config):
                cell.start(member, "--bootstrap")
            it.wait_whole()
            it.write(20)
            yield it
        finally:
            cell.stop(*cell.processes)


@pytest.fixture
def workstation(desk: Workstation) -> Iterator[Workstation]:
    desk.wait_whole()
    yield desk
    assert not CellPaths.of(desk.cell.config).state_dir.exists(), "a command left a member's files here"


COVERED: set[str] = set()


def covers(*commands: str) -> Callable[[Callable[..., None]], Callable[..., None]]:
    """Declare the commands that a test runs against the cell."""
    COVERED.update(commands)
    return pytest.mark.slow


@covers("status", "topology", "replicas", "keys show", "disks list", "disks prune", "explain", "image prune")
def test_queries_show_all_members(workstation: Workstation) -> None:
    status = workstation.json("status")
    assert [status["state"], *(one["state"] for one in status["servers"])] == ["serving"] * 3
    assert [one["process"] for one in status["witnesses"]] == ["running"]
    assert [len(one["domains"]) for one in workstation.json("topology")["servers"]] == [2, 2]
    assert [row["server"] for row in workstation.json("replicas")["domains"] if "cursor" in row] == [0, 0, 1, 1]
    in_use = workstation.json("keys", "show")["in_use"]
    assert [name for name, expires in in_use.items() if expires] == ["server-0", "server-1", "witness-0"]
    assert workstation.json("disks", "list")["unknown"] == workstation.json("disks", "prune")["unknown"] == []
    assert workstation.json("explain", status["servers"][0]["stable"])["outcome"] == "stable"
    assert workstation.run("image", "prune").stdout == "nothing to delete\n"


@covers("service acknowledge")
def test_an_acknowledgement_reaches_every_server(workstation: Workstation) -> None:
    result = workstation.json("service", "acknowledge", "--yes")
    assert (result["servers"], result["with_losses"]) == ([0, 1], [])


@covers("resolve", "service run", "service dump", "service quota")
def test_requests_that_this_cell_cannot_carry_out_get_its_own_answer(workstation: Workstation) -> None:
    assert "sequence 1 is unchanged" in workstation.refusal("resolve", 1, "--skip", "--yes")
    assert "management commands" in workstation.refusal("service", "run", "migrate")
    assert "has no quota" in workstation.refusal("service", "quota")
    running = workstation.json("replicas")["domains"][0]["image"]
    assert running in workstation.refusal("service", "dump", workstation.directory / "dump")


@pytest.mark.slow
@pytest.mark.parametrize("command", ALTERNATIVES)
def test_a_command_for_one_machine_names_its_alternative(workstation: Workstation, command: str) -> None:
    assert ALTERNATIVES[command] in workstation.refusal(*command.split())


@covers("checkpoint", "state export", "backup", "restore")
def test_a_backup_restores_to_a_cell_with_equal_digests(
    workstation: Workstation, make_cell: Callable[..., LiveCell], tmp_path: Path
) -> None:
    digest, exported = workstation.digest(), workstation.json("state", "export", tmp_path / "shop.state", "--server", 1)
    assert (exported["digest"], exported["parts"] > 1) == (digest, True)
    assert "exists" in workstation.refusal("state", "export", tmp_path / "shop.state")
    assert workstation.json("backup", tmp_path / "backups")["digest"] == digest
    assert all(one["last_backup_s"] for one in workstation.json("status")["servers"])

    new = make_cell(cell='restart = "never"', rest=SMALL_PARTS)
    assert digest in new.ok("restore", str(tmp_path / "backups"))
    assert {*new.call(0, "checkpoint")["digests"].values()} == {digest}
    for words, needed in (((), "add --fresh"), (("--fresh",), "pass --yes")):
        result = CliRunner().invoke(spare, ["restore", str(tmp_path / "backups"), "-c", str(new.file), *words])
        assert (result.exit_code, needed in result.stderr, new.serves()) == (2, True, True)


@pytest.mark.long
def test_a_restore_replaces_a_running_cell_only_with_an_intact_file(
    workstation: Workstation, make_cell: Callable[..., LiveCell], tmp_path: Path
) -> None:
    done = workstation.json("backup", tmp_path / "backups")
    (tmp_path / "cut.state").write_bytes(Path(done["file"]).read_bytes()[:-1])
    cell = make_cell(rest=SMALL_PARTS)
    cell.ok("cell", "up")
    assert (cell.spare("restore", str(tmp_path / "cut.state"), "--fresh", "--yes")[0], cell.serves()) == (1, True)
    cell.ok("restore", done["file"], "--fresh", "--yes")
    assert {*cell.call(0, "checkpoint")["digests"].values()} == {done["digest"]}


@pytest.mark.long
@pytest.mark.parametrize("is_imported", [True, False])
def test_a_restore_on_hosts_succeeds_only_if_the_digests_are_equal(
    workstation: Workstation, monkeypatch: pytest.MonkeyPatch, is_imported: bool
) -> None:
    """Child processes take the place of the deployment. One that loses the state must be noticed."""
    with tempfile.TemporaryDirectory(prefix="spare-") as directory:
        done, new = workstation.json("backup", f"{directory}/b"), Workstation(HostsCell(Path(directory), SMALL_PARTS))

        def deploy(*_arguments: object, imported: ImportedState, **_options: object) -> None:
            words = ("--import", str(imported.path), "--digest", imported.digest) if is_imported else ()
            for member in members_of(new.cell.config):
                new.cell.start(member, "--bootstrap", *(words if member.is_server else ()))
            new.wait_whole()

        monkeypatch.setattr(deployment, "deploy", deploy)
        try:
            result = new.run("restore", f"{directory}/b")
            assert (result.exit_code, new.digest() == done["digest"]) == (0 if is_imported else 1, is_imported)
        finally:
            new.cell.stop(*new.cell.processes)


@pytest.mark.slow
def test_the_certificate_of_another_cell_is_reported_as_such(
    workstation: Workstation, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    ensure_keys(workstation.cell.config, tmp_path)
    monkeypatch.setenv("SPARE_OPERATOR", str(tmp_path / "operator.pem"))
    status = workstation.json("status", code=5)
    assert (status["state"], "is not trusted" in status["trouble"][0]) == ("unknown", True)
    assert "hint: check that the keys belong to this cell" in workstation.refusal("backup", tmp_path / "backups")


@covers("activate", "retire", "recover", "history")
def test_changes_take_effect_and_show_in_every_audit_log(workstation: Workstation) -> None:
    retired = workstation.domain("passive")
    assert workstation.json("retire", retired, "--yes")["role"] == "retired"
    workstation.wait_whole()
    assert sorted(workstation.json("recover")["renewed"]) == [0, 1]
    workstation.wait_whole()
    assert workstation.json("activate", workstation.domain("passive"))["role"] == "active"
    changes = workstation.json("history", "-n", 1000)["changes"]
    assert [one["servers"] for one in changes if (one["subject"], one["what"]) == (retired, "retired")] == [[0, 1]]
    verified = workstation.json("history", "--verify")
    assert [(log["server"], log["records"] > 0) for log in verified["logs"]] == [(0, True), (1, True)]

    log = CellPaths.of(workstation.cell.host(S1)).audit_log(1)
    intact = log.read_bytes()
    with log.open("r+b", buffering=0) as file:
        file.write(b"1" if intact.startswith(b"0") else b"0")
        broken = workstation.json("history", "--verify", code=1)
        file.seek(0)
        file.write(intact[:1])
    assert [bool(log["problems"]) for log in broken["logs"]] == [False, True]


@pytest.mark.long
@covers("image roll", "image history")
def test_an_image_rolls_out_once_the_servers_have_it(workstation: Workstation) -> None:
    image = workstation.add_image("second")
    assert "spare deploy" in workstation.refusal("image", "roll")
    workstation.add_image("second", S0, S1)
    with ThreadPoolExecutor(1) as pool:
        rolled = pool.submit(workstation.cell.spare, "image", "roll")
        wait_until(lambda: (workstation.write(2), rolled.done())[1], "the roll-out ends")
    assert rolled.result().returncode == 0, rolled.result().stderr
    assert workstation.json("image", "history")["roll_outs"][0]["images"] == {"0": image, "1": image}


@covers("server leave", "server join", "events")
def test_a_server_leaves_and_joins_while_its_events_are_followed(
    workstation: Workstation, monkeypatch: pytest.MonkeyPatch
) -> None:
    cell, lost = workstation.cell, list[MemberId]()
    starts = EventQuery(10, ["intake_open"])
    with contextlib.closing(follow_events(cell.config, [1], starts, (), lambda one, _: lost.append(one))) as followed:
        first = next(followed)
        workstation.json("server", "leave", 1, "--yes")
        assert cell.processes.pop(S1).wait(120) == 0
        wait_until(lambda: look(cell.config).state == "degraded", "server 0 serves alone")
        assert [one["state"] for one in workstation.json("status", code=3)["servers"]] == ["degraded", "not live"]
        assert workstation.json("disks", "list")["unknown"] == [1]
        assert workstation.json("history", "--verify", code=3)["ok"]
        monkeypatch.setattr(deployment, "start_member", lambda _config, _options, member, _report: cell.start(member))
        workstation.json("server", "join", 1)
        second = next(followed)
    assert (second["id"] > first["id"], lost) == (True, [S1])
    events = workstation.json("events", "--all", "-k", "intake_open", "-k", "witness_started")["events"]
    assert sorted(event["member"] for event in events) == ["s0", "s1", "s1", "w0"]


@pytest.mark.slow
def test_members_that_do_not_respond_are_unknown(workstation: Workstation) -> None:
    """This test stops the cell, so it comes last."""
    cell = workstation.cell
    for process in cell.processes.values():
        process.send_signal(signal.SIGSTOP)
    try:
        view = look(cell.config, timeout_s=0.2)
    finally:
        for process in cell.processes.values():
            process.send_signal(signal.SIGCONT)
    assert [view.state, view.state_of(0), view.state_of(1), view.witnesses[0]] == ["unknown"] * 4

    cell.stop(W0)
    wait_until(lambda: look(cell.config).witnesses[0] == "not live", "the servers report the witness")
    cell.stop(S0, S1)
    assert workstation.json("status", code=5)["state"] == "unknown"
    for command in ("events", "history", "checkpoint", "recover", "disks list", "image history", "explain 1"):
        result = workstation.run(*command.split())
        assert (command, result.exit_code, "cannot be reached" in result.stderr) == (command, 5, True)


def leaves(command: click.Command, words: tuple[str, ...]) -> Iterator[str]:
    if not isinstance(command, click.Group):
        yield " ".join(words)
        return
    context = click.Context(command)
    for name in command.list_commands(context) if words else COMMANDS:
        child = command.get_command(context, name)
        assert child is not None
        yield from leaves(child, (*words, name))


def test_every_command_is_classified() -> None:
    """A new command must work from a workstation and be tested above, or be listed with the reason why not."""
    redirected = {" ".join(command.split()[:2]) for command in ALTERNATIVES}
    classes = (COVERED, redirected, NEED_NO_RUNNING_CELL, ARE_PROCESSES_OF_THE_CELL, HAVE_THEIR_OWN_TESTS)
    assert set(leaves(spare, ())) == set().union(*classes)
