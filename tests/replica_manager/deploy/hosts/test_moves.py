"""Supplies arrive before anything stops, and a live member moves only if the cell can do without it."""

import itertools
from contextlib import nullcontext
from pathlib import Path

import pytest

from replica_manager.config.key_files import revoked_keys
from replica_manager.config.loader import load
from replica_manager.deploy.errors import DeployError, HostUnreachable, StillAlive
from replica_manager.deploy.hosts import controller, deployment
from replica_manager.deploy.hosts.cell_file import Host
from replica_manager.deploy.hosts.facts import Request
from replica_manager.deploy.hosts.host_keys import HostKeys
from replica_manager.deploy.hosts.planner import Work
from tests.replica_manager.deploy.hosts.fake_hosts import DOWN, FRESH, MOVED, TEXT, FakeHosts, deployed, moved
from tests.replica_manager.deploy.hosts.keyed_hosts import Hosts, HostsWithKeys

MOVE = {"action": "replace", "member": "server-1", "cell_text": MOVED, "may_be_alive": True}
RETIRE = {"action": "retire", "member": "server-1"}


def test_a_new_cell_has_its_supplies_before_the_former_one_stops() -> None:
    cell = deployed()
    cell.build, cell.image = "2", "kv-ffffffffffff"
    assert f"a: copy {cell.image}, install release 1.0, stop server 0, bootstrap server 0" in (
        cell.plan(discard_state=True).steps
    )
    next(step for step in cell.steps(discard_state=True) if len(cell.running()) < 3)
    assert not any(work.images or work.package for work in cell.plan(discard_state=True).hosts.values())


def test_every_host_has_the_package_before_the_first_turn() -> None:
    cell = deployed()
    cell.build = "2"
    assert [(work.package_file, work.package) for work in cell.plan().hosts.values()] == [(True, False)] * 3


def test_the_workstation_keeps_the_membership_until_the_former_cell_has_stopped(tmp_path: Path) -> None:
    (cell := Hosts(tmp_path)).deploy()
    membership = (cell.keys / "membership.json").read_text()
    for is_stopped in (False, True):
        survey, plan = cell.survey(discard_state=True), cell.plan(discard_state=True)
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(controller, "_supplies", lambda *_: cell.supplies())
            controller._prepare_workstation(survey, HostKeys(survey, load(cell.file)), tmp_path, plan)
        assert ((cell.keys / "membership.json").read_text() != membership) == is_stopped
        for number, name in enumerate("abcd"):
            cell.stop(name, f"server-{number}")


@pytest.mark.parametrize("count", range(5))
def test_a_live_member_stops_only_after_its_new_host_is_prepared(count: int) -> None:
    cell = moved()
    plan = cell.plan(**MOVE)
    assert (plan.is_preparation, plan.hosts["a"], plan.hosts["c"], plan.turns) == (True, Work(), Work(), [])
    list(itertools.islice(cell.steps(**MOVE), count))
    cell.deploy(**MOVE)
    assert (len(cell.running()), cell.hosts["d"].keys, cell.plan(**MOVE).is_preparation) == (3, {}, True)
    cell.text = TEXT
    cell.deploy(**RETIRE)
    cell.text = MOVED
    plan = cell.plan(**MOVE)
    assert (plan.is_preparation, plan.hosts["d"].package, plan.hosts["d"].images) == (False, False, [])
    assert plan.hosts["d"].start == ["server-1"]


def test_no_member_is_stopped_that_the_cell_needs() -> None:
    for cell, request in ((moved(), MOVE), (deployed(), RETIRE)):
        cell.stop("c", "witness-0")
        with pytest.raises(DeployError, match="stopping server 1 would stop the cell, which already lacks witness 0"):
            cell.plan(**request)
    (cell := deployed()).stop("b", "server-1")
    with pytest.raises(DeployError, match="stopping witness 0 would stop the cell, which already lacks server 1"):
        cell.plan(action="retire", member="witness-0")


def test_a_larger_cell_can_spare_a_second_member_but_no_third() -> None:
    more = '[[server]]\nid = 2\nhost = "e"\npublic_address = "e:7700"\nprivate_address = "e:7800"\n'
    more += '[[witness]]\nid = 1\nhost = "f"\nprivate_address = "f:7800"\n'
    cell = deployed(TEXT.replace("[cell]", "[cell]\nf = 2") + more)
    cell.hosts["f"] = DOWN
    assert cell.plan(**RETIRE).hosts["b"].retire == ["server-1"]
    cell.hosts["e"] = DOWN
    with pytest.raises(DeployError, match="already lacks witness 1, server 2"):
        cell.plan(**RETIRE)


def test_a_host_under_another_name_is_not_prepared_for_its_own_member() -> None:
    cell: FakeHosts = deployed()
    cell.text, cell.hosts["d"] = MOVED, cell.hosts.pop("b")
    with pytest.raises(DeployError, match="server 1 is still alive"):
        cell.plan(**MOVE)


def test_a_move_that_is_given_up_ends_with_a_new_key_on_the_former_host(tmp_path: Path) -> None:
    (cell := HostsWithKeys(tmp_path)).deploy()
    former = HostKeys(cell.survey(**RETIRE), load(cell.file)).key_to_retire()
    cell.deploy(**RETIRE)
    cell.change_member("b", "server-1", replaced_key=former)
    for _ in range(2):
        cell.deploy()
        assert (revoked_keys(cell.keys), len(cell.running())) == ({former}, 3)
    (cell.keys / "authority.key").unlink()
    with pytest.raises(DeployError, match="server 1 needs a new key"):
        HostKeys(cell.survey(**RETIRE), load(cell.file)).key_to_retire()


def test_a_host_that_may_lie_is_retired_but_cannot_prevent_its_replacement(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (cell := Hosts(tmp_path)).deploy()
    assert cell.plan(action="retire", member="server-3").hosts["d"].retire == ["server-3"]
    cell.text, cell.hosts["e"] = cell.text.replace('"d', '"e'), FRESH
    move = MOVE | {"member": "server-3", "cell_text": cell.text}
    assert cell.plan(**move).is_preparation
    cell.stop("d", "server-3")
    assert not cell.plan(**move).is_preparation
    actions: list[str] = []

    def run_role(_config: object, request: Request, *_: object) -> bool:
        actions.append(request.action)
        if request.may_be_alive:
            raise StillAlive("", "")
        if request.action == "retire":
            raise HostUnreachable("d does not answer", "", ["d"])
        raise KeyboardInterrupt

    monkeypatch.setattr(deployment, "run_role", run_role)
    monkeypatch.setattr(deployment, "locking_hosts", lambda *_, **__: nullcontext())
    monkeypatch.setattr(deployment, "current_membership", lambda _: None)
    member = cell.survey(member="server-3").subject
    with pytest.raises(KeyboardInterrupt):
        deployment.replace_member(load(cell.file), deployment.Options(), member, Host("e"), print)
    assert actions == ["replace", "retire", "replace"]
