"""Names the rows and files in the records of the stores. It needs no database driver, so a host can use it too."""

import re
from collections.abc import Iterable, Iterator
from itertools import chain

from exec_wrapper.stores.fields import unpack_fields
from exec_wrapper.stores.files.edits import decode_edit, describe_edits
from exec_wrapper.stores.mariadb import binlog
from exec_wrapper.stores.mariadb.binlog import DELETE, UPDATE, Rows
from exec_wrapper.stores.sql_records import number_repeats, text
from exec_wrapper.stores.store import StoreError

_FIRST_LITERAL = re.compile(rb"NULL|\d+|'(?:[^'\\]|\\.){0,60}'?", re.DOTALL)
_FIRST_VALUE = re.compile(rb'\("?([^,")]{0,60})')


def describe_update(update: bytes) -> Iterator[tuple[str, bytes]]:
    """Like `ServiceState.describe_update`, for the stores of a `service.toml`: a database's store is named by its kind.

    A malformed update may raise any exception.
    """
    fields = iter(unpack_fields(update))
    entries = dict(zip(map(text, fields), fields, strict=False))
    for name, content in entries.items():
        databases = {"mariadb": describe_mariadb, "postgresql": describe_postgresql, "redis": describe_redis}
        records = unpack_fields(content)
        describe = databases[name] if name in databases and not _are_file_edits(records) else _describe_files
        for label, value in describe(records):
            yield f"{name}: {label}", value


def _are_file_edits(records: list[bytes]) -> bool:
    """The store of a state directory such as `/redis` has the name of a database."""
    try:
        return bool(records and decode_edit(records[0]))
    except StoreError:
        return False


def describe_mariadb(records: Iterable[bytes]) -> Iterator[tuple[str, bytes]]:
    """Yield a label and the value of each row and definition."""
    return number_repeats(chain.from_iterable(map(_describe_mariadb, records)))


def describe_postgresql(records: Iterable[bytes]) -> Iterator[tuple[str, bytes]]:
    """Yield a label and the value of each row and sequence, and of the schema."""
    return number_repeats(chain.from_iterable(map(_describe_postgresql, records)))


def describe_redis(records: Iterable[bytes]) -> Iterator[tuple[str, bytes]]:
    """Yield a label with the database and the first key of each command, and the command without that key."""
    return number_repeats(map(_describe_redis, records))


def _describe_redis(record: bytes) -> tuple[str, bytes]:
    database, name, *arguments = unpack_fields(record)
    if not database.isdigit():  # See redis/channels.py.
        label = "messages" if name == b"NUMBER" else "channel " + text(arguments.pop(0)[:60])
        return label, b" ".join([name, *arguments])
    at = 1 if name == b"BITOP" else 0
    key = ", key " + text(arguments.pop(at)[:60]) if arguments and not name.startswith((b"FLUSH", b"SWAP")) else ""
    return f"database {text(database)}{key}", b" ".join([name, *arguments])


def _describe_files(records: Iterable[bytes]) -> Iterator[tuple[str, bytes]]:
    return describe_edits(map(decode_edit, records))


def decode_mariadb_rows(fields: list[bytes]) -> Rows:
    """Return the row changes in the fields of an `events` record."""
    table, layout, flags, *images = fields
    return Rows(table, layout, flags[0], bool(flags[1]), images)


def _describe_mariadb(record: bytes) -> Iterator[tuple[str, bytes]]:
    kind, *fields = unpack_fields(record)
    table = "table " + text(fields[0]) if fields else ""
    if kind == b"events":
        rows = decode_mariadb_rows(fields)
        columns = binlog.parse_columns(rows.layout)
        for image in rows.images[1::2] if rows.kind == UPDATE else rows.images:
            values = list(map(binlog.render_value, columns, binlog.split_image(columns, image)[0]))
            row = "old row" if rows.kind == DELETE else "row"
            yield "{}, {} {}".format(table, row, text(values[0][:60]).strip("'")), b",".join(values)
    elif kind in (b"rows", b"exact"):
        for literals in fields[1:]:
            first = _FIRST_LITERAL.match(literals)
            yield "{}, row {}".format(table, text(first[0]).strip("'") if first else "?"), literals
    elif kind == b"objects":
        for object_kind, name, *definition in map(unpack_fields, fields):
            yield f"{text(object_kind).lower()} {text(name)}", b" ".join(definition)
    elif kind == b"schema":
        yield "collation of the database", b" ".join(fields)
    else:
        part = {b"table": "definition", b"counter": "counter", b"drop": "dropped"}[kind]
        yield f"{table}, {part}", b"".join(fields[1:])


def _describe_postgresql(record: bytes) -> Iterator[tuple[str, bytes]]:
    kind, subject, *values = unpack_fields(record)
    if kind in (b"schema", b"migration"):
        yield "schema", subject
    elif kind in (b"define", b"undefine", b"empty", b"staged"):
        for row in values:
            yield f"{text(kind)} {text(subject)}", re.sub(rb"SCRAM-SHA-256\$[^\"]*", b"*", row)
    elif kind == b"derive":
        yield f"table {text(subject)}, derived rows", b" ".join(values)
    elif kind == b"sequence":
        yield "sequence " + text(subject), values[0]
    else:
        for row in values:
            first = _FIRST_VALUE.match(row)
            age = "old row" if kind == b"delete" else "row"
            yield f"table {text(subject)}, {age} {text(first[1]) if first else '?'}", row
