"""The framing of PostgreSQL's protocol, version 3. No I/O."""

import struct
from collections.abc import Iterable, Iterator
from functools import partial
from typing import NamedTuple

from exec_wrapper.protocol.sql.kinds import Field, ToClient

HEAD = struct.Struct(">cI")
"""A message's kind, and its length without the kind."""
_COLUMN = struct.Struct(">IhIhih")
_LENGTH = struct.Struct(">i")


class SqlError(Exception):
    """An error that the client gets as an ErrorResponse."""

    def __init__(self, code: str, text: str) -> None:
        """`code` is the SQLSTATE."""
        super().__init__(text)
        self.code, self.text = code, text

    def encode(self, severity: str = "ERROR") -> bytes:
        """Return the message."""
        fields = "S{0}\0V{0}\0C{1}\0M{2}\0\0".format(severity, self.code, self.text.replace("\0", ""))
        return message(ToClient.NOTICE if severity == "WARNING" else ToClient.ERROR, fields.encode(errors="replace"))

    def statement(self) -> bytes:
        """Return a statement that raises this error, so that the server aborts the transaction as for any other."""
        return b"CALL pg_catalog.spare_raise('%s', '%s')" % (self.code.encode(), self.text.encode().hex().encode())


CONFLICT = partial(SqlError, "40001", "could not serialize access: the results of this transaction have changed")
SESSION_TOO_LARGE = partial(
    SqlError, "54000", "the session has too many settings, locks, cursors WITH HOLD or PREPARE statements"
)
SESSION_LOST = partial(SqlError, "57P01", "the temporary objects of this session are gone; is a second proxy in use?")
CANCELED = partial(SqlError, "57014", "canceling statement due to user request")
STATEMENT_TIMEOUT = partial(SqlError, "57014", "canceling statement due to statement timeout")
TRANSACTION_TIMEOUT = partial(SqlError, "25P04", "terminating connection due to transaction timeout")


class Column(NamedTuple):
    """One entry of a RowDescription."""

    name: bytes
    table: int
    number: int
    type: int
    size: int
    modifier: int
    is_binary: int


def message(kind: bytes, body: bytes = b"") -> bytes:
    """Frame a message."""
    return HEAD.pack(kind, len(body) + 4) + body


def read_messages(parts: Iterable[bytes]) -> Iterator[tuple[bytes, bytes]]:
    """Yield the kind and the body of each complete message in data that was cut at arbitrary positions."""
    data, head_bytes, read_head = b"", HEAD.size, HEAD.unpack_from
    for part in parts:
        data += part
        start, size = 0, len(data)
        while start + head_bytes <= size:
            kind, length = read_head(data, start)
            if (end := start + 1 + length) > size:
                break
            yield kind, data[start + head_bytes : end]
            start = end
        data = data[start:]


def columns(description: bytes) -> list[Column]:
    """Parse the body of a RowDescription."""
    found, start = [], 2
    while start < len(description):
        end = description.index(0, start)
        found.append(Column(description[start:end], *_COLUMN.unpack_from(description, end + 1)))
        start = end + 1 + _COLUMN.size
    return found


def values(row: bytes) -> list[bytes | None]:
    """Parse the body of a DataRow."""
    found: list[bytes | None] = []
    start = 2
    while start < len(row):
        length = _LENGTH.unpack_from(row, start)[0]
        found.append(None if length < 0 else row[start + 4 : start + 4 + length])
        start += 4 + max(length, 0)
    return found


def encode_row(row: list[bytes | None]) -> bytes:
    """Reverse `values`."""
    encoded = (_LENGTH.pack(-1) if value is None else _LENGTH.pack(len(value)) + value for value in row)
    return len(row).to_bytes(2, "big") + b"".join(encoded)


def report_fields(body: bytes) -> dict[bytes, bytes]:
    """Parse the body of an ErrorResponse or a NoticeResponse."""
    return {field[:1]: field[1:] for field in body.split(b"\0") if field}


def decode_error(body: bytes) -> SqlError:
    """Return the error in the body of an ErrorResponse."""
    fields = report_fields(body)
    return SqlError(fields[Field.CODE].decode(), fields[Field.MESSAGE].decode(errors="replace"))
