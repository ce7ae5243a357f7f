"""The life of a cell of hosts, each in a network namespace, operated from a further one while clients write.

This is the short form of the test with systemd and SSH in `tests/hosts/`. Here the test itself starts the members.
"""

import json
import os
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from http.client import HTTPConnection
from pathlib import Path
from typing import Any

import pytest

from agreement.identifiers import MemberId
from replica_manager.admin.pki.cell_keys import replace_member_key
from replica_manager.admin.pki.distribution import distribute
from replica_manager.admin.pki.proxies import ensure_proxy_key
from replica_manager.config.address_plan import namespace_name
from replica_manager.deploy.machine.cell import (
    LocalCell,
    config_text,
    ignore,
    kill_and_wait,
    loopback_members,
    write_config,
)
from replica_manager.deploy.machine.network import namespaces, topology
from replica_manager.deploy.machine.network.bridges import install_filter
from replica_manager.deploy.machine.network.partitions import CUT_TABLE, heal_partitions
from replica_manager.state.export import export_state
from replica_manager.system.processes import identify
from tests.operations.live_cell import REPOSITORY
from tests.replica_manager.hosts_cell import S0, S1, SPARE, TIMEOUT_S, W0, HostsCell, wait_until

pytestmark = [pytest.mark.netns, pytest.mark.long, pytest.mark.timeout(900)]

NAME = f"life-{os.getpid()}"
ADDRESSES = {"s0": "10.78.0.10", "s1": "10.78.0.11", "w0": "10.78.0.12", "clients": "10.78.0.20"}
ADDRESSES |= {"s9": "10.78.0.30", "w9": "10.78.0.31"}  # the spare hosts
WRAPPER = ["env", f"PYTHONPATH={REPOSITORY}", sys.executable, "-P", "-m", "exec_wrapper", "--link", "unix:{channel}"]
SETTINGS = {
    "hypervisor": {"driver": "subprocess", "isolation": "none", "cpu_weight_background": 1.0},
    "service": {"listen": "http", "command": [*WRAPPER, "tests.hosts.token_site", "{disk}"]},
    "timeouts": {"crash_ms": 2000, "boot_ms": 60_000},
    "drills": {"enabled": True},
}
DIRECTORIES = {"state_dir": "state", "runtime_dir": "run"}


class NamespaceHosts(HostsCell):
    """Create and use it in a thread of the namespace `clients`."""

    has_own_network = True

    def __init__(self, root: Path) -> None:
        self.places = {member: str(member) for member in (S0, S1, W0)}
        super().__init__(root)
        self.operator = root / "operator"
        """Has only the cell file and one operator's certificate."""
        (self.operator / "keys").mkdir(parents=True)
        shutil.copy(self.keys / "operator.pem", self.operator / "keys")
        shutil.copy(self.config.path, self.operator)

    def cell_file(self, extra: str = "", adapter: str = "") -> str:
        def section(member: MemberId, **ports: int) -> dict[str, Any]:
            place = self.places[member]
            addresses = {f"{kind}_address": f"{ADDRESSES[place]}:{port}" for kind, port in ports.items()}
            return {"id": member.number, "host": place, **addresses}

        servers = [section(member, public=80, framed=7400, private=7200) for member in (S0, S1)]
        members = {"server": servers, "witness": [section(W0, private=7200)]}
        return config_text({"cell": {"name": NAME, "kind": "hosts", **DIRECTORIES}, **SETTINGS, **members})

    def start(self, member: MemberId, *options: str) -> None:
        start = super().start
        namespaces.call_in(namespace_name(NAME, self.places[member]), lambda: start(member, *options))

    def crash(self, member: MemberId) -> None:
        """Kill every process of a member's host."""
        kill_all(namespaces.process_ids(namespace_name(NAME, self.places[member])))
        self.processes.pop(member).wait(TIMEOUT_S)

    def replace(self, member: MemberId, place: str) -> None:
        """Destroy a member's host, and start the member at `place` with a new key. No other host's file changes."""
        self.crash(member)
        namespaces.delete(namespace_name(NAME, self.places[member]))
        shutil.rmtree(self.root / str(member))
        self.places[member] = place
        self.config = write_config(self.config.path, self.cell_file())
        shutil.copy(self.config.path, self.operator)
        replace_member_key(self.config, self.keys, member)
        assert distribute(self.config) == [member]
        self.install(member)
        self.start(member)

    def ok(self, *words: str) -> Any:
        """Run a command as the operator, and return its JSON output."""
        done = self.spare(*words, "-o", "json", SPARE_CONFIG=str(self.operator / "spare.toml"))
        assert done.returncode == 0, f"spare {' '.join(words)}: {done.returncode}\n{done.stdout}\n{done.stderr}"
        return json.loads(done.stdout)

    def wait_whole(self) -> None:
        """Wait until all members are linked, and both servers tolerate a fault."""

        def is_whole() -> bool:
            statuses = [self.call(member, "status") for member in (S0, S1, W0)]
            return all(
                (one["state"], one.get("faults_tolerated_now", 1)) == ("serving", 1)
                and all(link["up"] for link in one["links"])
                for one in statuses
            )

        wait_until(is_whole, "the cell has its full redundancy")


def kill_all(pids: list[int]) -> None:
    kill_and_wait([process for process in map(identify, pids) if process is not None])


@contextmanager
def proxy_of(directory: Path) -> Iterator[Path]:
    """Run a proxy on port 8080 with the file in `directory`, and yield its log."""
    log = directory / "proxy.log"
    words = ["proxy", "-c", str(directory / "spare.toml"), "--listen", "127.0.0.1:8080", "--state-dir", str(directory)]
    words += ["--link-key", str(directory / "link.pem")]
    with log.open("w") as output, subprocess.Popen([*SPARE, *words], stdout=output, stderr=output) as process:
        try:
            wait_until(lambda: "listening" in log.read_text(), "the proxy listens")
            yield log
        finally:
            process.terminate()


class Load:
    """Clients that write tokens through the proxy and never retry."""

    def __init__(self, file: Path) -> None:
        self._file = file

    def outcomes(self) -> dict[str, str]:
        rows = [json.loads(line) for line in self._file.read_text().split("\n")[:-1]]
        return {token: outcome for token, outcome, _ in rows}

    def wait_for_more(self) -> None:
        wanted = len(self.outcomes()) + 10
        wait_until(lambda: len(self.outcomes()) >= wanted, "further requests end")

    @contextmanager
    def running(self) -> Iterator[None]:
        command = [sys.executable, "-m", "tests.hosts.token_site", "t"]
        with (
            self._file.open("w") as file,
            subprocess.Popen(command, stdin=subprocess.PIPE, stdout=file, cwd=REPOSITORY),
        ):
            self.wait_for_more()
            yield


def stored_tokens(host: str, port: int) -> list[str]:
    connection = HTTPConnection(host, port, timeout=TIMEOUT_S)
    try:
        connection.request("GET", "/")
        return sorted(connection.getresponse().read().decode().split())
    finally:
        connection.close()


def operate_under_load(cell: NamespaceHosts, load: Load, proxy_log: Path) -> None:
    status = cell.ok("status")
    assert (status["state"], [one["state"] for one in status["servers"]]) == ("serving", ["serving", "serving"])
    cell.ok("recover")
    assert cell.call(S0, "status")["recoveries"] == {"begun": 1, "incomplete_in_a_row": 0}
    cell.wait_whole()
    assert cell.ok("drill", "lie", "--yes")["is_masked"]
    assert cell.call(S0, "status")["incidents"]["convictions"] == 1

    for member in (W0, S0, S1):
        cell.wait_whole()
        cell.stop(member)
        cell.start(member)
    cell.wait_whole()

    # Server 0 dials nobody, so the others find it only by its announcement.
    cell.replace(S0, "s9")
    cell.wait_whole()
    wait_until(lambda: ADDRESSES["s9"] in proxy_log.read_text(), "the proxy learns the new address")
    cell.crash(S1)
    load.wait_for_more()
    cell.start(S1)
    cell.wait_whole()
    cell.replace(W0, "w9")
    cell.wait_whole()
    miss_a_link(cell)
    cell.wait_whole()
    load.wait_for_more()


def miss_a_link(cell: NamespaceHosts) -> None:
    """Both servers still reach a quorum, so only the status shows that the next crash could stop the cell."""
    witness = namespace_name(NAME, cell.places[W0])
    chain = f"type filter hook input priority 0; ip saddr {ADDRESSES['s1']} drop;"
    namespaces.call_in(witness, lambda: install_filter(f"table inet {CUT_TABLE} {{ chain input {{ {chain} }}; }}\n"))
    wait_until(lambda: cell.call(S0, "status")["state"] == "degraded", "server 0 notices")
    wait_until(lambda: "witness 0 has no link to server 1" in cell.spare("status").stdout, "the status names the link")
    namespaces.call_in(witness, heal_partitions)


def live_through(cell: NamespaceHosts) -> None:
    for member in (S0, S1, W0):
        cell.start(member, "--bootstrap")
    cell.wait_whole()
    client_host, load = cell.root / "client", Load(cell.root / "load.jsonl")
    client_host.mkdir()
    shutil.copy(cell.config.path, client_host)
    shutil.copy(ensure_proxy_key(cell.keys, cell.config.cell.name, "client"), client_host / "link.pem")
    with proxy_of(client_host) as log, load.running():
        operate_under_load(cell, load, log)
    assert set(load.outcomes().values()) == {"200 added"}
    written = sorted(load.outcomes())

    cell.stop(W0)
    cell.stop(S0, S1)
    with proxy_of(client_host) as log:
        assert ADDRESSES["s9"] in log.read_text(), "no server runs, so the proxy has remembered the address"
        for member in (S0, S1, W0):
            cell.start(member)
        cell.wait_whole()
        assert stored_tokens("127.0.0.1", 8080) == written

    backup = cell.ok("backup", str(cell.root / "backups"))
    assert cell.call(S0, "status")["last_backup_s"]
    text = config_text({"cell": {"name": f"{NAME}-new", "network": "loopback", **DIRECTORIES}, **SETTINGS})
    restored = LocalCell(write_config(cell.root / "new" / "spare.toml", text + loopback_members(is_http=True)))
    try:
        done = cell.spare("restore", backup["file"], SPARE_CONFIG=str(restored.file))
        assert done.returncode == 0, done.stderr
        assert export_state(restored.config, cell.root / "new.state", ignore)["digest"] == backup["digest"]
        assert stored_tokens(*restored.client_addresses[0]) == written
    finally:
        restored.down(purge=True)


def test_a_cell_of_hosts_loses_no_request_from_bootstrap_to_restore() -> None:
    def run(root: Path) -> None:
        cell = NamespaceHosts(root)
        try:
            live_through(cell)
        finally:
            for member in list(cell.processes):
                cell.crash(member)

    with ExitStack() as stack:
        root = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="spare-")))
        stack.callback(topology.down, NAME)
        places = [topology.Place(name, {topology.PRIVATE: host}, has_bridges=False) for name, host in ADDRESSES.items()]
        topology.connect_places(NAME, places)
        namespaces.call_in(namespace_name(NAME, "clients"), lambda: run(root))
