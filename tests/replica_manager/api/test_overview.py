"""The page never claims more than the servers report, and shows work in progress."""

from pathlib import Path
from typing import Any

import pytest

from replica_manager.admin.cell_view import CellView
from replica_manager.api.overview import describe, guarantee
from replica_manager.config.paths import CellPaths
from replica_manager.config.schema import Config
from replica_manager.deploy.machine.cell import loopback_members, write_config
from replica_manager.protocol.control_errors import ControlTimeout, ControlUnavailable
from replica_manager.protocol.reasons import PROVEN_FAULTY_PREFIX
from replica_manager.protocol.status import Status
from tests.replica_manager.api.live_dashboard import STOPPED_CELL
from tests.replica_manager.statuses import drills, statuses

WHOLE = {"state": "serving", "faults_tolerated_now": 1, "threshold": 2}


@pytest.fixture
def config(tmp_path: Path) -> Config:
    return write_config(tmp_path / "cell.toml", STOPPED_CELL + loopback_members())


@pytest.mark.parametrize(
    ("answers", "level", "headline"),
    [
        ([WHOLE, WHOLE], "ok", "Serving, and tolerates 1 fault"),
        ([WHOLE, {**WHOLE, "faults_tolerated_now": 0}], "warning", "Serving, but tolerates no further fault"),
        ([WHOLE], "warning", "Serving, but degraded"),
        ([{"state": "serving", "threshold": 2}] * 2, "ok", "Serving"),
        ([{"state": "restarting"}], "warning", "Not serving yet: restarting"),
        ([{"state": "not_serving"}] * 2, "critical", "Not serving"),
    ],
)
def test_the_guarantee_follows_the_weakest_report(
    config: Config, answers: list[Any], level: str, headline: str
) -> None:
    found = guarantee(CellView(config, statuses(answers), {}))
    assert (found.level, found.headline) == (level, headline)


def test_unreachable_servers_are_unknown_and_not_an_outage(config: Config) -> None:
    remote = CellView(config, {}, dict.fromkeys((0, 1), ControlUnavailable("no route", "check it")), elsewhere=[0, 1])
    hung = CellView(config, {}, dict.fromkeys((0, 1), ControlTimeout("timed out")))
    assert [guarantee(view).level for view in (remote, hung)] == ["unknown", "unknown"]
    assert [one.text for one in describe(remote, 0, {}, None).conditions] == ["s0, s1: no route", "hint: check it"]


def test_a_single_vote_is_not_called_agreement(config: Config) -> None:
    alone = {"state": "degraded", "faults_tolerated_now": 0, "threshold": 1}
    assert "not compared" in guarantee(CellView(config, statuses([alone]), {})).detail


def test_a_repair_and_a_roll_out_show_their_progress(config: Config) -> None:
    repair = {"domain": "s0.g3", "step": "takes its state", "parts": 2, "parts_total": 5}
    roll_out = {
        "number": 4,
        "outcome": "under way",
        "step": "s1 boots",
        "halted": "",
        "proved": [0],
        "images": {"0": "new", "1": "new"},
    }
    cell = describe(CellView(config, statuses([{**WHOLE, "repair": repair, "roll_out": roll_out}]), {}), 0, {}, None)
    assert [(task.title, step.text, step.done, step.total) for task in cell.progress for step in task.steps] == [
        ("Fresh replica for server 0", "s0.g3 is loading the agreed state", 2, 5),
        ("Roll-out 4", "s1 boots", 1, 2),
    ]


def test_a_reason_that_quotes_a_replica_is_escaped_and_masked(config: Config) -> None:
    row = {"domain": "s0.g1", "server": 0, "role": "retired", "reason": "convicted: \x1b[2J password=hunter22"}
    (domain,) = describe(CellView(config, statuses([{**WHOLE, "domains": [row]}]), {}), 0, {}, None).servers[0].domains
    assert domain.is_proven_faulty
    assert domain.reason.startswith("proven faulty: \\x1b[2J password=[masked")


def degraded(kind: str, text: str) -> dict[str, Any]:
    condition = {"effect": "degraded", "kind": kind, "text": text}
    return {
        **WHOLE,
        "state": "degraded",
        "faults_tolerated_now": 0,
        "conditions": [condition],
        "maintenance": ["s1"] * (kind == "maintenance"),
    }


@pytest.mark.parametrize(
    ("kind", "text", "states"),
    [
        ("server_missing", "server 1 does not answer", ["serving", "no answer"]),
        ("replica_missing", "server 1 has no clean passive replica", ["serving", "no answer"]),
        ("replica_missing", "server 0 has no clean passive replica", ["degraded", "no answer"]),
        ("warm_up_failed", "the warm-up has failed", ["degraded", "no answer"]),
        ("maintenance", "server 1 is in maintenance", ["serving", "maintenance"]),
    ],
)
def test_a_server_is_labelled_degraded_only_for_its_own_problems(
    config: Config, kind: str, text: str, states: list[str]
) -> None:
    cell = describe(CellView(config, statuses([degraded(kind, text)]), {}), 0, {}, None)
    assert [one.own_state for one in cell.servers] == states
    assert (cell.state, cell.servers[0].state) == ("degraded", "degraded")
    assert cell.guarantee.headline.startswith("Maintenance: serving") == (kind == "maintenance")


@pytest.mark.parametrize(("outcome", "headline"), [("", "Drill: serving, but"), ("restored", "Serving, but")])
def test_the_banner_names_a_drill_while_it_runs(config: Config, outcome: str, headline: str) -> None:
    found = guarantee(CellView(config, statuses([{**degraded("replica_missing", ""), "drills": drills(outcome)}]), {}))
    assert (found.headline.startswith(headline), "lie on s0.g1" in found.detail) == (True, not outcome)


def test_disks_and_the_age_of_the_backup(config: Config) -> None:
    disk = {"use": "state_dir", "free_bytes": 1, "size_bytes": 20}
    answer = {**WHOLE, "disks": [{**disk, "path": "/state"}], "last_backup_s": 400}
    cell = describe(CellView(config, statuses([answer]), {}), 1000 * 10**6, {}, None).model_dump()
    assert ([one["disks"] for one in cell["servers"]], cell["backup"]["age_s"]) == ([[disk], []], 600)
    assert describe(CellView(config, {}, {}), 0, {}, None).backup is None


@pytest.mark.parametrize(("since", "shown"), [(9, ["s0.g1"]), (3, [])])
def test_a_proven_fault_is_shown_if_it_is_the_last_retirement(config, since, shown):
    liar = {"domain": "s0.g1", "server": 0, "role": "retired", "reason": f"{PROVEN_FAULTY_PREFIX} lie", "since": since}
    other = {"domain": "s0.g2", "server": 0, "role": "retired", "since": 5}
    view = CellView(config, {0: Status.parse({**WHOLE, "domains": [liar, other]})}, {})
    assert [one.name for one in describe(view, 0, {}, None).servers[0].domains] == shown


def test_a_stopped_server_is_described_without_the_path_of_its_socket(config):
    error = ControlUnavailable(f"no process is listening on {CellPaths.of(config).control_socket(0)}")
    cell = describe(CellView(config, {}, {0: error}), 0, {}, None)
    assert cell.servers[0].problem == "no process is listening on its control socket"
    assert config.cell.runtime_dir not in cell.model_dump_json()
