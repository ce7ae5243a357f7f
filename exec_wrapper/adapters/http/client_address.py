"""The address from which the adapter connects to a service, which may admit a peer on loopback without a login.

A request comes from loopback only if its client does. Any other comes from a private address, as from a reverse proxy
in a network of Docker.
"""

import errno
import ipaddress
import re
import socket
import subprocess

from exec_wrapper.adapters.errors import StartFailed

PEER = "172.17.0.1"
_IP_BIND_ADDRESS_NO_PORT = 24
_CLIENT = re.compile(rb"(?i)\r\nx-forwarded-for:[ \t]*([^\r]*)")


def add_peer() -> None:
    """Add `PEER` to the caller's network, which must be its own. Raises `StartFailed`."""
    # This fails if the address exists already. Any other failure shows below.
    command = ["busybox", "ip", "address", "add", PEER + "/32", "dev", "lo"]
    subprocess.run(command, stderr=subprocess.DEVNULL, check=False)
    with socket.socket() as probe:
        if not bind_to_peer(probe):
            raise StartFailed(f"cannot add the address {PEER}, from which requests reach the service")


def is_from_loopback(head: bytes) -> bool:
    """Return whether the cell has named a client on loopback in the head of a request."""
    found = _CLIENT.search(head)
    if found is None or not found[1].startswith((b"127.", b"::1")):
        return False
    try:
        return ipaddress.ip_address(found[1].decode().strip()).is_loopback
    except ValueError:
        return False


def bind_to_peer(connection: socket.socket) -> bool:
    """Give a new connection the peer's address. Return False outside a domain, where `add_peer` has not run."""
    connection.setsockopt(socket.IPPROTO_IP, _IP_BIND_ADDRESS_NO_PORT, 1)
    try:
        connection.bind((PEER, 0))
    except OSError as error:
        if error.errno != errno.EADDRNOTAVAIL:
            raise
        return False
    return True
