"""MariaDB's binary log in row format: reading its events, splitting row images, and building events to apply.

An *image* is the binary form of one row. The server writes no checksums and full row images (see `sql_servers`).

Source: the MariaDB manual, "Replication Protocol" (event header, TABLE_MAP_EVENT, ROWS_EVENT_V1, QUERY_EVENT).
"""

import os
import re
import struct
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from pathlib import Path
from typing import NamedTuple

from exec_wrapper.stores.sql_records import text
from exec_wrapper.stores.store import StoreError, UnsupportedChange

WRITE, UPDATE, DELETE = 23, 24, 25
_QUERY, _ROTATE, _XID, _TABLE_MAP, _INCIDENT, _XA_PREPARE = 2, 4, 16, 19, 26, 38
_HEADER = struct.Struct("<IBIIIH")
"""Time, type, server id, length, next position, flags."""
_FIRST_EVENT_OFFSET = 4
LOG_FILE_SPAN = 1 << 36
"""A position in the log is its file's number times this, plus the offset in that file."""
_TABLE_ID = (1).to_bytes(6, "little")
_STATEMENT_END, _NO_FOREIGN_KEY_CHECKS, _NO_CHECK_CONSTRAINTS = 1, 2, 128

_INTEGER_BYTES = {1: 1, 2: 2, 3: 4, 8: 8, 9: 3}
_FIXED_BYTES = {**_INTEGER_BYTES, 4: 4, 5: 8, 6: 0, 7: 4, 10: 3, 11: 3, 12: 8, 13: 1, 14: 3}
_TIMESTAMP, _DATETIME, _TIME = 17, 18, 19
_TEMPORAL_BYTES = {_TIMESTAMP: 4, _DATETIME: 5, _TIME: 3}
_BIT, _DECIMAL, _ENUM, _SET, _STRING = 16, 246, 247, 248, 254
_VARCHARS, _BLOBS = (15, 141), (140, 252, 255)
_METADATA_BYTES = {
    **dict.fromkeys((4, 5, *_TEMPORAL_BYTES, *_BLOBS), 1),
    **dict.fromkeys((_BIT, _DECIMAL, _STRING, *_VARCHARS), 2),
}
_DECIMAL_DIGIT_BYTES = (0, 1, 1, 2, 2, 3, 3, 4, 4)


class Column(NamedTuple):
    """How a value is stored in a row image: `size` bytes, or a length of `prefix` bytes followed by the data."""

    type: int
    size: int = 0
    prefix: int = 0


class Rows(NamedTuple):
    """One row event."""

    table: bytes
    layout: bytes
    """The column types: the table map without its table id and names."""
    kind: int
    checks_foreign_keys: bool
    images: list[bytes]
    """For `UPDATE`, the old and the new image of each row alternate.

    Empty if only some columns were logged.
    """
    omitted: frozenset[int] = frozenset()
    """The positions of unlogged columns. The cause is a session's `binlog_row_image`, or see `mariadb.generated`."""
    padded_images: Sequence[bytes] = ()
    """The images with NULL in those positions, unless the old and the new image of a row have different columns."""


Event = Rows | bytes
"""Rows, or the text of a statement that is not logged as rows."""


class BinlogReader:
    """Follows the log from a position, across its files."""

    def __init__(
        self, path: Path, offset: int, database: bytes, savepoint_key: Callable[[bytes], bytes] = bytes.lower
    ) -> None:
        """`savepoint_key` gives equal results for the names that the server takes for the same savepoint."""
        self.path = path
        self._offset = offset
        self._database = database
        self._savepoint_key = savepoint_key
        self.format_description = _read_format_description(path)

    @property
    def position(self) -> int:
        """Where the next `read` starts."""
        return int(self.path.suffix[1:]) * LOG_FILE_SPAN + self._offset

    def file_at(self, position: int) -> Path:
        """Return the file that contains a position."""
        return self.path.with_suffix(f".{position // LOG_FILE_SPAN:06d}")

    def file_bytes_since(self, position: int) -> int:
        """Return the size of the finished files from `position` on. Each start of the server finishes a file early."""
        starts = range(position - position % LOG_FILE_SPAN, self.position - self._offset, LOG_FILE_SPAN)
        return sum(file.stat().st_size for file in map(self.file_at, starts) if file.exists())

    def read_between(self, start: int, end: int) -> list[Event]:
        """Return what was logged between two positions. The server may have crashed and started a new file there."""
        events: list[Event] = []
        while start < end:
            offset = start % LOG_FILE_SPAN
            with self.file_at(start).open("rb") as file:
                size = os.fstat(file.fileno()).st_size
                if size < offset:
                    raise StoreError(f"{file.name} is truncated")
                file.seek(offset)
                events += self._parse(_split_events(file.read(min(size, end - start))))
            start += LOG_FILE_SPAN - offset + _FIRST_EVENT_OFFSET
        return events

    def read(self) -> list[Event]:
        """Return what was committed since the last call."""
        if os.stat(self.path).st_size == self._offset:
            return []
        return self._parse(list(self._events()))

    def _parse(self, events: Iterable[tuple[int, bytes]]) -> list[Event]:
        committed: list[Event] = []
        pending: list[Event] = []
        savepoints: dict[bytes, int] = {}
        tables: dict[bytes, tuple[bytes, bytes, bytes]] = {}
        for kind, body in events:
            if kind == _TABLE_MAP:
                tables[body[:6]] = _parse_table_map(body)
            elif kind in (WRITE, UPDATE, DELETE):
                database, table, layout = tables[body[:6]]
                if database == self._database:
                    pending.append(_parse_rows(table, layout, kind, body))
            elif kind in (_INCIDENT, _XA_PREPARE):
                raise UnsupportedChange("MariaDB logged an XA transaction or an incident; neither can be replicated")
            elif kind in (_XID, _QUERY):
                statement = _parse_query(body) if kind == _QUERY else b"COMMIT"
                self._follow(statement, committed, pending, savepoints)
        return committed + pending

    def _events(self) -> Iterator[tuple[int, bytes]]:
        with self.path.open("rb") as file:
            file.seek(self._offset)
            data = file.read()
        for kind, body in _split_events(data):
            if kind == _ROTATE:
                self.path, self._offset = self.path.with_name(os.path.basename(text(body[8:]))), _FIRST_EVENT_OFFSET
                yield from self._events()
                return
            self._offset += _HEADER.size + len(body)
            yield kind, body

    def _follow(self, statement: bytes, committed: list[Event], pending: list[Event], marks: dict[bytes, int]) -> None:
        """Apply a logged statement to the pending and committed events, honoring rollbacks and savepoints.

        If a transaction also changed a MyISAM table, MariaDB logs its rolled-back rows, followed by the rollback. The
        server writes these statements itself, in one form.
        """
        savepoint = re.fullmatch(rb"(SAVEPOINT|ROLLBACK TO) ([`\"]?)(.*)\2", statement, re.DOTALL)
        if savepoint:
            key = self._savepoint_key(savepoint[3].replace(2 * savepoint[2], savepoint[2]))
            if savepoint[1] == b"SAVEPOINT":
                marks[key] = len(pending)
            else:
                del pending[marks.get(key, 0) :]
        elif statement in (b"COMMIT", b"ROLLBACK"):
            committed += pending if statement == b"COMMIT" else []
            pending.clear()
            marks.clear()
        elif statement != b"BEGIN":
            committed.append(statement)


def _split_events(data: bytes) -> Iterator[tuple[int, bytes]]:
    """Yield the type and the body of each complete event."""
    start = 0
    while start + _HEADER.size <= len(data):
        _, kind, _, length, _, _ = _HEADER.unpack_from(data, start)
        if length < _HEADER.size:
            raise StoreError("the binary log of MariaDB is damaged")
        if start + length > len(data):
            return
        yield kind, data[start + _HEADER.size : start + length]
        start += length


def _read_format_description(path: Path) -> bytes:
    """Return the first event of a log file, which a session must apply before any other."""
    with path.open("rb") as file:
        header = file.read(_FIRST_EVENT_OFFSET + _HEADER.size)[_FIRST_EVENT_OFFSET:]
        return header + file.read(_HEADER.unpack(header)[3] - _HEADER.size)


def build_events(database: bytes, rows: Rows) -> bytes:
    """Return a table map event and a row event in the form that the `BINLOG` statement accepts."""
    names = b"".join(bytes([len(name)]) + name + b"\0" for name in (database, rows.table))
    count, end = _packed_integer(rows.layout, 0)
    present = b"\xff" * ((count + 7) // 8) * (2 if rows.kind == UPDATE else 1)
    flags = _STATEMENT_END | _NO_CHECK_CONSTRAINTS | (0 if rows.checks_foreign_keys else _NO_FOREIGN_KEY_CHECKS)
    bodies = (
        (_TABLE_MAP, _TABLE_ID + b"\1\0" + names + rows.layout),
        (rows.kind, b"".join([_TABLE_ID, struct.pack("<H", flags), rows.layout[:end], present, *rows.images])),
    )
    return b"".join(_HEADER.pack(1, kind, 1, _HEADER.size + len(body), 0, 0) + body for kind, body in bodies)


def parse_columns(layout: bytes) -> list[Column]:
    """Return the columns of a table map."""
    count, start = _packed_integer(layout, 0)
    _, offset = _packed_integer(layout, start + count)
    columns = []
    for column_type in layout[start : start + count]:
        end = offset + _METADATA_BYTES.get(column_type, 0)
        columns.append(_column(column_type, layout[offset:end]))
        offset = end
    return columns


def split_image(columns: list[Column], data: bytes, start: int = 0) -> tuple[list[bytes | None], int]:
    """Return the values of the row image at `start`, and where it ends."""
    offset = start + (len(columns) + 7) // 8
    nulls = int.from_bytes(data[start:offset], "little")
    values: list[bytes | None] = []
    for index, (_, size, prefix) in enumerate(columns):
        if nulls >> index & 1:
            values.append(None)
            continue
        begin = offset + prefix
        offset = begin + size + int.from_bytes(data[offset:begin], "little")
        values.append(data[begin:offset])
    return values, offset


def render_value(column: Column, value: bytes | None) -> bytes:
    """Format a value for display: integers, times and strings as text, everything else in hexadecimal."""
    if value is None:
        return b"NULL"
    if column.prefix:
        return b"'%s'" % value
    if column.type in _INTEGER_BYTES:
        return b"%d" % int.from_bytes(value, "little", signed=True)
    if column.type == _TIMESTAMP:
        fields, fraction = tuple(time.gmtime(int.from_bytes(value[:4], "big"))[:6]), value[4:]
    elif column.type == _DATETIME:
        bits, fraction = int.from_bytes(value[:5], "big"), value[5:]
        fields = (*divmod(bits >> 22 & 0x1FFFF, 13), bits >> 17 & 31, bits >> 12 & 31, bits >> 6 & 63, bits & 63)
    else:
        return b"0x" + value.hex().encode()
    suffix = b"." + (b"%d" % int.from_bytes(fraction, "big")).zfill(2 * len(fraction)) if fraction else b""
    return b"'%04d-%02d-%02d %02d:%02d:%02d" % fields + suffix + b"'"


def _column(column_type: int, metadata: bytes) -> Column:
    if column_type in _FIXED_BYTES:
        return Column(column_type, _FIXED_BYTES[column_type])
    if column_type in _TEMPORAL_BYTES:
        return Column(column_type, _TEMPORAL_BYTES[column_type] + (metadata[0] + 1) // 2)
    if column_type in _BLOBS:
        return Column(column_type, prefix=metadata[0])
    if column_type in _VARCHARS:
        return Column(column_type, prefix=2 if metadata[1] else 1)
    if column_type == _BIT:
        return Column(column_type, metadata[1] + (metadata[0] > 0))
    if column_type == _DECIMAL:
        parts = (metadata[0] - metadata[1], metadata[1])
        return Column(column_type, sum(digits // 9 * 4 + _DECIMAL_DIGIT_BYTES[digits % 9] for digits in parts))
    if column_type == _STRING and metadata[0] in (_ENUM, _SET):
        return Column(metadata[0], metadata[1])
    if column_type == _STRING:
        # Bits 8 and 9 of the maximum length are stored, inverted, in the type byte.
        return Column(column_type, prefix=1 if metadata[0] & 0x30 == 0x30 else 2)
    raise UnsupportedChange(f"MariaDB logged a column of the unknown type {column_type}")


def _parse_table_map(body: bytes) -> tuple[bytes, bytes, bytes]:
    table_start = 8 + body[8] + 2
    layout_start = table_start + body[table_start] + 2
    return body[9 : table_start - 1], body[table_start + 1 : layout_start - 1], body[layout_start:]


def _parse_rows(table: bytes, layout: bytes, kind: int, body: bytes) -> Rows:
    columns, checks_foreign_keys = parse_columns(layout), not body[6] & _NO_FOREIGN_KEY_CHECKS
    count, offset = _packed_integer(body, 8)
    all_columns, bitmap_bytes = (1 << count) - 1, (count + 7) // 8
    gaps = []  # For each image of a row, a bitmap of the columns that were not logged.
    for _ in range(2 if kind == UPDATE else 1):
        gaps.append(~int.from_bytes(body[offset : offset + bitmap_bytes], "little") & all_columns)
        offset += bitmap_bytes
    if any(gaps):
        omitted = frozenset(index for index in range(count) if (gaps[0] | gaps[-1]) >> index & 1)
        can_pad = gaps[0] == gaps[-1] != all_columns
        padded = list(_padded_images(columns, omitted, body, offset)) if can_pad else []
        return Rows(table, layout, kind, checks_foreign_keys, [], omitted, padded)
    images = []
    while offset < len(body):
        _, end = split_image(columns, body, offset)
        images.append(body[offset:end])
        offset = end
    return Rows(table, layout, kind, checks_foreign_keys, images)


def _padded_images(columns: list[Column], omitted: frozenset[int], body: bytes, offset: int) -> Iterator[bytes]:
    """Yield the images in an event's body, with NULL for the `omitted` columns.

    An image is a bitmap of its NULL values, followed by the other values. So only the bitmap grows.
    """
    positions = [index for index in range(len(columns)) if index not in omitted]
    logged, bitmap_bytes = [columns[index] for index in positions], (len(columns) + 7) // 8
    while offset < len(body):
        values, end = split_image(logged, body, offset)
        not_null = sum(1 << positions[index] for index, value in enumerate(values) if value is not None)
        nulls = (1 << 8 * bitmap_bytes) - 1 - not_null
        yield nulls.to_bytes(bitmap_bytes, "little") + body[offset + (len(logged) + 7) // 8 : end]
        offset = end


def _parse_query(body: bytes) -> bytes:
    database_bytes, _, status_bytes = struct.unpack_from("<BHH", body, 8)
    return body[13 + status_bytes + database_bytes + 1 :]


def _packed_integer(data: bytes, offset: int) -> tuple[int, int]:
    """Return a length-encoded integer and its end offset. With at most 4096 columns, it has at most three bytes."""
    if data[offset] < 251:
        return data[offset], offset + 1
    return int.from_bytes(data[offset + 1 : offset + 3], "little"), offset + 3
