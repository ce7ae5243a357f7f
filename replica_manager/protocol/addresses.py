"""Network addresses as an operator writes them: `192.0.2.1:8080`, `[2001:db8::1]:8080`, `db1.example:8080`."""

import ipaddress
import re
import unicodedata
from typing import NamedTuple

_HOST_NAME = re.compile(r"(?=.{1,253}$)\w(?:[\w-]{0,61}\w)?(?:\.[\w-]{1,63})*\.?", re.ASCII)
"""Allows underscores, which container platforms use in names, and the final dot of an absolute name."""

PORTMAPPER_PORT = 111
"""Where an NFS client asks for the lock manager."""


class Address(NamedTuple):
    """A host and a TCP port."""

    host: str
    """Name or IP address, without brackets."""
    port: int
    """1 to 65535."""

    @property
    def text(self) -> str:
        """The address in the form that `parse_address` reads."""
        return f"[{self.host}]:{self.port}" if ":" in self.host else f"{self.host}:{self.port}"

    @property
    def is_wildcard(self) -> bool:
        """Whether it stands for all addresses of a host, so that no other host can dial it."""
        return self.host in ("0.0.0.0", "::")  # noqa: S104 - nothing is bound


def parse_address(text: str) -> Address:
    """Parse `host:port`.

    Raises:
        ValueError: `text` is not a valid address; the message gives the reason.
    """
    if odd := re.search("[^ -~]", text):  # it may be invisible, or look like an ASCII character
        name = unicodedata.name(odd[0], "control character").lower()
        raise ValueError(f'"{text}" contains the character {name} (U+{ord(odd[0]):04X})')
    host, separator, port_text = text.rpartition(":")
    if not separator:
        raise ValueError(f'"{text}" has no port')
    if not port_text.isascii() or not port_text.isdigit() or not 1 <= int(port_text) <= 65535:
        raise ValueError(f'"{port_text}" is not a port from 1 to 65535')
    return Address(_host(host), int(port_text))


def _host(host: str) -> str:
    if host.startswith("[") and host.endswith("]"):
        try:
            return str(ipaddress.IPv6Address(host[1:-1]))
        except ValueError as error:
            raise ValueError(f'"{host}" is not a valid IPv6 address') from error
    if "://" in host:
        raise ValueError(f'"{host}" is a URL: leave out "{host.partition("://")[0]}://"')
    if ":" in host:
        raise ValueError(f'an IPv6 address must be in brackets: "[{host}]:port"')
    if re.fullmatch(r"[0-9.]+", host):
        try:
            return str(ipaddress.IPv4Address(host))
        except ValueError as error:
            raise ValueError(f'"{host}" is not a valid IPv4 address') from error
    if not _HOST_NAME.fullmatch(host):
        raise ValueError(f'"{host}" is not a valid host name or IP address')
    return host.lower()
