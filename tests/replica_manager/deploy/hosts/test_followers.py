"""Where a follower runs, which keys it gets, and when it is removed."""

import base64
import io
import random
import tarfile
from pathlib import Path
from typing import Any

import pytest

from agreement.pbft.membership import FOLLOWER
from replica_manager.admin.pki.cell_keys import ensure_keys
from replica_manager.admin.pki.operators import follower_file, read_operator
from replica_manager.admin.pki.signing_keys import ensure_client_certificate, ensure_key
from replica_manager.config.key_files import revoked_keys
from replica_manager.config.loader import load
from replica_manager.config.schema import Config
from replica_manager.deploy.errors import DeployError, HostUnreachable
from replica_manager.deploy.hosts import deployment, followers
from replica_manager.deploy.hosts.cell_file import Host
from replica_manager.deploy.hosts.facts import Request
from replica_manager.deploy.hosts.new_cell import create_cell
from replica_manager.deploy.interface import Options
from replica_manager.protocol.control_methods import is_allowed
from replica_manager.records.standby_pair import Pair, StandbyError, write_pair


class Desk:
    """A workstation with the primary `a` and its standby `b`, whose playbooks are only recorded."""

    def __init__(self, directory: Path, monkeypatch: pytest.MonkeyPatch, mode: str = "spare") -> None:
        self.directory, self.lost, self.files = directory, set(), {}
        for name in "ab":
            hosts = [Host(f"{name}{number}") for number in range(3 if mode == "spare" else 4)]
            create_cell(directory / name, "key-value", "libvirt", hosts, mode=mode)
            ensure_keys(self.cell(name), directory / name / "keys")
        self._text = self.cell("b").path.read_text()
        self.set_phase("following")
        monkeypatch.setattr(followers, "run_gateway_tasks", self._run)
        monkeypatch.setattr(followers, "distribute", lambda _: [])

    def cell(self, name: str) -> Config:
        return load(self.directory / name / "spare.toml")

    def set_phase(self, phase: Any) -> None:
        pair = Pair("1" * 64, "a", "b", "../b/spare.toml", phase, primary_file="../a/spare.toml")
        write_pair(pair, self.cell("a"), self.cell("b"))

    def set_host(self, host: str) -> None:
        self.cell("b").path.write_text(f'{self._text}\n[standby]\nfollower_host = "{host}"\n')

    def deploy(self, name: str = "b") -> list[str]:
        config, self.lines = self.cell(name), []
        for one in followers.followers_of(config, Request(str(config.path)), Options(), self.lines.append):
            one.converge()
        return self.lines

    def _run(self, host: Host, layout: dict[str, Any], files: str, *_: object) -> tuple[bool, None]:
        if host.name in self.lost:
            raise HostUnreachable("no route", "", [])
        self.lines.append(f"{layout['action']} {host.name}")
        if files:
            with tarfile.open(fileobj=io.BytesIO(base64.b64decode(files.partition(":")[2]))) as archive:
                self.files = {one.name: archive.extractfile(one).read() for one in archive}
        return True, None


def test_a_follower_that_moves_or_ends_loses_its_access(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    desk = Desk(tmp_path, monkeypatch)
    assert desk.deploy() == ["start b0"]
    files, first = desk.files, read_operator(follower_file(tmp_path / "a/keys", "b"))
    assert (desk.deploy("a"), desk.files) == (["start b0"], files), "nothing has changed, so it does not restart"
    desk.lost.add("b0")
    assert desk.deploy("a") == ["warning: the follower was left as it is: no route"]
    with pytest.raises(HostUnreachable):
        desk.deploy()
    desk.set_host("x")
    assert desk.deploy()[1:] == ["start x"]
    assert revoked_keys(tmp_path / "a/keys") == {first.key_id}
    desk.set_phase("detached")
    assert (desk.deploy(), desk.deploy()) == (["remove x"], [])
    assert [len(revoked_keys(tmp_path / name / "keys")) for name in "ab"] == [2, 2]


def test_a_promoted_cell_does_without_the_directory_of_its_primary(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (desk := Desk(tmp_path, monkeypatch)).deploy()
    desk.set_phase("promoted")
    (tmp_path / "a").rename(tmp_path / "lost")
    assert desk.deploy() == ["remove b0"]


def test_with_pbft_it_runs_beside_no_server_and_has_only_its_own_keys(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    desk = Desk(tmp_path, monkeypatch, "pbft")
    for host, cause in (("", "has no host"), ("ops@a1", "a1 runs a server"), ("b3", "b3 runs a server")):
        desk.set_host(host)
        with pytest.raises(DeployError, match=cause):
            desk.deploy()
    key = ensure_key(tmp_path / "b/keys", FOLLOWER)
    ensure_client_certificate(tmp_path / "b/keys", "b", FOLLOWER)
    desk.set_host("x")
    assert desk.deploy() == ["start x"]
    secrets = {name for name, content in desk.files.items() if b"PRIVATE" in content or name.endswith(".key")}
    own = {f"standby/keys/signing/{FOLLOWER}/{name}" for name in (f"{key.hex()}.key", "tls.pem")}
    assert secrets == {"primary/keys/operator.pem", "standby/keys/operator.pem", *own}
    for name in secrets - own:
        (tmp_path / "sent.pem").write_bytes(desk.files[name])
        role = read_operator(tmp_path / "sent.pem").role
        asked = ("follow_poll", "follow_detach", "follow_resume", "send_state", "submit", "stop", "events", "unlisted")
        assert [method for method in asked if is_allowed(role, method)] == ["follow_poll"]
    monkeypatch.setattr(followers, "refresh_keys", lambda cell, names, tell: tell(f"refresh {cell.cell.name} {names}"))
    desk.set_host("y")
    assert desk.deploy() == [f"refresh b ['{FOLLOWER}']", "remove x", "start y"]


def test_a_half_created_standby_is_not_deployed_without_its_state(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (desk := Desk(tmp_path, monkeypatch)).set_phase("creating")
    monkeypatch.setattr(deployment, "run_role", lambda *_: pytest.fail("a host was contacted"))
    with pytest.raises(DeployError, match="has not finished"):
        deployment.deploy(desk.cell("b"), Options(), print)


def test_a_renamed_directory_is_not_taken_for_the_other_cell(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    desk = Desk(tmp_path, monkeypatch)
    (tmp_path / "a").rename(tmp_path / "old")
    (tmp_path / "b").rename(tmp_path / "a")
    for directory, missing in (("old", "b"), ("a", "a")):
        with pytest.raises(StandbyError, match=f"cell {missing} is no longer at"):
            desk.deploy(directory)


def test_its_files_fit_into_a_credential_or_are_refused() -> None:
    keys = random.Random(0).randbytes(1_000_000)
    handovers = b"".join(keys[: 4 * 32 * epoch] for epoch in range(150))
    assert len(followers._archive({"handovers": handovers})) < 1_000_000 < len(handovers)
    with pytest.raises(DeployError, match="the largest is handovers"):
        followers._archive({"handovers": keys})
