"""Repairs the form of a mail, as a service expects of the mail server on its own host. No I/O.

The gateway does this instead of the adapter, so that it also applies to older images and to mail that is waiting.

Source: RFC 5321, RFC 5322 and RFC 6531; postconf(5), `message_drop_headers`.
"""

import re

import idna
import idna.uts46data  # `idna` imports it late, when the process may no longer be able to read its code.

from exec_wrapper.protocol.mail_text import quote_names, without_preamble
from replica_manager.proxy.gateway.mail_lines import with_short_lines

_LINE_END = re.compile(rb"\r\n|\r|\n")
_EMPTY = re.compile(rb"(?im)^(?:from|date|message-id)[ \t]*:(?:[ \t]|\r\n[ \t])*+\r\n")
_HEADER_START = re.compile(rb"[!-9;-~]+[ \t]*:|\r\n")
_DROPPED = re.compile(rb"(?im)^(?:bcc|resent-bcc|content-length|return-path)[ \t]*:.*\n(?:[ \t].*\n)*")
_ADDRESS_FIELD = re.compile(rb"(?im)^((?:resent-)?(?:from|sender|reply-to|to|cc)[ \t]*:)(.*\n(?:[ \t].*\n)*)")
_DOMAIN = re.compile(r'\\.|"(?:[^"\\]|\\.)*"|\([^()]*\)|(?<=\S)(@[^\s@<>(),;"]+)(?=\s*(?:[>(,;]|$))')
"""Also matches quoted text and comments, to skip them."""


def with_ascii_domain(address: str) -> str:
    """Return an address with its domain as DNS spells it. A domain that has no such spelling stays as it is.

    Python's own codec follows IDNA 2003, and would send the mail for `straße.example` to `strasse.example`.
    """
    name, at, domain = address.removesuffix(".").rpartition("@")
    try:
        return name + at + (domain if domain.isascii() else idna.encode(domain, uts46=True).decode())
    except ValueError:
        return address


def repaired(data: bytes) -> bytes:
    """Return a message with CR LF, without blind copies, with well-formed addresses, and without overlong lines."""
    data = _LINE_END.sub(b"\r\n", without_preamble(data))
    if not _HEADER_START.match(data):  # Its first line could otherwise continue a field that the gateway adds.
        data = b"\r\n" + data
    head, separator, body = (b"\r\n" + data).partition(b"\r\n\r\n")
    head = _ADDRESS_FIELD.sub(_repair_addresses, _EMPTY.sub(b"", _DROPPED.sub(b"", head + b"\r\n")))
    return with_short_lines(head[2:] + separator[2:] + body)


def _repair_addresses(field: re.Match[bytes]) -> bytes:
    value = quote_names(field[2].decode(errors="surrogateescape"))
    value = _DOMAIN.sub(lambda found: with_ascii_domain(found[1]) if found[1] else found[0], value)
    return field[1] + value.encode(errors="surrogateescape")
