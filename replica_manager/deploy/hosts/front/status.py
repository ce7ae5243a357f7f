"""Finds out which host holds the floating address, and which front hosts can serve, by asking their HAProxy."""

import http.client
import ssl
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from typing import Any, Literal, NamedTuple

from replica_manager.config.paths import key_directory
from replica_manager.config.schema import Config
from replica_manager.deploy.errors import DeployError
from replica_manager.deploy.hosts.front.files import HEALTH_PATH, PEER_KEY, Ports, host_mark
from replica_manager.deploy.hosts.front.gateways import gateway_hosts
from replica_manager.deploy.hosts.front.installation import known_addresses, site_url

TIMEOUT_S = 2.0
READY, NOT_READY, SILENT, UNKNOWN = "ready", "not ready", "no answer", "unknown"


class FrontStatus(NamedTuple):
    """The front at one moment, as seen from this machine."""

    url: str
    address: str
    holder: str | None
    """The host that answers at `address`; `unknown` for a machine that is not a front host."""
    hosts: dict[str, str]
    """The state of each host. It is `unknown` on a machine that lacks the cell's key directory."""

    @property
    def state(self) -> Literal["serving", "degraded", "not_serving", "unknown"]:
        """What the front does for the clients of a serving cell."""
        states = set(self.hosts.values()) - {UNKNOWN}
        if self.holder == UNKNOWN or (NOT_READY in states and READY not in states):
            return "not_serving"
        if (self.address and self.holder is None) or (states == {SILENT} and not self.address):
            return "unknown"
        return "serving" if states <= {READY} else "degraded"

    def document(self) -> dict[str, Any]:
        """Return the value of `front` in `spare status -o json`."""
        return {**self._asdict(), "hosts": [{"host": name, "state": state} for name, state in self.hosts.items()]}

    def lines(self) -> list[str]:
        """Return the lines for `spare status`."""
        holders = {None: "does not answer", UNKNOWN: "is held by a machine that is not a front host"}
        place = f"  {self.address} {holders.get(self.holder, f'is held by {self.holder}')}" if self.address else ""
        states = ", ".join(f"{name} {state}" for name, state in self.hosts.items() if state != UNKNOWN)
        line = f"front {self.url}{place}"
        return [line, f"front hosts: {states}"] if states else [line]


def look_at_front(config: Config) -> FrontStatus:
    """Ask the floating address and all front hosts, in parallel."""
    front, addresses, context = config.front, known_addresses(config), _peer_context(config)
    try:
        names = [host.name for host in gateway_hosts(config)]
    except DeployError:  # `spare deploy` reports it
        names = list(addresses)

    def state_of(name: str) -> str:
        if context is None or name not in addresses:
            return UNKNOWN
        port = Ports.of(config).peer
        answer = _ask(http.client.HTTPSConnection(addresses[name], port, timeout=TIMEOUT_S, context=context))
        return SILENT if answer is None else READY if answer[0] == 200 else NOT_READY

    def holder() -> str | None:
        connection = http.client.HTTPConnection(front.address, front.http_port, timeout=TIMEOUT_S)
        marks = {host_mark(config.cell.name, name).encode(): name for name in names}
        return marks.get(answer[1], UNKNOWN) if (answer := _ask(connection)) else None

    with ThreadPoolExecutor(len(names) + 1) as pool:
        held = pool.submit(holder) if front.address else None
        states = dict(zip(names, pool.map(state_of, names), strict=True))
    return FrontStatus(site_url(config), front.address, held.result() if held else None, states)


def _peer_context(config: Config) -> ssl.SSLContext | None:
    file, context = key_directory(config) / PEER_KEY, ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False  # the certificate is the same on all front hosts, and the only one that is accepted
    try:
        context.load_cert_chain(file)
        context.load_verify_locations(file)
    except OSError:
        return None
    return context


def _ask(connection: http.client.HTTPConnection) -> tuple[int, bytes] | None:
    try:
        with closing(connection):
            connection.request("GET", HEALTH_PATH)
            with connection.getresponse() as reply:
                return reply.status, reply.read(64)
    except OSError, http.client.HTTPException:
        return None
