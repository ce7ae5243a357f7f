"""At 80 columns, no table cuts a name or a state, and no value can control the terminal."""

import dataclasses
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import msgspec
import pytest
from click.testing import CliRunner
from hypothesis import given, settings
from hypothesis import strategies as st
from rich.text import Text

from replica_manager.admin.cell_view import CellView
from replica_manager.admin.checks import machine
from replica_manager.cli import image, image_approval, output
from replica_manager.cli.image_roll import show_roll_outs
from replica_manager.cli.output import console, table
from replica_manager.cli.root import spare
from replica_manager.cli.views import status_document, status_tables, topology_tree
from replica_manager.deploy.machine.cell import write_config
from replica_manager.protocol.control_errors import RequestRefused, Unreachable
from replica_manager.protocol.status import RollOut, Status
from tests.replica_manager.conftest import LoopThread
from tests.replica_manager.fake_cell import FakeCell, FakeServer
from tests.replica_manager.records.audit.logs import FILLED, RETIRED, STARTING, ServerLog

WIDTH = 80
NAME = "shop-production-eu-west1"
IMAGE = "a-service-with-a-long-name@0123456789abcdef"
HOSTILE = "\x1b[2J[red]x[/red] :smile: \u202e"


def _host(member: str) -> str:
    return f"spare-{member}.rack-17.datacenter-frankfurt.internal.example.org"


def _shown(renderable: Any) -> str:
    out = console()
    out.width = WIDTH
    with out.capture() as capture:
        out.print(renderable)
    return str(capture.get())


def _words(text: str) -> set[str]:
    return set(re.split(r"[\s,]+", text))


@pytest.fixture
def cell(tmp_path: Path, loop_thread: LoopThread, monkeypatch: pytest.MonkeyPatch) -> Iterator[FakeCell]:
    monkeypatch.setattr(output, "PLAIN_WIDTH", WIDTH)
    it = FakeCell(tmp_path, loop_thread)
    yield it
    it.close()


@pytest.fixture
def large_view(tmp_path: Path) -> CellView:
    """A cell of hosts with f = 3 and long names, in which one server and one witness cannot be reached."""
    text = f'[cell]\nname = "{NAME}"\nf = 3\nkind = "hosts"\nstate_dir = "/var/lib/spare"\n'
    text += f'[service]\nimage = "{IMAGE}"\n'
    for number in range(4):
        text += f'[[server]]\nid = {number}\nhost = "{_host(f"s{number}")}"\n'
        text += f'public_address = "10.0.0.{number + 1}:80"\nprivate_address = "10.0.1.{number + 1}:7000"\n'
    for number in range(3):
        text += f'[[witness]]\nid = {number}\nhost = "{_host(f"w{number}")}"\n'
        text += f'private_address = "10.0.2.{number + 1}:7000"\nadmin_address = "0.0.0.0:7350"\n'
    domains = [
        {"domain": f"s{server}.g{generation}", "server": server, "role": role, "power": "suspended", "cursor": 10**12}
        for server in range(4)
        for generation, role in ((999, "retired"), (1000, "active"), (1001, "passive"))
    ]
    more = {"state": "not_serving", "delivered": 10**12, "domains": domains}
    more["suspected"] = [{"domain": "s1.g1000", "reason": HOSTILE}]
    answers = {number: Status.parse(FakeServer(number).handlers()["status"]({}) | more) for number in range(3)}
    witnesses = {0: "running", 1: "not live", 2: "unknown"}
    return CellView(write_config(tmp_path / "cell.toml", text), answers, {3: Unreachable("no route")}, witnesses, [3])


@pytest.mark.parametrize("render", [status_tables, topology_tree])
def test_a_large_cell_with_long_names_fits(large_view: CellView, render: Any) -> None:
    text = _shown(render(large_view))
    hosts = {_host(member) for member in ("s0", "s1", "s2", "s3", "w0", "w1", "w2")}
    assert {NAME, *hosts, "not_serving", "unknown", "s3.g1001", "passive"} <= _words(text)
    assert "not live" in text
    assert max(map(len, text.splitlines())) <= WIDTH
    assert "s0.g999" not in text
    assert "s0.g999" in _shown(render(large_view, is_all=True))


def test_topology_shows_where_witnesses_serve_metrics(large_view: CellView) -> None:
    assert _shown(topology_tree(large_view)).count("admin address: 0.0.0.0:7350") == 3


def test_status_says_where_to_look_while_a_server_restarts(large_view: CellView) -> None:
    large_view.answers[1] |= Status.of(state="restarting")
    assert "server 1 is booting its domains; if that lasts, see `spare events`" in _shown(status_tables(large_view))


@pytest.mark.parametrize(("is_kept", "kind", "count"), [(True, "kept", 8), (False, "replaceable", 4)])
def test_status_names_the_kind_of_server_and_its_cost(
    large_view: CellView, is_kept: bool, kind: str, count: int
) -> None:
    assert status_document(large_view)["service_server"] is None
    service = msgspec.structs.replace(large_view.config.service, listen="http", determinism="best-effort")
    view = dataclasses.replace(large_view, config=msgspec.structs.replace(large_view.config, service=service))
    assert status_document(view)["service_server"] is None  # No member serves yet.
    view.answers[1] |= Status.of(state="serving", keeps_server=is_kept)
    assert status_document(view)["service_server"] == {"kind": kind, "executions": count}
    assert f"service: {kind} server, {count} executions of each request" in _shown(status_tables(view))


def test_status_keeps_one_line_per_member_and_escapes_reasons(large_view: CellView) -> None:
    text = _shown(status_tables(large_view))
    assert ["s3", _host("s3"), "unknown"] in [line.split() for line in text.splitlines()]
    assert r"\x1b[2J[red]x[/red] :smile: \u202e" in text


@pytest.mark.parametrize("words", ["status", "replicas", "topology", "history", "explain 41", "checkpoint"])
def test_a_command_fits_and_shows_no_partial_word(cell: FakeCell, words: str) -> None:
    directory = cell.paths.audit_log(0).parent
    directory.mkdir(parents=True)
    ServerLog(directory, 0).run(RETIRED, STARTING, FILLED)
    narrow, wide = (cell.run(*words.split(), "-o", form).stdout for form in ("table", "wide"))
    assert "s0.g1" in narrow
    assert max(len(line) for line in narrow.splitlines() if "/" not in line) <= WIDTH
    names = {word for word in _words(narrow) if not re.fullmatch(r"[\da-f:.]+", word)}  # not times and digests
    assert names <= _words(wide)


def test_doctor_wraps_a_problem_but_not_the_command_that_fixes_it(monkeypatch: pytest.MonkeyPatch) -> None:
    check = machine.Check("containers", "not found: " + "program, " * 12, "apt-get install" + " package" * 12)
    monkeypatch.setattr(output, "PLAIN_WIDTH", WIDTH)
    monkeypatch.setattr("replica_manager.cli.about.check_machine", lambda: [check])
    *problem, fix = CliRunner().invoke(spare, ["doctor"]).stdout.splitlines()
    assert max(map(len, problem)) <= WIDTH
    assert "".join(problem).count("program,") == 12
    assert fix.endswith(check.remedy)


def test_the_image_list_keeps_its_rows(cell: FakeCell, monkeypatch: pytest.MonkeyPatch) -> None:
    row = {"image": IMAGE, "release": "bookworm", "memory_mib": 512, "bytes": 1 << 30, "note": "misbehaves on purpose"}
    monkeypatch.setattr("images.catalog.Catalog.list", lambda _: [row])
    monkeypatch.setattr(image, "_document", dict)
    lines = cell.run("image", "list").stdout.splitlines()
    assert [line.split()[0] for line in lines] == ["IMAGE", IMAGE]
    assert max(map(len, lines)) <= WIDTH


def test_the_approvals_keep_their_rows(monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> None:
    monkeypatch.setattr(output, "PLAIN_WIDTH", WIDTH)
    monkeypatch.setattr(image_approval, "_shown", lambda _: "approved")
    row = {"serial": 1, "at_us": 1, "action": "approve", "image": "rubis-mariadb-cc6cf67f5bf4", "servers": None}
    image_approval._show_history("table", {"approvals": [row], "problems": []}, None)
    lines = capsys.readouterr().out.splitlines()
    assert [line.split()[0] for line in lines] == ["SERIAL", "1"]
    assert max(map(len, lines)) <= WIDTH


def test_roll_outs_fit(monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> None:
    monkeypatch.setattr(output, "PLAIN_WIDTH", WIDTH)
    images = {"0": IMAGE, "1": IMAGE}
    row = {"number": 1, "began_at": 123456, "outcome": "halted", "images": images, "former": images, "left_out": {}}
    show_roll_outs([RollOut.parse({**row, "halted": "the new image did not boot in time"})])
    text = capsys.readouterr().out
    assert max(map(len, text.splitlines())) <= WIDTH
    assert {IMAGE, "halted"} <= _words(text)


_SENTENCES = st.lists(st.text("ab世.", min_size=1, max_size=30), min_size=1, max_size=6).map(" ".join)


@settings(max_examples=25)
@given(st.lists(st.lists(_SENTENCES, min_size=4, max_size=4), min_size=1, max_size=3))
def test_any_table_fits_with_all_its_words(rows: list[list[str]]) -> None:
    text = _shown(table(("A", "B", "LONG HEADING", "D"), rows, right=("B",)))
    assert {word for row in rows for value in row for word in value.split()} <= _words(text)
    assert max(Text(line).cell_len for line in text.splitlines()) <= WIDTH


def test_a_word_wider_than_the_terminal_stays_whole() -> None:
    assert "x" * 200 in _shown(table(("PATH", "SIZE"), [("x" * 200, 1)]))


def test_values_are_inert_even_if_they_are_styled() -> None:
    text = _shown(table(("A", "B"), [(HOSTILE, Text(HOSTILE, "red"))]))
    assert text.count(r"\x1b[2J[red]x[/red] :smile: \u202e") == 2


def test_an_error_that_quotes_a_domain_is_inert(cell: FakeCell) -> None:
    cell.servers[0].refusal = cell.servers[1].refusal = RequestRefused("failed", HOSTILE, HOSTILE)
    assert cell.run("resolve", "41", "--skip", "--yes").stderr.count(r"\x1b[2J") == 2
