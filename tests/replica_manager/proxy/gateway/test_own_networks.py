"""Which addresses belong to the gateway's host and links. Nothing here opens a socket."""

import socket
import sys

import pytest

from replica_manager.proxy.gateway.guards import is_elsewhere
from replica_manager.proxy.gateway.own_networks import ipv4_neighbours, ipv4_networks, ipv6_networks

TRIE = """Main:
  +-- 0.0.0.0/0 3 0 5
     |-- 0.0.0.0
        /0 universe UNICAST
        /1 link UNICAST
     +-- 192.175.48.0/24 2 0 2
        |-- 192.175.48.0
           /29 link UNICAST
        |-- 192.175.48.64
           /32 host LOCAL
        |-- 192.175.48.96
           /28 universe UNICAST
"""


def word(address):
    return f"{int.from_bytes(socket.inet_aton(address), sys.byteorder):08X}"


ROUTES = "Iface Destination Gateway Flags RefCnt Use Metric Mask MTU Window IRTT\n" + "".join(
    f"{device}\t{word(start)}\t{word(router)}\t{flags:04X}\t0\t0\t0\t{word(mask)}\t0\t0\t0\n"
    for device, start, router, flags, mask in (
        ("eth0", "0.0.0.0", "192.175.48.129", 3, "0.0.0.0"),
        ("ppp0", "128.0.0.0", "0.0.0.0", 1, "128.0.0.0"),
        ("eth0", "192.175.48.96", "0.0.0.0", 3, "255.255.255.240"),  # Its router has an IPv6 address.
        ("*", "192.175.48.96", "0.0.0.0", 1, "255.255.255.240"),  # `throw`
        ("eth0", "192.175.48.160", "0.0.0.0", 1, "255.255.255.240"),
    )
)


def digits(address):
    return socket.inet_pton(socket.AF_INET6, address).hex()


ADDRESSES_6 = f"{digits('2620:4f:8000::2')} 02 80 00 80 eth0\n"
ROUTES_6 = "".join(
    f"{digits(start)} {bits:02x} {digits('::')} 00 {digits(router)} 00000400 00000001 00000000 00000001 eth0\n"
    for start, bits, router in (
        ("::", 0, "2620:4f:8000:9::1"),
        ("2000::", 3, "::"),
        ("2620:4f:8000:100::", 56, "::"),
        ("2620:4f:8000:1::", 64, "fe80::1"),
    )
)
THROW_6 = f"{digits('2620:4f:8000:1::')} 40 {digits('::')} 00 {digits('::')} 00000400 00000003 00000000 00200200 lo\n"
NEIGHBOURS = """IP address HW type Flags HW address Mask Device
192.175.48.130 0x1 0x2 02:00:00:00:00:01 * eth0
192.175.48.8 0x1 0x2 02:00:00:00:00:02 * ppp0
"""
OWN = {
    *ipv4_networks(TRIE, ROUTES),
    *ipv4_neighbours(NEIGHBOURS, ROUTES),
    *ipv6_networks(ADDRESSES_6, ROUTES_6 + THROW_6),
}


@pytest.mark.parametrize(
    "address",
    [
        *("192.175.48.5", "192.175.48.64", "192.175.48.129", "192.175.48.130", "192.175.48.170"),
        *("2620:4f:8000::2", "2620:4f:8000::77", "2620:4f:8000:9::1", "2620:4f:8000:1ff::1"),
        *(
            "::ffff:192.175.48.5",
            "::192.175.48.5",
            "64:ff9b::192.175.48.5",
            "64:ff9b:1::c0af:3005",
            "2002:c0af:3005::1",
        ),
        *("2620:4f:8000:64::192.175.48.5", "2620:4f:8000:64::10.1.2.3", "2620:4f:8000:64:c0:af30:500:0"),
        *("2620:4f:c0af:3005::", "2620:4f:8000:a01:2:300::"),
    ],
)
def test_the_host_and_its_links_are_refused_in_every_form(address):
    assert not is_elsewhere(address, OWN)


@pytest.mark.parametrize(
    "address",
    [
        *("192.175.48.8", "192.175.48.100", "64:ff9b::192.175.48.100", "2620:4f:8000:64::192.175.48.100"),
        *("2620:4f:8000:1::100", "2620:4f:8000:1::", "2620:4f:8000:1:0:7:a01:203"),
    ],
)
def test_the_rest_of_the_internet_is_allowed(address):
    assert is_elsewhere(address, OWN)
