"""Installs, stops and removes the gateways of a cell of hosts.

A gateway stores nothing that it could not learn again, and its host need not be a member's. So it has no part in the
plan of the members: once the cell serves, each of its hosts gets one directory of files, and a restart if they differ.
"""

import base64
import hashlib
import json
import shlex
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import msgspec
import tomlkit

from images.errors import ImageNotApproved, ImageUnknown
from images.services.gateway import SETTINGS_FILE, GatewaySettings
from replica_manager.admin.fault_model import fault_model
from replica_manager.admin.services.cell_gateway import configured_gateway
from replica_manager.config.key_files import HANDOVERS, MEMBERSHIP
from replica_manager.config.loader import read_text
from replica_manager.config.paths import key_directory
from replica_manager.config.schema import Config
from replica_manager.config.signing_files import party_directory
from replica_manager.hosts import workstation
from replica_manager.hosts.cell_file import Host, sections
from replica_manager.hosts.errors import DeployError, HostUnreachable
from replica_manager.hosts.facts import Request
from replica_manager.hosts.playbook import Options, Report, run_gateway_tasks
from replica_manager.protocol.addresses import Address, parse_address
from replica_manager.system.durable_files import replace_file

DEFAULT_ADDRESS = "0.0.0.0:8080"
INSTALLED_FILE = "gateway-hosts"
"""In the workstation's key directory: the hosts that may have the gateway's secrets, one SSH destination per line."""
_CREDENTIAL = "/run/credentials/spare-gateway.service/keys_"
"""Followed by a file's name, this is where the unit's process reads that file."""


class Gateways:
    """The gateways of one cell."""

    def __init__(self, config: Config, request: Request, options: Options, report: Report) -> None:
        """`config` is the cell file as the workstation reads it."""
        catalog = str(workstation.catalog_directory(request, config))
        hypervisor = msgspec.structs.replace(config.hypervisor, image_dir=catalog)
        self._config = msgspec.structs.replace(config, hypervisor=hypervisor)
        self._request, self._options, self._report = request, options, report

    def check(self) -> None:
        """Refuse what would make `deploy` fail, before the members are touched. The image may not exist yet.

        Raises:
            ConfigError, DeployError, ImageError: as `deploy` does.
        """
        try:
            if configured_gateway(self._config):
                gateway_hosts(self._config)
        except (ImageUnknown, ImageNotApproved):
            return

    def deploy(self) -> bool:
        """Make the wanted hosts run the current gateway, and the former ones none. Return whether anything changed.

        The standby comes first. If it does not start, the other gateway keeps running as it was.

        Raises:
            ConfigError, ImageError: the description has errors, or a secret is missing.
            DeployError: the hosts are unsuitable, or a step has failed.
        """
        try:
            settings = configured_gateway(self._config, lambda line: self._report(f"warning: {line}"), is_running=True)
        except (ImageUnknown, ImageNotApproved):
            if self._installed():
                self._report("note: the gateways are left as they are, because this machine lacks the cell's image")
            return False
        hosts = gateway_hosts(self._config) if settings else []
        former = [one for one in self._installed() if one.name not in {host.name for host in hosts}]
        self._remember([*hosts, *former])
        is_changed = False
        if settings:
            layouts = {host: self._layout(settings, number) for number, host in reversed(list(enumerate(hosts)))}
            is_changed = self._on_each(layouts)
            port = parse_address(self._config.gateway.address or DEFAULT_ADDRESS).port
            scheme = "https" if self._config.http.tls_certificate else "http"
            urls = [f"{scheme}://{Address(host.name, port).text}/" for host in hosts]
            self._report(f"clients connect to the gateway at {', or else to its standby at '.join(urls)}")
        for host in former:
            try:
                is_changed |= self._run(host, {"action": "remove"})
            except HostUnreachable:
                self._report(f"warning: {host.name} cannot be reached and keeps the gateway's secrets; replace them")
        self._remember(hosts)
        return is_changed

    def stop(self) -> bool:
        """Stop the gateways that can be reached. Return whether any was running."""
        try:
            return self._on_each({host: {"action": "stop"} for host in self._installed()})
        except HostUnreachable as error:
            self._report(f"warning: {error}")
            return True

    def _on_each(self, layouts: Mapping[Host, dict[str, Any]]) -> bool:
        is_changed, failures = False, []
        for host, layout in layouts.items():
            try:
                is_changed |= self._run(host, layout)
            except HostUnreachable as error:
                failures.append(str(error))
        if failures:
            message = "\n".join(["the host of a gateway was left out:", *failures])
            raise HostUnreachable(message, "check that it is up, or name another one in `hosts` of [gateway]", [])
        return is_changed

    def _run(self, host: Host, layout: dict[str, Any]) -> bool:
        # Not JSON, which Ansible would decode on the way.
        files = " ".join(f"{name}:{content}" for name, content in layout.pop("files", {}).items())
        layout["cell"] = self._config.cell.name
        return run_gateway_tasks(host, layout, files, self._request, self._options, self._report)

    def _layout(self, settings: GatewaySettings, number: int) -> dict[str, Any]:
        if self._request.dry_run and not self._has_keys(number):
            files = {}
        else:
            files = {name: base64.b64encode(data).decode() for name, data in self._files(settings, number).items()}
        section, package = self._config.gateway, workstation.find_package(self._request)
        arguments = ["--listen", section.address or DEFAULT_ADDRESS]
        arguments += ["--metrics-listen", section.admin_address] if section.admin_address else []
        arguments += ["--client", client_name(number)] if fault_model(self._config.cell).has_membership else []
        return {
            "action": "start",
            "files": files,
            "arguments": shlex.join(arguments),
            # The files include a random key, so the digest reveals nothing about a weak password.
            "digest": hashlib.sha256(json.dumps([files, arguments], sort_keys=True).encode()).hexdigest(),
            "package": package.path if package else "",
            "build": package.build if package else "",
            "may_downgrade": bool(self._request.package),
        }

    def _has_keys(self, number: int) -> bool:
        is_needed = fault_model(self._config.cell).has_membership
        return not is_needed or party_directory(key_directory(self._config), client_name(number)).exists()

    def _files(self, settings: GatewaySettings, number: int) -> dict[str, bytes]:
        """Return the content of the unit's credentials, by name."""
        config, keys = self._config, key_directory(self._config)
        # The host may lack the image, from which these defaults come.
        document: Any = tomlkit.parse(str(read_text(config.path)))
        timeout_s = config.service.request_timeout_s or settings.request_timeout_s
        document["service"].update(listen="http", request_timeout_s=timeout_s)
        http = document.setdefault("http", {})
        http.setdefault("forwarded_headers", True)
        sources: dict[str, Path] = {}
        if config.http.tls_certificate:
            sources = {"site-certificate": Path(config.http.tls_certificate), "site-key": Path(config.http.tls_key)}
            http.update(tls_certificate=f"{_CREDENTIAL}site-certificate", tls_key=f"{_CREDENTIAL}site-key")
        try:
            if fault_model(config.cell).has_membership:
                shared = [keys / name for name in (MEMBERSHIP, HANDOVERS, "authority.crt") if (keys / name).exists()]
                sources |= {one.name: one for one in (*shared, *party_directory(keys, client_name(number)).iterdir())}
            files = {name: path.read_bytes() for name, path in sources.items()}
        except OSError as error:
            message = f"the gateway needs {error.filename}, which cannot be read: {error.strerror}"
            raise DeployError(message, "put it on this machine, which copies it to the gateway's hosts") from error
        files["cell.toml"] = tomlkit.dumps(document).encode()
        return files | {SETTINGS_FILE: msgspec.json.encode(settings, order="sorted")}

    def _installed(self) -> list[Host]:
        file = key_directory(self._config) / INSTALLED_FILE
        return [Host.parse(line) for line in file.read_text().split()] if file.exists() else []

    def _remember(self, hosts: Sequence[Host]) -> None:
        if not self._request.dry_run and hosts != self._installed():
            replace_file(key_directory(self._config) / INSTALLED_FILE, "".join(f"{one}\n" for one in hosts).encode())


def client_name(number: int) -> str:
    """Return the name under which the gateway on the `number`th host is a client of a cell with `pbft` or `rebft`."""
    return f"gateway-{number}"


def gateway_hosts(config: Config) -> list[Host]:
    """Return the SSH destinations of the gateways, the standby last.

    Raises:
        DeployError: one is invalid or listed twice. With `pbft` and `rebft`: also if it is a server's, or has no key.
    """
    hosts, model = [Host.parse(text) for text in config.gateway.hosts], fault_model(config.cell)
    if len({host.name for host in hosts}) < len(hosts):
        raise DeployError("a host is listed twice in `hosts` of [gateway]", "a standby needs a host of its own")
    if not model.liars_max:
        return hosts or list(dict.fromkeys(Host.parse(one.ssh or one.host) for one in config.server))[:2]
    hint = 'name two hosts that run no server: hosts = ["HOST", "STANDBY"] in [gateway]'
    if not hosts:
        raise DeployError(f'the service needs a gateway, which has no host with mode = "{config.cell.mode}"', hint)
    servers = {Host.parse(text).name for one in sections(config).values() for text in (one.host, one.ssh or one.host)}
    servers |= {parse_address(text).host for one in config.server for text in (one.public_address, one.private_address)}
    if shared := [host.name for host in hosts if host.name in servers]:
        raise DeployError(f"{shared[0]} runs a server, which could take the gateway's keys and forge answers", hint)
    if missing := [name for name in map(client_name, range(len(hosts))) if name not in config.byzantine.clients]:
        clients = json.dumps([*config.byzantine.clients, *missing])
        raise DeployError("each gateway needs its own key", f"write clients = {clients} in [byzantine]")
    return hosts
