"""`spare outbox` over the adapter's own outbox, with subjects, addresses and errors from hostile authors."""

import json
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner, Result
from rich.cells import cell_len

from exec_wrapper.adapters.outside.outbox import Outbox
from exec_wrapper.adapters.outside.records import Records
from exec_wrapper.protocol import http_messages as http
from exec_wrapper.protocol import outside_messages as m
from replica_manager.admin import trusted
from replica_manager.admin.byzantine.verdict import Verdict
from replica_manager.admin.cell_view import ConfirmedView
from replica_manager.cli import outbox as commands
from replica_manager.cli import output
from replica_manager.cli.root import spare
from replica_manager.config.loader import load
from replica_manager.protocol.control_errors import RequestRefused
from replica_manager.protocol.control_methods import is_allowed
from replica_manager.protocol.control_roles import ADMIN, VIEWER
from replica_manager.protocol.outbox_replies import outbox_result
from replica_manager.protocol.requests import Outcome
from tests.replica_manager.api.live_dashboard import STOPPED_CELL
from tests.replica_manager.statuses import status, statuses

HOSTILE = "\x1b[2J\u202e[bold]" + "日本語" * 80
FAILED, WAITING, HOOK = "f" * 20, "a" * 20, "c" * 20


class Site:
    """A cell file, and an outbox with one failed mail, one waiting mail and one webhook."""

    def __init__(self, file: Path) -> None:
        self.file, self.outbox = file, Outbox(Records({}), 10**15)
        file.write_text(STOPPED_CELL)
        self.queue(FAILED, HOSTILE)
        self.outbox.claim(m.Message(m.CLAIM, FAILED, nonce="n"))
        self.outbox.failed(m.Message(m.FAILED, FAILED, nonce="n", failure=f"550\r\n{HOSTILE}", is_permanent=True))
        self.queue(WAITING, "Welcome")
        self.outbox.add(HOOK, m.DEFERRED, m.pack(m.Call("POST", "https://chat.test/hook?token=secret")))

    def queue(self, name: str, text: str) -> None:
        mail = m.Mail(f"{text}@shop.test", [f"{text}@user.test"] * 5, f"Subject: {text}\r\n\r\nbody".encode())
        self.outbox.add(name, m.MAIL, m.pack(mail))

    def answer(self, _config: object, action: str, ids: Sequence[str]) -> Mapping[str, Any]:
        reply = http.canonical_reply(self.outbox.operate(action, ids), b"POST", 0, 1 << 24)
        return outbox_result(Outcome.ANSWERED, reply)

    def run(self, *words: str) -> Result:
        return CliRunner().invoke(spare, ["-c", str(self.file), "outbox", *words])

    def states(self) -> dict[str, str]:
        return {item["id"]: item["state"] for item in json.loads(self.run("-o", "json").stdout)["items"]}


@pytest.fixture
def site(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Site:
    made = Site(tmp_path / "spare.toml")
    monkeypatch.setattr(trusted, "outbox", made.answer)
    monkeypatch.setattr(output, "PLAIN_WIDTH", 80)
    return made


@pytest.mark.parametrize("words", [(), ("list",), ("delete", "--all", "--dry-run")])
def test_hostile_text_is_escaped_and_fits_80_columns(site: Site, words: tuple[str, ...]) -> None:
    result = site.run(*words)
    lines = result.stdout.splitlines()
    assert (result.exit_code, [line for line in lines if not line.isprintable() or cell_len(line) > 80]) == (0, [])
    assert all(text in result.stdout for text in (FAILED, WAITING, r"\x1b[2J\u202e[bold]", "POST https://chat.test"))
    assert "secret" not in result.stdout
    assert len(site.states()) == 3


def test_json_has_the_totals_and_the_text_as_it_is(site: Site) -> None:
    document = json.loads(site.run("list", "-o", "json").stdout)
    assert (document["waiting"], document["failed"]) == (2, 1)
    assert document["items"][0]["sender"].startswith(HOSTILE[:50])


def test_failed_items_are_retried(site: Site) -> None:
    assert site.run("retry", "--failed").stdout == "1 item was queued again\n"
    assert set(site.states().values()) == {"waiting"}


@pytest.mark.parametrize(
    ("words", "code", "message"),
    [
        (("delete", FAILED), 2, "pass --yes"),
        (("delete", FAILED, "0123", "--yes"), 1, "has no item 0123; nothing was changed"),
        (("retry", FAILED, "0123"), 1, "has no item 0123; nothing was changed"),
        (("delete", "--yes"), 2, "either the ids"),
        (("delete", FAILED, "--all", "--yes"), 2, "either the ids"),
        (("delete", "all", "--yes"), 2, "write --all"),
        (("retry", "\udcff\x1b"), 2, "is not an id"),
    ],
)
def test_a_refused_command_changes_nothing(site: Site, words: tuple[str, ...], code: int, message: str) -> None:
    before, result = site.states(), site.run(*words)
    assert (result.exit_code, message in result.stderr, site.states()) == (code, True, before), result.output


def test_mail_that_is_queued_during_the_question_is_kept(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(commands, "confirm_plan", lambda *_, **__: site.queue("late", "Receipt") or True)
    assert site.run("delete", "--all").stdout == "3 items were deleted\n"
    assert list(site.states()) == ["late"]


def test_an_image_without_an_outbox_and_a_lost_reply_are_explained() -> None:
    with pytest.raises(RequestRefused, match="has no outbox"):
        outbox_result(Outcome.ANSWERED, http.canonical_reply(http.MALFORMED, b"POST", 0, 1 << 20))
    with pytest.raises(RequestRefused, match="outcome is void"):
        outbox_result(Outcome.VOID, b"")


def test_a_viewer_cannot_read_or_change_the_outbox() -> None:
    for method in ("outbox", "submit", "result"):
        assert (is_allowed(VIEWER, method), is_allowed(ADMIN, method)) == (False, True)


@pytest.mark.parametrize("lie", [0, 10**9])
def test_a_server_that_may_lie_cannot_change_the_size_in_the_status(site: Site, lie: int) -> None:
    def answer(count: int) -> dict[str, Any]:
        return {"outbox": dict.fromkeys(("waiting", "failed", "used_bytes", "bytes_max", "oldest_us"), count)}

    def shown(*answers: dict[str, Any]) -> Any:
        verdict = Verdict("serving", {}, needed=2)
        return ConfirmedView(load(site.file), statuses(answers), {}, verdict=verdict).outbox

    assert shown(answer(lie), answer(3), answer(3), {"outbox": None}) == status(**answer(3)).outbox
    assert shown(answer(lie)) is None


def test_a_retry_that_would_do_nothing_fails(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(commands, "_ask", lambda *_: {"changed": [FAILED], "given_up": ["job-1"]})
    result = site.run("retry", "--failed")
    assert (result.exit_code, result.stdout) == (1, "1 item was queued again\n")
    assert "cannot retry job-1: expired" in result.stderr
