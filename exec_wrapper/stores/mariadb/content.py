"""Reads and writes the content of a MariaDB database as the records of a state.

Records of a state, in order:

    schema   COLLATION  [COMMENT]   sets the database's options; drops all views, triggers and routines
    table    NAME  CREATE           creates a table
    rows     NAME  ROW...           inserts rows; each is a list of SQL literals, without the generated columns
    exact    NAME  ROW...           the same with the generated values that the table holds, and members as numbers
    counter  NAME  VALUE            sets the next AUTO_INCREMENT value
    objects  OBJECT...              creates routines, views and triggers; after the rows, so that no trigger fires

A table has `exact` records only if `rows` would load other values. That is the case if a stored column was computed
with other settings, such as another time zone, or if two members of an `ENUM` or a `SET` have the same text.
"""

import re
from collections.abc import Generator, Iterable, Iterator, Sequence
from contextlib import contextmanager

import pymysql
from pymysql.constants import ER

from exec_wrapper.stores.fields import pack_fields, unpack_fields
from exec_wrapper.stores.mariadb.catalog import (
    INNODB,
    MERGE,
    TRIGGER,
    VIEW_FILE,
    VIEW_FILE_KEYS,
    Catalog,
    Column,
    Schema,
    Table,
)
from exec_wrapper.stores.mariadb.connection import Connection, is_rejection, literal, quote, staging, temporary_table
from exec_wrapper.stores.sql_records import REORDERED_TABLE_BYTES_MAX, batches, spooled, text
from exec_wrapper.stores.store import StoreError, UnsupportedChange

_SORTED_COLUMNS_MAX = 16
_GEOMETRY = re.compile(rb"geometry.*|(multi)?(point|linestring|polygon)")
_LITERAL = re.compile(rb"'(?:[^'\\]|\\.)*'|\w+", re.DOTALL)
_FORGOTTEN_OPTION = re.compile(rb"\n\) ENGINE=[^'\n]* (PAGE_CHECKSUM=\d)")
"""`ALTER TABLE` drops this option unless it is given again."""
_MISSING = (ER.NO_SUCH_TABLE, ER.BAD_FIELD_ERROR)


class Content:
    """Reads and writes through one session."""

    def __init__(self, connection: Connection, catalog: Catalog) -> None:
        self._connection = connection
        self._catalog = catalog
        self._created: Table | None = None

    def records(self, schema: Schema, tables: Iterable[bytes]) -> Generator[bytes, None, None]:
        """Yield the records that create `tables` and all routines, views and triggers."""
        counters = self._catalog.status().counters
        yield pack_fields([b"schema", *schema.options])
        for name in sorted(tables):
            table = schema.tables[name]
            yield pack_fields([b"table", name, table.definition])
            if table.engine != MERGE:  # It shows the rows of other tables.
                is_exact = self._has_ambiguous_members(table) or self.differs_when_recomputed(
                    table.stored_generated, quote(name)
                )
                yield from self._row_records(table, is_exact)
            if name in counters:
                yield pack_fields([b"counter", name, counters[name]])
        yield pack_fields([b"objects", *schema.objects])

    def write(self, kind: bytes, fields: list[bytes]) -> None:
        """Apply one record of a state."""
        if kind == b"schema":
            collation, comment = (*fields, b"")[:2]
            self._connection.query(b"ALTER DATABASE COLLATE %s COMMENT %s" % (quote(collation), literal(comment)))
            for object_kind, name in self._catalog.object_names():
                self._drop_object(object_kind, name)
        elif kind == b"table":
            self._connection.query(fields[1])
            self._created = self._catalog.table(fields[0])
        elif kind in (b"rows", b"exact"):
            self._insert(self._table(fields[0]), fields[1:], is_exact=kind == b"exact")
        elif kind == b"counter":
            if self._catalog.status(fields[0]).counters.get(fields[0], fields[1]) != fields[1]:
                self._alter(self._catalog.table(fields[0]), b"AUTO_INCREMENT = %d" % int(fields[1]))
        elif kind == b"objects":
            self._create_objects([unpack_fields(field) for field in fields])
        else:
            raise StoreError(f"a MariaDB record has the unknown kind {kind[:20]!r}")

    def reorder(self, table: Table) -> None:
        """Sort a small table that is not stored in the order of a key. This may change its counter."""
        if table.engine != MERGE and self._catalog.data_bytes(table.name) <= REORDERED_TABLE_BYTES_MAX:
            order = table.primary_key or [column.name for column in _given(table, False)][:_SORTED_COLUMNS_MAX]
            if order:
                self._alter(table, b"ORDER BY " + b",".join(map(quote, order)))

    def persist_counter(self, table: Table, counter: bytes) -> bool:
        """Store a counter that is ahead of the rows, as a replica does that applies it. Return whether it was ahead.

        InnoDB keeps values that an `INSERT` has reserved but not used only in memory, and `ALTER TABLE` can lose them.
        """
        column, name = quote(table.counter_column), quote(table.name)
        query = b"SELECT IFNULL(MAX(%s), 0) + 1 < %d FROM %s" % (column, int(counter), name)
        is_ahead = table.engine == INNODB and self._connection.query(query)[0][0] == b"1"
        if is_ahead:
            self._alter(table, b"AUTO_INCREMENT = %d" % int(counter))
        return is_ahead

    def counter_after_rows(self, table: Table, counter: bytes) -> bytes:
        """Return `counter`, or the value after the last row if a row has reached it."""
        column, name = quote(table.counter_column), quote(table.name)
        query = b"SELECT CAST(FLOOR(MAX(%s)) AS UNSIGNED) FROM %s WHERE %s >= %d" % (column, name, column, int(counter))
        last = self._connection.query(query)[0][0]
        return counter if last is None else b"%d" % min(int(last) + 1, 2**64 - 1)

    def differs_when_recomputed(self, columns: Sequence[Column], source: bytes) -> bool:
        """Whether this session computes other values for generated columns than the table `source` holds."""
        for column in columns:
            held, computed = quote(column.name), column.expression
            suspects = b"FROM %s WHERE NOT %s <=> BINARY %s" % (source, comparable(column, held), computed)
            # The expression's result has not yet been converted to the column's type.
            if column.is_list or column.kind in (b"float", b"bit"):
                suspects = b"FROM " + source
                held = b"CAST(%s AS UNSIGNED)" % held if column.is_list else held
            if self._loads_differently(column, b"%s, %s %s" % (held, computed, suspects)):
                return True
        return False

    @contextmanager
    def without_triggers(self, schema: Schema, names: Iterable[bytes]) -> Iterator[None]:
        """Drop triggers during the block. `names` must include all triggers for the same table and event."""
        wanted = set(names)
        objects = map(unpack_fields, schema.objects)
        triggers = [fields for fields in objects if fields[0] == TRIGGER and fields[1] in wanted]
        for kind, name, *_ in triggers:
            self._drop_object(kind, name)
        try:
            yield
        finally:
            self._create_objects(triggers)

    # ── rows ──

    def _table(self, name: bytes) -> Table:
        return self._created if self._created and self._created.name == name else self._catalog.table(name)

    def _row_records(self, table: Table, is_exact: bool) -> Iterator[bytes]:
        for batch in batches(self._read_rows(table, is_exact)):
            yield pack_fields([b"exact" if is_exact else b"rows", table.name, *batch])

    def _read_rows(self, table: Table, is_exact: bool) -> Iterator[bytes]:
        values = [_as_literal(column, is_exact) for column in _given(table, is_exact)]
        row = b"CONCAT_WS(',', %s)" % b",".join(values or [b"'DEFAULT'"])
        order = b",".join(map(quote, table.primary_key)) or b"SHA2(%s, 256)" % row
        for (value,) in self._connection.stream(b"SELECT %s FROM %s ORDER BY %s" % (row, quote(table.name), order)):
            if not value:
                raise UnsupportedChange(f"a row of table {text(table.name)} is larger than 1 GiB")
            yield value

    def _insert(self, table: Table, rows: list[bytes], is_exact: bool) -> None:
        if table.engine == MERGE:
            return
        columns = _given(table, is_exact) or table.columns[:1]
        verb = b"INSERT"
        if any(_GEOMETRY.fullmatch(column.kind) and not column.is_nullable for column in columns):
            verb = b"INSERT IGNORE"
            rows = [_with_empty_geometries(columns, row) for row in rows]
        names, values = b",".join(quote(column.name) for column in columns), b"),(".join(rows)
        if is_exact:
            with staging(self._connection, plain_columns(table)) as stage:
                for event in stage.images_of(verb, names, values):
                    self._connection.apply_event(self._connection.database, event._replace(table=table.name))
        else:
            with self._connection.using(b"NAMES binary"):
                self._connection.query(b"%s INTO %s (%s) VALUES (%s)" % (verb, quote(table.name), names, values))

    def _alter(self, table: Table, change: bytes) -> None:
        """Alter a table but not its rows. The server recomputes stored columns if it copies them."""
        rounded = [column for column in table.columns if column.long_default]
        repeated = [b"ALTER %s SET DEFAULT %s" % (quote(column.name), column.long_default) for column in rounded]
        repeated += _FORGOTTEN_OPTION.findall(table.definition)
        statement = b"ALTER TABLE %s %s" % (quote(table.name), b",".join([*repeated, change]))
        if not self.differs_when_recomputed(table.stored_generated, quote(table.name)):
            self._connection.query(statement)
            return
        if change.startswith(b"AUTO_INCREMENT") and table.engine == INNODB:
            self._connection.query(statement + b", ALGORITHM=NOCOPY")
            return
        # Alter the table while it is empty, and then put the rows back with their exact values.
        with spooled(self._row_records(table, True)) as records:
            self._connection.query(b"TRUNCATE TABLE " + quote(table.name))
            self._connection.query(statement)
            for record in records:
                self._insert(table, unpack_fields(record)[2:], is_exact=True)

    def _has_ambiguous_members(self, table: Table) -> bool:
        """Whether a stored value of an `ENUM` or a `SET` would become another member when loaded from its text."""
        for column in _given(table, False):
            if column.is_list and not _has_plain_members(column):
                name = quote(column.name)
                values = b"CAST(%s AS UNSIGNED), BINARY %s FROM %s GROUP BY 1" % (name, name, quote(table.name))
                if self._loads_differently(column, values):
                    return True
        return False

    def _loads_differently(self, column: Column, pairs: bytes) -> bool:
        """Whether the two values that a query selects differ in any row, once they have the type of `column`."""
        with temporary_table(self._connection, b"a %s NULL, b %s NULL" % (column.type, column.type), b"InnoDB") as work:
            try:
                self._connection.query(b"INSERT INTO %s SELECT %s" % (work, pairs))
            except pymysql.MySQLError as error:
                if not is_rejection(error):
                    raise
                return True
            test = b"NOT %s <=> %s" % (comparable(column, b"a"), comparable(column, b"b"))
            return bool(self._connection.query(b"SELECT 1 FROM %s WHERE %s LIMIT 1" % (work, test)))

    # ── routines, views and triggers ──

    def _drop_object(self, kind: bytes, name: bytes) -> None:
        with self._connection.dialect_of(kind):
            self._connection.query(b"DROP %s IF EXISTS %s" % (kind, quote(name)))

    def _create_objects(self, objects: list[list[bytes]]) -> None:
        """Create routines, views and triggers. A view may depend on a later one, and is then tried again."""
        while objects:
            postponed = [fields for fields in objects if not self._try_to_create(*fields)]
            if len(postponed) == len(objects):
                kind, name = map(text, objects[0][:2])
                raise UnsupportedChange(f"{kind.lower()} {name} refers to a missing table or column; drop it first")
            objects = postponed

    def _try_to_create(self, kind: bytes, name: bytes, mode: bytes, collation: bytes, statement: bytes) -> bool:
        if kind == VIEW_FILE:
            self._write_view_file(name, statement)
            return True
        settings = b"sql_mode = %s, collation_connection = %s" % (literal(mode), literal(collation))
        try:
            with self._connection.using(settings):
                self._connection.query(statement)
        except pymysql.MySQLError as error:
            if error.args[0] not in _MISSING:
                raise
            return False
        return True

    def _write_view_file(self, name: bytes, definition: bytes) -> None:
        """Create any view, and replace the lines of its file that define it."""
        self._connection.query(b"CREATE VIEW %s AS SELECT 1" % quote(name))
        lines = {line.partition(b"=")[0]: line + b"\n" for line in definition.split(b"\n")}
        with open(self._catalog.view_file(name), "r+b") as file:
            old = [(line.partition(b"=")[0], line) for line in file]
            file.seek(0)
            file.writelines(lines.get(key, line) if key in VIEW_FILE_KEYS else line for key, line in old)
            file.truncate()
        self._connection.query(b"FLUSH LOCAL TABLES " + quote(name))


def comparable(column: Column, value: bytes) -> bytes:
    """Return an SQL expression for the bytes of a value. They are equal only for identical values."""
    if column.is_list:
        value = b"CAST(%s AS UNSIGNED)" % value
    elif column.kind == b"float":  # The text form of a FLOAT has only six digits.
        value = b"CAST(%s AS DOUBLE)" % value
    return b"CAST(%s AS BINARY)" % value


def plain_columns(table: Table) -> bytes:
    """Return the columns of a staging table for `table`."""
    return b",".join(
        b"%s %s %s" % (quote(column.name), column.type, b"NULL" if column.is_nullable else b"NOT NULL")
        for column in table.columns
    )


def _given(table: Table, is_exact: bool) -> list[Column]:
    """Return the columns whose values a record holds. An index holds the values of a virtual column."""
    if is_exact:
        return [column for column in table.columns if not column.is_virtual or column.is_indexed]
    return [column for column in table.columns if not column.expression]


def _as_literal(column: Column, is_exact: bool) -> bytes:
    name = quote(column.name)
    if not column.is_list:
        return b"QUOTE(%s)" % comparable(column, name)
    return b"IFNULL(%s, 'NULL')" % comparable(column, name) if is_exact else b"QUOTE(CAST(%s AS BINARY))" % name


def _has_plain_members(column: Column) -> bool:
    """Whether the members of an `ENUM` or a `SET` are simple words that differ in every collation."""
    members = column.type[column.type.index(b"(") + 1 : column.type.rindex(b")")].lower().split(b",")
    words = {re.sub(rb"[_ -]", b"", member) for member in members}
    return len(words) == len(members) and all(re.fullmatch(rb"'[a-z0-9]+'", word) for word in words)


def _with_empty_geometries(columns: list[Column], row: bytes) -> bytes:
    """Replace each empty geometry in a row with NULL, which `INSERT IGNORE` turns into the column's implicit default.

    That default is the empty geometry. The server stores it, but does not accept it as a value.
    """
    values = zip(columns, _LITERAL.findall(row), strict=False)
    return b",".join(
        b"NULL" if value == b"''" and _GEOMETRY.fullmatch(column.kind) else value for column, value in values
    )
