"""The listening addresses of a cell's members. Does no I/O."""

import re

from agreement.identifiers import MemberId
from replica_manager.config.schema import Config, ServerSection, WitnessSection
from replica_manager.protocol.addresses import Address, parse_address

MANAGEMENT_PORT_OFFSET = 100
"""On hosts, the default management port of a member is this much higher than its private port."""


def is_host_name(host: str) -> bool:
    """Return whether the host of an address is a name that may stand for another machine."""
    return not re.fullmatch(r"[0-9.]+|[^:]*:.*|(.*\.)?localhost\.?", host)


def private_addresses(config: Config) -> dict[MemberId, Address]:
    """Return the peer address of every member."""
    return {member: parse_address(section.private_address) for member, section in _sections(config).items()}


def _sections(config: Config) -> dict[MemberId, ServerSection | WitnessSection]:
    servers = {MemberId.server(server.id): server for server in config.server}
    return servers | {MemberId.witness(witness.id): witness for witness in config.witness}


def management_addresses(config: Config) -> dict[MemberId, Address]:
    """Return the address at which each member accepts operators' commands over TLS. A member may have none.

    A default never takes a port that the file gives to something else on the same host.
    """
    sections = _sections(config)
    taken = {
        (section.host, parse_address(text).port)
        for section in sections.values()
        for key in section.__struct_fields__
        if key.endswith("_address") and (text := getattr(section, key))
    }
    found = {}
    for member, section in sections.items():
        if section.management_address:
            found[member] = parse_address(section.management_address)
        elif config.cell.kind == "hosts":
            private = parse_address(section.private_address)
            port = private.port + MANAGEMENT_PORT_OFFSET
            if port <= 65535 and (section.host, port) not in taken:
                found[member] = Address(private.host, port)
    return found


def member_hosts(config: Config, member: MemberId) -> list[str]:
    """Return the host names and IP addresses at which clients and other members reach `member`."""
    public = [public_address(config, member.number)] if member.is_server else []
    return sorted({address.host for address in (private_addresses(config)[member], *public)})


def public_address(config: Config, server_id: int) -> Address:
    """Return the address at which a server accepts clients."""
    server = next(server for server in config.server if server.id == server_id)
    return parse_address(server.public_address)


def framed_address(config: Config, server_id: int) -> Address | None:
    """Return the address at which a server accepts framed clients, or `None` if it has none."""
    if config.service.listen == "framed":
        return public_address(config, server_id)
    server = next(server for server in config.server if server.id == server_id)
    return parse_address(server.framed_address) if server.framed_address else None


def is_dialed_by_name(config: Config, member: MemberId, address: Address) -> bool:
    """Return whether `address` has the host name at which members on other hosts dial `member`."""
    if config.cell.kind != "hosts" or not is_host_name(address.host):
        return False
    private = private_addresses(config)
    return address.host == private[member].host and any(other.host != address.host for other in private.values())
