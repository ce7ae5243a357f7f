"""What one faulty server can and cannot make the operator believe."""

import subprocess
import sys
from typing import Any

import msgspec
import pytest
from msgspec.structs import replace

from agreement.identifiers import MemberId
from replica_manager.admin.byzantine.verdict import Verdict, judge_answers
from replica_manager.admin.cell_view import CellView, view_of
from replica_manager.api.measurements import Meter, Reading
from replica_manager.api.overview import describe
from replica_manager.byzantine.configured import differences
from replica_manager.cli.views import status_document
from replica_manager.config.loader import load
from replica_manager.config.schema import Config
from replica_manager.protocol.control_errors import ControlTimeout
from replica_manager.protocol.status import Status
from tests.agreement.pbft.fake_tpm import MINBFT
from tests.replica_manager.admin.byzantine.fake_servers import TEXT, report_of

MEMBERS = report_of(0)["members"]
OUTAGE = {"effect": "not_serving", "kind": "no_quorum", "text": "the cell is lost"}
BOASTS = [
    {"view": 99, "leader": "s0", "passive": []},
    {"delivered": 2**62, "stable": 2**62, "slot": 2**62, "checkpoint": [2**62, "ef"]},
    {"delivered": 0, "stable": 0, "slot": 0},
    {"following": [0]},
    {"conditions": [OUTAGE, {**OUTAGE, "kind": "invented"}]},
    {"members": {**MEMBERS, "epoch": 9, "f": 0, "weights": [(0, 1)], "quorum_weight": 1}},
]
GARBAGE = [
    None,
    [],
    report_of(1),
    report_of(0, state="excellent"),
    report_of(0, delivered=-1),
    report_of(0, release="x" * 10_000),
    report_of(0, cpu_seconds=1e300),
    report_of(0, domains=report_of(1)["domains"]),
    report_of(0, domains=report_of(0)["domains"] * 1000),
    report_of(0, checkpoint=[30, "00"]),
    report_of(0, members={**MEMBERS, "f": 0}),
]


@pytest.fixture(scope="module")
def config(tmp_path_factory: pytest.TempPathFactory) -> Config:
    file = tmp_path_factory.mktemp("cell") / "spare.toml"
    file.write_text(TEXT)
    return load(file)


def verdict_with(config: Config, first: Any, up: tuple[int, ...] = (0, 1, 2, 3), *, is_remote: bool = False) -> Verdict:
    answers = {server: report_of(server, up) for server in up} | {0: first}
    return judge_answers(config, answers, range(4) if is_remote else ())[0]


@pytest.mark.parametrize("lie", BOASTS)
def test_a_claim_about_the_cell_or_the_others_changes_nothing(config: Config, lie: dict[str, Any]) -> None:
    honest, verdict = verdict_with(config, report_of(0)), verdict_with(config, report_of(0, **lie))
    assert (verdict.state, verdict.facts, verdict.sound) == ("serving", honest.facts, [0, 1, 2, 3])
    assert all(one.effect == "warning" and one.text.startswith("unconfirmed, from s0") for one in verdict.conditions)


@pytest.mark.parametrize("answer", GARBAGE)
def test_an_invalid_or_contradicted_report_counts_as_that_servers_fault_only(config: Config, answer: Any) -> None:
    honest, verdict = verdict_with(config, report_of(0)), verdict_with(config, answer)
    assert (verdict.state, verdict.states[0], verdict.sound) == ("degraded", "disagrees", [1, 2, 3])
    assert verdict.facts == msgspec.structs.replace(honest.facts, faults_tolerated={"safety": 0, "liveness": 0})


@pytest.mark.parametrize("answer", [*GARBAGE, *(report_of(0, **lie) for lie in BOASTS)])
def test_the_dashboard_describes_a_cell_with_any_such_server(config: Config, answer: Any) -> None:
    view = view_of(config, {MemberId.server(one): report_of(one) if one else answer for one in range(4)})
    cell = describe(view, 0, {}, None)
    assert (cell.confirmed.view, cell.confirmed.delivered, cell.confirmed.passive) == (5, 70, [3])
    assert [one.id for one in cell.servers if one.is_leader] == [1]


@pytest.mark.parametrize("is_edited", [False, True])
def test_pcrs_that_are_not_enrolled_yet_are_a_pending_change(config: Config, is_edited: bool) -> None:
    enrolment = MINBFT.enrolments[0]
    byzantine = replace(config.byzantine, pcrs=[enrolment.position_pcr, enrolment.chain_pcr + is_edited])
    config = replace(config, cell=replace(config.cell, mode="minbft"), server=config.server[:3], byzantine=byzantine)
    members = {**report_of(0, count=3)["members"], "epoch": MINBFT.epoch, "mode": "minbft"}
    answers = {server: report_of(server, range(3), 3, members=members) for server in range(3)}
    verdict = judge_answers(config, answers, (), MINBFT)[0]
    is_shown = any("spare cell reconfigure" in condition.text for condition in verdict.conditions)
    assert (verdict.state, is_shown, "pcrs" in differences(config, MINBFT)) == ("serving", is_edited, is_edited)


def test_a_crash_costs_liveness_but_not_safety(config: Config) -> None:
    verdict = verdict_with(config, ControlTimeout("silent"), (1, 2, 3))
    assert (verdict.state, verdict.facts.faults_tolerated) == ("degraded", {"safety": 1, "liveness": 0})


def test_a_remote_server_that_is_silent_only_towards_the_operator_is_vouched_for(config: Config) -> None:
    verdict = verdict_with(config, ControlTimeout("x" * 10**6), is_remote=True)
    assert (verdict.state, verdict.states[0]) == ("serving", "unknown")


def test_a_server_cannot_vouch_for_itself_or_for_a_stopped_one(config: Config) -> None:
    others = {server: report_of(server, (1, 2, 3)) for server in (1, 2, 3)}
    assert judge_answers(config, {0: report_of(0), **others}, ())[0].states[0] == "not live"
    assert verdict_with(config, report_of(0), (0, 1, 2), is_remote=True).states[3] == "not live"


@pytest.mark.parametrize("up", [(0,), (0, 1), (0, 1, 2)])
def test_one_server_cannot_make_a_stopped_cell_look_alive(config: Config, up: tuple[int, ...]) -> None:
    answers = {server: report_of(server, up, state="not_serving") for server in up} | {0: report_of(0)}
    assert judge_answers(config, answers, ())[0].state == "not_serving"
    assert judge_answers(config, answers, range(4))[0].state in ("not_serving", "unknown")


def test_the_request_rate_is_one_that_two_servers_reach() -> None:
    meter = Meter(4, 2)
    for second, positions in enumerate(([0, 0, 0, 0], [10**9, 10, 9, 0])):
        readings = {MemberId.server(one): Reading(second, Status.of(delivered=at)) for one, at in enumerate(positions)}
        sample = meter.record(0, readings)
    assert sample.requests_per_s == 10


def in_maintenance(report: dict[str, Any], server: int) -> dict[str, Any]:
    condition = {"effect": "degraded", "kind": "maintenance", "text": f"server {server} is in maintenance"}
    return {**report, "conditions": [condition], "maintenance": [f"s{server}"]}


@pytest.mark.parametrize(("claiming", "kinds"), [((0,), {"server_missing"}), ((0, 1), {"maintenance"})])
def test_only_confirmed_maintenance_explains_an_absence(
    config: Config, claiming: tuple[int, ...], kinds: set[str]
) -> None:
    answers = {server: report_of(server, (0, 1, 2)) for server in (0, 1, 2)}
    verdict = judge_answers(config, answers | {one: in_maintenance(answers[one], 3) for one in claiming}, ())[0]
    assert {one.kind for one in verdict.conditions if one.effect == "degraded"} == kinds
    assert (verdict.state, verdict.facts.faults_tolerated["liveness"]) == ("degraded", 0)


def test_maintenance_excuses_no_lie(config: Config) -> None:
    answers = {server: in_maintenance(report_of(server), 0) for server in range(4)}
    verdict = judge_answers(config, answers | {0: report_of(0, checkpoint=[30, "00"])}, ())[0]
    assert any("server 0 disagrees" in one.text for one in verdict.conditions)


TWO_FIRST_ANSWERS = """
import sys
from concurrent.futures import ThreadPoolExecutor
from replica_manager.admin.byzantine.verdict import checked
from replica_manager.protocol.control_results import Offer

answer = {"domain": "s0.g1", "service": "kv", "point": 71, "digest": "ab", "manifest": "cd", "state_format": 1}
with ThreadPoolExecutor(1) as other:
    def switch(frame, event, _):
        if event == "call" and frame.f_back.f_code is checked.__code__:
            print(other.submit(checked, answer, Offer, 0).result().point)
    sys.setprofile(switch)
    checked(answer, Offer, 0)
"""


@pytest.mark.slow
def test_two_threads_can_check_the_first_answers_at_once() -> None:
    """The second thread runs whenever msgspec calls Python code to analyze the type, which a process does once."""
    assert set(subprocess.check_output([sys.executable, "-c", TWO_FIRST_ANSWERS], timeout=120).split()) == {b"71"}


def view_with(config: Config, *reports: dict[str, Any]) -> CellView:
    return view_of(config, {MemberId.server(report["server"]): Status.parse(report) for report in reports})


def test_no_server_can_allow_a_stop_by_its_own_word(config: Config) -> None:
    """Even if all that answer have no objection, the verdict finds the one that is missing."""
    whole = [report_of(server, stop_obstacles=[]) for server in range(4)]
    assert view_with(config, *whole).redundancy_gaps() == []
    others = [report_of(server, (0, 1, 2), stop_obstacles=[]) for server in range(3)]
    assert view_with(config, *others, whole[3]).redundancy_gaps() == [
        "server 3 is silent or far behind, according to the others"
    ]
    assert not view_with(config, whole[0]).is_redundancy_whole


def test_the_obstacle_of_one_server_is_a_gap(config: Config) -> None:
    repairing = report_of(0, stop_obstacles=["server 0 is replacing a domain"])
    assert view_with(config, repairing, *map(report_of, (1, 2, 3))).redundancy_gaps() == [
        "server 0 is replacing a domain"
    ]


def test_short_keys_of_a_newer_release_are_shown_but_none_of_another_mode(config: Config) -> None:
    outage = {"reason": "run this", "hint": "", "is_final": True}
    view = view_with(config, report_of(0, mood="good", essay="x" * 1000, outage=outage), *map(report_of, (1, 2, 3)))
    shown = status_document(view)["servers"][0]
    assert (shown["mood"], "essay" in shown, "outage" in shown, view.answers[0].outage) == ("good", False, False, None)
