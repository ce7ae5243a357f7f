"""Installs, stops and removes the gateways of a cell of hosts, and the proxies of its front, which are the same unit.

A gateway stores nothing that it could not learn again, and its host need not be a member's. So it has no part in the
plan of the members: once the cell serves, each unit on its hosts gets one directory of files, and a restart or a reload
if they differ.
"""

import base64
import gzip
import hashlib
import json
import shlex
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any

import msgspec
import tomlkit

from images.errors import ImageNotApproved, ImageUnknown
from images.services.gateway import SETTINGS_FILE, GatewaySettings
from replica_manager.admin.byzantine.reconfiguration import refresh_keys
from replica_manager.admin.fault_model import fault_model
from replica_manager.config.byzantine_rules import remote_client
from replica_manager.config.key_files import HANDOVERS, MEMBERSHIP
from replica_manager.config.loader import read_text
from replica_manager.config.member_rules import ANY_ADDRESS
from replica_manager.config.paths import key_directory
from replica_manager.config.schema import Config
from replica_manager.config.signing_files import party_directory, trusted_membership
from replica_manager.deploy.errors import DeployError, HostUnreachable
from replica_manager.deploy.hosts import workstation
from replica_manager.deploy.hosts.cell_file import Host
from replica_manager.deploy.hosts.facts import Package, Request
from replica_manager.deploy.hosts.front.certificates import Certificates
from replica_manager.deploy.hosts.front.installation import Front, Unit
from replica_manager.deploy.hosts.front.link_keys import LinkKeys
from replica_manager.deploy.hosts.host_lists import read_hosts, write_hosts
from replica_manager.deploy.hosts.layout import host_config
from replica_manager.deploy.hosts.names import HostNames
from replica_manager.deploy.hosts.playbook import Report, run_gateway_tasks
from replica_manager.deploy.interface import Options
from replica_manager.protocol.addresses import Address, parse_address
from replica_manager.records.standby_pair import as_primary, as_standby, other_cell
from replica_manager.services.cell_gateway import configured_gateway

CREDENTIAL_BYTES_MAX = 1_000_000
"""With more, systemd does not start a unit."""
DEFAULT_PORT = 8080
SURVEYS_MAX = 3
"""How often the hosts are asked again before the floating address counts as having no holder, or two."""
INSTALLED_FILE = "gateway-hosts"
"""In the workstation's key directory: the hosts that may have the gateway's secrets, one SSH destination per line."""
_PACKAGES = {"gateway": (), "haproxy": ("haproxy",), "keepalived": ("keepalived", "curl")}
"""Debian's packages for each template."""


class Gateways:
    """The gateways of one cell."""

    def __init__(self, config: Config, request: Request, options: Options, report: Report) -> None:
        """`config` is the cell file as the workstation reads it."""
        catalog = str(workstation.catalog_directory(request, config))
        hypervisor = msgspec.structs.replace(config.hypervisor, image_dir=catalog)
        self._config = msgspec.structs.replace(config, hypervisor=hypervisor)
        self._request, self._options, self._report = request, options, report
        self._front = Front(self._config, report, is_dry_run=request.dry_run)
        self._links = LinkKeys(self._config, "gateway", report, is_dry_run=request.dry_run)
        self._certificates = Certificates(self._config, request, options, report)
        self._unreachable: dict[Host, str] = {}
        """The error for each wanted host that was left out."""
        self.needs_attention = False
        """Whether `deploy` has done what it can, but clients may not reach the site. It has reported why."""

    def check(self) -> None:
        """Refuse what would make `deploy` fail, before the members are touched. The image may not exist yet.

        Raises:
            ConfigError, DeployError, ImageError: as `deploy` does.
        """
        if self._config.front.is_enabled:
            gateway_hosts(self._config)
            self._certificates.check()
            self._front.check()
        try:
            if configured_gateway(self._config):
                gateway_hosts(self._config)
        except ImageUnknown, ImageNotApproved:
            return

    def deploy(self) -> bool:
        """Make the wanted hosts run the current gateway, and the former ones none. Return whether anything changed.

        The standby comes first. If it does not start, the other gateway keeps running as it was.

        Raises:
            ConfigError, ImageError: the description has errors, or a secret is missing.
            DeployError: the hosts are unsuitable, or a step has failed.
        """
        has_front = self._config.front.is_enabled
        try:
            settings = configured_gateway(self._config, lambda line: self._report(f"warning: {line}"), is_running=True)
        except ImageUnknown, ImageNotApproved:
            if self._installed() or has_front:
                what = "the front is left as it is" if has_front else "the gateways are left as they are"
                self._report(f"note: {what}, because this machine lacks the cell's image")
                self.needs_attention = True
            return False
        hosts = gateway_hosts(self._config) if settings or has_front else []
        former = [known for known in self._installed() if known.name not in {host.name for host in hosts}]
        self._refresh_moved_keys(hosts)
        self._remember([*hosts, *former])
        deploy = self._deploy_front if has_front else self._deploy_alone
        is_changed = deploy(settings, hosts, former)
        self._remember(hosts)
        self._require_all_reached()
        return is_changed

    def stop(self) -> bool:
        """Stop the gateways that can be reached. Return whether any was running."""
        were_running = [self._attempt(host, "stop", unwanted=_PACKAGES) for host in self._installed()]
        try:
            self._require_all_reached()
        except HostUnreachable as error:
            self._report(f"warning: {error}")
            return True
        return any(were_running)

    def _refresh_moved_keys(self, hosts: list[Host]) -> None:
        """With a membership, a key belongs to a position in `hosts`. Replace each one whose host changes or leaves.

        This comes before `INSTALLED_FILE` forgets the positions, so an interruption cannot leave a former key valid.
        """
        if not fault_model(self._config.cell).has_membership:
            return
        wanted = {number: host.name for number, host in enumerate(hosts)}
        moved = [client_name(number) for number, had in enumerate(self._installed()) if wanted.get(number) != had.name]
        if not moved:
            return
        cells = [(other, list(map(remote_client, moved)))] if (other := self._partner()) else []
        for cell, clients in (*cells, (self._config, moved)):
            known = trusted_membership(key_directory(cell)).client_keys
            if names := [name for name in clients if name in known]:
                self._report(f"cell {cell.cell.name} gets a new key for {', '.join(names)}, because the host changes")
                if not self._request.dry_run:
                    refresh_keys(cell, names, self._report)

    def _deploy_alone(self, settings: GatewaySettings | None, hosts: list[Host], former: list[Host]) -> bool:
        """Deploy gateways to which clients connect directly."""
        is_changed = False
        for host in reversed(hosts):
            units = [self._gateway(settings, host, hosts.index(host))]
            is_changed |= self._attempt(host, "start", units, unwanted=("haproxy", "keepalived"))
            if self._front.has_been_on(host) and host not in self._unreachable:
                self._certificates.remove(host)
                self._front.forget(host)
        scheme = "https" if self._config.http.tls_certificate else "http"
        if urls := [f"{scheme}://{Address(host.name, self._address().port).text}/" for host in hosts]:
            self._report(f"clients connect to the gateway at {', or else to its standby at '.join(urls)}")
        return self._remove(former) or is_changed

    def _deploy_front(self, settings: GatewaySettings | None, hosts: list[Host], former: list[Host]) -> bool:
        """Deploy the proxies with HAProxy, keepalived and the certificates.

        keepalived takes the address unless it hears from the holder, and it hears only the hosts in its own file. So a
        new host starts keepalived only after the running ones list it, and a former host leaves before they drop it.
        """
        front, places = self._front, self._front.places
        for host in hosts:
            self._attempt(host, "survey")
        if not places:
            self._require_all_reached()
        if not former and not self._unreachable:
            front.require_free_address()
        has_keepalived = any(place.runs_keepalived for place in places.values())
        joining = [host for host, place in places.items() if has_keepalived and not place.runs_keepalived]
        new = [host for host, place in places.items() if not place.runs_proxy]
        # The holder of the address comes last.
        running = sorted((host for host in places if host not in new), key=lambda host: places[host].holds_address)

        def converge(some: Sequence[Host], *, may_join: bool = False) -> bool:
            """Deploy the units of these hosts. A `joining` host gets keepalived only with `may_join`."""
            is_changed = False
            for host in some:
                units = [self._gateway(settings, host, hosts.index(host)), *front.units(host, hosts)]
                unwanted = _PACKAGES.keys() - {unit.template for unit in units}
                units = [unit for unit in units if unit.template != "keepalived" or may_join or host not in joining]
                is_changed |= self._attempt(host, "start", units, unwanted)
            return is_changed

        # If no remaining host runs keepalived, a former one may hold the address.
        is_changed = not has_keepalived and bool(self._config.front.address) and self._remove(former)
        is_changed |= converge(new)
        is_changed |= self._remove(former)
        is_changed |= converge(running)
        for host in places.keys() - self._unreachable.keys():  # It may have run a gateway without a front.
            self._links.revoke(host)
        if not self._config.front.nfs_port:
            is_changed |= self._certificates.deploy([host for host in places if host not in self._unreachable])
        is_changed |= converge(joining if self._config.front.address else (), may_join=True)
        if not self._request.dry_run:
            for _ in range(SURVEYS_MAX):
                for host in () if front.has_one_holder else hosts:  # The address may have moved since their answers.
                    self._attempt(host, "survey")
            self._report(front.summary(hosts))
            self.needs_attention = self._certificates.has_failed or not front.has_one_holder
        return is_changed

    def _remove(self, former: list[Host]) -> bool:
        """Remove everything from these hosts, and empty the list."""
        is_changed = bool(former)
        while former:
            host = former.pop(0)
            was_front = self._front.has_been_on(host)
            try:
                self._run(host, "remove", unwanted=_PACKAGES)
                if was_front:
                    self._certificates.remove(host)
            except HostUnreachable:
                kept = "the front's keys, and the gateway's secrets" if was_front else "the gateway's secrets"
                self._report(f"warning: {host.name} cannot be reached and keeps {kept}; replace them")
            if was_front:
                self._front.forget(host)
            self._links.revoke(host)
        return is_changed

    def _require_all_reached(self) -> None:
        if self._unreachable:
            what = "front" if self._config.front.is_enabled else "gateway"
            message = "\n".join([f"the host of a {what} was left out:", *self._unreachable.values()])
            raise HostUnreachable(message, f"check that it is up, or name another one in `hosts` of [{what}]", [])

    def _attempt(self, host: Host, action: str, units: Sequence[Unit] = (), unwanted: Iterable[str] = ()) -> bool:
        """Like `_run`, but leave a host out if it cannot be reached."""
        try:
            return host not in self._unreachable and self._run(host, action, units, unwanted)
        except HostUnreachable as error:
            self._unreachable[host] = str(error)
            return False

    def _run(self, host: Host, action: str, units: Sequence[Unit] = (), unwanted: Iterable[str] = ()) -> bool:
        """Make `host` run `units`, and stop or remove the templates in `unwanted`. Return whether that took a step."""
        package = workstation.find_package(self._request) if units else None
        is_front = self._config.front.is_enabled and action in ("survey", "start")
        layout, files = unit_tasks(self._config, self._request, action, units, unwanted, package)
        layout["front"] = self._front.layout(units) if is_front else {}
        has_steps, answer = run_gateway_tasks(host, layout, files, self._request, self._options, self._report)
        if is_front:
            self._front.take_answer(host, answer)
        return has_steps

    def _address(self) -> Address:
        given = self._config.gateway.address
        return parse_address(given) if given else Address(ANY_ADDRESS, HostNames.of(self._config).port(DEFAULT_PORT))

    def _credential(self, name: str) -> str:
        """Return where the unit's process reads one of its files."""
        return f"/run/credentials/{HostNames.of(self._config).unit('gateway')}/keys_{name}"

    def _gateway(self, settings: GatewaySettings | None, host: Host, number: int) -> Unit:
        """Return the unit of the `number`th host. Without `settings`, it is only a proxy."""
        config = self._config
        if config.front.is_enabled:
            arguments, files = self._front.proxy(host, self._credential)
        else:
            arguments, files = self._links.options(host, self._credential)
            arguments += ["--listen", self._address().text]
            arguments += ["--metrics-listen", config.gateway.admin_address] if config.gateway.admin_address else []
        if settings:
            arguments += ["--outside", self._credential(SETTINGS_FILE)]
            files[SETTINGS_FILE] = msgspec.json.encode(settings, order="sorted")
        arguments += ["--client", client_name(number)] if fault_model(config.cell).has_membership else []
        if other := self._other_cell(number):
            arguments += ["--standby", self._credential("standby-cell.toml")]
        files["environment"] = f"ARGUMENTS={shlex.join(arguments)}\n".encode()
        if not self._request.dry_run or self._has_keys(number):
            files |= self._files(settings, number, other)
        return Unit("gateway", as_credentials(files), {})

    def _other_cell(self, number: int) -> Config | None:
        """Return the other cell of a pair, if the `number`th proxy is to use whichever of the two serves."""
        config, client = self._config, remote_client(client_name(number))
        if (other := self._partner()) is None or client in trusted_membership(key_directory(other)).client_keys:
            return other
        if (pair := as_primary(config)) and pair.phase == "following":
            hint = f'add "{client}" to `clients` in {other.path}, and deploy that cell first'
            raise DeployError(f"the proxy {client_name(number)} has no key in the standby {pair.standby}", hint)
        return None

    def _partner(self) -> Config | None:
        """Return the other cell of a pair, if the proxies may have keys of it."""
        config = self._config
        if not fault_model(config.cell).has_proxy:
            return None
        if (pair := as_primary(config)) and pair.phase == "following":
            return other_cell(config, pair)
        if (pair := as_standby(config)) and pair.phase in ("creating", "following"):
            # After a switch, clients may still come through the proxies of the former primary.
            return other_cell(config, pair)
        return None

    def _has_keys(self, number: int) -> bool:
        """Return whether the `number`th gateway has its client keys on this machine, or needs none."""
        is_needed = fault_model(self._config.cell).has_membership
        return not is_needed or party_directory(key_directory(self._config), client_name(number)).exists()

    def _files(self, settings: GatewaySettings | None, number: int, other: Config | None) -> dict[str, bytes]:
        """Return the cell file and the keys that it needs, by name."""
        config, text = self._config, str(read_text(self._config.path))
        # The host may lack the image, from which these defaults come.
        document: Any = tomlkit.parse(text)
        timeout_s = config.service.request_timeout_s or (settings.request_timeout_s if settings else 0)
        if not timeout_s:
            timeout_s = (host_config(text, Path(config.hypervisor.image_dir)) or config).service.request_timeout_s
        document["service"].update(listen="framed" if config.front.nfs_port else "http", request_timeout_s=timeout_s)
        http = document.setdefault("http", {})
        http["forwarded_headers"] = config.front.is_enabled or http.get("forwarded_headers", True)
        sources: dict[str, Path] = {}
        if config.http.tls_certificate and not config.front.is_enabled:
            sources = {"site-certificate": Path(config.http.tls_certificate), "site-key": Path(config.http.tls_key)}
            http.update(tls_certificate=self._credential("site-certificate"), tls_key=self._credential("site-key"))
        try:
            if fault_model(config.cell).has_membership:
                sources |= _client_files(config, client_name(number))
            if other is not None:
                theirs = {"cell.toml": other.path} | _client_files(other, remote_client(client_name(number)))
                sources |= {f"standby-{name}": path for name, path in theirs.items()}
            files = {name: path.read_bytes() for name, path in sources.items()}
        except OSError as error:
            message = f"the gateway needs {error.filename}, which cannot be read: {error.strerror}"
            raise DeployError(message, "put it on this machine, which copies it to the gateway's hosts") from error
        return files | {"cell.toml": tomlkit.dumps(document).encode()}

    def _installed(self) -> list[Host]:
        """Return the hosts in `INSTALLED_FILE`."""
        return read_hosts(key_directory(self._config) / INSTALLED_FILE)

    def _remember(self, hosts: Sequence[Host]) -> None:
        if not self._request.dry_run:
            write_hosts(key_directory(self._config) / INSTALLED_FILE, hosts)


def unit_tasks(
    config: Config,
    request: Request,
    action: str,
    units: Sequence[Unit],
    unwanted: Iterable[str],
    package: Package | None,
) -> tuple[dict[str, Any], str]:
    """Return the `layout` and the `files` for `run_gateway_tasks`."""
    layout = {
        "action": action,
        "cell": config.cell.name,
        "server_addresses": [server.private_address for server in config.server],
        "digests": {unit.template: [_digest(unit.files), _digest(unit.reloaded_files)] for unit in units},
        "public": [name for unit in units for name in unit.reloaded_files],
        "unwanted": sorted(unwanted),
        "front": {},
        "packages": [name for unit in units for name in _PACKAGES.get(unit.template, ())],
        "package": package.path if package else "",
        "build": package.build if package else "",
        "may_downgrade": bool(request.package),
    }
    # Not JSON, which Ansible would decode on the way.
    return layout, " ".join(
        f"{unit.template}/{name}:{base64.b64encode(content).decode()}"
        for unit in units
        for name, content in (unit.files | unit.reloaded_files).items()
    )


def as_credentials(files: dict[str, bytes]) -> dict[str, bytes]:
    """Return the files within systemd's size limit for credentials, or raise `DeployError`.

    The handovers are compressed only if necessary.
    """
    if sum(map(len, files.values())) > CREDENTIAL_BYTES_MAX:
        files = files | {name: gzip.compress(files[name], mtime=0) for name in files if name.endswith(HANDOVERS)}
    if sum(map(len, files.values())) > CREDENTIAL_BYTES_MAX:
        largest = max(files, key=lambda name: len(files[name]))
        message = f"the gateway's files exceed systemd's limit of 1 MB; the largest is {largest}"
        hint = "restore that cell from a backup to shorten them" if largest.endswith(HANDOVERS) else "shorten it"
        raise DeployError(message, hint)
    return files


def _client_files(config: Config, client: str) -> dict[str, Path]:
    """Return what a client of a cell with `pbft` or `rebft` needs, by name. Raises `OSError`."""
    keys = key_directory(config)
    shared = [keys / name for name in (MEMBERSHIP, HANDOVERS, "authority.crt")]
    return {file.name: file for file in (*shared, *party_directory(keys, client).iterdir())}


def _digest(files: Mapping[str, bytes]) -> str:
    """Files with a password also include a random key, so the digest reveals nothing about a weak one."""
    return hashlib.sha256(repr(sorted(files.items())).encode()).hexdigest()


def client_name(number: int) -> str:
    """Return the name under which the gateway on the `number`th host is a client of a cell with `pbft` or `rebft`."""
    return f"gateway-{number}"


def server_hosts(config: Config) -> set[str]:
    """Return every name and address under which the cell file knows the hosts of its servers."""
    names = set()
    for server in config.server:
        names |= {Host.parse(server.host).name, Host.of(server).name}
        names |= {parse_address(server.public_address).host, parse_address(server.private_address).host}
    return names


def gateway_hosts(config: Config) -> list[Host]:
    """Return the SSH destinations of the front hosts, or else of the gateways, the standby last.

    Raises:
        DeployError: one is invalid or listed twice. With `pbft` and `rebft`: also if it is a server's, or has no key.
    """
    has_front, model = config.front.is_enabled, fault_model(config.cell)
    section, listed = ("front", config.front.hosts) if has_front else ("gateway", config.gateway.hosts)
    hosts = [Host.parse(text) for text in listed]
    if len({host.name for host in hosts}) < len(hosts):
        raise DeployError(f"a host is listed twice in `hosts` of [{section}]", "a standby needs a host of its own")
    if not model.liars_max:
        of_servers = list(dict.fromkeys(map(Host.of, config.server)))
        return hosts or (of_servers if has_front else of_servers[:2])
    hint = f'name two hosts that run no server: hosts = ["HOST", "STANDBY"] in [{section}]'
    if not hosts:
        raise DeployError(f'the service needs a {section}, which has no host with mode = "{config.cell.mode}"', hint)
    if shared := [host.name for host in hosts if host.name in server_hosts(config)]:
        raise DeployError(f"{shared[0]} runs a server, which could take the {section}'s keys and forge answers", hint)
    if missing := [name for name in map(client_name, range(len(hosts))) if name not in config.byzantine.clients]:
        clients = json.dumps([*config.byzantine.clients, *missing])
        raise DeployError("each gateway needs its own key", f"write clients = {clients} in [byzantine]")
    return hosts
