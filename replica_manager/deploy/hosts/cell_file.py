"""Writes and edits the text of cell files, keeping comments and layout."""

import ipaddress
import re
import tempfile
from collections.abc import Sequence
from pathlib import Path
from typing import Any, NamedTuple

import tomlkit

from agreement.identifiers import MemberId
from replica_manager.admin.fault_model import FaultModel, fault_model
from replica_manager.config.loader import examine
from replica_manager.config.member_rules import OWN_ADDRESSES
from replica_manager.config.schema import CellSection, Config, ServerSection, WitnessSection
from replica_manager.deploy.errors import DeployError
from replica_manager.deploy.hosts.names import DATA_DIRECTORY, HostNames
from replica_manager.protocol.addresses import Address, parse_address

PUBLIC_PORT, FRAMED_PORT, PRIVATE_PORT = 7700, 7701, 7800
ADMIN_PORTS = {"server": 7300, "witness": 7350}
_USER = re.compile(r"\w[\w.@-]*", re.ASCII)
_CLIENT_KEYS = ("public_address", "framed_address")


class Host(NamedTuple):
    """An SSH destination."""

    name: str
    """A host name, or an IP address without brackets."""
    user: str = ""

    @classmethod
    def parse(cls, text: str) -> Host:
        """Parse `[USER@]HOST`.

        Raises:
            DeployError: the text is not a destination.
        """
        user, at, name = text.strip().rpartition("@")
        hint = "write NAME, ADDRESS or USER@NAME; set an SSH port in ~/.ssh/config"
        if at and not _USER.fullmatch(user):
            raise DeployError(f"{user!r} is not a valid user name", hint)
        if name.count(":") == 1 or "]:" in name:
            raise DeployError(f"the host {name!r} has a port", hint)
        try:
            return cls(parse_address(Address(name.removeprefix("[").removesuffix("]"), 1).text).host, user)
        except ValueError as error:
            raise DeployError(str(error), hint) from error

    @classmethod
    def of(cls, section: ServerSection | WitnessSection) -> Host:
        """Return the destination of a member's host. Raises as `parse`."""
        return cls.parse(section.ssh or section.host)

    def __str__(self) -> str:
        return f"{self.user}@{self.name}" if self.user else self.name


def sections(config: Config) -> dict[MemberId, ServerSection | WitnessSection]:
    """Return the section of each member, witnesses first."""
    witnesses = {MemberId.witness(witness.id): witness for witness in config.witness}
    return {**witnesses, **{MemberId.server(server.id): server for server in config.server}}


def sections_on(config: Config, host: str) -> dict[MemberId, ServerSection | WitnessSection]:
    """Like `sections`, for the members on one host."""
    return {member: section for member, section in sections(config).items() if section.host == host}


def title(member: MemberId) -> str:
    """Return `server N` or `witness N`."""
    return f"{'server' if member.is_server else 'witness'} {member.number}"


def spread(text: str, hosts: Sequence[Host], exposes_metrics: bool = False, slot: int = 0) -> str:
    """Turn the text of a new one-machine cell into that of a cell on `hosts`.

    The first `f + 1` get the servers; with `pbft` and `rebft`, all do.

    Each `admin_address` is on loopback, or with `exposes_metrics` on the host's address.

    Raises:
        DeployError: a cell cannot be made of these hosts.
    """
    names = [host.name for host in hosts]
    if repeated := next((name for name in names if names.count(name) > 1), None):
        raise DeployError(f"the host {repeated} is listed twice", "each member needs a host of its own")
    values = tomlkit.parse(text).unwrap()
    own = HostNames(values["cell"]["name"], slot)
    model = fault_model(CellSection(name=own.cell, mode=values["cell"].get("mode", "spare")))
    f = _faults_tolerated(model, len(hosts))

    # tomlkit only appends to a table, which would put these keys below the comments and blank lines that end it.
    body = text.partition("\n")[2]  # The first line describes a cell on one machine.
    body = _insert_after(body, f'name = "{own.cell}"', _cell_keys(own, model, f, len(hosts)))
    body = _insert_after(body, "[hypervisor]", [f'image_dir = "{own.default_image_dir}"'])
    lines = [f"# A cell on {len(hosts)} hosts. Run `spare deploy` after each change.", body]

    callers = "Proxies" if model.has_proxy else "Clients"
    lines.append(f"# {callers} connect to public_address, and members to private_address.")
    lines.append("# admin_address serves /metrics and /healthz, without authentication.")
    if not exposes_metrics:
        lines.append("# To scrape it from another machine, replace 127.0.0.1 with the host's address.")
    ports = {"public": PUBLIC_PORT, "framed": FRAMED_PORT, "private": PRIVATE_PORT}
    if model.has_proxy or values["service"].get("listen") != "http":
        del ports["framed"]
    server_count = len(hosts) if model.has_membership else f + 1
    for number, host in enumerate(hosts[:server_count]):
        lines += _section("server", number, host, ports, exposes_metrics, own)
    if witnesses := hosts[server_count:]:
        lines.append("# A witness runs no domain, so a small host is enough.")
    for number, host in enumerate(witnesses):
        lines += _section("witness", number, host, {"private": PRIVATE_PORT}, exposes_metrics, own)
    text = "\n".join(lines)
    require_valid(text)
    return text


def _faults_tolerated(model: FaultModel, host_count: int) -> int:
    """Return `f`. A cell with a membership may have more servers than it needs for that."""
    step = model.members_per_fault
    f, extra = divmod(host_count - 1, step)
    hint = f"list {step + 1} hosts to tolerate one fault, {2 * step + 1} for two, and so on"
    if model.has_membership and f < 1:
        raise DeployError(f"a cell in this mode needs at least {step + 1} hosts; got {host_count}", hint)
    if not model.has_membership and (f < 1 or extra):
        raise DeployError(f"a cell needs an odd number of hosts, at least {step + 1}; got {host_count}", hint)
    return f


def _cell_keys(own: HostNames, model: FaultModel, f: int, host_count: int) -> list[str]:
    """Return the lines that [cell] needs on hosts."""
    lines = ['kind = "hosts"']
    if model.has_membership:  # A reconfiguration can change `f`.
        lines += ["# Simultaneous faults to tolerate.", f"f = {f}", f"servers = {host_count}"]
    else:
        lines += ["# Simultaneous faults to tolerate. It cannot change later.", f"f = {f}"]
    if own.slot:
        lines += ["# Cells on the same hosts need different slots. It cannot change later.", f"slot = {own.slot}"]
    return [*lines, f'state_dir = "{DATA_DIRECTORY}/{own.cell}"']


def _section(
    kind: str, number: int, host: Host, ports: dict[str, int], exposes_metrics: bool, own: HostNames
) -> list[str]:
    """Return the lines of one member's section, and an empty one."""
    lines = [f"[[{kind}]]", f"id = {number}", f'host = "{host.name}"']
    if host.user:
        lines.append(f'ssh = "{host}"')
    lines += [f'{key}_address = "{Address(host.name, own.port(port)).text}"' for key, port in ports.items()]
    admin = Address(host.name if exposes_metrics else "127.0.0.1", own.port(ADMIN_PORTS[kind]))
    return [*lines, f'admin_address = "{admin.text}"', ""]


def _insert_after(text: str, line: str, new_lines: Sequence[str]) -> str:
    return text.replace(f"{line}\n", "\n".join([line, *new_lines, ""]), 1)


def move_member(text: str, member: MemberId, host: Host, private: str = "", public: str = "") -> str:
    """Return `text` with `member` on another host. Ports, loopback addresses and wildcards stay as they are.

    Args:
        text: a valid cell file.
        member: a member that it lists.
        host: the new host.
        private: the host's name or address for other members; by default `host`.
        public: the same for clients.

    Raises:
        DeployError: an address is needed and was not given, or the result is invalid.
    """
    document = tomlkit.parse(text)
    tables: Any = document["server" if member.is_server else "witness"]
    table = next(table for table in tables if table["id"] == member.number)
    former = {key: parse_address(value) for key, value in table.items() if key.endswith("_address") and value}
    former = {key: address for key, address in former.items() if address.host not in OWN_ADDRESSES}
    is_moved = table["host"].lower() != host.name
    peers = former["private_address"].host
    clients = {address.host for key, address in former.items() if key in _CLIENT_KEYS}
    if is_moved and clients - {peers} and not (private and public):
        hint = "give the new ones with --private-address and --public-address"
        raise DeployError(f"{title(member)} has different addresses for members and for clients", hint)
    for key, address in former.items():
        is_public = key in _CLIENT_KEYS or (address.host != peers and address.host in clients)
        chosen = (public if is_public else "") or private
        if chosen or is_moved:
            table[key] = Address(Host.parse(chosen).name if chosen else host.name, address.port).text
    if is_moved or host.user:
        user = host.user or (Host.parse(table["ssh"]).user if table.get("ssh") else "")
        table["host"] = host.name
        if user:
            table["ssh"] = str(Host(host.name, user))
        else:
            table.pop("ssh", None)
    moved = tomlkit.dumps(document)
    require_valid(moved)
    return moved


def is_loopback(address: str) -> bool:
    """Return whether `address` is an IP address that other hosts cannot reach."""
    return ipaddress.ip_address(address.partition("%")[0]).is_loopback


def require_valid(text: str) -> Config:
    """Return the configuration in `text`. Raises `DeployError` with its first error."""
    with tempfile.NamedTemporaryFile("w", encoding="utf-8", suffix=".toml") as file:
        file.write(text)
        file.flush()
        config, report = examine(Path(file.name))
    for finding in report.in_file_order():
        if finding.severity == "error":
            raise DeployError(f"the cell file would be invalid: {finding.message}", finding.suggestion)
    return config
