"""What an operator reads in `events` and `explain` after a replica has lied, in a cell of processes."""

import http.client
import json
import os
import subprocess
from collections.abc import Iterator
from typing import NamedTuple

import pytest
from click.testing import CliRunner

from replica_manager.admin.cell_view import look
from replica_manager.admin.disputes.collection import list_disputes, read_dispute
from replica_manager.cli.root import spare
from replica_manager.config.paths import CellPaths
from replica_manager.deploy.machine.cell import spare_command
from replica_manager.system.processes import wait_for
from tests.operations.disputing_service import LARGE_BYTES
from tests.replica_manager.proxy.web_cell import ROOT, TIMEOUT_S, WebCell, web_cell

pytestmark = pytest.mark.slow
SERVICE = "tests.operations.disputing_service {channel}"
CALM = "[timeouts]\ncrash_ms = 30_000\n"
SECRETS = ("query-secret", "cookie-secret", "reply-secret")
INCIDENT = ("is disputed", "was activated", "s0.g1 was proven faulty", "is booting", "redundancy is restored")


class Lie(NamedTuple):
    cell: WebCell
    followed: list[str]
    """The lines that `spare events -f` printed from the dispute on."""


def _get(cell: WebCell, path: str) -> int:
    connection = http.client.HTTPConnection(*cell.http_address(1), timeout=TIMEOUT_S)
    try:
        connection.request("GET", f"{path}?token={SECRETS[0]}", headers={"Cookie": f"id={SECRETS[1]}"})
        return connection.getresponse().status
    finally:
        connection.close()


def _spare(cell: WebCell, *words: str) -> str:
    result = CliRunner().invoke(spare, [*words, "-c", str(cell.file)])
    assert result.exit_code == 0, result.output
    return result.stdout


def _incident(lines: list[str]) -> list[str]:
    """Return the lines from the dispute on, without the warnings of a busy test machine."""
    first = next(index for index, line in enumerate(lines) if INCIDENT[0] in line)
    return [line for line in lines[first:] if "host " not in line and "supervisor" not in line]


@pytest.fixture(scope="module")
def lie() -> Iterator[Lie]:
    """A cell in which s0.g1 has lied once, deep inside a compressed page, and was replaced."""
    with web_cell(service=SERVICE, rest=CALM) as cell:
        assert wait_for(lambda: sum(one["data"]["is_first"] for one in cell.events("state_changed")) == 2, TIMEOUT_S)
        assert "full redundancy" in _spare(cell, "events")
        nothing = CliRunner().invoke(spare, ["explain", "-c", str(cell.file)])
        assert (nothing.exit_code, "no vote was disputed" in nothing.stderr) == (1, True)
        words = spare_command("events", "-f", "-c", str(cell.file))
        environment = {**os.environ, "PYTHONPATH": str(ROOT)}
        with subprocess.Popen(words, stdout=subprocess.PIPE, text=True, env=environment) as follower:
            assert follower.stdout is not None
            try:
                lines = [follower.stdout.readline()]
                assert _get(cell, "/large/s0.g1") == 200
                assert wait_for(lambda: INCIDENT[-1] in _spare(cell, "events"), TIMEOUT_S)
                while lines[-1] and INCIDENT[-1] not in lines[-1]:
                    lines.append(follower.stdout.readline())
            finally:
                follower.terminate()
        assert wait_for(lambda: look(cell.config).is_redundancy_whole, TIMEOUT_S)
        yield Lie(cell, _incident(lines))


def test_a_lie_reads_as_a_few_lines_also_when_followed(lie: Lie) -> None:
    """Both servers may boot a replacement: one for the liar, and one for its activated passive replica."""
    for lines in (_incident(_spare(lie.cell, "events").splitlines()), lie.followed):
        assert 5 <= len(lines) <= 6, lines
        assert list(dict.fromkeys(next(one for one in INCIDENT if one in line) for line in lines)) == list(INCIDENT)
    assert len(_spare(lie.cell, "events", "--all", "-n", "1000").splitlines()) > 50


def test_events_are_filtered_by_severity_and_json_has_every_report(lie: Lie) -> None:
    (line,) = _spare(lie.cell, "events", "--severity", "error", "--since", "1h").splitlines()
    assert "proven faulty" in line
    events = json.loads(_spare(lie.cell, "events", "--severity", "error", "-o", "json"))["events"]
    assert sorted((one["server"], one["severity"]) for one in events) == [(0, "error"), (1, "error")]


def test_explain_shows_the_latest_dispute_after_the_liar_is_gone(lie: Lie) -> None:
    shown = _spare(lie.cell, "explain")
    assert "GET /large/s0.g1?token=[masked] (" in shown
    assert f"The reply body first differs at byte {LARGE_BYTES + len('price: ')}:" in shown
    assert "price: 12 euros" in shown
    assert "s0.g1 (outvoted)" in shown
    assert "Content-Length" not in shown
    assert all(line.split()[2] != "-" for line in shown.splitlines() if line.startswith("s0.g1"))
    assert r"price: \x1b[2J[bold]<script>99 euros" in shown


def test_no_credential_leaves_a_server_and_no_evidence_is_logged(lie: Lie) -> None:
    (summary,) = list_disputes(lie.cell.config)
    wide = _spare(lie.cell, "explain", "-o", "wide")
    assert "Cookie: [masked " in wide
    sent = repr(read_dispute(lie.cell.config, summary.sequence)) + wide + _spare(lie.cell, "explain", "-o", "json")
    assert [secret for secret in SECRETS if secret in sent] == []
    logs = b"".join(file.read_bytes() for file in CellPaths.of(lie.cell.config).event_file(0).parent.iterdir())
    assert b"vote_contradicts" in logs
    assert [text for text in (*SECRETS, "euros") if text.encode() in logs] == []


@pytest.mark.long
def test_best_effort_determinism_keeps_evidence_of_an_update() -> None:
    with web_cell(service=SERVICE, rest=f'determinism = "best-effort"\n{CALM}') as cell:
        assert _get(cell, "/update/s1.g1") == 200
        assert wait_for(lambda: any(one.outvoted for one in list_disputes(cell.config)), TIMEOUT_S)
        shown = _spare(cell, "explain")
    for text in ("GET /update/s1.g1", "The replies are equal.", "The update first differs", "s1.g1 (outvoted)"):
        assert text in shown
