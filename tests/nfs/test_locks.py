"""With Linux's own `mount.nfs`, lock manager and status monitor, each file lock fails at once."""

import shlex
import sys
from pathlib import Path

import pytest

from benchmarks.nfs.kernel_client import MOUNT_POINT, NEEDS, GuestError, kernel_client
from benchmarks.nfs.servers import Server, replicated
from replica_manager.deploy.machine.cell import spare_command
from replica_manager.deploy.machine.loopback_ports import free_port
from replica_manager.services.new_site import mount_command
from tests.needs import unpacked
from tests.nfs.checker import PYTHON

pytestmark = [pytest.mark.long, pytest.mark.needs(*NEEDS, "rpcbind", "haproxy")]

REMOTE, LOCAL = "192.0.2.1", "127.0.0.1"
LOCAL_PROXY = f"""
defaults
    timeout connect 60s
    timeout client 1h
    timeout server 1h
listen nfs
    bind {LOCAL}:2049
    server proxy {REMOTE}:2049 source 192.0.2.2:512-1023
"""
"""Lets the guest find the proxy on its own loopback."""
AS_LOCAL_PROXY = """
import time
from replica_manager.proxy.nfs.own_machine import refusing_local_locks
with refusing_local_locks():
    time.sleep(3600)
"""
TAKE_LOCKS = f"""
import errno, fcntl, struct
question = struct.pack("hhqqi", fcntl.F_WRLCK, 0, 0, 0, 0)
for call, *arguments in (
    (fcntl.flock, fcntl.LOCK_EX),
    (fcntl.flock, fcntl.LOCK_SH | fcntl.LOCK_NB),
    (fcntl.lockf, fcntl.LOCK_EX),
    (fcntl.lockf, fcntl.LOCK_SH | fcntl.LOCK_NB, 1),
    (fcntl.fcntl, fcntl.F_OFD_SETLK, question),
    (fcntl.fcntl, fcntl.F_GETLK, question),
):
    with open("{MOUNT_POINT}/ledger", "a+") as file:
        try:
            call(file, *arguments)
            print("held")
        except OSError as error:
            print(errno.errorcode[error.errno])
"""


@pytest.fixture(scope="module")
def client(tmp_path_factory):
    directory, portmapper_port = tmp_path_factory.mktemp("locks"), free_port()
    unpacked("**/sbin/rpc.statd")
    with replicated(directory, "spare", stall_start_ms=20_000) as first:
        first.kill_front()
        options = [f"--state-dir={directory}/proxy", f"--nfs-portmapper={LOCAL}:{portmapper_port}"]
        with (
            Server(spare_command("proxy", "-c", str(first.cell.file), *options), directory) as server,
            kernel_client(server.port, memory_mib=256, portmapper_port=portmapper_port) as client,
        ):
            client.start_lock_services()
            (directory / "haproxy.cfg").write_text(LOCAL_PROXY)
            client.run(f"haproxy -D -n 20 -f {directory}/haproxy.cfg")
            client.run(f"cd {Path(__file__).parents[2]}; {sys.executable} -c {shlex.quote(AS_LOCAL_PROXY)} &")
            yield client


def mount(client, host, further=""):
    *_, options, export, _ = mount_command(host, 2049, "/files").split()
    client.run(f"{unpacked('**/sbin/mount.nfs')} {export} {MOUNT_POINT} -o {options}{further}")


@pytest.mark.parametrize("host", [REMOTE, LOCAL])
def test_a_mount_as_in_the_manual_gets_no_lock(client, host):
    mount(client, host)
    assert client.run(f"{PYTHON} -c {shlex.quote(TAKE_LOCKS)}", 120).split() == ["ENOLCK"] * 6
    assert client.run(f"echo {host} > {MOUNT_POINT}/ledger; cat {MOUNT_POINT}/ledger") == f"{host}\n"
    client.unmount()


@pytest.mark.parametrize("host", [REMOTE, LOCAL])
def test_a_mount_with_default_options_fails(client, host):
    with pytest.raises(GuestError, match=r"status 32"):
        client.run(f"{unpacked('**/sbin/mount.nfs')} {host}:/files {MOUNT_POINT} -o retry=0", 120)


def test_a_mount_from_an_ordinary_port_is_denied(client):
    with pytest.raises(GuestError, match="access denied by server"):
        mount(client, REMOTE, ",noresvport")
