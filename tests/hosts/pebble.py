"""Pebble, the ACME directory for tests. It validates HTTP-01 challenges for real, and has a DNS server of its own."""

import contextlib
import json
import os
import subprocess
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path

from tests.needs import need
from tests.replica_manager.intake.certificates import issue
from tests.waiting import until

PORT, MANAGEMENT_PORT, DNS_PORT = 14000, 15000, 8053


@dataclass(frozen=True, slots=True)
class Pebble:
    directory: str
    """The value for `acme_directory`."""
    ca_file: Path
    """The value for `acme_ca_file`."""
    root_file: Path
    """The authority of the certificates that it issues, for clients of the site."""
    log: Path

    @property
    def orders(self) -> int:
        """How many orders it has received."""
        return self.log.read_text().count("Added order")


@contextlib.contextmanager
def open_pebble(
    scratch: Path, enter: Sequence[str], address: str, site_address: str, http_port: int = 80, lifetime_s: int = 0
) -> Iterator[Pebble]:
    """Run Pebble at `address`. It resolves every name to `site_address`, and validates every order anew.

    Args:
        enter: the start of a command line that enters a network namespace without a route to the outside.
        lifetime_s: of its certificates; 0 means 90 days.
    """
    need("pebble", "curl")
    scratch.mkdir(parents=True, exist_ok=True)
    issue(scratch, names=[address])
    settings = {
        "listenAddress": f"{address}:{PORT}",
        "managementListenAddress": f"{address}:{MANAGEMENT_PORT}",
        "certificate": str(scratch / "site.crt"),
        "privateKey": str(scratch / "site.key"),
        "httpPort": http_port,
        "certificateValidityPeriod": lifetime_s or 90 * 86400,
    }
    (scratch / "pebble.json").write_text(json.dumps({"pebble": settings}))
    pebble = Pebble(f"https://{address}:{PORT}/dir", scratch / "site.crt", scratch / "root.crt", scratch / "log")
    dns = ["pebble-challtestsrv", f"-dns01={address}:{DNS_PORT}", f"-defaultIPv4={site_address}", "-defaultIPv6="]
    dns += ["-http01=", "-https01=", "-tlsalpn01=", f"-management={address}:{DNS_PORT + 2}"]
    acme = ["pebble", f"-config={scratch / 'pebble.json'}", f"-dnsserver={address}:{DNS_PORT}"]
    environment = {"PATH": os.environ["PATH"], "PEBBLE_VA_NOSLEEP": "1", "PEBBLE_AUTHZREUSE": "0"}
    with contextlib.ExitStack() as stack, pebble.log.open("w") as log:
        for command in (dns, acme):
            dying = ["setpriv", "--pdeathsig", "KILL", *command]
            process = subprocess.Popen([*enter, *dying], env=environment, stdout=log, stderr=log)
            stack.enter_context(process)
            stack.callback(process.kill)
        fetch = [*enter, "curl", "--silent", "--fail", "--output", str(pebble.root_file)]
        fetch += ["--cacert", str(pebble.ca_file), f"https://{address}:{MANAGEMENT_PORT}/roots/0"]
        until(lambda: subprocess.run(fetch, env=environment, check=False).returncode == 0, "Pebble", 60)
        yield pebble
