"""The shop in a cell with its gateway, beside a payment endpoint and an SMTP relay.

The domains are child processes that need no image. Each has its own network and its own `/etc/hosts`, as in an image.
"""

import json
import os
import re
import subprocess
import sys
import threading
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import replace
from pathlib import Path
from typing import Any
from urllib.parse import urlencode

from benchmarks.sites.outside_costs import SENDER, SHOP, create_shop
from exec_wrapper.adapters.outside.ledger import STALL_US
from exec_wrapper.protocol.description import Barrier, Process, StoreSpec
from images.services import outside
from images.services.compiler import compile_description
from images.services.gateway import SIGNING_KEY, public_keys
from replica_manager.deploy.machine.cell import (
    LocalCell,
    byzantine_members,
    config_text,
    kill_and_wait,
    loopback_members,
)
from replica_manager.deploy.machine.loopback_ports import free_port
from replica_manager.services.site import Site
from tests.exec_wrapper.conftest import compiled_shim
from tests.outside.servers import MailServer, PaymentServer
from tests.scratch import scratch_directory
from tests.vm.probe_cell import NO_REPLY, ProbeCell
from tests.waiting import until

REQUEST_TIMEOUT_S, CALL_TIMEOUT_S = 4, 3
DEADLINE_S = REQUEST_TIMEOUT_S + CALL_TIMEOUT_S + STALL_US // 1_000_000
NAME = f"t-shop-{os.getpid()}"
RUNTIME = f"/dev/shm/spare-{NAME}"
DOMAIN = """\
cd "$1"
mkdir -p shop
sed "s|@DISK@|$1|g" "$2/service.json" > service.json
[ -e state ] || { SHOP_DATABASE=shop/shop.db python3 "$2/shop.py"; touch -d @1000000000 shop shop/shop.db; }
ip link set lo up
mount --bind "$2/hosts" /etc/hosts
shift 2
exec "$@"
"""
ADAPTER = """\
import runpy, sys
from exec_wrapper.adapters.outside import ledger
ledger.STALL_US += {change_s} * 1_000_000
runpy.run_module(sys.argv.pop(1), run_name="__main__")
"""


class ShopCell(ProbeCell):
    def __init__(self, file: Path, site: Site, payments: PaymentServer, relay: MailServer) -> None:
        super().__init__(file)
        self.site, self.payments, self.relay = site, payments, relay
        self.port = int(self.config.gateway.address.rpartition(":")[2])

    def send(self, request: str, is_direct: bool = False, **form: object) -> tuple[int, str]:
        """Send a request such as `POST /orders` through the gateway, or directly to a server."""
        method, path = request.split()
        port = self.client_addresses[0].port if is_direct else None
        if method == "GET":
            return self.fetch(f"{path}?{urlencode(form)}", port=port)
        return self.fetch(path, method, urlencode(form).encode(), port)

    def rows(self) -> dict[str, dict[str, Any]]:
        """Return the shop's rows by item."""
        status, body = self.send("GET /orders", count=-1)
        assert status == 200, body
        rows = {row["item"]: row for row in json.loads(body)}
        assert len(rows) == len(json.loads(body)), "a request was executed twice"
        return rows

    def kill_gateway(self) -> None:
        kill_and_wait([self.record("proxy 0").identity])

    def start_gateway(self) -> None:
        self.start_member("proxy", 0)
        until(lambda: self.send("GET /orders")[0] != NO_REPLY, "the gateway listens")

    def corrupt(self, lie: str) -> str:
        """Make the active domain of server 1 tell a lie of `lying_shop`; return the domain."""
        rows = LocalCell.rows(self)
        domain = next(name for name, row in rows.items() if (row["server"], row["role"]) == (1, "active"))
        place = Path(f"/proc/{self.domain_pid(domain)}/cwd")
        (place / "lie.new").write_text(lie)
        (place / "lie.new").rename(place / "lie")
        return domain

    def wait_until_replaced(self, domain: str) -> None:
        """Wait until the cell has replaced a dissenter by itself."""

        def is_replaced() -> bool:
            self.send("GET /orders")  # Roles return to normal only while there are requests.
            return self.is_whole() and LocalCell.rows(self).get(domain, {"role": "retired"})["role"] == "retired"

        until(is_replaced, f"{domain} is replaced")

    def require_equal_states(self) -> None:
        until(lambda: self.send("GET /orders") and self.is_whole(), "redundancy is restored")
        digests = self.checkpoint().digests
        assert (len(digests), len(set(digests.values()))) == (4, 1)
        assert self.events("internal_error") == []

    @contextmanager
    def during_a_payment(self) -> Iterator[None]:
        """Run the block after the provider has charged an order, and before it answers."""
        has_charged, may_answer = threading.Event(), threading.Event()
        self.payments.on_call = lambda call: (has_charged.set(), may_answer.wait())
        try:
            until(has_charged.is_set, "a payment is made")
            yield
        finally:
            self.payments.on_call = lambda call: None
            may_answer.set()


@contextmanager
def shop_cell(
    mode: str = "spare",
    deadline_s: int = DEADLINE_S,
    network: str = "loopback",
    timeout_s: int = REQUEST_TIMEOUT_S,
    sections: str = "",
    call_timeout_s: int = CALL_TIMEOUT_S,
    clients: list[str] | None = None,
    **rule_keys: Any,
) -> Iterator[ShopCell]:
    """Run a cell with f = 1, on disks whose power can be cut.

    `deadline_s` is that of an unanswered call, if the timeouts of a request and of a call have their defaults.
    `sections` are added to the cell file. `clients` are those of a Byzantine mode.
    """
    with scratch_directory() as place, PaymentServer(place) as payments, MailServer(place) as relay:
        rules = payments.rules(**{"timeout_s": call_timeout_s, "per_minute": 100_000} | rule_keys)
        site = create_shop(place / "site", place / "secrets", relay.section(SENDER, per_minute=100_000) + rules)
        _describe_domain(site, timeout_s)
        (place / "cell.toml").write_text(cell_text(site, mode, deadline_s, network, clients) + sections)
        cell = ShopCell(place / "cell.toml", site, payments, relay)
        try:
            cell.up()
            yield cell
        finally:
            cell.down(purge=True)


def _describe_domain(site: Site, timeout_s: int) -> None:
    """Write the description that an image would have, with this machine's gunicorn and a domain's own directory."""
    certificate = str(outside.certificate_for([PaymentServer.host], site.secrets_directory))
    address, paths = "unix:@DISK@/http", f"{SHOP}:{Path(__file__).parent}"
    command = [sys.executable, "-m", "gunicorn", "--no-control-socket", "--timeout=0", "--preload", "--bind", address]
    gunicorn = Process("app", [*command, "lying_shop:application"], "root", working_directory="@DISK@")
    description = replace(
        compile_description(site.description, public_keys(site.secrets_directory)),
        http_address=address,
        barrier=Barrier(address, accepts_when_idle=True),
        processes=[replace(gunicorn, ready_address=address, replace_workers=True)],
        environment={"SHOP_DATABASE": "@DISK@/shop/shop.db", "SSL_CERT_FILE": certificate, "PYTHONPATH": paths},
        stores=[StoreSpec("files", "shop", {"path": "@DISK@/shop"})],
        request_timeout_ms=1000 * timeout_s,
        scratch_directories=[],
        state_directory="@DISK@/state",
        run_directory="@DISK@/run",
        shim_path=compiled_shim(),
        outside_certificate=certificate,
    )
    (site.directory / "service.json").write_text(description.to_json())
    (site.directory / "hosts").write_text(f"127.0.0.1 localhost\n{outside.ADDRESS} {PaymentServer.host}\n")


def cell_text(site: Site, mode: str, deadline_s: int, network: str, clients: list[str] | None) -> str:
    """Return the cell file, with new ports."""
    enter = ["unshare", "--net", "--mount", "--propagation=slave", "sh", "-ec", DOMAIN, "sh", "{disk}", site.directory]
    program = ADAPTER.format(change_s=deadline_s - DEADLINE_S)
    adapter = [sys.executable, "-P", "-c", program, "exec_wrapper.adapters", "--description", "service.json"]
    document = {
        "fault_injection": True,
        "cell": {
            "name": NAME,
            "mode": mode,
            "network": network,
            "restart": "never",
            "state_dir": "state",
            "runtime_dir": RUNTIME,
            "state_disk_mib": 2048,
        },
        "service": {
            "listen": "http",
            "determinism": "best-effort",
            "command": [*enter, *adapter, "serve", "--link", "unix:{channel}"],
        },
        "hypervisor": {"driver": "subprocess", "isolation": "none", "cpu_weight_background": 1.0},
        "gateway": {
            "address": f"127.0.0.1:{free_port()}",
            "admin_address": f"127.0.0.1:{free_port()}",
            "service": site.directory,
        },
        "recovery": {"dissent_interval_s": 1},
        "timeouts": {"boot_ms": 120_000, "stall_start_ms": 5000, "crash_ms": 2000 if mode == "spare" else None},
        "limits": {"request_bytes_max": 12_000_000 if mode == "spare" else None},
    }
    members = loopback_members(is_http=True) if mode == "spare" else byzantine_members(is_http=True, clients=clients)
    return config_text(document) + (members if network == "loopback" else "")


def require_secrets_only_in_the_gateway(cell: LocalCell, site: Site, stored: str, *more: Path) -> None:
    """Search the memory of all other processes, their disks and logs, and `more` files.

    The search must find `stored`, which the service has written, or else it could not have found a secret either.
    """
    signing_key = (site.secrets_directory / "gateway" / SIGNING_KEY).read_text().strip()
    texts = [stored, PaymentServer.api_key, MailServer.password, signing_key]
    wanted = [*(text.encode() for text in texts), bytes.fromhex(signing_key)]

    def found_in(pieces: Iterable[bytes]) -> set[bytes]:
        return {one for piece in pieces for one in wanted if one in piece}

    gateway = cell.record("proxy 0").identity.pid
    others = {process.pid for process in cell.processes()} - {gateway}
    for pid in list(others):
        others |= _descendants(pid)
    assert found_in(_memory(gateway)) >= set(wanted[1:3])
    assert found_in(piece for pid in others for piece in _memory(pid)) == {wanted[0]}
    patterns = [word for text in texts for word in ("-e", text)]
    search = ["grep", "-rFoah", "--devices=skip", "--exclude=*.ext4", *patterns, cell.paths.state_dir, *more]
    assert set(subprocess.run(search, capture_output=True, text=True).stdout.split()) == {stored}


def _descendants(pid: int) -> set[int]:
    children: set[int] = set()
    for file in Path(f"/proc/{pid}/task").glob("*/children"):
        with suppress(OSError):
            children.update(map(int, file.read_text().split()))
    return children.union(*map(_descendants, children))


def _memory(pid: int) -> Iterator[bytes]:
    """Yield the writable memory of a process, unless it has exited."""
    with suppress(FileNotFoundError, ProcessLookupError), open(f"/proc/{pid}/mem", "rb", buffering=0) as memory:
        for start, end in re.findall(r"(?m)^(\w+)-(\w+) rw", Path(f"/proc/{pid}/maps").read_text()):
            with suppress(OSError):  # It was unmapped meanwhile.
                yield os.pread(memory.fileno(), int(end, 16) - int(start, 16), int(start, 16))
