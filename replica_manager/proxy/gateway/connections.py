"""Opens the gateway's connections. No proxy is used, whatever the environment says."""

import asyncio
import os
import socket
import ssl
from collections.abc import Awaitable, Callable, Sequence
from typing import Any

from replica_manager.protocol.addresses import Address
from replica_manager.proxy.gateway.guards import Refused, is_elsewhere
from replica_manager.proxy.gateway.own_networks import own_networks
from replica_manager.system.host_authorities import add_host_directory

ADDRESSES_MAX = 4
"""How many addresses of one name are tried."""

Found = Sequence[tuple[Any, ...]]
"""A result of `getaddrinfo`."""
Resolve = Callable[[Address], Awaitable[Found]]


def tls_context(authorities: str | None) -> ssl.SSLContext:
    """Return a context that verifies names and certificates, against `authorities` in PEM or else the system's."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)  # `create_default_context` would obey SSLKEYLOGFILE.
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    if authorities is None:
        context.load_default_certs()
        add_host_directory(context)
    else:
        context.load_verify_locations(cadata=authorities)
    return context


async def connect(
    place: Address, timeout_s: float, *, must_be_public: bool, resolve: Resolve | None = None, may_be_own: bool = False
) -> socket.socket:
    """Resolve a name once, and connect to an address that was checked, so that no second look-up can change it.

    An address that `must_be_public` must also be outside this host and its links, unless it `may_be_own`.

    Raises:
        Refused: the name has no such address.
        OSError: no address accepts the connection within its share of `timeout_s`.
    """
    loop = asyncio.get_running_loop()
    found = await (resolve(place) if resolve else loop.getaddrinfo(*place, type=socket.SOCK_STREAM))
    own = own_networks() if must_be_public and not may_be_own else ()
    allowed = [entry for entry in found if not must_be_public or is_elsewhere(str(entry[4][0]), own)]
    if not allowed:
        problem = f"{place.host} has no public address outside the gateway's own networks"
        raise Refused(f"{problem}; to allow another one, name it in `address`")
    # A host whose IPv6 route is broken must get to an IPv4 address, so try the first of each family first.
    families = [entry[0] for entry in allowed]
    firsts = [allowed[families.index(family)] for family in dict.fromkeys(families)]
    tried = [*firsts, *(entry for entry in allowed if entry not in firsts)][:ADDRESSES_MAX]
    for family, _, _, _, address in tried[:-1]:
        try:
            async with asyncio.timeout(timeout_s / len(tried)):
                return await _connect_to(family, address)
        except OSError:
            continue
    return await _connect_to(tried[-1][0], tried[-1][4])


async def _connect_to(family: int, address: tuple[object, ...]) -> socket.socket:
    connection = socket.socket(family, socket.SOCK_STREAM | socket.SOCK_NONBLOCK, socket.IPPROTO_TCP)
    try:
        await asyncio.get_running_loop().sock_connect(connection, address)
    except BaseException:
        connection.close()
        raise
    return connection


def describe_error(error: BaseException) -> str:
    """Return the cause of a failed connection. It quotes nothing that was sent or received."""
    if isinstance(error, ssl.SSLCertVerificationError):
        return f"its certificate is not trusted ({error.verify_message.rstrip('.')})"
    if isinstance(error, ssl.SSLError):
        return f"TLS failed ({error.reason})"
    if isinstance(error, TimeoutError):
        return "it did not answer in time"
    if isinstance(error, socket.gaierror):
        return f"its name cannot be resolved ({error.strerror})"
    if isinstance(error, OSError) and error.errno:
        return os.strerror(error.errno).lower()
    return describe_error(error.__cause__) if error.__cause__ else "it closed the connection or broke the protocol"
