"""The commands that export a state, show a state file, and import one into a new cell."""

import json
from collections.abc import Iterator
from pathlib import Path

import pytest
from click.testing import CliRunner

from images.catalog import Catalog
from replica_manager.cli import root
from replica_manager.config.loader import load
from replica_manager.config.paths import mark_served
from replica_manager.deploy.import_state import ImportFailed, confirm_import, import_words, read_import
from replica_manager.deploy.machine.network.cell_network import LoopbackNetwork
from replica_manager.deploy.machine.readiness import progress_of
from replica_manager.deploy.machine.up import bring_up
from replica_manager.protocol.control_errors import ProcessError, RequestRefused
from replica_manager.protocol.status import Status
from replica_manager.records.state_files.errors import StateUnfit
from replica_manager.records.state_files.fitting import ImportedState
from replica_manager.records.state_files.state_file import StateHead
from tests.images.image_directories import put_image
from tests.replica_manager.conftest import LoopThread
from tests.replica_manager.fake_cell import DIGEST, FakeCell
from tests.replica_manager.records.state_files.memory_file import HEAD, content_digest, file_of

PARTS = [b"one", b"two", b"three"]
FITS = StateHead("shop", "key-value", 1, 256 * 1024, 777, 1_700_000_000_000_000, 1_600_000_000_000_000)
DONE = {"file": "/x/f", "point": 777, "parts": 3, "bytes": 2048, "digest": DIGEST}


@pytest.fixture
def cell(tmp_path: Path, loop_thread: LoopThread) -> Iterator[FakeCell]:
    """A cell of two fake servers that serve."""
    it = FakeCell(tmp_path, loop_thread)
    for server in it.servers:
        server.export_items = [{"parts": 1, "parts_agreed": 2, "bytes": 700}, {"done": DONE}]
    yield it
    it.close()


@pytest.fixture
def file(tmp_path: Path) -> Path:
    path = tmp_path / "f.state"
    path.write_bytes(file_of(PARTS, FITS))
    return path


# -- out ---------------------------------------------------------------------------------------------------------


def test_an_export_sends_an_absolute_path_and_reports_progress(cell: FakeCell) -> None:
    """The server has another working directory."""
    result = cell.run("state", "export", "f")
    assert result.exit_code == 0, result.output
    assert cell.servers[0].orders == [("export", {"path": str(Path.cwd() / "f"), "overwrite": False})]
    assert "server 0 is writing" in result.stderr
    assert "1 of 2 agreed parts written, 700 bytes" in result.stderr
    assert result.stdout == f"/x/f: 3 parts, 2.0 KiB, at sequence 777\ndigest {DIGEST}\n"
    assert json.loads(cell.run("state", "export", "f", "-o", "json").stdout) == {"schema": 1, **DONE}


def test_the_first_server_that_serves_writes_or_the_one_that_is_named(cell: FakeCell) -> None:
    cell.servers[0].state = "learning"
    assert cell.run("state", "export", "f", "--overwrite").exit_code == 0
    assert cell.servers[1].orders[0][1]["overwrite"] is True
    assert cell.run("state", "export", "f", "--server", "0").exit_code == 0
    assert cell.servers[0].orders
    assert "it has 0, 1" in cell.run("state", "export", "f", "--server", "7").stderr
    cell.servers[1].state = "restarting"
    result = cell.run("state", "export", "f")
    assert result.exit_code == 4
    assert "no server of cell shop is serving" in result.stderr


def test_an_export_that_fails_says_why(cell: FakeCell) -> None:
    cell.servers[0].refusal = RequestRefused("export_failed", "no state was exported: f exists", "pass --overwrite")
    result = cell.run("state", "export", "f")
    assert result.exit_code == 1
    assert result.stderr.endswith("error: no state was exported: f exists\nhint: pass --overwrite\n")
    cell.servers[1].export_items = []
    result = cell.run("state", "export", "f", "--server", "1")
    assert result.exit_code == 1
    assert "without reporting a result" in result.stderr


def test_the_status_tells_of_an_export(cell: FakeCell) -> None:
    report = {"file": "/x/f", "point": 777, "parts": 17, "parts_agreed": 40, "bytes": 4096}
    cell.servers[1].more_status = {"export": report}
    assert "server 1 exports: 17 of 40 agreed parts written, 4.0 KiB" in cell.run("status").stdout
    cell.servers[1].more_status = {"export": {**report, "parts": 0, "parts_agreed": 0}}
    assert "server 1 exports: waiting for the vote on a snapshot" in cell.run("status").stdout


# -- the file ----------------------------------------------------------------------------------------------------


def test_state_show_prints_the_header_and_needs_no_cell(cell: FakeCell, file: Path) -> None:
    digest = content_digest(PARTS).hex()
    result = cell.run("state", "show", str(file), config=False)
    assert result.exit_code == 0, result.output
    first, service, clock, *rest = result.stdout.splitlines()
    assert first.startswith("state of cell shop, before sequence 777, exported 2023-11-1")
    assert service == "service key-value, state format 1, parts of at most 262144 bytes"
    assert clock.startswith("service clock 2020-09-1")
    assert rest == [
        "3 parts, 11 B: intact",
        f"digest {digest}",
    ]
    document = json.loads(cell.run("state", "show", str(file), "-o", "json").stdout)
    assert document["file"] == str(file)
    assert {key: document[key] for key in ("parts", "bytes", "digest")} == {"parts": 3, "bytes": 11, "digest": digest}
    assert {key: document[key] for key in FITS.__struct_fields__} == {
        key: getattr(FITS, key) for key in FITS.__struct_fields__
    }


def test_a_damaged_file_is_refused_with_the_part(cell: FakeCell, file: Path) -> None:
    file.write_bytes(file.read_bytes().replace(b"two", b"TWO"))
    result = cell.run("state", "show", str(file))
    assert result.exit_code == 1
    assert result.stderr.startswith(f"error: {file}: part 2 of 3 does not match its digest\nhint: copy the file again")
    result = cell.run("state", "show", str(file) + "x")
    assert result.exit_code == 1
    assert "No such file" in result.stderr


# -- in ----------------------------------------------------------------------------------------------------------


def test_an_import_is_verified_before_the_start_and_pinned_by_its_digest(cell: FakeCell, file: Path) -> None:
    """Every server compares the file with this digest."""
    lines: list[str] = []
    imported = read_import(load(cell.file), file, "", lines.append)
    digest = content_digest(PARTS).hex()
    assert imported == ImportedState(file, digest)
    assert lines == [f"{file}: 3 parts, 11 bytes, of cell shop before sequence 777"]
    assert import_words("server", imported) == ("--import", str(file), "--digest", digest)
    assert import_words("witness", imported) == ()
    assert read_import(load(cell.file), file, digest.upper(), lines.append) == imported


@pytest.mark.parametrize(
    ("head", "digest", "words"),
    [
        (FITS, "ab" * 32, f"but {'ab' * 32} is required"),
        (HEAD, "", "has parts of at most 4096 bytes, but this cell uses parts of at most 262144 bytes"),
    ],
)
def test_what_does_not_fit_the_cell_is_refused(
    cell: FakeCell, file: Path, head: StateHead, digest: str, words: str
) -> None:
    file.write_bytes(file_of(PARTS, head))
    with pytest.raises(StateUnfit, match=words):
        read_import(load(cell.file), file, digest, print)


@pytest.mark.parametrize(
    ("start", "is_refused"), [("", False), ("[service]\nclock_start_us = 5", True), ("later", False)]
)
def test_the_clock_of_a_service_never_goes_back_silently(
    cell: FakeCell, file: Path, start: str, is_refused: bool
) -> None:
    """The former cell may have had another start time, or a clock that was ahead."""
    stands_at = 4_000_000_000_000_000
    file.write_bytes(file_of(PARTS, StateHead("shop", "", 1, 256 * 1024, 777, 0, stands_at)))
    begin = f"[service]\nclock_start_us = {stands_at + 1}" if start == "later" else start
    cell.file.write_text(cell.file.read_text().replace("[service]", begin or "[service]"))
    config = load(cell.file)
    if not is_refused:
        told: list[str] = []
        assert read_import(config, file, "", told.append).path == file
        assert (f"set clock_start_us = {stands_at + 1} in" in told[-1]) == (start == "")
        return
    with pytest.raises(StateUnfit, match=f"is at {stands_at}, but this cell's clock would start") as raised:
        read_import(config, file, "", print)
    assert raised.value.hint == f"set clock_start_us = {stands_at + 1} or later in [service]"


def test_only_a_new_cell_imports_a_state(cell: FakeCell, file: Path) -> None:
    """The refusal neither starts nor stops anything."""
    cell.paths.state_dir.mkdir()
    mark_served(cell.paths.state_dir)
    result = cell.run("cell", "up", "--import", str(file))
    assert result.exit_code == 2
    assert "already has a state; to replace it, run `spare deploy --stop` and add --fresh" in result.stderr
    with pytest.raises(ProcessError, match="already has a state"):
        bring_up(load(cell.file), LoopbackNetwork(), print, imported=ImportedState(file))


@pytest.mark.parametrize("command", [("state", "import"), ("cell", "up", "--import")])
def test_a_dry_run_reads_the_file_and_shows_what_would_be(cell: FakeCell, file: Path, command: tuple[str, ...]) -> None:
    result = cell.run(*command, str(file), "--dry-run")
    assert result.exit_code == 0, result.output
    assert result.stdout.endswith(f"would load the state in {file} into every domain\n")
    file.write_bytes(file.read_bytes()[:-1])
    result = cell.run(*command, str(file), "--dry-run")
    assert result.exit_code == 1
    assert "the end record is truncated" in result.stderr


@pytest.mark.parametrize(
    ("words", "said"),
    [
        (("cell", "up", "--digest", "ab"), "--digest needs --import"),
        (("server", "run", "--id", "0", "--bootstrap", "--import", "f"), "--import and --digest must be used together"),
        (
            ("server", "run", "--id", "0", "--bootstrap", "--digest", "ab"),
            "--import and --digest must be used together",
        ),
        (("server", "run", "--id", "0", "--import", "f", "--digest", "ab"), "--import requires --bootstrap"),
    ],
)
def test_import_options_are_refused_without_each_other(cell: FakeCell, words: tuple[str, ...], said: str) -> None:
    """Servers that imported different files would never agree."""
    result = cell.run(*words)
    assert result.exit_code == 2
    assert said in result.stderr


def confirm(cell: FakeCell, digest: str) -> str:
    lines: list[str] = []
    confirm_import(load(cell.file), ImportedState(Path("/x/f"), digest), lines.append)
    return lines[0]


def test_a_cell_that_holds_the_state_is_confirmed(cell: FakeCell) -> None:
    for server in cell.servers:
        server.more_status = {"clients": 0}
    assert confirm(cell, DIGEST) == f"2 domains hold the imported state: equal to /x/f, digest {DIGEST}"


def test_a_failed_import_names_every_domain_with_another_digest(cell: FakeCell) -> None:
    for server in cell.servers:
        server.more_status = {"clients": 0}
    with pytest.raises(ImportFailed, match=f"digest {'cd' * 32}: s0.g1 {DIGEST}, s1.g1 {DIGEST}"):
        confirm(cell, "cd" * 32)
    cell.servers[0].digests = {"s0.g1": DIGEST, "s1.g1": "cd" * 32}
    with pytest.raises(ImportFailed, match=f"digest {DIGEST}: s1.g1 {'cd' * 32}$"):
        confirm(cell, DIGEST)


def test_early_clients_do_not_fail_an_import(cell: FakeCell) -> None:
    """They may have written, so the domains are compared only with each other."""
    assert "equal to each other (clients have already connected)" in confirm(cell, "cd" * 32)
    cell.servers[0].digests = {"s0.g1": DIGEST, "s1.g1": "cd" * 32}
    with pytest.raises(ImportFailed) as raised:
        confirm(cell, DIGEST)
    assert "--fresh" in raised.value.hint


def test_the_progress_of_an_import_is_reported_in_percent() -> None:
    """A large state has hundreds of thousands of parts."""
    answer = {"state": "starting", "import": {"domain": "s0.g1", "parts": 170, "parts_total": 400}}
    assert progress_of(0, Status.parse(answer)) == "starting; s0.g1 is loading the imported state, 42 %"


@pytest.mark.parametrize(("name", "is_refused"), [("dokuwiki", False), ("shop", True)])
def test_a_restore_compares_the_name_of_a_wrapped_service_first(tmp_path: Path, name: str, is_refused: bool) -> None:
    def spare(*words: object) -> str:
        return CliRunner().invoke(root.spare, list(map(str, words))).output

    spare("service", "new", tmp_path, "--from", "dokuwiki")
    config = load(tmp_path / "spare.toml")
    put_image(Catalog(Path(config.hypervisor.image_dir)), "dokuwiki", adapter="generic")
    head = StateHead("old", name, 1, config.limits.state_part_bytes_max, 777, 0, 0)
    (tmp_path / "f.state").write_bytes(file_of(PARTS, head))
    said = spare("restore", tmp_path / "f.state", "-c", config.path, "--dry-run")
    assert ('set name = "shop"' in said, "is intact" in said) == (is_refused, not is_refused), said
