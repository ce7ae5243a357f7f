"""Adds headers that tell the service the client's address and scheme. No I/O.

Each request gets exactly one `X-Forwarded-For`, with a single address, and one `X-Forwarded-Proto`. A single address is
correct whether the service reads the first or the last item of the list. Such headers from the client are removed, and
their values are used only if the client is a trusted proxy. The headers are added once, before the request is ordered
or passed to the failover client, so every replica and every retry sees the same bytes.

Source: RFC 7239 sections 1 and 8.1.
"""

import re
from collections.abc import Sequence
from ipaddress import IPv4Address, IPv4Network, IPv6Address, IPv6Network, ip_address
from typing import NamedTuple

IpAddress = IPv4Address | IPv6Address
IpNetwork = IPv4Network | IPv6Network

ADDED_BYTES_MAX = 128
"""An upper bound for the size of both added lines, with the longest address."""

_FOR, _PROTO = b"x-forwarded-for", b"x-forwarded-proto"
_CLAIM = re.compile(
    rb"(?:forwarded|x[-_]forwarded(?:[-_][^:]*)?|x[-_]real[-_]ip|(?:x[-_]|true[-_])?client[-_]ip):", re.IGNORECASE
)
"""Matches the headers in which proxies describe the client. CGI treats `-` and `_` in a header name as equal."""
_KEPT_OF_PROXY = (b"x-forwarded-host", b"x-forwarded-port", b"x-forwarded-prefix")
_WITH_PORT = re.compile(r"\[(.+)\](?::[0-9]+)?|([0-9.]+):[0-9]+")


class Origin(NamedTuple):
    """The peer of a connection, or the client named in its PROXY protocol header."""

    address: IpAddress | None
    """None if unknown."""
    is_https: bool = False


def parse_ip(text: str) -> IpAddress | None:
    """Return the IP address in `text`, or None. Drops a port and a zone, and unwraps an IPv4-mapped IPv6 address."""
    if (found := _WITH_PORT.fullmatch(text)) is not None:
        text = found[1] or found[2]
    try:
        address = ip_address(text.partition("%")[0])
    except ValueError:
        return None
    return (address.ipv4_mapped or address) if isinstance(address, IPv6Address) else address


def is_among(address: IpAddress | None, networks: Sequence[IpNetwork]) -> bool:
    """Return whether `address` is in one of the networks."""
    return address is not None and any(address in network for network in networks)


def without_claims(lines: list[bytes]) -> list[bytes]:
    """Return the header lines without those that claim a client address or scheme."""
    return [line for line in lines if _CLAIM.match(line) is None]


class ForwardedHeaders:
    """An `EditHeaders` that sets the forwarded headers in the requests of one connection."""

    def __init__(self, origin: Origin, trusted: Sequence[IpNetwork]) -> None:
        """Use the forwarded headers that `origin` sends only if its address is in `trusted`."""
        self._origin = origin
        self._trusted = trusted
        self._direct = None if is_among(origin.address, trusted) else _lines_of(origin)

    def __call__(self, lines: list[bytes]) -> list[bytes]:
        """Return the header lines to submit for ordering."""
        if self._direct is not None:
            return without_claims(lines) + self._direct
        kept = [line for line in lines if _CLAIM.match(line) is None or _name_of(line) in _KEPT_OF_PROXY]
        schemes = _values_of(lines, _PROTO)
        is_https = schemes[-1].lower() == "https" if schemes else self._origin.is_https
        return kept + _lines_of(Origin(self._client_among(_values_of(lines, _FOR)), is_https))

    def client_of(self, lines: list[bytes]) -> IpAddress | None:
        """Return the address of the client that has sent these header lines, before or after they were edited."""
        return self._origin.address if self._direct is not None else self._client_among(_values_of(lines, _FOR))

    def _client_among(self, chain: list[str]) -> IpAddress | None:
        """Return the rightmost untrusted address. Each proxy appends its peer, so anything further left may be
        forged.
        """
        client = self._origin.address
        for text in reversed(chain):
            address = parse_ip(text)
            if address is None or not is_among(client, self._trusted):
                break
            client = address
        return client


def _lines_of(origin: Origin) -> list[bytes]:
    scheme = b"X-Forwarded-Proto: https" if origin.is_https else b"X-Forwarded-Proto: http"
    return [scheme] if origin.address is None else [f"X-Forwarded-For: {origin.address}".encode(), scheme]


def _name_of(line: bytes) -> bytes:
    return line.partition(b":")[0].lower()


def _values_of(lines: list[bytes], name: bytes) -> list[str]:
    values = [line.partition(b":")[2].decode("latin-1") for line in lines if _name_of(line) == name]
    return [item.strip(" \t") for value in values for item in value.split(",")]
