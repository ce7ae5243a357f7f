"""Recognizes addresses of servers that speak neither HTTP nor SMTP, and that a domain therefore cannot reach."""

import re
from collections.abc import Mapping
from typing import Final

_PORTS: Final = {
    "IMAP": (143, 993),
    "POP3": (110, 995),
    "Sieve": (4190,),
    "LDAP": (389, 636),
    "FTP": (21, 990),
    "SFTP": (),
    "SMB": (445,),
    "XMPP": (5222,),
    "IRC": (6667, 6697),
}
BY_PORT: Final = {port: name for name, ports in _PORTS.items() for port in ports}
_BY_SCHEME: Final = {name.lower() + end: name for name in _PORTS for end in ("", "s")}
OFF: Final = re.compile(r"(?i)|0|false|no|off|none|null|disabled?")
"""The values that switch a feature off."""
_BARE_TLS: Final = ("tls", "ssl")
_ADDRESS: Final = re.compile(r"(?:([a-z0-9]+)://(?:[^/\s]*@)?)?([\w.-]+)(?::([0-9]{1,5}))?(?:[/,; ].*)?", re.I | re.S)
_NAMES_A_SERVER: Final = re.compile(r"(?i)(host|hostname|server|addr|address|url|uri)s?(_?[0-9]+)?$")
_WORDS: Final = re.compile(r"[A-Z]?[a-z]+3?|[A-Z]+3?(?![a-z])")
_MAILBOX_HOST: Final = re.compile(r"(?i)(?:(imap)|pop)[s0-9]*(?:\.[\w-]+){2,}")
"""Such as imap.example.org. A name that begins with another protocol, such as ftp, is often a web site's too."""
_SENDS_MAIL: Final = re.compile(r"(?i)smtp|(^|_)e?mail(er)?_|:(25|465|587)$")


def needed_protocol(variable: str, value: str, others: Mapping[str, str] | None = None) -> tuple[str, str] | None:
    """Return the protocol and the host, if a variable names such a server. One of the `others` may have its port."""
    if OFF.fullmatch(value) or not (address := _ADDRESS.fullmatch(value)):
        return None
    scheme, host, port = (address[1] or "").lower(), address[2], int(address[3] or 0)
    if scheme in _BY_SCHEME:
        return _BY_SCHEME[scheme], host
    if scheme not in _BARE_TLS and (scheme or not _NAMES_A_SERVER.search(variable)):
        return None
    port = port or _port_beside(variable, others or {})
    words = map(str.lower, _WORDS.findall(_NAMES_A_SERVER.sub("", variable)))
    if protocol := BY_PORT.get(port) or next((_BY_SCHEME[word] for word in words if word in _BY_SCHEME), None):
        return protocol, host
    if (mailbox := _MAILBOX_HOST.fullmatch(host)) and not port and "smtp" not in variable.lower():
        return "IMAP" if mailbox[1] else "POP3", host
    return ("a protocol other than HTTP", host) if scheme and not _SENDS_MAIL.search(f"{variable}={value}") else None


def _port_beside(variable: str, others: Mapping[str, str]) -> int:
    """Return the value of A_PORT for A_HOST, or 0."""
    name = _NAMES_A_SERVER.sub(r"port\2", variable).lower()
    found = (text for other, text in others.items() if other.lower() == name and re.fullmatch("[0-9]{1,5}", text))
    return int(next(found, 0))
