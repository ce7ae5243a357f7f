"""A cell on three fresh hosts, from nothing to a restored copy, run with the operator's commands from a fourth host.

`pytest -s` shows every command with its output and its duration.
"""

import contextlib
import json
import re
import subprocess
import time
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest
import tomlkit

from agreement.identifiers import MemberId
from replica_manager.hosts.names import HostNames
from tests.hosts.testbed import TIMEOUT_S, Bed, Guest, wait_for

pytestmark = [pytest.mark.long, pytest.mark.netns, pytest.mark.timeout(3600)]

SITE = Path(__file__).with_name("token_site.py")
WRAPPER = ["env", "PYTHONPATH=/mnt", "python3", "-m", "exec_wrapper", "--link", "unix:{channel}", SITE.stem, "{disk}"]
COMMAND_TIMEOUT_S = 3 * TIMEOUT_S
FETCH = "import urllib.request as web; print(web.urlopen('http://127.0.0.1:8080/').read().decode())"


class Cell:
    """A cell's directory on the workstation, and the hosts of its members."""

    def __init__(self, desk: Guest, name: str, hosts: list[Guest], slot: int = 0, by_name: bool = False) -> None:
        """Write the cell file with `spare init`, and put the token site in place of the sample."""
        self.desk, self.name, self.names = desk, name, HostNames(name, slot)
        *self.servers, self.witness = hosts
        addresses = ",".join(host.name if by_name else host.address for host in hosts)
        desk.run(f"spare init {name} --service key-value --driver subprocess --hosts {addresses} --slot {slot}")
        document = tomlkit.parse(desk.run(f"cat {name}/spare.toml"))
        document["service"] = {"command": WRAPPER, "listen": "http"}
        document["drills"] = {"enabled": True}
        document["backup"] = {"directory": "/var/backups/spare"}
        for server in document["server"]:
            server["framed_address"] = f"{server['host']}:{self.names.port(7701)}"
        desk.write(f"{name}/spare.toml", tomlkit.dumps(document))
        self.spare("cell check")

    @property
    def hosts(self) -> list[Guest]:
        return [*self.servers, self.witness]

    def spare(self, words: str) -> str:
        """Run a command on the workstation, which must exit with 0."""
        began_s = time.monotonic()
        output = self.desk.run(f"cd {self.name}; spare {words} 2>&1", timeout_s=COMMAND_TIMEOUT_S)
        print(f"$ spare {words}  ({time.monotonic() - began_s:.0f} s)\n{output}\n", flush=True)
        return output

    def ask(self, words: str) -> dict[str, Any]:
        return json.loads(self.desk.run(f"cd {self.name}; spare {words} -o json"))

    def wait_for_status(self, exit_code: int) -> None:
        command = f"cd {self.name}; spare status"
        wait_for(f"status {exit_code}", lambda: self.desk.attempt(command).returncode == exit_code)

    def processes(self) -> list[str]:
        """Return a value for each member that changes when it restarts."""
        units = map(self.names.member_unit, (*map(MemberId.server, range(len(self.servers))), MemberId.witness(0)))
        show = "systemctl show --value --property InvocationID"
        return [host.run(f"{show} {unit}") for host, unit in zip(self.hosts, units, strict=True)]

    def digest(self) -> str:
        """Return the digest of the service's state, which all four domains must have."""
        digests = list(self.ask("checkpoint")["digests"].values())
        assert digests == digests[:1] * 4
        return digests[0]

    def start_proxy(self) -> None:
        self.desk.run(f"install -m 644 {self.name}/spare.toml /etc/spare/cell.toml; systemctl restart spare-proxy")

    def tokens(self) -> Counter[str]:
        return Counter(self.desk.run("python3", FETCH).split())


class Load:
    """Clients on the workstation that write through its proxy and never retry."""

    def __init__(self, desk: Guest | list[str], log: Path) -> None:
        """`desk` may also be the command line of other clients."""
        self._command = desk.ssh(f"exec python3 /mnt/{SITE.name} t") if isinstance(desk, Guest) else desk
        self._log = log

    @contextlib.contextmanager
    def running(self) -> Iterator[None]:
        with self._log.open("wb") as log, subprocess.Popen(self._command, stdin=subprocess.PIPE, stdout=log) as clients:
            self.require_progress()
            yield
        assert clients.returncode == 0

    def requests(self) -> list[tuple[str, str, float]]:
        """Return the token, outcome and duration of each finished request. None may have failed."""
        requests = [json.loads(line) for line in self._log.read_text().split("\n")[:-1]]
        assert [one for one in requests if one[1] != "200 added"] == []
        return requests

    def require_progress(self) -> None:
        wanted = len(self.requests()) + 20
        wait_for("more acknowledged writes", lambda: len(self.requests()) >= wanted)


@pytest.fixture
def desk(bed: Bed, package: Path) -> Iterator[Guest]:
    """The operator's workstation. The journals of all hosts are part of the report of a failure."""
    (guest,) = bed.start("desk")
    guest.make_workstation()
    guest.install(bed.share(package), "ansible-core")
    bed.share(SITE)
    yield guest
    for host in bed.guests.values():
        if host.is_on:
            print(host.attempt("journalctl --lines 25 --unit 'spare-*'").stdout)


def test_the_life_of_a_cell(bed: Bed, desk: Guest, package: Path, next_package: Path, tmp_path: Path) -> None:
    cell, load = Cell(desk, "shop", bed.start("alpha", "beta", "gamma")), Load(desk, tmp_path / "load")
    deploy_twice(cell, bed.share(package))
    cell.start_proxy()
    newer = bed.share(next_package)
    with load.running():
        recover_and_drill(cell)
        upgrade(cell, newer)
        load.require_progress()
        replace_server_and_crash_the_other(bed, cell, newer, load)
        replace_witness(bed, cell, newer)
        freeze_server(cell, load)
        leave_and_join(cell, load)
        renew_certificates(cell)
        load.require_progress()
    requests = load.requests()
    print(f"{len(requests)} writes, none failed; the slowest took {max(one[2] for one in requests):.1f} s")
    written = Counter(token for token, _, _ in requests)
    assert cell.tokens() == written

    digest = cell.digest()
    power_cycle(bed, cell)
    assert (cell.tokens(), cell.digest()) == (written, digest)

    copy = restore_elsewhere(bed, cell, newer)
    assert (copy.tokens(), copy.digest()) == (written, digest)


def deploy_twice(cell: Cell, package: str) -> None:
    cell.spare(f"deploy --package {package}")
    assert "unknown" not in cell.spare("status")
    files = "find /etc/spare /etc/systemd/system /var/lib/spare/shop/keys /usr/lib/spare -maxdepth 2 -printf '%p %C@\n'"
    before = cell.processes(), [host.run(files) for host in cell.hosts]
    cell.spare(f"deploy --package {package}")
    assert (cell.processes(), [host.run(files) for host in cell.hosts]) == before


def active_domains(cell: Cell) -> set[str]:
    return {row["domain"] for row in cell.ask("replicas")["domains"] if row["role"] == "active"}


def recover_and_drill(cell: Cell) -> None:
    before = active_domains(cell)
    cell.spare("recover")
    assert len(before | active_domains(cell)) == 4
    cell.wait_for_status(0)
    assert cell.ask("drill lie --yes")["is_masked"]
    cell.spare("explain")
    cell.wait_for_status(0)


def upgrade(cell: Cell, package: str) -> None:
    cell.spare(f"deploy --package {package}")
    cell.spare("status")
    for host in cell.hosts:
        assert "/releases/1.1-" in host.run("pgrep --list-full --full '[r]eplica_manager (server|witness) run'")


def replace_server_and_crash_the_other(bed: Bed, cell: Cell, package: str, load: Load) -> None:
    """Afterwards, only the new host serves, so the witness and the proxy must have learned its address."""
    others = cell.processes()[1:]
    cell.servers[0].destroy()
    load.require_progress()
    cell.wait_for_status(3)
    (cell.servers[0],) = bed.start("delta")
    cell.spare(f"server replace 0 --host {cell.servers[0].address} --package {package} --yes")
    cell.spare("status")
    assert cell.processes()[1:] == others

    cell.servers[1].cut_power()
    load.require_progress()
    cell.wait_for_status(3)
    bed.power_on(cell.servers[1])
    cell.wait_for_status(0)


def replace_witness(bed: Bed, cell: Cell, package: str) -> None:
    cell.witness.destroy()
    (cell.witness,) = bed.start("epsilon")
    cell.spare(f"witness replace 0 --host {cell.witness.address} --package {package} --yes")
    cell.spare("status")


def freeze_server(cell: Cell, load: Load) -> None:
    """The cell continues only if the new witness votes. The watchdog restarts this server, and no other member."""
    host, before = cell.servers[0], cell.processes()
    host.run("systemctl kill --kill-whom=main --signal=STOP spare-server@0")
    load.require_progress()
    wait_for("the watchdog", lambda: cell.processes()[0] != before[0])
    cell.wait_for_status(0)
    assert cell.processes()[1:] == before[1:]
    journal = host.run("journalctl --unit spare-server@0")
    assert "Watchdog timeout" in journal
    assert "most recent call first" in journal


def leave_and_join(cell: Cell, load: Load) -> None:
    """systemd does not restart a server that has left."""
    cell.spare("server leave 1 --yes")
    wait_for("the unit to stop", lambda: cell.servers[1].run("systemctl is-active spare-server@1 || :") == "inactive")
    load.require_progress()
    cell.spare("server join 1")
    cell.wait_for_status(0)


def renew_certificates(cell: Cell) -> None:
    """The timer's service on one server renews the certificates on all hosts."""
    host, certificates = cell.servers[0], "cat /var/lib/spare/shop/keys/[sw]*-?.crt"
    host.run("systemctl is-active spare-renew.timer")
    before = [one.run(certificates) for one in cell.hosts]
    host.run("systemctl start spare-renew")
    assert [one.run(certificates) for one in cell.hosts] == before
    host.write("/etc/default/spare-renew", "ARGUMENTS=--always\n")
    host.run("systemctl start spare-renew; rm /etc/default/spare-renew")
    assert all(one.run(certificates) != old for one, old in zip(cell.hosts, before, strict=True))


def power_cycle(bed: Bed, cell: Cell) -> None:
    """All power buttons are pressed at once, as by an uninterruptible power supply that runs empty."""
    began_s = time.time()
    with ThreadPoolExecutor() as pool:
        list(pool.map(Guest.power_off, cell.hosts))
    bed.power_on(*cell.hosts)
    cell.wait_for_status(0)
    for host in cell.hosts:
        journal = host.run(f"journalctl --boot=-1 --unit 'spare-*' --since=@{began_s:.6f}")
        assert re.search(r"@\d.service: Deactivated successfully", journal)
        assert not re.search("Killing process|Failed with result", journal), journal


def restore_elsewhere(bed: Bed, cell: Cell, package: str) -> Cell:
    cell.servers[0].run("systemctl is-active spare-backup.timer; systemctl start spare-backup")
    cell.servers[0].run("spare backup --config /etc/spare/cell.toml --verify")
    backup = cell.ask("backup /root/backups")
    for host in cell.hosts:
        host.destroy()
    copy = Cell(cell.desk, "copy", bed.start("zeta", "eta", "theta"))
    copy.spare(f"restore {backup['file']} --package {package} --yes")
    assert copy.digest() == backup["digest"]
    copy.start_proxy()
    return copy
