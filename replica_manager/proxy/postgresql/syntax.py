"""Keeps the meaning of a statement's text the same as in PostgreSQL. No I/O.

PostgreSQL reads a text once, and as a whole. The replicas get it in parts, or many times, so a setting may have changed
in between, and a syntax error in a later part would come too late.
"""

from typing import NamedTuple

from exec_wrapper.protocol.sql import requests
from exec_wrapper.protocol.sql.kinds import Field, ToClient, ToServer
from exec_wrapper.protocol.sql.wire import SqlError, message, read_messages, report_fields


class Syntax(NamedTuple):
    """The settings that decide what the bytes of a text mean."""

    client_encoding: str = "UTF8"
    standard_conforming_strings: str = "on"

    def refusal(self, text: bytes, former: Syntax) -> SqlError | None:
        """Return an error if a text that was sent with the `former` settings could now mean something else."""
        if self.client_encoding != former.client_encoding and not text.isascii():
            name = "client_encoding"
        elif self.standard_conforming_strings != former.standard_conforming_strings and b"\\" in text:
            name = "standard_conforming_strings"
        else:
            return None
        return SqlError("0A000", f"{name} has changed since this statement was sent; send or prepare it again")

    def check(self, text: bytes) -> bytes:
        """Return messages that parse a query with several statements, and execute none of them."""
        settings = {} if text.isascii() and b"\\" not in text else self._asdict() | {"client_min_messages": "error"}
        setup = (message(requests.RAISE, f"SET {name} = '{value}'".encode()) for name, value in settings.items())
        return b"".join([*setup, message(ToServer.PARSE, b"\0%s\0\0\0" % text), message(ToServer.SYNC)])


def syntax_of(reported: dict[bytes, bytes]) -> Syntax:
    """Take the settings from the values of ParameterStatus messages."""
    return Syntax(**{name: reported[name.encode()].decode() for name in Syntax._fields if name.encode() in reported})


def syntax_error(output: bytes) -> bytes:
    """Return the ErrorResponse in the reply to `Syntax.check`, unless it is only about the number of statements."""
    for kind, body in read_messages([output]):
        if kind == ToClient.ERROR and report_fields(body).get(Field.ROUTINE) != b"exec_parse_message":
            return message(kind, body)
    return b""
