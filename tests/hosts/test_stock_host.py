"""The packaged units and each driver on a host as Debian ships it: AppArmor enforcing, and only cgroup v2.

All members of a cell run on the one host, which is emulated. The operator's commands and the clients run on this
machine. `pytest -s` shows every command with its output and its duration.
"""

import contextlib
import json
import re
import shlex
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from images.build import build
from images.catalog import Catalog
from replica_manager.system.directories import data_directory
from tests.hosts.stock_host import PATIENCE_S, StockHost
from tests.hosts.testbed import Bed, paced
from tests.waiting import until

pytestmark = [pytest.mark.release, pytest.mark.alone, pytest.mark.vm, pytest.mark.timeout(3 * 3600)]

CELL = """\
[cell]
name = "shop"
kind = "hosts"
state_dir = "/var/lib/spare/shop"
[[server]]
id = 0
host = "one"
public_address = "{address}:7700"
private_address = "{address}:7800"
[[server]]
id = 1
host = "one"
public_address = "{address}:7701"
private_address = "{address}:7801"
[[witness]]
id = 0
host = "one"
private_address = "{address}:7802"
[service]
image = "key-value"
[drills]
enabled = true
[timeouts]
heartbeat_ms = 3000
election_ms = 60_000
crash_ms = 180_000
lag_ms = 180_000
stall_start_ms = 60_000
stall_max_ms = 120_000
progress_ms = 5000
boot_ms = 1_800_000
unanswered_ms = 120_000
[hypervisor]
image_dir = "/mnt/images"
{hypervisor}
"""
HYPERVISORS = {
    "lxc": 'driver = "lxc"',
    "embedded": 'driver = "libvirt"\nacceleration = "kvm"',
}
MEMBERS = "spare-server@0 spare-server@1 spare-witness@0"
CLIENT = """
import asyncio, select, sys
from exec_wrapper.examples.key_value_commands import decode_fields, encode_append, encode_get
from replica_manager.client.failover_client import Address, FailoverClient
from replica_manager.client.failover_values import FailoverSettings
from replica_manager.intake.port import Outcome

async def main():
    patient = FailoverSettings(900_000, 60_000, 60_000, connect_ms=60_000, hangup_ms=900_000)
    async with FailoverClient([Address(sys.argv[1], port) for port in (7700, 7701)], patient) as cell:
        session, written = await cell.open_session(), b""
        while not written or not await asyncio.to_thread(lambda: select.select([0], [], [], 3)[0]):
            written += (token := b"%d " % len(written))
            outcome, _ = await session.request(encode_append(sys.argv[2].encode(), token))
            assert outcome is Outcome.ANSWERED, outcome
            outcome, reply = await session.request(encode_get(sys.argv[2].encode()))
            assert (outcome, decode_fields(reply, 1)) == (Outcome.ANSWERED, [written])
        print(len(written.split()), "writes, each read back")

asyncio.run(main())
"""
"""Appends to a value, and compares all of it after each write, until its input ends."""


class Cell:
    """A cell whose members run on `host`, and its operator's directory."""

    def __init__(self, bed: Bed, host: StockHost, directory: Path, hypervisor: str) -> None:
        self.host, self._bed, self._directory = host, bed, directory
        (directory / "keys").mkdir(parents=True, exist_ok=True)
        (directory / "spare.toml").write_text(CELL.format(address=host.address, hypervisor=HYPERVISORS[hypervisor]))

    def bootstrap(self) -> None:
        self.spare("keys init")
        self.spare("keys issue")
        self.host.write("/etc/spare/cell.toml", (self._directory / "spare.toml").read_text())
        keys = subprocess.run(["tar", "-c", "keys"], cwd=self._directory, capture_output=True, check=True).stdout
        unpack = "rm -rf /var/lib/spare/shop; mkdir -p /var/lib/spare/shop; tar -xC /var/lib/spare/shop"
        subprocess.run(self.host.ssh(unpack), input=keys, check=True)
        once = "echo ARGUMENTS=--bootstrap | tee server-0.once server-1.once witness-0.once"
        self.host.run(f"mkdir -p -m 700 /run/spare; cd /run/spare; {once}")
        self.host.run(f"systemctl start {MEMBERS}")

    def _attempt(self, words: str) -> subprocess.CompletedProcess[str]:
        command = [*self._bed.enter, sys.executable, "-m", "replica_manager", *shlex.split(words)]
        return subprocess.run(command, cwd=self._directory, capture_output=True, text=True, timeout=PATIENCE_S)

    def spare(self, words: str) -> str:
        """Run an operator's command, which must exit with 0."""
        began_s, done = time.monotonic(), self._attempt(words)
        print(f"$ spare {words}  ({time.monotonic() - began_s:.0f} s)\n{done.stderr}{done.stdout}", flush=True)
        assert done.returncode == 0
        return done.stdout

    def ask(self, words: str) -> dict[str, Any]:
        return json.loads(self.spare(f"{words} -o json"))

    def wait_until_healthy(self) -> None:
        until(lambda: time.sleep(10) or self._attempt("status").returncode == 0, "a healthy cell", PATIENCE_S)

    def active_domains(self) -> set[str]:
        """The command gives a server 5 s to respond, which is not always enough for an emulated one."""

        def listing() -> str:
            done = self._attempt("replicas -o json")
            if "did not respond" in done.stderr:
                return ""
            assert done.returncode == 0, done.stderr
            return done.stdout

        rows = json.loads(until(paced(listing), "the list of domains"))["domains"]
        return {row["domain"] for row in rows if row["role"] == "active"}

    @contextlib.contextmanager
    def under_load(self) -> Iterator[None]:
        command = [*self._bed.enter, sys.executable, "-c", CLIENT, self.host.address, f"key{time.monotonic_ns()}"]
        with subprocess.Popen(command, stdin=subprocess.PIPE) as client:
            yield
        assert client.returncode == 0


@pytest.fixture(params=["bookworm", "trixie"])
def host(request: pytest.FixtureRequest, bed: Bed, package: Path) -> StockHost:
    """A running host with the package."""
    return start_host(bed, request.param, package)


def start_host(bed: Bed, release: str, package: Path) -> StockHost:
    image = build("key-value", Catalog(data_directory() / "images"), lambda progress: None)
    (bed.shared / "images").mkdir()
    subprocess.run(["cp", "-a", image.directory, bed.shared / "images"], check=True)
    host = StockHost(bed, "one", release, package)
    bed.power_on(host)
    return host


def test_each_driver_serves_masks_a_lie_and_recovers_without_a_denial(
    bed: Bed, host: StockHost, tmp_path: Path
) -> None:
    require_stock(host)
    for hypervisor in HYPERVISORS:
        cell = Cell(bed, host, tmp_path / hypervisor, hypervisor)
        cell.bootstrap()
        cell.wait_until_healthy()
        require_confinement(host, hypervisor)
        mask_a_lie_and_recover(cell)
        if hypervisor == "lxc":  # Its control groups must be usable again.
            kill_a_server(cell)
        stop(cell)
        assert host.denials() == []
    plant_a_denial(host)


def require_stock(host: StockHost) -> None:
    assert host.run("findmnt --noheadings --types cgroup,cgroup2 --output FSTYPE") == "cgroup2"
    assert "libvirtd (enforce)" in host.run("cat /sys/kernel/security/apparmor/profiles").splitlines()
    assert host.run("systemctl is-active apparmor auditd").split() == ["active"] * 2


def require_confinement(host: StockHost, hypervisor: str) -> None:
    def processes(name: str) -> list[list[str]]:
        listing = host.run(f"ps --no-headers -ww -o uid:12,pid,cgroup:300,label:100 -C {name}")
        print(re.sub(" +", " ", listing))
        return [line.split(maxsplit=3) for line in listing.splitlines()]

    if hypervisor == "lxc":
        assert [label for _, _, group, label in processes("libvirtd") if "spare" in group] == ["libvirtd (enforce)"] * 2
        domains = [one for one in processes("python3") if int(one[0]) != 0]
    else:
        domains = processes("qemu-system-x86")
    assert len(domains) == 4
    for user, pid, group, _ in domains:
        assert int(user) != 0
        assert "/spare-server@" in group
        if hypervisor == "lxc":
            limits = host.run(f"cd /sys/fs/cgroup{shlex.quote(group[3:])}; cat pids.max memory.max cpu.max")
            assert limits.splitlines() == ["4096", str(192 << 20), "100000 100000"]
        else:
            assert host.run(f"grep -E '^(NoNewPrivs|Seccomp):' /proc/{pid}/status").split()[1::2] == ["1", "2"]


def mask_a_lie_and_recover(cell: Cell) -> None:
    with cell.under_load():
        assert cell.ask("drill lie --yes --wait-s 600")["is_masked"]
        cell.wait_until_healthy()
        # systemd writes the settings of its control groups again, and must leave those of the domains alone.
        cell.host.run("systemctl daemon-reload")
        before = cell.active_domains()
        cell.spare("recover")
        assert len(before | cell.active_domains()) == 4
    cell.wait_until_healthy()


def kill_a_server(cell: Cell) -> None:
    invocation = "systemctl show --value --property InvocationID spare-server@1"
    before = cell.host.run(invocation)
    cell.host.run("systemctl kill --kill-whom=main --signal=KILL spare-server@1")
    until(paced(lambda: cell.host.run(invocation) != before), "the restart")
    cell.wait_until_healthy()


def stop(cell: Cell) -> None:
    """All domains have the same state, and nothing is left of them afterwards."""
    digests = list(cell.ask("checkpoint")["digests"].values())
    assert digests == digests[:1] * 4
    cell.host.run(f"systemctl stop {MEMBERS}")
    assert cell.host.run(f"systemctl show --value --property Result {MEMBERS}").split() == ["success"] * 3
    assert cell.host.attempt("pgrep --list-full 'qemu-system|libvirt_lxc|python3'").stdout == ""
    assert cell.host.run("find /sys/fs/cgroup -name 'spare-*.partition'") == ""


def plant_a_denial(host: StockHost) -> None:
    """The check of the audit log can fail. This denial is the one that NoNewPrivileges= in the unit would cause."""
    assert host.attempt("aa-exec --profile=libvirtd -- setpriv --no-new-privs /usr/bin/true").returncode != 0
    assert 'name="/usr/bin/true"' in until(paced(host.denials), "the denial")[0]
    assert "lost 0" in host.run("auditctl -s").splitlines()
