"""The listening addresses of a cell's members. Does no I/O."""

from agreement.identifiers import MemberId
from replica_manager.config.schema import Config
from replica_manager.protocol.addresses import Address, parse_address


def private_addresses(config: Config) -> dict[MemberId, Address]:
    """Return the peer address of every member."""
    found = {MemberId.server(server.id): parse_address(server.private_address) for server in config.server}
    return found | {MemberId.witness(one.id): parse_address(one.private_address) for one in config.witness}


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
