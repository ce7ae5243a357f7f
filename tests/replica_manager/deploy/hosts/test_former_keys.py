"""The host that a member has left loses its keys, and no other host does."""

import json
import shutil
import subprocess
from pathlib import Path

import pytest

from agreement.identifiers import MemberId
from replica_manager.admin.pki.cell_keys import ensure_keys, host_files, replace_member_key
from replica_manager.config.loader import load
from replica_manager.deploy.errors import HostsFailed, HostUnreachable
from replica_manager.deploy.hosts import former_hosts
from replica_manager.deploy.hosts.cell_file import Host, move_member
from replica_manager.deploy.hosts.new_cell import create_cell
from replica_manager.deploy.interface import Options
from tests.replica_manager.deploy.hosts.role_modules import load_module

S0, S1, W0 = MemberId.server(0), MemberId.server(1), MemberId.witness(0)


class Desk:
    """A workstation, and one other host whose root directory is `root`."""

    def __init__(self, directory, monkeypatch, name="shop"):
        (self.file,) = create_cell(directory / name, "kv", "libvirt", [Host(host) for host in "abc"])
        self.keys, self.root, self.is_up = self.file.with_name("keys"), directory / "root", True
        self.there, self.lines, self.stopped = self.root / "var/lib/spare/shop/keys", [], []
        self.states = {}
        self.there.mkdir(parents=True, exist_ok=True)
        ensure_keys(load(self.file), self.keys)
        monkeypatch.setattr(former_hosts, "run_former_host_tasks", self._run)

    def _run(self, host, layout, *_):
        if not self.is_up:
            raise HostUnreachable("no route", "", [host.name])
        module = load_module("spare_former_host")
        module.run = self._systemctl
        module.unit_state = lambda unit: {"ActiveState": self.states.get(unit, "inactive")}
        try:
            module.disown(json.loads(json.dumps(layout).replace('"/', f'"{self.root}/')), [])
        except module.Failure as failure:
            raise HostsFailed(str(failure), "", [host.name]) from failure

    def _systemctl(self, *words):
        self.stopped.append(words[-1])
        return subprocess.CompletedProcess(words, 1, "Failed to disable unit")  # also the answer for a missing unit

    def install(self, member):
        for file in host_files(self.keys, member):
            shutil.copy(file, self.there)

    def move(self, member):
        former_hosts.remember_hosts(load(self.file))
        replace_member_key(load(self.file), self.keys, member)
        self.file.write_text(move_member(self.file.read_text(), member, Host("d"), "", ""))

    def clear(self):
        return former_hosts.clear_former_hosts(load(self.file), self.file.read_text(), Options(), self.lines.append)

    def secrets(self):
        return {file.name for file in self.there.glob("*.key")}


@pytest.fixture
def desk(tmp_path, monkeypatch):
    monkeypatch.setattr("os.sync", lambda: None)
    return Desk(tmp_path, monkeypatch)


def test_a_servers_host_is_tried_until_it_has_lost_the_authoritys_key(desk):
    desk.install(S1)
    desk.move(S1)
    desk.is_up = False
    assert (desk.clear(), desk.clear(), desk.secrets()) == (False, False, {"server-1.key", "authority.key"})
    assert "b keeps the authority's key" in desk.lines[0]
    desk.is_up = True
    assert (desk.clear(), desk.secrets()) == (True, set())
    assert {"spare-server@1.service", "spare-renew.timer"} <= set(desk.stopped)
    assert {mark.name for mark in desk.keys.glob("member-hosts/*")} == {"s0,a", "s1,d", "w0,c"}


@pytest.mark.parametrize("state", ["active", "activating", "deactivating"])
def test_a_member_that_does_not_stop_is_not_reported_as_cleared(desk, state):
    desk.install(S1)
    desk.move(S1)
    desk.states["spare-server@1.service"] = state
    assert (desk.clear(), desk.secrets()) == (False, {"server-1.key", "authority.key"})
    assert f"spare-server@1.service is still {state}" in desk.lines[0]
    desk.states["spare-server@1.service"] = "failed"
    assert (desk.clear(), desk.secrets()) == (True, set())


def test_a_lost_witness_needs_no_attention(desk):
    desk.move(W0)
    desk.is_up = False
    assert (desk.clear(), list(desk.keys.glob("member-hosts/*,c"))) == (True, [])


def test_a_move_that_was_given_up_erases_nothing(desk):
    desk.install(S1)
    former_hosts.remember_hosts(load(desk.file))
    replace_member_key(load(desk.file), desk.keys, S1)
    assert (desk.clear(), desk.secrets(), desk.stopped) == (True, {"server-1.key", "authority.key"}, [])


@pytest.mark.parametrize(("present", "kept"), [(S1, "server-1.key"), (S0, "server-0.key")])
def test_a_present_server_keeps_its_keys_whatever_its_host_is_called(desk, present, kept):
    desk.install(S1)
    desk.move(S1)
    desk.install(present)
    assert (desk.clear(), desk.secrets()) == (True, {kept, "authority.key"})
    assert "spare-renew.timer" not in desk.stopped


def test_another_cell_at_the_former_address_is_left_alone(desk, tmp_path: Path, monkeypatch):
    Desk(tmp_path / "other", monkeypatch).install(S1)
    shutil.copytree(tmp_path / "other/root", desk.root, dirs_exist_ok=True)
    monkeypatch.setattr(former_hosts, "run_former_host_tasks", desk._run)
    desk.move(S1)
    assert (desk.clear(), desk.secrets(), desk.stopped) == (True, {"server-1.key", "authority.key"}, [])


def test_a_renamed_host_keeps_a_key_that_this_workstation_does_not_know(desk):
    desk.install(S1)
    desk.move(S1)
    (desk.root / "etc/spare").mkdir(parents=True)
    shutil.copy(desk.file, desk.root / "etc/spare/cell.toml")
    assert (desk.clear(), desk.secrets(), desk.stopped) == (True, {"server-1.key", "authority.key"}, [])
