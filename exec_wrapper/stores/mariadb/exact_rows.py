"""Writes the rows of the tables whose `FLOAT` values `mariadb-dump` would round to six digits."""

from typing import Dict, Iterator

from exec_wrapper.stores.mariadb.catalog import MERGE, Catalog, Column, Table
from exec_wrapper.stores.mariadb.connection import Connection, quote
from exec_wrapper.stores.sql_records import batches

_BINARY = (b"binary", b"blob", b"geometry", b"geometrycollection", b"point", b"linestring", b"polygon", b"vector")
"""The endings of the names of the types whose values are no text."""


def with_exact_rows(pieces: Iterator[bytes], connection: Connection) -> Iterator[bytes]:
    """Replace the `INSERT` statements of those tables. `pieces` has each statement apart from its delimiter."""
    tables: Dict[bytes, Table] = {
        b"INSERT INTO %s " % quote(name): table
        for name, table in Catalog(connection).schema().tables.items()
        if table.engine != MERGE and _is_rounded(table, connection)
    }
    starts = tuple(tables)
    for piece in pieces:
        start = next((one for one in starts if piece.startswith(one)), None)
        if start is None:
            yield piece
            continue
        next(pieces)  # its delimiter
        if start in tables:
            yield from _inserts(tables.pop(start), connection)


def _is_rounded(table: Table, connection: Connection) -> bool:
    names = [quote(column.name) for column in table.columns if column.kind == b"float" and not column.expression]
    tests = b" OR ".join(b"%s <> CAST(CAST(%s AS CHAR) AS FLOAT)" % (name, name) for name in names)
    return bool(names and connection.query(b"SELECT 1 FROM %s WHERE %s LIMIT 1" % (quote(table.name), tests)))


def _inserts(table: Table, connection: Connection) -> Iterator[bytes]:
    columns = [column for column in table.columns if not column.expression]
    start = b"INSERT INTO %s (%s) VALUES\n" % (quote(table.name), b",".join(quote(one.name) for one in columns))
    order = b" ORDER BY " + b",".join(map(quote, table.primary_key)) if table.primary_key else b""
    query = b"SELECT %s FROM %s%s" % (b",".join(map(_literal_of, columns)), quote(table.name), order)
    for batch in batches(b"(%s)" % b",".join(value or b"NULL" for value in row) for row in connection.stream(query)):
        yield start + b",\n".join(batch) + b";\n"


def _literal_of(column: Column) -> bytes:
    """Return an SQL expression for the literal of a column's value."""
    name = quote(column.name)
    if column.kind == b"float":
        return b"CAST(%s AS DOUBLE)" % name
    if column.kind == b"bit":
        return b"CAST(%s AS UNSIGNED)" % name
    if column.kind.endswith(_BINARY):
        return b"CONCAT('x''', HEX(%s), '''')" % name
    return b"QUOTE(CONVERT(%s USING utf8mb4))" % name
