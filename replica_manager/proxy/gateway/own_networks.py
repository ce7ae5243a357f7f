"""Finds the networks of the gateway's own host and links, in which even a public address must not be called.

The kernel's tables are read for each connection, because addresses come and go. They are read from `/proc`, since the
gateway's unit may not open a netlink socket.

Source: proc_net(5); `fib_trie_seq_show` and `ipv6_route_seq_show` in Linux.
"""

import re
import sys
from collections.abc import Iterator
from ipaddress import IPv4Network, IPv6Network
from pathlib import Path

from replica_manager.proxy.gateway.guards import IpNetwork

_TABLES = Path("/proc/thread-self/net")
"""A one-machine cell's gateway has threads in several network namespaces."""
_PREFIX_BITS_MIN = {4: 8, 6: 16}
"""A route without a router and with a shorter prefix leads to the Internet, through a tunnel or over PPP."""
_LINK_BITS = 64
"""The prefix of an IPv6 link. An address from DHCPv6 has the length 128, and may come without a route to the link."""
_HAS_ROUTER = 0x2
_REJECTS = 0x200
"""The flag of a route that leads to no link, such as `throw` and `unreachable`."""
_IPV4_ENTRY = re.compile(r"\|-- (\S+)|/([0-9]+) (?:link|host) ")


def own_networks() -> set[IpNetwork]:
    """Return the networks of the calling thread's host and links. Raises `OSError`."""
    trie, routes, neighbours = ((_TABLES / name).read_text() for name in ("fib_trie", "route", "arp"))
    found: set[IpNetwork] = {*ipv4_networks(trie, routes), *ipv4_neighbours(neighbours, routes)}
    if (addresses := _TABLES / "if_inet6").exists():  # Otherwise the kernel has no IPv6.
        found.update(ipv6_networks(addresses.read_text(), (_TABLES / "ipv6_route").read_text()))
    return found


def ipv4_networks(trie: str, routes: str) -> Iterator[IPv4Network]:
    """Yield what any routing table reaches without a router, and the routers of the main table."""
    start = ""
    for address, bits in _IPV4_ENTRY.findall(trie):
        start = address or start
        if bits and int(bits) >= _PREFIX_BITS_MIN[4]:
            yield IPv4Network((start, int(bits)))
    for device, target, router, flags, _, _, _, mask, *_ in map(str.split, routes.splitlines()[1:]):
        yield IPv4Network(_packed(router))
        # The trie shows only the scope, and a routing daemon may give a route without a router the scope `universe`.
        length = int(mask, 16).bit_count()
        if device != "*" and not int(flags, 16) & _HAS_ROUTER and length >= _PREFIX_BITS_MIN[4]:
            yield IPv4Network((_packed(target), length))


def ipv4_neighbours(neighbours: str, routes: str) -> Iterator[IPv4Network]:
    """Yield what the host has looked up on its links. Only this shows a route's further routers, and other tables'."""
    with_proxy_arp = {  # There, every address of the Internet is looked up.
        device
        for device, _, _, flags, _, _, _, mask, *_ in map(str.split, routes.splitlines()[1:])
        if not int(flags, 16) & _HAS_ROUTER and int(mask, 16).bit_count() < _PREFIX_BITS_MIN[4]
    }
    for address, *_, device in map(str.split, neighbours.splitlines()[1:]):
        if device not in with_proxy_arp:
            yield IPv4Network(address)


def _packed(digits: str) -> bytes:
    return int(digits, 16).to_bytes(4, sys.byteorder)


def ipv6_networks(addresses: str, routes: str) -> Iterator[IPv6Network]:
    """Yield the link of each address, what any routing table reaches without a router, and the routers."""
    for address, _, bits, *_ in map(str.split, addresses.splitlines()):
        yield IPv6Network((int(address, 16), max(min(int(bits, 16), _LINK_BITS), _PREFIX_BITS_MIN[6])), strict=False)
    for start, bits, _, _, router, _, _, _, flags, *_ in map(str.split, routes.splitlines()):
        if int(router, 16):
            yield IPv6Network(int(router, 16))
        elif int(bits, 16) >= _PREFIX_BITS_MIN[6] and not int(flags, 16) & _REJECTS:
            yield IPv6Network((int(start, 16), int(bits, 16)), strict=False)
