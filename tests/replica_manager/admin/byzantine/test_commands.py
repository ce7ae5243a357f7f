"""Every command in a cell with `rebft`, and the commands that read from servers while one of them lies."""

import contextlib
import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import click
import msgspec
import pytest

from agreement.pbft.messages import AgreementState, Certificate, Handover
from replica_manager.admin.byzantine import operations
from replica_manager.admin.byzantine.orders import current_membership
from replica_manager.admin.byzantine.reconfiguration import _erase_retired
from replica_manager.admin.fault_model import INSTEAD
from replica_manager.admin.pki.signing_keys import create_key
from replica_manager.cli.root import COMMANDS, spare
from replica_manager.config.signing_files import read_secrets
from replica_manager.protocol.control_errors import ControlError, RequestRefused
from replica_manager.records.audit.chain import GENESIS, AuditRecord, encode
from replica_manager.records.state_files.state_disk import OpenStateFile
from tests.replica_manager.admin.byzantine.fake_servers import (
    PARTS,
    FakeByzantineCell,
    event_of,
    manifest_of,
    report_of,
)

WORKS = """
    certificate renew, certificate status,
    cell apply, server reload, witness reload,
    backup, cell check, cell down, cell reconfigure, cell supervise, cell up, checkpoint, clock accept,
    dashboard, deploy, disks list, disks prune, events, explain, history, image add, image approve, image history,
    image list, image prune, logs, outbox delete, outbox list, outbox retry,
    image revoke, image roll, image verify, keys init, keys issue, keys operator add, keys operator list,
    keys operator revoke, keys refresh, keys renew, keys show, proxy, recover, replicas, resolve, restore, retire,
    keys proxy add, keys proxy list, keys proxy revoke,
    server join, server replace, server run, service dump, service import, service quota, service upgrade,
    standby create, standby detach, standby follow, standby promote, state export, state import, status, topology,
    undeploy, service acknowledge, disks put-back, keys migrate
"""
USES_NO_CELL = """
    certificate keep, image outdated, image show, keys front finish, keys front rotate,
    completion, doctor, image build, image keygen, init, service check, service get, service migrate, service new,
    service rehearse, service shell, state show, version
"""
ARGUMENTS = {
    "activate": "s0.g1 --dry-run",
    "drill": "crash",
    "image reject": "shop",
    "server leave": "0",
    "witness run": "--id 0",
    "witness replace": "0 --host a",
    "resolve --through": "2 1 --retry",
    "service run": "migrate",
}


def document(cell: FakeByzantineCell, *words: str, code: int = 0) -> Any:
    result = cell.run(*words, "-o", "json")
    assert result.exit_code == code, result.output
    return json.loads(result.stdout)


def leaves(group: click.Group, names: list[str], *path: str) -> Iterator[str]:
    for name in names:
        command = group.get_command(click.Context(group), name)
        if isinstance(command, click.Group):
            yield from leaves(command, command.list_commands(click.Context(command)), *path, name)
        else:
            yield " ".join((*path, name))


@pytest.mark.slow
def test_every_command_is_known_to_work_or_says_what_to_use_instead(cell: FakeByzantineCell) -> None:
    """Before you list a new command in `WORKS`, make sure that it believes no single server."""
    known = [name.strip() for name in f"{WORKS},{USES_NO_CELL}".split(",")]
    assert sorted(leaves(spare, list(COMMANDS))) == sorted([*known, *(name for name in INSTEAD if "--" not in name)])
    for name, instead in INSTEAD.items():
        result = cell.run(*name.split(), *ARGUMENTS.get(name, "").split())
        assert (result.exit_code, instead in result.stderr) == (2, True), (name, result.output)


def test_status_shows_what_is_confirmed_and_marks_the_rest(cell: FakeByzantineCell) -> None:
    cell.servers[0].answers["status"] = report_of(0, delivered=10**6, view=6, leader="s0")
    result = cell.run("status")
    assert result.exit_code == 0
    for text in (
        "epoch 2  view 5  leader s1  active s0 s1 s2  passive s3",
        "delivered 70 ",
        "1000000?",
        "1 for safety",
    ):
        assert text in result.stdout
    assert max(map(len, result.stdout.splitlines())) <= 80
    cell.servers[0].answers["status"] = report_of(0, checkpoint=[30, "00"])
    result = cell.run("status")
    assert (result.exit_code, "server 0 disagrees: it reports another checkpoint" in result.stdout) == (3, True)
    cell.stop(1)
    cell.stop(2)
    assert document(cell, "status", code=4)["faults_tolerated_now"] == 0


@pytest.mark.slow
@pytest.mark.parametrize(
    "garbage", [[{"at_us": 10**30}, []], {"set_aside": [{}], "offset": "x"}, "x" * 2**20], ids=range(3)
)
def test_no_command_fails_because_one_server_answers_garbage(cell: FakeByzantineCell, garbage: Any) -> None:
    cell.servers[0].answers.update(dict.fromkeys((*cell.servers[0].answers, "offer"), garbage))
    for words, code in {
        "status": 3,
        "replicas": 3,
        "topology": 0,
        "events": 0,
        "explain 1": 0,
        "checkpoint": 3,
        "disks list": 0,
    }.items():
        result = cell.run(*words.split())
        assert (result.exit_code, len(result.output) < 5000) == (code, True), (words, result.output[:2000])


def test_an_event_concerns_the_cell_only_once_confirmed_and_a_flood_hides_none(cell: FakeByzantineCell) -> None:
    flood = [event_of(1, number, "view_began", f"view {number} began", 2**52) for number in range(100, 200)]
    cell.servers[0].answers["events"] = [*flood, {**flood[0], "kind": "repair_retried", "data": {"attempt": "x"}}]
    cell.servers[2].answers["events"].append(event_of(2, 2, "domain_gone", "s2.g1 stopped"))
    texts = [line.split(maxsplit=4)[4] for line in cell.run("events", "-n", "4").stdout.splitlines()]
    assert texts == ["view 5 began", "s2: s2.g1 stopped", *(f"s0: unconfirmed: view {one} began" for one in (198, 199))]


def write_audit_log(cell: FakeByzantineCell, server: int, *records: tuple[int, str, int, dict[str, Any]]) -> None:
    content, previous = b"", GENESIS
    for number, (at_us, kind, position, data) in enumerate(records, 1):
        line, previous = encode(AuditRecord(number, at_us, server, kind, position, data), previous)
        content += line
    cell.paths.audit_log(server).parent.mkdir(parents=True, exist_ok=True)
    cell.paths.audit_log(server).write_bytes(content)


def test_one_server_can_neither_hide_the_history_nor_accuse_another(cell: FakeByzantineCell) -> None:
    epoch, role = {"epoch": 1, "servers": [0, 1, 2, 3], "f": 1}, {"domain": "s1.g7", "role": "active"}
    for server in (1, 2, 3):
        write_audit_log(cell, server, (5000, "epoch_began", 0, epoch), (6000, "command", 0, {"method": "submit"}))
    flood = [(10**30, kind, 0, {"epoch": number}) for number in range(9) for kind in ("epoch_began", "command")]
    write_audit_log(cell, 0, (1, "epoch_began", 0, epoch), (2, "role_changed", 9, role | {"live_servers": [1]}), *flood)
    found = document(cell, "history", "-n", "4")
    assert (found["changes"][0]["at_us"], found["changes"][0]["servers"]) == (5000, [0, 1, 2, 3])
    assert ([one["member"] for one in found["commands"]], found["generations"]) == (["s1", "s2", "s3", "s0"], {})
    assert all(text in cell.run("history").stdout for text in ("according to s0", "s1 s2 s3"))
    assert json.loads(cell.run("history", "--verify", "-o", "json").stdout)["contradictions"] == []


def test_the_history_from_before_a_restore_is_shown(cell: FakeByzantineCell) -> None:
    for server in range(4):
        write_audit_log(
            cell, server, (1, "epoch_began", 0, {"epoch": 1}), (2, "log_opened", 0, {"standing": "serving"})
        )
    assert [(one["what"], len(one["servers"])) for one in document(cell, "history")["changes"]] == [("epoch 1", 4)]


def test_no_disk_is_pruned_unless_the_cell_is_confirmed_to_serve(cell: FakeByzantineCell) -> None:
    cell.servers[0].answers["set_aside"] = {"set_aside": [{"path": "/disk", "bytes": 1, "kept_because": "state"}]}
    assert document(cell, "disks", "prune", "/disk", "--force", "--yes")["deleted"] == ["/disk"]
    for server in (1, 2, 3):
        cell.servers[server].answers["status"] = report_of(server, state="learning")
    result = cell.run("disks", "prune", "/disk", "--force", "--yes")
    assert (result.exit_code != 0, "not confirmed to serve" in result.stderr) == (True, True)


def test_a_key_that_any_earlier_epoch_has_retired_is_erased(cell: FakeByzantineCell) -> None:
    first, former = current_membership(cell.config), read_secrets(cell.paths.keys, "operator")
    _erase_retired(cell.config, first.successor(operator=create_key(cell.paths.keys, "operator")).successor())
    (kept,) = read_secrets(cell.paths.keys, "operator")
    assert (kept in former, len(read_secrets(cell.paths.keys, "proxy"))) == (False, 1)


@pytest.mark.parametrize(("former", "outcome"), [("old", "has gone back"), ("", "former image is unknown")])
def test_a_roll_out_claims_no_roll_back_to_an_unknown_image(
    cell: FakeByzantineCell, monkeypatch: pytest.MonkeyPatch, former: str, outcome: str
) -> None:
    booted: list[str] = []
    monkeypatch.setattr(operations, "replace_domain", lambda *arguments: booted.append(arguments[-1]))
    cell.servers[0].answers["status"]["domains"][0]["image"] = former
    cell.servers[0].manifest = manifest_of([b"other"])
    assert outcome in operations.roll(cell.config, {0: "new", 1: "new"}, print, 60).halted
    assert booted == ["new", *filter(None, [former])]


def test_a_roll_out_halts_if_a_finished_server_runs_another_image(
    cell: FakeByzantineCell, monkeypatch: pytest.MonkeyPatch
) -> None:
    def replace_domain(_config, server: int, _tell, _limit_s, image: str) -> None:
        cell.servers[server].answers["status"]["domains"][0]["image"] = image
        if server == 2:  # Another command is at work.
            cell.servers[0].answers["status"]["domains"][0]["image"] = "other"

    monkeypatch.setattr(operations, "replace_domain", replace_domain)
    assert operations.roll(cell.config, dict.fromkeys((0, 1), "new"), print, 60).outcome == "complete"
    ended = operations.roll(cell.config, dict.fromkeys(range(4), "newer"), print, 60)
    assert (ended.outcome, ended.halted, list(ended.proved)) == ("halted", "server 0 runs other instead", [1, 2])


def test_explain_names_the_server_whose_result_differs(cell: FakeByzantineCell) -> None:
    cell.servers[0].answers["explain"] |= {"digest": "00", "client": "mallory"}
    found = document(cell, "explain", "1")
    assert (found["client"], found["outcome"]) == ("proxy", "stable")
    assert [vote["verdict"] for vote in found["votes"]] == ["differs", "agrees", "agrees", "agrees"]
    for server in (0, 1):
        cell.servers[server].answers["explain"] |= {"outcome": "reply_lost", "digest": "ff"}
    assert [one["verdict"] for one in document(cell, "explain", "1")["votes"]] == [*["not kept"] * 2, *["agrees"] * 2]
    cell.stop(1)
    cell.stop(2)
    assert document(cell, "explain", "1")["outcome"] == "unconfirmed"


@pytest.mark.parametrize("action", ["--skip", "--retry"])
def test_the_plan_of_a_skip_names_the_risk_to_an_acknowledged_write(cell: FakeByzantineCell, action: str) -> None:
    result = cell.run("resolve", "7", action, "--dry-run")
    assert result.exit_code == 0, result.output
    assert ("losing an acknowledged write" in result.output) == (action == "--skip")


def test_a_skip_needs_the_operator_to_accept_the_loss(cell: FakeByzantineCell) -> None:
    result = cell.run("resolve", "7", "--skip", "--yes")
    assert (result.exit_code, "add --accept-loss" in result.output) == (1, True)


@pytest.mark.parametrize(
    ("sequence", "outcome", "error"),
    [(70, "skipped", ""), (70, "answered", "a retry has executed it"), (71, "", "request 71 is not skipped after")],
)
def test_a_skip_succeeds_only_if_the_servers_confirm_it(
    cell: FakeByzantineCell, monkeypatch: pytest.MonkeyPatch, sequence: int, outcome: str, error: str
) -> None:
    monkeypatch.setattr(operations, "SKIP_MARGIN_S", -cell.config.timeouts.boot_ms / 1000)
    for server in cell.servers:
        server.answers["explain"] |= {"outcome": outcome}
    cell.servers[0].answers["status"]["stable"] = 99
    with pytest.raises(ControlError, match=error) if error else contextlib.nullcontext():
        assert operations.resolve(cell.config, sequence, "skip", accepts_loss=True)["servers"] == [0, 1, 2, 3]


@pytest.mark.parametrize(
    ("is_earlier", "claims", "error"),
    [(False, 2, ""), (False, 1, "too few servers confirm"), (False, 0, "a retry has executed"), (True, 4, "a retry")],
)
def test_a_skip_whose_result_is_dropped_is_judged_by_the_events(
    cell: FakeByzantineCell, monkeypatch: pytest.MonkeyPatch, is_earlier: bool, claims: int, error: str
) -> None:
    def log_skips() -> None:
        for server in cell.servers[:claims]:
            server.answers["events"] = [event_of(server.number, 2, "request_skipped", "") | {"data": {"sequence": 70}}]

    def dropped(*_: object) -> None:
        log_skips()
        raise RequestRefused("unknown_sequence", "sequence 70 is no longer kept")

    if is_earlier:  # A former cell has skipped a request with the same number.
        log_skips()
    monkeypatch.setattr(operations, "explain", dropped)
    with pytest.raises(ControlError, match=error) if error else contextlib.nullcontext():
        assert operations.resolve(cell.config, 70, "skip", accepts_loss=True)["action"] == "skip"


@pytest.mark.parametrize(
    ("answer", "cause"),
    [({}, ""), ({"may_be_answered": True}, "s3 has restarted"), ({"outcome": "answered"}, "s3 has executed it")],
)
def test_a_skip_is_in_doubt_if_one_server_may_have_a_result(cell: FakeByzantineCell, answer: dict, cause: str) -> None:
    for server in cell.servers:
        server.answers["explain"] |= {"outcome": "", "may_be_answered": False}
    cell.servers[3].answers["explain"] |= answer
    doubt = operations.doubt_of_skip(cell.config, 70)
    assert cause in doubt if cause else not doubt
    cell.stop(2)
    assert "s2 does not answer" in operations.doubt_of_skip(cell.config, 70)


def test_a_handover_without_a_certificate_is_ignored(cell: FakeByzantineCell) -> None:
    first = current_membership(cell.config)
    state = AgreementState(first.successor(f=0))
    cell.servers[0].answers["handover"] = msgspec.msgpack.encode(Handover(Certificate(0, 0, state.digest, ()), state))
    assert current_membership(cell.config) == first


@pytest.mark.slow
@pytest.mark.parametrize("parts", [(b"first", b"forged", b"third"), PARTS[:2], (b"first", bytes(2**20))], ids=range(3))
@pytest.mark.parametrize("has_own_manifest", [False, True])
def test_an_export_takes_no_wrong_part(
    cell: FakeByzantineCell, tmp_path: Path, parts: tuple[bytes, ...], has_own_manifest: bool
) -> None:
    cell.servers[0].parts = parts
    if has_own_manifest:
        cell.servers[0].manifest = manifest_of(parts)
    assert document(cell, "checkpoint", code=int(has_own_manifest))["point"] == 71
    result = cell.run("state", "export", str(tmp_path / "one"), "--server", "0")
    assert (result.exit_code, "server 0 has failed" in result.stderr) == (0, True), result.output
    with OpenStateFile(tmp_path / "one") as file:
        assert file.verify().content_digest == manifest_of(PARTS).content_digest


def test_nothing_is_exported_unless_two_servers_offer_the_same_state(cell: FakeByzantineCell, tmp_path: Path) -> None:
    for server in cell.servers:
        server.parts = (bytes([server.number]),)
        server.manifest = manifest_of(server.parts)
    result = cell.run("state", "export", str(tmp_path / "one"))
    assert (result.exit_code, "have the same state" in result.stderr, list(tmp_path.iterdir())) == (1, True, [])
