"""The front of a cell that serves NFS: its keys, and the files of a deployment in a real HAProxy and proxy."""

import base64
import contextlib
import re
import shlex
import socket
import struct
import subprocess
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner

from exec_wrapper.protocol.nfs.constants import NFS_PROGRAM
from exec_wrapper.protocol.nfs.rpc import encode_call, encode_reply
from replica_manager.cli.root import spare
from replica_manager.config.loader import examine, load
from replica_manager.deploy.hosts.cell_file import Host
from replica_manager.deploy.hosts.facts import Request
from replica_manager.deploy.hosts.front import gateways
from replica_manager.deploy.hosts.front.installation import site_url
from replica_manager.deploy.interface import Options
from replica_manager.deploy.machine.cell import spare_command
from replica_manager.deploy.machine.network import namespaces
from replica_manager.proxy.nfs.listener import marked
from replica_manager.proxy.nfs.no_locks import LOCK_PROGRAM
from tests.replica_manager.deploy.hosts.front.sites import FRONT, Lab
from tests.waiting import until

ADDRESS, CLIENT, STRANGER = FRONT[-1], "192.0.2.70", "192.0.2.130"


def init(directory: Path, mode: str = "spare") -> Path:
    hosts = "192.0.2.1,192.0.2.2,192.0.2.3" + ",192.0.2.4 --front-hosts 192.0.2.5,192.0.2.6" * (mode != "spare")
    options = f"--service nfs --mode {mode} --hosts {hosts} --nfs-allow 192.0.2.64/26".split()
    output = CliRunner().invoke(spare, ["init", str(directory / "shop"), *options, "--address", ADDRESS]).output
    assert (output.endswith(f" {ADDRESS}:/files /mnt\n"), "Encrypt" in output) == (True, False), output
    return directory / "shop/spare.toml"


@pytest.mark.parametrize("mode", ["spare", "pbft", "rebft"])
def test_a_new_cell_has_no_findings(tmp_path: Path, mode: str) -> None:
    assert examine(init(tmp_path, mode))[1].findings == []


@pytest.mark.parametrize(
    ("options", "host"), [(FRONT, "shop.test"), (FRONT[2:], ADDRESS), (("--address", "2001:db8::9"), "[2001:db8::9]")]
)
def test_a_dns_name_is_optional(tmp_path: Path, options: tuple[str, ...], host: str) -> None:
    words = ["init", str(tmp_path / "shop"), "--service=nfs", "--hosts=a,b,c", f"--nfs-allow={CLIENT}", *options]
    assert CliRunner().invoke(spare, words).output.endswith(f" {host}:/files /mnt\n")
    config = load(tmp_path / "shop/spare.toml")
    assert (config.front.is_enabled, site_url(config)) == (True, f"nfs://{host}:2049/")


@pytest.mark.parametrize(
    ("old", "new", "cause"),
    [
        (f'address = "{ADDRESS}"', "", "needs a floating address"),
        ("port = 2049", "port = 80", "also the port"),
        ("nfs_port = 2049", "", "needs `nfs_port`"),
        ('"192.0.2.64/26"', "", "can act as any user"),
        ("64/26", "65/26", "host bits"),
        ("64/26", "0/24", "includes a host of the cell"),
        ("192.0.2.64/26", "fe80::1%a", "zone"),
        ('"framed"', '"http"', "does not speak HTTP"),
        ("[front]", '[front]\ncertificate = "a"', "does not apply"),
    ],
)
def test_a_wrong_key_is_named(tmp_path: Path, old: str, new: str, cause: str) -> None:
    file = init(tmp_path)
    file.write_text(file.read_text().replace(old, new))
    assert any(cause in one.message for one in examine(file)[1].findings)


def deploy(file: Path, directory: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Put the files of the last front host into `directory`, and make their paths point there."""

    def run_tasks(host: Host, layout: dict[str, Any], files: str, *_: object) -> tuple[bool, object]:
        for name, content in (word.split(":") for word in files.split()):
            data = re.sub(rb"/run/(credentials|spare-haproxy)/[^/]+", bytes(directory), base64.b64decode(content))
            (directory / Path(name.replace("gateway/", "keys_")).name).write_bytes(data)
        return True, {"address": host.name, "interface": "lo"}

    monkeypatch.setattr(gateways, "run_gateway_tasks", run_tasks)
    file.write_text(file.read_text() + "\n[gateway]\nenabled = false\n")  # so that no image is needed
    file.with_name("keys").mkdir()
    result = CliRunner().invoke(spare, ["keys", "init", "-c", str(file)])
    assert result.exit_code == 0, result.output
    deployment = gateways.Gateways(load(file), Request(str(file)), Options(), print)
    deployment.check()
    deployment.deploy()


@pytest.mark.long
@pytest.mark.netns
@pytest.mark.parametrize("mode", ["spare", "pbft"])
def test_the_proxy_judges_the_real_address_of_a_client(lab: Lab, monkeypatch: pytest.MonkeyPatch, mode: str) -> None:
    here, keep, log = lab.directory, lab.stack.enter_context, lab.directory / "log"
    deploy(init(here, mode), here, monkeypatch)
    subprocess.run([*lab.enter, "ip", "address", "add", f"{ADDRESS}/24", "dev", "lo"], check=True)
    arguments = shlex.split((here / "keys_environment").read_text().removeprefix("ARGUMENTS="))
    proxy = spare_command("proxy", f"--config={here}/keys_cell.toml", "--deadline-s=1", *arguments)
    enter = [*lab.enter, "env", f"CREDENTIALS_DIRECTORY={here}", f"STATE_DIRECTORY={here}", f"TMPDIR={here}"]
    process = keep(subprocess.Popen([*enter, *proxy], stderr=keep(log.open("w"))))
    lab.stack.callback(process.kill)
    until(lambda: "listening for NFS" in log.read_text() or process.poll(), "the proxy")
    assert process.returncode is None, log.read_text()
    haproxy = ["setpriv", "--bounding-set=-all,+net_bind_service", "haproxy", "-db", "-n", "50"]  # as in its unit
    lab.stack.callback(keep(subprocess.Popen([*enter, *haproxy, "-f", here / "haproxy.cfg"])).kill)

    def connect(source: str, source_port: int = 0, target: tuple[str, int] = (ADDRESS, 2049)) -> socket.socket | None:
        with contextlib.suppress(ConnectionRefusedError):
            return keep(
                namespaces.call_in(lab.name, lambda: socket.create_connection(target, 30, (source, source_port)))
            )
        return None

    until(lambda: connect(STRANGER), "HAProxy")
    until(lambda: f"{STRANGER}: its address is in no network" in log.read_text(), "the refusal")
    call = marked(encode_call(1, NFS_PROGRAM, 3, 1, None))
    (ordinary := connect(CLIENT)).sendall(call)
    assert ordinary.recv(100) == marked(struct.pack(">5I", 1, 1, 1, 1, 5))  # AUTH_TOOWEAK
    host, port = arguments[arguments.index("--nfs-listen") + 1].split(":")
    forger = connect(host, 0, (host, int(port)))
    with contextlib.suppress(ConnectionError):
        forger.sendall(f"PROXY TCP4 {CLIENT} {ADDRESS} 700 2049\r\n".encode() + call)
        assert forger.recv(100) == b""
    assert "an NFS call waits for the cell" not in log.read_text()
    connect(CLIENT, 700).sendall(call)
    until(lambda: "an NFS call waits for the cell" in log.read_text(), "the call")
    locker = until(lambda: connect(CLIENT, 0, (ADDRESS, 111)), "HAProxy on port 111")
    locker.sendall(marked(encode_call(1, LOCK_PROGRAM, 4, 2, None, bytes(4))))
    assert locker.recv(100) == marked(encode_reply(1, struct.pack(">II", 0, 2)))  # NLM4_DENIED_NOLOCKS
