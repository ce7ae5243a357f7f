"""Where `spare deploy` puts the gateways, and what it does when one of their hosts fails."""

import base64
import contextlib
import tomllib
from pathlib import Path
from typing import Any

import pytest

from images.services.gateway import GatewaySettings, write_gateway_settings
from replica_manager.admin.pki.cell_keys import ensure_keys
from replica_manager.admin.pki.operators import state_of
from replica_manager.admin.pki.proxies import list_proxies
from replica_manager.admin.pki.signing_keys import ensure_membership
from replica_manager.config.loader import load
from replica_manager.deploy.errors import DeployError, HostsFailed, HostUnreachable
from replica_manager.deploy.hosts.cell_file import Host
from replica_manager.deploy.hosts.facts import Request
from replica_manager.deploy.hosts.front import gateways, link_keys
from replica_manager.deploy.hosts.new_cell import create_cell
from replica_manager.deploy.interface import Options

CLIENTS = '[byzantine]\nclients = ["gateway-0", "gateway-1"]\n'


class Desk:
    """A workstation whose playbooks are only recorded."""

    def __init__(self, directory: Path, monkeypatch: pytest.MonkeyPatch, mode: str = "spare") -> None:
        hosts = [Host(name) for name in ("abc" if mode == "spare" else "abcd")]
        (self.file,) = create_cell(directory, "key-value", "libvirt", hosts, mode=mode)
        self.text = self.file.read_text()
        write_gateway_settings(GatewaySettings(name="shop", signing_key=bytes(32), secrets={"k": "s3cret"}), directory)
        ensure_keys(load(self.file), directory / "keys")
        monkeypatch.setattr(link_keys, "distribute", lambda _: [])  # The hosts do not exist.
        self.failures: dict[str, DeployError] = {}
        self.runs: list[tuple[str, dict[str, Any], dict[str, bytes]]] = []
        self.lines: list[str] = []
        monkeypatch.setattr(gateways, "run_gateway_tasks", self._run)

    def _run(self, host: Host, layout: dict[str, Any], files: str, *_: object) -> tuple[bool, None]:
        pairs = (word.split(":") for word in files.split())
        self.runs.append((host.name, layout, {Path(name).name: base64.b64decode(content) for name, content in pairs}))
        if host.name in self.failures:
            raise self.failures[host.name]
        return True, None

    def gateways(self, lines: str = "") -> gateways.Gateways:
        self.file.write_text(f'{self.text}\n[gateway]\nservice = "gateway.json"\n{lines}')
        self.runs.clear()
        return gateways.Gateways(load(self.file), Request(str(self.file)), Options(), self.lines.append)

    def actions(self) -> list[str]:
        return [f"{layout['action']} {host}" for host, layout, _ in self.runs]


def test_the_standby_starts_first_and_a_former_host_loses_the_secrets(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    desk = Desk(tmp_path, monkeypatch)
    desk.gateways().deploy()
    assert desk.actions() == ["start b", "start a"]
    _, layout, files = desk.runs[0]
    assert (b"s3cret" in files["gateway.json"], "s3cret" in str(layout)) == (True, False)
    assert tomllib.loads(files["cell.toml"].decode())["service"]["listen"] == "http"
    desk.gateways('hosts = ["a", "ops@x"]').deploy()
    assert desk.actions() == ["start x", "start a", "remove b"]
    assert (b"--link-key" in files["environment"], b"PRIVATE KEY" in files["link.pem"]) == (True, True)
    states = {proxy.name: state_of(proxy, tmp_path / "keys") for proxy in list_proxies(tmp_path / "keys")}
    assert states == {"gateway-a": "valid", "gateway-b": "revoked", "gateway-x": "valid"}
    desk.gateways().stop()
    assert desk.actions() == ["stop a", "stop x"]
    desk.failures["x"] = HostUnreachable("no route", "", [])
    desk.gateways("enabled = false").deploy()
    assert (desk.actions(), "x cannot be reached and keeps" in desk.lines[-1]) == (["remove a", "remove x"], True)
    assert not desk.gateways("enabled = false").deploy()


@pytest.mark.parametrize(
    ("failure", "actions"), [(HostsFailed, ["start b"]), (HostUnreachable, ["start b", "start a"])]
)
def test_a_standby_that_does_not_start_protects_the_other_gateway(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, failure: type[HostsFailed], actions: list[str]
) -> None:
    desk = Desk(tmp_path, monkeypatch)
    desk.failures["b"] = failure("it failed", "", [])
    with pytest.raises(DeployError, match="it failed"):
        desk.gateways().deploy()
    assert desk.actions() == actions


@pytest.mark.parametrize(
    ("lines", "message"),
    [
        (CLIENTS, "has no host"),
        (f'hosts = ["x", "root@D"]\n{CLIENTS}', "d runs a server"),
        (f'hosts = ["x", "x"]\n{CLIENTS}', "listed twice"),
        ('hosts = ["x", "y"]', "its own key"),
    ],
)
def test_a_server_that_may_lie_gets_no_gateway(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, lines: str, message: str
) -> None:
    with pytest.raises(DeployError, match=message):
        Desk(tmp_path, monkeypatch, "rebft").gateways(lines).check()


@pytest.mark.parametrize(
    ("hosts", "names"),
    [('"x", "y"', ""), ('"x", "z"', "1"), ('"x"', "1"), ('"y", "z"', "01"), ('"ops@x", "y"', "")],
)
def test_a_key_is_replaced_before_its_position_gets_another_host(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, hosts: str, names: str
) -> None:
    desk, refreshed = Desk(tmp_path, monkeypatch, "rebft"), []
    first = desk.gateways(f'hosts = ["x", "y"]\n{CLIENTS}')
    ensure_membership(load(desk.file), tmp_path / "keys")
    first.deploy()

    def refresh_keys(_cell: object, clients: list[str], _tell: object) -> None:
        assert not desk.runs
        refreshed.append(clients)
        if len(refreshed) == 1:
            raise KeyboardInterrupt

    monkeypatch.setattr(gateways, "refresh_keys", refresh_keys)
    for _ in range(3):
        with contextlib.suppress(KeyboardInterrupt):
            desk.gateways(f"hosts = [{hosts}]\n{CLIENTS}").deploy()
    assert refreshed == ([[f"gateway-{number}" for number in names]] * 2 if names else [])
