"""Repairs what `mariadb-dump` prints with loss.

It rounds a `FLOAT` to six digits, and converts text to UTF-8, from which not all text of another character set returns
unchanged. In a default, and in a member of an `ENUM` or a `SET`, it prints `?` for a character beyond U+FFFF.
"""

import re
from collections.abc import Iterator

from exec_wrapper.stores.mariadb.catalog import MERGE, Catalog, Column, Table, closing_parenthesis
from exec_wrapper.stores.mariadb.connection import Connection, quote
from exec_wrapper.stores.sql_records import batches

_BINARY = (b"binary", b"blob", b"geometry", b"geometrycollection", b"point", b"linestring", b"polygon", b"vector")
"""The endings of the names of the types whose values are no text."""
_START = re.compile(rb"(?:CREATE TABLE|INSERT INTO) (?:`[^`]*`)+ ")
_CHARSET = re.compile(rb" COLLATE `([a-z0-9]+)\w*`\Z")
"""The name of a collation begins with that of its character set."""


def with_exact_tables(pieces: Iterator[bytes], connection: Connection) -> Iterator[bytes]:
    """Replace the inexact definitions and rows. `pieces` has each statement apart from its delimiter."""
    tables = Catalog(connection).schema().tables.values()
    defined = {b"CREATE TABLE %s " % quote(table.name): table for table in tables}
    inexact = {b"INSERT INTO %s " % quote(one.name): one for one in tables if _has_inexact_rows(one, connection)}
    written = set()
    for piece in pieces:
        found = _START.match(piece)
        start = found[0] if found else b""
        if start in defined:
            exact, at = defined[start].definition, len(start)
            yield exact[: closing_parenthesis(exact, at)] + piece[closing_parenthesis(piece, at) :]
        elif start in inexact:
            next(pieces)  # its delimiter
            if start not in written:
                written.add(start)
                yield from _inserts(inexact[start], connection)
        else:
            yield piece


def _has_inexact_rows(table: Table, connection: Connection) -> bool:
    tests = b" OR ".join(filter(None, (_is_inexact(column) for column in table.columns if not column.expression)))
    query = b"SELECT 1 FROM %s WHERE %s LIMIT 1" % (quote(table.name), tests)
    return bool(tests and table.engine != MERGE and connection.query(query))


def _is_inexact(column: Column) -> bytes:
    """Return an SQL condition for the values that would not load unchanged; nothing if the column has none."""
    name, found = quote(column.name), _CHARSET.search(column.type)
    if column.kind == b"float":
        return b"%s <> CAST(CAST(%s AS CHAR) AS FLOAT)" % (name, name)
    if found is None or found[1] == b"utf8mb4":
        return b""
    return b"NOT (BINARY %s <=> BINARY CONVERT(CONVERT(%s USING utf8mb4) USING %s))" % (name, name, found[1])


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
    as_bytes, as_text = b"CONCAT('x''', HEX(BINARY %s), '''')" % name, b"QUOTE(CONVERT(%s USING utf8mb4))" % name
    if column.kind.endswith(_BINARY):
        return as_bytes
    is_inexact = _is_inexact(column)
    return b"IF(%s, %s, %s)" % (is_inexact, as_bytes, as_text) if is_inexact else as_text
