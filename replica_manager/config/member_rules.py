"""Validation rules for servers and witnesses: counts, ids, addresses, directories and failure domains."""

import itertools
import re
from collections.abc import Iterator, Sequence
from contextlib import suppress

from agreement.identifiers import MemberId
from replica_manager.config.address_plan import plan_addresses
from replica_manager.config.findings import Report, render_path
from replica_manager.config.paths import SOCKET_PATH_BYTES_MAX, CellPaths
from replica_manager.config.positions import KeyPath
from replica_manager.config.schema import Config, ServerSection, WitnessSection
from replica_manager.protocol.addresses import Address, parse_address
from replica_manager.protocol.modes import mode_of

F: KeyPath = ("cell", "f")
MODE: KeyPath = ("cell", "mode")
WITNESSES: KeyPath = ("cell", "witnesses")
KIND: KeyPath = ("cell", "kind")
NETWORK: KeyPath = ("cell", "network")
LISTEN: KeyPath = ("service", "listen")
MANAGEMENT = "management_address"

ANY_ADDRESS = "0.0.0.0"  # noqa: S104  (compared, not bound)
OWN_ADDRESSES = frozenset(("127.0.0.1", "::1", "localhost", ANY_ADDRESS, "::"))
"""Loopback and wildcard addresses, which are local to each host and each network namespace."""


def check_members(config: Config, report: Report) -> None:
    """Report missing or conflicting member settings in the complete configuration `config`."""
    _check_server_count(config, report)
    _check_witness_count(config, report)
    _check_ids(config, report)
    _check_addresses(config, report)
    _check_wildcards(config, report)
    _check_chosen_addresses(config, report)
    _check_framed_addresses(config, report)
    _check_hosts(config, report)
    _check_reach(config, report)
    _check_fault_domains(config, report)
    _check_storage(config, report)
    _check_socket_length(config, report)
    _check_directories_apart(config, report)


def _check_server_count(config: Config, report: Report) -> None:
    mode = mode_of(config.cell.mode, config.cell.f)
    wanted = mode.server_count
    if len(config.server) != wanted and not config.cell.is_byzantine:
        hint = "a one-machine cell may omit all [[server]] sections" if config.cell.kind == "one-machine" else ""
        report.error(
            ("server",),
            f"f = {config.cell.f} needs exactly {wanted} [[server]] sections"
            + (f' with mode = "{mode.name}"' if mode.is_baseline else "")
            + f", found {len(config.server)}",
            hint,
            uses=(F, MODE),
        )


def _check_witness_count(config: Config, report: Report) -> None:
    wanted, most = config.cell.witnesses, mode_of(config.cell.mode, config.cell.f).server_count - 1
    if wanted not in (0, most):
        name = "f" if most == config.cell.f else "the number of servers - 1"
        report.error(
            WITNESSES,
            f"witnesses = {wanted}: it must be {name} = {most}, or 0",
            "remove this key to use the default",
            uses=(F, MODE),
        )
    elif len(config.witness) != wanted:
        report.error(
            ("witness",),
            f"the cell needs {wanted} [[witness]] sections, found {len(config.witness)}",
            "add them, or set `witnesses = 0` and `fencing` in [cell]",
            uses=(F, WITNESSES),
        )


def _check_ids(config: Config, report: Report) -> None:
    for section in ("server", "witness"):
        members: Sequence[ServerSection | WitnessSection] = getattr(config, section)
        seen: dict[int, int] = {}
        for index, member in enumerate(members):
            path: KeyPath = (section, index, "id")
            if member.id in seen:
                report.error(path, f"id {member.id} is used twice", uses=((section, seen[member.id], "id"),))
            elif member.id >= len(members) and not config.cell.is_byzantine:  # there, a server can be removed
                highest = len(members) - 1
                report.error(path, f"id {member.id}: {section} ids must be 0 to {highest} without gaps")
            seen.setdefault(member.id, index)


def _members(config: Config) -> dict[KeyPath, ServerSection | WitnessSection]:
    """Return the section of each server and then of each witness, by its key path."""
    return {
        (kind, index): member for kind in ("server", "witness") for index, member in enumerate(getattr(config, kind))
    }


def _addresses(config: Config) -> Iterator[tuple[KeyPath, str, str]]:
    """Yield the key path, the text and the host or namespace of every address.

    Two equal `OWN_ADDRESSES` conflict only within the same host or namespace.
    """
    has_own_networks = config.cell.has_namespaces
    for path, member in _members(config).items():
        place = render_path(path) if has_own_networks else member.host
        for key in ("public_address", "framed_address", "private_address", "publish", "admin_address", MANAGEMENT):
            if text := getattr(member, key, ""):  # a witness has only some of them
                yield (*path, key), text, "" if key == "publish" else place
    for key in ("address", "admin_address"):
        if text := getattr(config.gateway, key):
            yield ("gateway", key), text, ""
    if config.front.admin_address:
        yield ("front", "admin_address"), config.front.admin_address, "front"


def _check_addresses(config: Config, report: Report) -> None:
    seen: dict[tuple[str, Address], KeyPath] = {}
    for path, text, place in _addresses(config):
        try:
            address = parse_address(text)
        except ValueError as error:
            report.error(path, str(error), "write the address as `host:port`")
            continue
        other = seen.setdefault((place if address.host in OWN_ADDRESSES else "", address), path)
        # Two assigned addresses conflict only if the ids do, and `_check_ids` reports that.
        if other != path and (report.is_given(path) or report.is_given(other)):
            report.error(path, f"{text} is also used by {render_path(other)}", uses=(other,))


def _check_wildcards(config: Config, report: Report) -> None:
    """Report conflicts with `0.0.0.0:P`, which binds port P on every IPv4 address of a member or a loopback cell."""
    is_one_network = (config.cell.kind, config.cell.network) == ("one-machine", "loopback")
    bound: list[tuple[KeyPath, Address]] = []
    for path, text, _ in _addresses(config):
        is_unused = path[-1] == "framed_address" and config.service.listen == "framed"
        if not is_unused and (is_one_network or path[-1] != "publish"):
            with suppress(ValueError):  # `_check_addresses` reports it
                bound.append((path, parse_address(text)))
    for (wildcard_path, wildcard), (path, address) in itertools.permutations(bound, 2):
        is_covered = wildcard.host == ANY_ADDRESS != address.host and re.fullmatch("[0-9.]+|localhost", address.host)
        if is_covered and wildcard.port == address.port and (is_one_network or path[:2] == wildcard_path[:2]):
            message = (
                f"{ANY_ADDRESS} binds port {wildcard.port} on every address, including {address.host}, which "
                f"{render_path(path)} uses"
            )
            report.error(wildcard_path, message, "change one of the two ports", uses=(path, KIND, NETWORK, LISTEN))


def _check_chosen_addresses(config: Config, report: Report) -> None:
    """Reject explicit addresses in a cell with namespaces, from which the machine's addresses are unreachable."""
    if not config.cell.has_namespaces:
        return
    try:
        plan = plan_addresses(config)
    except ValueError:
        return  # an id is out of range; `_check_ids` reports that
    hint = "remove this key; use `publish` to open a port of this machine to clients"
    for path, text, _ in _addresses(config):
        if path[0] in ("gateway", "front"):
            continue
        member = (MemberId.server if path[0] == "server" else MemberId.witness)(_members(config)[path[:2]].id)
        chosen = {
            "public_address": plan.public.get(member.number),
            "framed_address": plan.framed.get(member.number),
            "private_address": plan.private[member],
        }.get(str(path[-1]))
        if chosen is not None and text != str(chosen):
            report.error(
                path, "a one-machine cell with namespaces assigns its addresses itself", hint, uses=(KIND, NETWORK)
            )


def _check_framed_addresses(config: Config, report: Report) -> None:
    """Check that `framed_address` is used only with HTTP, and on all servers or none.

    Otherwise the missing port would be noticed only when `spare proxy` has to fail over to that server.
    """
    with_address = [index for index, server in enumerate(config.server) if server.framed_address]
    if config.service.listen == "framed":
        for index in with_address:
            message = 'unused: with listen = "framed", public_address already serves the framed protocol'
            report.warning(("server", index, "framed_address"), message, uses=(LISTEN,))
    elif with_address and len(with_address) < len(config.server):
        without = next(index for index, server in enumerate(config.server) if not server.framed_address)
        message = f"server[{with_address[0]}] has a `framed_address`, but this server has none"
        hint = "`spare proxy` can fail over only to a server that has one"
        report.error(("server", without, "framed_address"), message, hint)


def _check_hosts(config: Config, report: Report) -> None:
    """Require a host name and addresses for every member of a cell of hosts."""
    if config.cell.kind != "hosts":
        return
    for index, server in enumerate(config.server):
        _require(report, ("server", index), server, ("host", "public_address", "private_address"))
        if server.publish:
            report.error(("server", index, "publish"), "only one-machine cells publish ports", uses=(KIND,))
    for index, witness in enumerate(config.witness):
        _require(report, ("witness", index), witness, ("host", "private_address"))


def _check_reach(config: Config, report: Report) -> None:
    """Report loopback and wildcard addresses that other hosts would have to connect to.

    For a client port this is only a warning: clients may get the address elsewhere, although `spare proxy` reads it
    from the configuration.
    """
    hosts = {server.host for server in config.server} | {witness.host for witness in config.witness}
    if config.cell.kind != "hosts" or len(hosts) < 2:
        return
    for path, text, _ in _addresses(config):
        is_dialled = path[-1] == ("public_address" if config.service.listen == "framed" else "framed_address")
        if path[-1] not in ("private_address", MANAGEMENT) and not is_dialled:
            continue
        with suppress(ValueError):  # `_check_addresses` reports it
            if parse_address(text).host in OWN_ADDRESSES:
                record = report.error if path[-1] == "private_address" else report.warning
                record(path, f"{text} cannot be reached from other hosts", "use a routable address of this host")


def _require(report: Report, path: KeyPath, member: ServerSection | WitnessSection, keys: Sequence[str]) -> None:
    for key in keys:
        if not getattr(member, key):
            report.error((*path, key), f'`{key}` is missing: kind = "hosts" needs it', uses=(KIND,))


def _check_fault_domains(config: Config, report: Report) -> None:
    """Warn about members that share a host or rack: one failure there counts as two faults."""
    if config.cell.kind != "hosts":
        return
    for key in ("host", "rack"):
        seen: dict[str, KeyPath] = {}
        for path, member in _members(config).items():
            value = getattr(member, key)
            if value and (other := seen.setdefault(value, path)) != path:
                report.warning(
                    (*path, key),
                    f"on the same {key} `{value}` as {other[0]}[{other[1]}]: if it fails, two members fail at once",
                )


def _check_storage(config: Config, report: Report) -> None:
    for index, server in enumerate(config.server):
        path: KeyPath = ("server", index, "storage")
        if len(server.storage) != 2:
            report.error(path, f"`storage` needs two directories, found {len(server.storage)}")
        elif server.storage[0] == server.storage[1]:
            report.error(
                path,
                f"both storage directories are {server.storage[0]}",
                "use two disks, so that one disk failure does not destroy both domains",
            )
    if config.cell.kind != "one-machine":
        return
    seen: dict[str, KeyPath] = {}
    for index, server in enumerate(config.server):
        for directory in server.storage:
            path = ("server", index, "storage")
            other = seen.setdefault(directory, path)
            # Default directories are named after the id. A missing or repeated id has its own error.
            if other != path and (report.is_given(path) or server.id != _members(config)[other[:2]].id):
                report.error(path, f"{directory} is already used by server[{other[1]}]", uses=(other, KIND))


def _check_socket_length(config: Config, report: Report) -> None:
    paths = CellPaths.of(config)
    for server in config.server:
        longest = paths.longest_socket(server.id, config.hypervisor.driver)
        excess = len(longest.encode(errors="surrogateescape")) - SOCKET_PATH_BYTES_MAX
        if excess > 0:
            report.error(
                ("cell", "runtime_dir"),
                f"{config.cell.runtime_dir} is {excess} bytes too long: sockets below it, like {longest},"
                f" may have at most {SOCKET_PATH_BYTES_MAX} bytes",
                "choose a short directory such as /run/spare/x",
                uses=(("hypervisor", "driver"),),
            )
            return


def _check_directories_apart(config: Config, report: Report) -> None:
    if config.cell.state_dir == config.cell.runtime_dir:
        report.error(
            ("cell", "runtime_dir"),
            "must differ from state_dir, because `spare deploy --stop` empties runtime_dir",
            uses=(("cell", "state_dir"),),
        )
