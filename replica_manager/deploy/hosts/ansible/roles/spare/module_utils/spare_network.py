"""Finds the interface and the address with which a front host takes part in the network."""

import contextlib
import ipaddress
import json
import shutil
import socket
import time
from typing import Any

from .spare_common import Failure
from .spare_system import run

ANSWER_S = 1.5
"""The kernel repeats its question after a second."""


def floating_place(front: Any) -> dict[str, Any]:
    """Return the interface for the floating address, the host's own address on it, and whether it has both."""
    floating = ipaddress.ip_address(front["address"])
    if not shutil.which("ip"):
        raise Failure("the command `ip` is missing", "install the package iproute2")
    found = [
        (link["ifname"], ipaddress.ip_interface(f"{one['local']}/{one['prefixlen']}"))
        for link in json.loads(run("ip", "-json", f"-{floating.version}", "address").stdout)
        for one in link.get("addr_info", ())
        if one.get("scope") == "global" and not one.get("temporary")
    ]
    held = [one for _, one in found if one.ip == floating]
    if any(one.network.num_addresses > 1 for one in held):
        raise Failure(f"{floating} is this host's own address", "`address` in [front] must be one that no machine has")
    own = [(name, one) for name, one in found if one.ip != floating and front["interface"] in ("", name)]
    near = [(name, one) for name, one in own if floating in one.network]
    # Prefer an address in the floating one's network. Any other will do only on an interface that the cell file names.
    if not (suitable := near or (own if front["interface"] else [])):
        cause = f"{front['interface']} has no IPv{floating.version} address" if front["interface"] else ""
        hint = "correct `address` in [front], or name the network interface in `interface`"
        raise Failure(cause or f"no interface is in the network of {floating}", hint)
    return {"interface": suitable[0][0], "address": str(suitable[0][1].ip), "holds_address": bool(held)}


def is_in_use(address: str, interface: str) -> bool:
    """Return whether another machine on the link has `address`. Even one with a firewall answers ARP and NDP."""
    run("ip", "neighbour", "delete", address, "dev", interface)
    family = socket.AF_INET6 if ":" in address else socket.AF_INET
    with contextlib.suppress(OSError), socket.socket(family, socket.SOCK_DGRAM) as probe:
        probe.sendto(b"", (address, 9))
    time.sleep(ANSWER_S)
    return "lladdr" in run("ip", "neighbour", "show", address, "dev", interface).stdout


def source_address(servers: list[str]) -> str:
    """Return the address from which this host reaches the servers. Connecting a UDP socket sends nothing."""
    for server in servers:
        with contextlib.suppress(OSError):
            family, kind, _, _, address = socket.getaddrinfo(server, 9, type=socket.SOCK_DGRAM)[0]
            with socket.socket(family, kind) as probe:
                probe.connect(address)
                if not ipaddress.ip_address(own := str(probe.getsockname()[0])).is_loopback:
                    return own
    raise Failure("it has no route to any server", "check the servers' `private_address`, and this host's network")
