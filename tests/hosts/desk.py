"""A cell that is operated from a workstation with the installed package."""

import contextlib
import json
import time
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import tomlkit

from agreement.identifiers import MemberId
from replica_manager.deploy.hosts.names import HostNames
from tests.hosts.layers import CURRENT, installed
from tests.hosts.load import Load
from tests.hosts.sites import SITE
from tests.hosts.testbed import TIMEOUT_S, Bed, Guest, paced
from tests.waiting import until

WRAPPER = ["env", "PYTHONPATH=/mnt", "python3", "-m", "exec_wrapper", "--link", "unix:{channel}", SITE.stem, "{disk}"]
COMMAND_TIMEOUT_S = 3 * TIMEOUT_S
FETCH = "import urllib.request as web; print(web.urlopen('http://127.0.0.1:8080/').read().decode())"


def start_desk(bed: Bed) -> Guest:
    """Boot the operator's workstation."""
    (desk,) = bed.start("desk", layers=installed(CURRENT))
    desk.make_workstation()
    bed.share(SITE)
    return desk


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

    def spare(self, words: str, code: int = 0) -> str:
        """Run a command on the workstation, which must exit with `code`."""
        began_s = time.monotonic()
        done = self.desk.attempt(f"cd {self.name}; spare {words} 2>&1", timeout_s=COMMAND_TIMEOUT_S)
        print(f"$ spare {words}  ({time.monotonic() - began_s:.0f} s)\n{done.stdout}\n", flush=True)
        assert done.returncode == code, f"spare {words}: exit code {done.returncode}\n{done.stdout}{done.stderr}"
        return done.stdout.strip()

    def ask(self, words: str) -> dict[str, Any]:
        return json.loads(self.desk.run(f"cd {self.name}; spare {words} -o json"))

    def wait_for_status(self, exit_code: int) -> None:
        command = f"cd {self.name}; spare status"
        until(paced(lambda: self.desk.attempt(command).returncode == exit_code), f"status {exit_code}")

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
        self.spare("keys proxy add desk")
        self.desk.run(f"install -m 600 {self.name}/keys/proxies/desk.pem /etc/spare/proxy-keys/link.pem")
        self.desk.run(f"install -m 644 {self.name}/spare.toml /etc/spare/cell.toml; systemctl restart spare-proxy")

    def tokens(self) -> Counter[str]:
        return Counter(self.desk.run("python3", FETCH).split())

    @contextlib.contextmanager
    def under_load(self, directory: Path) -> Iterator[Load]:
        """Write through the workstation's proxy. No write may fail, and each must be stored exactly once."""
        before = self.tokens()
        load = Load(self.desk.ssh(f"exec python3 /mnt/{SITE.name} t{before.total()}-"), directory / "load")
        with load.running():
            yield load
            load.require_progress()
        tokens, _, durations_s = zip(*load.requests(), strict=True)
        print(f"{len(tokens)} writes, none failed; the slowest took {max(durations_s):.1f} s")
        assert self.tokens() == before + Counter(tokens)
