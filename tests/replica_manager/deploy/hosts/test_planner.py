"""Plans for first deployments, upgrades and replacements, and the requests that are refused."""

import dataclasses
import itertools
from pathlib import Path

import pytest

from replica_manager.deploy.errors import DeployError
from replica_manager.deploy.hosts.facts import HostFacts, Package, Request, Supplies
from replica_manager.deploy.hosts.layout import layout_of
from replica_manager.deploy.hosts.safety import disks_before_bootstrap
from replica_manager.state.starting import Disks
from tests.replica_manager.deploy.hosts.fake_hosts import DOWN, FRESH, IMAGE, MOVED, TEXT, FakeHosts, deployed, moved
from tests.replica_manager.deploy.hosts.role_modules import load_module

CHANGED = TEXT + "[timeouts]\nlag_ms = 20000\n"
IN_TURN = ["restart witness-0", "restart server-1", "restart server-0"]


def test_an_older_package_is_planned_only_if_the_operator_names_it() -> None:
    cell = deployed()
    cell.change("a", version="1.1", build="0.9-7ed3b0c7")  # Another cell on this host has the newer release.
    assert cell.plan().turns[0].package
    cell.change("a", build="1.1~~dev0-7ed3b0c7")
    with pytest.raises(DeployError, match=r"spare\.deb has release 1\.0, but the cell has a newer one"):
        cell.plan()
    assert cell.plan(package="spare.deb").turns[0].package


def test_the_plan_names_a_renamed_key_as_the_manual_does() -> None:
    cell = deployed(TEXT.replace("[cell]", "[cell]\nmax_protocol_version = 6"))
    cell.text = TEXT
    assert "(cell.max_protocol_version)" in cell.plan().steps[0]


def test_a_second_deployment_does_nothing() -> None:
    plan = deployed().plan()
    assert (plan.steps, plan.goal) == ([], "")


@pytest.mark.parametrize("count", range(19))
def test_a_first_deployment_resumes_after_any_step_and_never_bootstraps_after_a_reply(count: int) -> None:
    cell = FakeHosts()
    list(itertools.islice(cell.steps(), count))
    assert cell.plan().bootstrap != any(host.has_served for host in cell.hosts.values())
    cell.deploy()
    assert (len(cell.running()), cell.plan().steps) == (3, [])


@pytest.mark.parametrize("count", range(16))
def test_an_upgrade_resumes_after_any_step_and_restarts_each_member_once(count: int) -> None:
    cell = deployed()
    cell.build, cell.text = "2", CHANGED
    for _ in itertools.chain(itertools.islice(cell.steps(), count), cell.steps()):
        assert len(cell.running()) >= 2
    assert [line.split()[1] for line in cell.log] == ["witness-0", "server-1", "server-0"]
    assert cell.plan().steps == []


def test_a_host_gets_no_package_or_cell_file_before_its_turn() -> None:
    cell = deployed()
    cell.build, cell.text = "2", CHANGED
    plan = cell.plan()
    assert not any(work.package or work.cell_file for work in plan.hosts.values())
    assert all(turn.package and turn.cell_file for turn in plan.turns)


def test_members_with_current_files_but_an_old_configuration_restart() -> None:
    cell = deployed()
    cell.text = CHANGED
    for name in cell.hosts:
        cell.change(name, cell_text=CHANGED)
    assert {turn.reason for turn in cell.plan().turns} == {"timeouts.lag_ms"}


@pytest.mark.parametrize(
    ("text", "restarts"),
    [
        ("# a comment\n" + TEXT, []),
        (TEXT + 'ssh = "admin@c"\n[backup]\nkeep_last = 9\n', []),
        (TEXT + '[backup]\ndirectory = "/backup"\n', ["reload server-0", "reload server-1", "reload witness-0"]),
        (TEXT.replace("b:7700", "b:80"), ["restart server-1"]),
        (CHANGED, IN_TURN),
    ],
)
def test_only_the_members_that_read_a_changed_key_restart(text: str, restarts: list[str]) -> None:
    cell = deployed()
    cell.text = text
    cell.deploy()
    assert cell.log == restarts
    assert {host.cell_text for host in cell.hosts.values()} == {text}


@pytest.mark.parametrize("count", range(6))
def test_a_setting_that_needs_no_restart_is_reloaded_once(count: int) -> None:
    cell = deployed()
    cell.text = TEXT + "[recovery]\ninterval_s = 60\n"
    assert any("reload server 0 (recovery.interval_s)" in step for step in cell.plan().steps)
    list(itertools.islice(cell.steps(), count))
    cell.deploy()
    assert {line for line in cell.log if not line.startswith("start")} <= {f"reload {one}" for one in cell.running()}
    assert (len(cell.log), cell.plan().steps) == (3, [])


def test_a_new_image_is_copied_but_not_rolled_out() -> None:
    cell = deployed()
    cell.image = "kv-ffffffffffff"
    assert "spare image roll" in cell.plan().notes[0]
    cell.deploy()
    assert ([host.images for host in cell.hosts.values()], cell.log) == ([[IMAGE, cell.image]] * 2 + [[]], [])


def test_a_server_with_a_second_image_gets_both() -> None:
    cell = FakeHosts(TEXT.replace("[[server]]\n", '[[server]]\nsecond_image = "other"\n', 1))
    assert cell.plan().build == ["other"]
    cell.image = other = "other-ffffffffffff"
    plan = cell.plan(dataclasses.replace(cell.supplies(), chosen_images={0: IMAGE, 1: IMAGE}, second_images={0: other}))
    assert [[copy.source for copy in plan.hosts[name].images] for name in "ab"] == [[IMAGE, other], [IMAGE]]


def test_an_image_is_built_only_for_a_cell_that_has_none() -> None:
    bare = Supplies(FakeHosts().supplies().package)
    assert (FakeHosts().plan(bare).build, deployed().plan(bare).build) == (["kv"], [])


def test_an_upgrade_gets_its_images_before_it_bootstraps() -> None:
    cell = deployed()
    assert cell.plan(Supplies(cell.supplies().package), prepares_upgrade=True).build == ["kv"]
    cell.image = "kv-ffffffffffff"
    assert cell.plan(prepares_upgrade=True).notes == []
    cell.deploy(prepares_upgrade=True)
    assert (cell.log, [work.images for work in cell.plan(discard_state=True).hosts.values()]) == ([], [[], [], []])


def test_a_wiped_server_joins_instead_of_bootstrapping() -> None:
    cell = deployed()
    cell.hosts["b"] = FRESH
    cell.deploy()
    assert cell.log == ["start server-1"]


def test_a_bootstrap_mark_proves_nothing_if_another_server_has_lost_its_disk() -> None:
    cell = deployed()
    cell.deploy(action="stop")
    cell.change("a", bootstrap_mark="", has_served=False)
    cell.hosts["b"] = FRESH
    assert not cell.plan().bootstrap


def test_a_stopped_cell_that_has_served_is_started_even_if_its_marks_remain() -> None:
    cell = deployed()
    cell.deploy(action="stop")
    cell.change("a", bootstrap_mark="", has_served=False)
    cell.change("b", bootstrap_mark="")
    assert not cell.plan().bootstrap


def test_an_unfinished_restore_is_not_turned_into_an_empty_cell() -> None:
    cell, restore = FakeHosts(), {"state_file": "f", "state_digest": "ab"}
    next(step for step in cell.steps(**restore) if cell.running())
    assert disks_before_bootstrap(cell.survey()) is Disks.UNFINISHED_RESTORE
    assert cell.plan(**restore).bootstrap


def test_a_restore_needs_consent_to_discard_state() -> None:
    cell, restore = deployed(), {"state_file": "f", "state_digest": "ab"}
    with pytest.raises(DeployError, match="already has state on c, a, b"):
        cell.plan(**restore)
    assert cell.plan(discard_state=True, **restore).stop_first


@pytest.mark.parametrize(
    ("hosts", "cause"),
    [
        ({"c": DOWN}, "c cannot be used: ssh: connect"),
        ({"a": FRESH, "b": FRESH}, "a witness has the state of a cell, but no server"),
        ({"b": HostFacts()}, "b does not run Debian"),
        ({"b": HostFacts(architecture="amd64", cell_text="[")}, "cannot be read"),
        ({"b": HostFacts(architecture="amd64", cell_text=TEXT.replace("shop", "mail"))}, "belongs to the cell mail"),
        ({"b": HostFacts(architecture="arm64")}, "is for amd64, but b is arm64"),
    ],
)
def test_unsuitable_hosts_are_refused(hosts: dict[str, HostFacts], cause: str) -> None:
    cell = deployed()
    cell.hosts |= hosts
    with pytest.raises(DeployError, match=cause):
        cell.plan()


@pytest.mark.parametrize(
    ("fields", "cause"),
    [
        ({"status": {"state": "serving"}}, "was not started by systemd"),
        ({"foreign_unit": "/etc/systemd/system/spare-server@.service"}, "installed by hand"),
        ({"is_enabled": True}, "has run on a, but /var/lib/spare/shop is empty"),
        ({"address_error": "Name or service not known"}, "cannot listen on a:7800"),
    ],
)
def test_a_host_without_state_is_not_always_ready_for_a_bootstrap(fields: dict[str, object], cause: str) -> None:
    cell = FakeHosts()
    cell.change_member("a", "server-0", **fields)
    with pytest.raises(DeployError, match=cause):
        cell.plan()


@pytest.mark.parametrize(
    ("text", "cause"),
    [
        (TEXT.replace("[service]", "[service]\nclock_start_us = 5"), "clock_start_us cannot change: it is 0 on a"),
        (TEXT.replace("[service]", '[service]\ndeterminism = "best-effort"'), "determinism cannot change"),
        (TEXT.replace("spare/shop", "spare/other"), "state_dir cannot change"),
        (TEXT.replace("id = 1", 'id = 1\nstorage = ["/x", "/y"]'), "storage of server 1 cannot change"),
        (TEXT + "[limits]\nstate_part_bytes_max = 4096\n", "cannot change while the cell runs"),
        (MOVED, "moves server 1 from b to d"),
    ],
)
def test_impossible_changes_are_refused(text: str, cause: str) -> None:
    cell = deployed()
    cell.text, cell.hosts["d"] = text, FRESH
    with pytest.raises(DeployError, match=cause):
        cell.plan()


def test_the_part_size_changes_while_the_cell_is_stopped() -> None:
    cell = deployed()
    cell.deploy(action="stop")
    cell.text += "[limits]\nstate_part_bytes_max = 4096\n"
    cell.deploy()
    assert cell.log == ["start server-0", "start server-1", "start witness-0"]


def test_a_fresh_host_needs_a_package_and_the_running_image() -> None:
    cell = deployed()
    cell.hosts["b"] = FRESH
    with pytest.raises(DeployError, match="b needs the package"):
        cell.plan(dataclasses.replace(cell.supplies(), package=None))
    with pytest.raises(DeployError, match=f"b needs the image {IMAGE}"):
        cell.plan(Supplies(Package("spare.deb", "1.0", "1", "all")))


@pytest.mark.parametrize("count", range(8))
def test_a_replacement_resumes_and_restarts_no_other_member(count: int) -> None:
    cell, request = moved(), {"action": "replace", "member": "server-1"}
    cell.hosts["b"], cell.build = DOWN, "2"
    list(itertools.islice(cell.steps(**request), count))
    cell.deploy(**request)
    assert cell.log == ["start server-1"]
    assert [(cell.hosts[name].cell_text, cell.hosts[name].build) for name in "acd"] == [(MOVED, one) for one in "112"]


def test_a_member_that_is_alive_is_not_replaced() -> None:
    with pytest.raises(DeployError, match="server 1 is still alive"):
        moved().plan(action="replace", member="server-1")
    with pytest.raises(DeployError, match="witness 0 is alive on c"):
        deployed().plan(action="replace", member="witness-0")


def test_a_member_that_may_hold_the_only_copy_is_not_replaced() -> None:
    cell = moved()
    cell.hosts["b"] = DOWN
    cell.stop("c", "witness-0")
    with pytest.raises(DeployError, match="may hold the only copy"):
        cell.plan(action="replace", member="server-1")


def test_without_witnesses_the_other_server_restarts_to_learn_which_host_to_fence() -> None:
    cell = moved(TEXT.partition("[[witness]]")[0].replace("[cell]", '[cell]\nwitnesses = 0\nfencing = "off"'))
    cell.hosts["b"] = DOWN
    cell.deploy(action="replace", member="server-1")
    assert cell.log == ["start server-1", "restart server-0"]


def test_each_unreachable_host_has_a_hint_and_only_a_deployed_cell_can_replace_one() -> None:
    for cell, is_deployed in ((FakeHosts(), False), (deployed(), True)):
        cell.hosts |= {"b": DOWN, "c": HostFacts(error="Missing sudo password")}
        with pytest.raises(DeployError) as caught:
            cell.plan()
        hint = caught.value.hint
        assert ("it is up" in hint, "--ask-sudo-password" in hint, "replace" in hint) == (True, True, is_deployed)


def test_a_state_is_not_replaced_while_its_disk_is_not_mounted(tmp_path: Path) -> None:
    cell, module = deployed(), load_module("spare_inspection")
    (fstab := tmp_path / "fstab").write_text("/dev/sdb /var/lib/spare/shop/s0 ext4 nofail 0 0\n")
    module.absent_mount.__globals__["FSTAB"] = fstab
    module.unit_state = lambda _: {"MainPID": "0", "ActiveState": "inactive"}
    member = layout_of(cell.config, Request("spare.toml"), "a")["members"]["server-0"] | {"address": "127.0.0.1"}
    cell.change_member("a", "server-0", absent_mounts=module.inspect_member(member, tmp_path)["absent_mounts"])
    assert not cell.plan().steps
    with pytest.raises(DeployError, match="/var/lib/spare/shop/s0 on a, which is not mounted"):
        cell.plan(discard_state=True)
