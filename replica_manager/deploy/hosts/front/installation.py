"""What a front adds to the hosts of `gateways`: HAProxy, keepalived, and the keys of both links."""

import json
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Any, NamedTuple

import msgspec

from images.services.schema import DESCRIPTION_FILE, FRONT_KEY
from images.services.secrets import SECRETS_DIRECTORY_NAME, read_secret
from replica_manager.admin.pki import keys
from replica_manager.admin.pki.certificates import shared_certificate
from replica_manager.config.findings import ConfigError
from replica_manager.config.member_rules import ANY_ADDRESS
from replica_manager.config.paths import key_directory
from replica_manager.config.schema import Config
from replica_manager.deploy.errors import DeployError
from replica_manager.deploy.hosts.cell_file import Host
from replica_manager.deploy.hosts.front import files as front_files
from replica_manager.deploy.hosts.front.certificates import haproxy_lines, shared_file, status_file
from replica_manager.deploy.hosts.front.files import LOOPBACK, PEER_KEY, Place, Ports
from replica_manager.deploy.hosts.front.link_keys import LinkKeys
from replica_manager.deploy.hosts.playbook import Report
from replica_manager.protocol.addresses import PORTMAPPER_PORT, Address, parse_address
from replica_manager.records.standby_pair import as_standby
from replica_manager.services.description_check import load_description
from replica_manager.system.durable_files import replace_file

ADDRESSES_FILE = "front-hosts.json"
"""In the workstation's key directory: the own address of each front host, so that one that is down stays a peer."""
DRAIN_S = 120
"""How long a proxy that restarts may take for the requests that it has begun. Its unit's `TimeoutStopSec` is longer."""


class Unit(NamedTuple):
    """One of the cell's units on a host, with the files in its directory."""

    template: str
    files: dict[str, bytes]
    """A change of these restarts the unit."""
    reloaded_files: dict[str, bytes]
    """A change of these reloads it. All users can read them."""


def known_addresses(config: Config) -> dict[str, str]:
    """Return the own address of each host that has been a front since the last complete deployment, by its name."""
    file = key_directory(config) / ADDRESSES_FILE
    try:
        return msgspec.json.decode(file.read_bytes(), type=dict[str, str])
    except FileNotFoundError, PermissionError, msgspec.DecodeError:
        return {}  # the next deployment asks the hosts again


def site_url(config: Config) -> str:
    """Return the URL at which clients reach the front."""
    if config.front.postgresql_port:
        return f"postgresql://{config.front.domains[0]}:{config.front.postgresql_port}/"
    if config.front.nfs_port:
        return f"nfs://{Address((config.front.domains or [config.front.address])[0], config.front.nfs_port).text}/"
    port = config.front.https_port
    return f"https://{config.front.domains[0]}{'' if port == 443 else f':{port}'}/"


def _front_key(config: Config) -> bytes:
    """Return the secret with which the proxies of a PostgreSQL or NFS cell authenticate their requests.

    Raises:
        DeployError, RecipeInvalid: the file cannot be read, or is not one line of text.
    """
    try:
        return read_secret(config.path.with_name(SECRETS_DIRECTORY_NAME), FRONT_KEY).encode()
    except OSError as error:
        message = f"the front needs {error.filename}, which cannot be read: {error.strerror}"
        raise DeployError(message, "restore the file with which the cell's image was built") from error


class Front:
    """The front of one cell during one deployment."""

    def __init__(self, config: Config, report: Report, *, is_dry_run: bool) -> None:
        """`config` is the cell file as the workstation reads it."""
        self._config, self._report, self._is_dry_run = config, report, is_dry_run
        self._links = LinkKeys(config, "front", report, is_dry_run=is_dry_run)
        self._addresses = known_addresses(config)
        self.places: dict[Host, Place] = {}
        """What each front host that could be reached has reported last."""

    @property
    def _is_standby(self) -> bool:
        return (pair := as_standby(self._config)) is not None and pair.phase != "promoted"

    def check(self) -> None:
        """Refuse a front that does not suit the service, or lacks its secret.

        Raises:
            DeployError, RecipeInvalid: with the reason.
        """
        config = self._config
        if config.front.postgresql_port or config.front.nfs_port:
            _front_key(config)
            return
        with suppress(ConfigError):  # a cell needs only its image
            service = load_description(config.path.with_name(DESCRIPTION_FILE))
            if service.served_database and config.service.image.startswith(service.name):
                hint = "write postgresql_port = 5432 in [front]"
                raise DeployError("the cell serves PostgreSQL, but its front is one for HTTP", hint)

    def layout(self, units: Sequence[Unit] = ()) -> dict[str, Any]:
        """Return what a host needs to know to report its `Place`, and to check that these units work."""
        front, ports = self._config.front, Ports.of(self._config)
        # The proxy of a standby need only answer. It becomes ready with the promotion.
        checks = {"gateway": (ports.health, '"state"' if self._is_standby else '"serving"')}
        for unit in units:
            if unit.template == "haproxy":
                checks["haproxy"] = ports.vote, front_files.stamp_of(unit.reloaded_files["haproxy.cfg"].decode())
        return {
            "checks": checks,
            "address": front.address,
            "interface": front.interface,
            "servers": [parse_address(server.private_address).host for server in self._config.server],
            "claims": front_files.keepalived_claims(front) if front.address else {},
        }

    def take_answer(self, host: Host, answer: object) -> None:
        """Record a host's `Place`.

        Raises:
            DeployError: the answer is invalid.
        """
        try:
            self.places[host] = place = msgspec.convert(answer, Place)
        except msgspec.ValidationError as error:
            raise DeployError(f"{host.name} cannot describe its network: {error}", "check the host") from error
        self._remember(self._addresses | {host.name: place.address})

    def has_been_on(self, host: Host) -> bool:
        """Return whether `host` may have the files of a front."""
        return host.name in self._addresses

    def forget(self, host: Host) -> None:
        """Revoke the proxy's key of a host that is no longer a front."""
        self._links.revoke(host)
        self._remember({other: address for other, address in self._addresses.items() if other != host.name})

    def proxy(self, host: Host, credential: Callable[[str], str]) -> tuple[list[str], dict[str, bytes]]:
        """Return the arguments and the files of the proxy behind HAProxy. `credential` gives the path of a file."""
        config, ports = self._config, Ports.of(self._config)
        arguments = ["--metrics-listen", ports.admin.text]
        arguments += [] if config.front.nfs_port else ["--certificate-status", str(status_file(config))]
        files = {}
        if config.front.nfs_port:
            arguments += ["--nfs-listen", ports.proxy.text, "--nfs-key", credential(FRONT_KEY)]
            arguments += ["--no-tls", "--proxy-protocol", "--trusted-proxy", LOOPBACK]
            arguments += ["--nfs-portmapper", Address(config.front.address or ANY_ADDRESS, PORTMAPPER_PORT).text]
            for network in config.front.nfs_allow:
                arguments += ["--nfs-allow", network]
            files[FRONT_KEY] = _front_key(config)
        elif config.front.postgresql_port:
            arguments += ["--postgres-listen", ports.proxy.text, "--postgres-key", credential(FRONT_KEY)]
            arguments += ["--tls-certificate", str(shared_file(config)), "--tls-key", str(shared_file(config))]
            files[FRONT_KEY] = _front_key(config)
        else:
            arguments += ["--listen", ports.proxy.text, "--drain-s", str(DRAIN_S)]
            arguments += ["--no-tls", "--no-proxy-protocol", "--access-log", config.front.access_log]
            for network in (LOOPBACK, *config.http.trusted_proxies):
                arguments += ["--trusted-proxy", network]
        link_arguments, link_files = self._links.options(host, credential)
        return arguments + link_arguments, files | link_files

    def units(self, host: Host, hosts: Sequence[Host]) -> list[Unit]:
        """Return HAProxy, and keepalived if there is a floating address, for one of the front's `hosts`."""
        config, own = self._config, self.places[host]
        found = [self._addresses[other.name] for other in hosts if other != host and other.name in self._addresses]
        if own.address in found:
            raise DeployError(f"two front hosts have the address {own.address}", "check `hosts` in [front]")
        peers = [peer for peer in found if (":" in peer) == (":" in own.address)]
        if not peers:
            raise DeployError(f"{host.name} is the only front host that can be reached", "check the other hosts")
        lines = haproxy_lines(config, is_dry_run=self._is_dry_run)
        haproxy = front_files.haproxy_file(config, host.name, own, peers, lines).encode()
        units = [Unit("haproxy", {PEER_KEY: self._peer_key()}, {"haproxy.cfg": haproxy})]
        if config.front.address:
            keepalived = front_files.keepalived_file(config, own, peers).encode()
            units.append(Unit("keepalived", {}, {"keepalived.conf": keepalived}))
        return units

    def summary(self, hosts: Sequence[Host]) -> str:
        """Return the line that tells the operator where the site is."""
        address, url = self._config.front.address, site_url(self._config)
        holders = [host.name for host, place in self.places.items() if place.holds_address]
        if self._is_standby and len(holders) <= 1:
            return f"after a promotion, this front serves {url} at {address or ', '.join(host.name for host in hosts)}"
        if not address:
            return f"the site is at {url}; send its clients to {', '.join(host.name for host in hosts)}"
        if len(holders) > 1:
            return f"warning: {' and '.join(holders)} hold {address}; let VRRP (IP protocol 112) pass between them"
        if not holders:
            return f"warning: no host holds {address}, so {url} cannot be reached; see `spare logs`"
        return f"the site is at {url}; {holders[0]} holds {address}"

    @property
    def has_one_holder(self) -> bool:
        """Whether exactly one host holds the floating address, as far as there must be one."""
        count = sum(place.holds_address for place in self.places.values())
        return not self._config.front.address or count == 1 or (self._is_standby and count == 0)

    def require_free_address(self) -> None:
        """Refuse to take the address of another machine. Every host that may hold it must have reported its place.

        Raises:
            DeployError: a machine answers for it.
        """
        places = self.places.values()
        if any(place.sees_address for place in places) and not any(place.holds_address for place in places):
            hint = "choose an unused `address` in [front]; if a router answers for it on purpose, set `interface`"
            raise DeployError(f"a machine that is not a front host has {self._config.front.address}", hint)

    def _peer_key(self) -> bytes:
        file = key_directory(self._config) / PEER_KEY
        if file.exists():
            return file.read_bytes()
        key = keys.new_key()
        pem = keys.certificate_bytes(shared_certificate("SPARE front", key, keys.utc_now())) + keys.key_bytes(key)
        if not self._is_dry_run:
            keys.write_private(file, pem)
        return pem

    def _remember(self, addresses: dict[str, str]) -> None:
        if not self._is_dry_run and addresses != self._addresses:
            replace_file(key_directory(self._config) / ADDRESSES_FILE, json.dumps(addresses).encode() + b"\n")
        self._addresses = addresses
