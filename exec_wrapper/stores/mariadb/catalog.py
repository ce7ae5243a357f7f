"""Reads the definitions in a MariaDB database, in a form from which they can be created again without loss."""

import os
import re
import struct
from typing import NamedTuple

import pymysql

from exec_wrapper.stores.fields import pack_fields, unpack_fields
from exec_wrapper.stores.mariadb.connection import (
    SQL_MODE,
    Connection,
    Row,
    file_name,
    is_rejection,
    literal,
    quote,
    temporary_table,
)
from exec_wrapper.stores.sql_records import text
from exec_wrapper.stores.store import UnsupportedChange

INNODB, MERGE = b"InnoDB", b"MRG_MyISAM"
VIEW, VIEW_FILE, TRIGGER = b"VIEW", b"VIEW FILE", b"TRIGGER"
VIEW_FILE_KEYS = (
    *(b"query", b"md5", b"updatable", b"algorithm", b"definer_user", b"definer_host", b"suid", b"with_check_option"),
    *(b"client_cs_name", b"connection_cl_name", b"view_body_utf8"),
)
"""The lines of a view's file that define it. The others hold its history."""
_COUNTING_ENGINES = (b"MyISAM", b"Aria", b"MEMORY")
_INVALID_VIEW = b"1356"
_HERE = b" WHERE table_schema = DATABASE()"
_OBJECTS = b"""
    SELECT routine_type, routine_name, 0 AS position FROM information_schema.routines WHERE routine_schema = DATABASE()
    UNION ALL SELECT 'VIEW', table_name, 0 FROM information_schema.tables
    WHERE table_schema = DATABASE() AND table_type = 'VIEW'
    UNION ALL SELECT 'TRIGGER', trigger_name, action_order FROM information_schema.triggers
    WHERE trigger_schema = DATABASE()"""
# Each entry ends with a comma, because the server cuts a long result. A partitioned table is not listed under its name.
_INNODB_COUNTERS = (
    b"SELECT GROUP_CONCAT(name, '=', autoinc, ',' SEPARATOR '') FROM information_schema.innodb_sys_tablestats"
)
_LISTED_NAME_BYTES_MAX = 64
"""That list cuts `database/file` here, so a name of this length may belong to another table."""
_STRING = rb"'(?:[^'\\]|\\.|'')*'"
_TOKEN = re.compile(rb"%s|`[^`]*`|[()]" % _STRING, re.DOTALL)
_DEFAULT = re.compile(rb" DEFAULT (%s|\S+?(?=,?\s))" % _STRING, re.DOTALL)
_LISTS = (b"enum", b"set")


class Column(NamedTuple):
    """A column of a table."""

    name: bytes
    kind: bytes
    """The name of the type, such as `varchar`."""
    type: bytes
    """The type with its parameters and its collation."""
    is_nullable: bool
    is_indexed: bool
    is_unique: bool
    """Whether it is part of a unique key."""
    expression: bytes
    """Empty unless the column is generated."""
    is_virtual: bool
    long_default: bytes
    """The default of a `FLOAT` if it has more than six digits. `ALTER TABLE` rounds it unless it is given again."""

    @property
    def is_list(self) -> bool:
        """Whether the column is an `ENUM` or a `SET`."""
        return self.kind in _LISTS


class Table(NamedTuple):
    """A table. All fields follow from its definition."""

    name: bytes
    definition: bytes
    """`CREATE TABLE` without the counter."""
    engine: bytes
    file: bytes
    """The start of the names of its files."""
    columns: list[Column]
    primary_key: list[bytes]
    has_key: bool
    """Whether the primary key, or a unique key that takes its place, identifies each row."""
    has_hash_key: bool
    """Whether a unique key is too long for an index. The server then adds a hidden virtual column."""
    counter_column: bytes
    """The name of the `AUTO_INCREMENT` column, if there is one."""

    @property
    def stored_generated(self) -> list[Column]:
        """The generated columns whose values are part of the rows."""
        return [column for column in self.columns if column.expression and not column.is_virtual]


class Schema(NamedTuple):
    """The definitions in a database."""

    options: list[bytes]
    """The collation of the database, and its comment if it has one."""
    tables: dict[bytes, Table]
    objects: list[bytes]
    """Kind, name, SQL mode, collation and `CREATE` statement of each routine, view and trigger, packed.

    No statement can create a view whose tables are missing. It has the kind `VIEW FILE`, and the lines of its file.
    """
    unsupported: dict[bytes, str]
    """The tables that cannot be replicated, each with a message."""

    def supported(self) -> "Schema":
        """Return the schema, or raise `UnsupportedChange` if it has a table that cannot be replicated."""
        for message in self.unsupported.values():
            raise UnsupportedChange(message)
        return self


class Status(NamedTuple):
    """What changes with the rows, by table."""

    counters: dict[bytes, bytes]
    """The next AUTO_INCREMENT value."""
    row_counts: dict[bytes, int]
    """Only for the engines that keep an exact count."""


class ForeignKeys(NamedTuple):
    """The foreign keys of a database. The binary log omits the rows that they change."""

    tables: set[bytes]
    """All parents and children."""
    followers: dict[bytes, set[bytes]]
    """The children to which changes cascade, by parent."""
    on_delete: set[bytes]
    """The parents whose deletes cascade."""
    on_update: dict[bytes, set[int]]
    """The positions of the columns whose updates cascade, by parent."""
    misfits: set[tuple[bytes, bytes]]
    """Each child and parent where the parent has no index that fits the key. The server cannot create them again."""


class Catalog:
    """Reads through one session."""

    def __init__(self, connection: Connection) -> None:
        self._connection = connection
        self._known: dict[bytes, Table] = {}

    def schema(self) -> Schema:
        """Read all definitions."""
        # The server drops the spaces at the end of the comment whenever it reads the database's options again.
        options = self._connection.query(
            b"SELECT default_collation_name, RTRIM(schema_comment) FROM information_schema.schemata"
            b" WHERE schema_name = DATABASE()"
        )
        if not options:
            database = text(self._connection.database)
            raise UnsupportedChange(f"the database {database} was dropped and not created again")
        schema = Schema([option for option in options[0] if option], {}, [], {})
        listing = b"SELECT table_name, table_type FROM information_schema.tables%s AND table_type <> 'VIEW'" % _HERE
        for name, kind in sorted(self._connection.query(listing)):
            if kind == b"BASE TABLE":
                schema.tables[name] = self.table(name)
            else:
                message = f"table {text(name)} is of type {text(kind)}, which cannot be replicated"
                schema.unsupported[name] = message
        self._known = dict(schema.tables)
        schema.objects.extend(self._read_object(kind, name) for kind, name in self.object_names())
        return schema

    def table(self, name: bytes) -> Table:
        """Read the definition of a table."""
        shown = self._connection.query(b"SHOW CREATE TABLE " + quote(name))[0][1]
        end = closing_parenthesis(shown, len(b"CREATE TABLE " + quote(name)))
        definition = shown[:end] + re.sub(rb"^(\) ENGINE=\w+) AUTO_INCREMENT=\d+", rb"\1", shown[end:])
        known = self._known.get(name)
        # Equal text proves nothing if it has a `?` or the default of a FLOAT, which the server may print with loss.
        if known and known.definition == definition and not re.search(rb"\?|` float.* DEFAULT (?!NULL|0,)", definition):
            return known
        return self._read_table(name, definition)

    def object_names(self) -> list[tuple[bytes, bytes]]:
        """Return the kind and the name of each routine, view and trigger. Triggers are last, in their firing order."""
        found = sorted(self._connection.query(_OBJECTS), key=lambda row: (row[0] == TRIGGER, int(row[2]), row))
        return [(kind, name) for kind, name, _ in found]

    def broken_views(self) -> list[bytes]:
        """Return the views that refer to a missing table, column or function."""
        views = [self._read_object(kind, name) for kind, name in self.object_names() if kind == VIEW]
        return [name for kind, name, *_ in map(unpack_fields, views) if kind == VIEW_FILE]

    def delete_triggers(self, table: bytes) -> set[bytes]:
        """Return the names of the triggers that a `DELETE` from a table fires."""
        rows = self._connection.query(
            b"SELECT trigger_name FROM information_schema.triggers WHERE event_object_schema = DATABASE()"
            b" AND event_object_table = %s AND event_manipulation = 'DELETE'" % literal(table)
        )
        return {name for (name,) in rows}

    def status(self, table: bytes | None = None) -> Status:
        """Read the counters and row counts of all tables, or of one."""
        return self._read_status(b"" if table is None else b" AND table_name = " + literal(table))

    def current_status(self, tables: dict[bytes, Table], known: Status, written: set[bytes] | None = None) -> Status:
        """Like `status`, if the database has exactly these tables. Only those that may differ from `known` are opened.

        InnoDB lists the counters of all its open tables far faster. A table is skipped only if that list confirms it.
        The list is not needed if the caller knows all tables that were `written`. The others have kept their counters,
        except that a partitioned table forgets its counter when it is closed.
        """
        text = self._connection.query(_INNODB_COUNTERS)[0][0] if written is None else None
        listed, directory = set((text or b"").split(b",")[:-1]), self._connection.directory.name.encode()
        confirmed, others = {}, []
        for name, table in tables.items():
            if table.engine == INNODB and not table.counter_column:
                continue
            if table.engine != INNODB or name not in known.counters:
                is_kept = False
            elif written is None:
                path = b"%s/%s" % (directory, table.file)
                is_kept = len(path) < _LISTED_NAME_BYTES_MAX and b"%s=%s" % (path, known.counters[name]) in listed
            else:
                is_kept = name not in written and b" PARTITION BY " not in table.definition
            if is_kept:
                confirmed[name] = known.counters[name]
            else:
                others.append(literal(name))
        read = self._read_status(b" AND table_name IN (%s)" % b",".join(others)) if others else Status({}, {})
        return Status({**confirmed, **read.counters}, read.row_counts)

    def data_bytes(self, table: bytes) -> int:
        """Return the approximate size of the rows of a table."""
        query = b"SELECT data_length FROM information_schema.tables%s AND table_name = %s" % (_HERE, literal(table))
        return sum(int(size or 0) for (size,) in self._connection.query(query))

    def foreign_keys(self, tables: dict[bytes, Table]) -> ForeignKeys:
        """Read the foreign keys between `tables`."""
        keys = ForeignKeys(set(), {}, set(), {}, set())
        for child, parent, column, on_delete, on_update, index in self._connection.query(
            b"SELECT k.table_name, k.referenced_table_name, k.referenced_column_name, r.delete_rule, r.update_rule,"
            b" r.unique_constraint_name"
            b" FROM information_schema.key_column_usage k JOIN information_schema.referential_constraints r"
            b" ON BINARY k.table_name = r.table_name AND k.constraint_name = r.constraint_name"
            b" WHERE k.table_schema = DATABASE() AND r.constraint_schema = DATABASE()"
            b" AND k.referenced_table_name IS NOT NULL"
        ):
            keys.tables.update((child, parent))
            if parent in tables and tables[parent].engine != INNODB:
                continue  # InnoDB does not see this parent, so nothing cascades.
            if index is None and parent in tables:
                keys.misfits.add((child, parent))
            if on_delete not in (b"RESTRICT", b"NO ACTION"):
                keys.on_delete.add(parent)
                keys.followers.setdefault(parent, set()).add(child)
            if on_update not in (b"RESTRICT", b"NO ACTION") and parent in tables:
                names = [text(each.name).lower() for each in tables[parent].columns]
                positions = [index for index, name in enumerate(names) if name == text(column).lower()]
                keys.on_update.setdefault(parent, set()).update(positions or range(len(names)))
                keys.followers.setdefault(parent, set()).add(child)
        return keys

    def view_file(self, name: bytes) -> str:
        """Return the path of the file that defines a view."""
        stem = self._connection.query(b"SELECT " + file_name(literal(name)))[0][0]
        path = os.path.join(self._connection.directory, os.fsdecode(stem))
        # The server marks the names that Windows reserves, such as `con`.
        return path + ("@@@.frm" if os.path.exists(path + "@@@.frm") else ".frm")

    def _read_status(self, condition: bytes) -> Status:
        query = b"SELECT table_name, engine, auto_increment, table_rows FROM information_schema.tables" + _HERE
        rows = self._connection.query(query + condition)
        return Status(
            {name: counter for name, engine, counter, _ in rows if counter is not None and engine != MERGE},
            {name: int(count or 0) for name, engine, _, count in rows if engine in _COUNTING_ENGINES},
        )

    def _read_table(self, name: bytes, definition: bytes) -> Table:
        """Read the columns and keys of a table, and repair what the server has printed with loss in `definition`."""
        where = b"%s AND table_name = %s" % (_HERE, literal(name))
        query = b"SELECT engine, %s FROM information_schema.tables%s" % (file_name(b"table_name"), where)
        engine, file = self._connection.query(query)[0]
        indexes = self._connection.query(b"SHOW INDEX FROM " + quote(name))
        described = self._connection.query(
            b"SELECT column_name, data_type, column_type, collation_name, is_nullable, extra, column_default,"
            b" column_key FROM information_schema.columns%s ORDER BY ordinal_position" % where
        )
        # In SHOW INDEX, column 1 is Non_unique, 2 is Key_name, 4 is Column_name, and 10 is Index_type.
        indexed, unique = {row[4] for row in indexes}, {row[4] for row in indexes if row[1] == b"0"}
        columns, start = [], 0
        for column, kind, full_type, collation, nullable, extra, default, _ in described:
            heading = b"\n  %s " % quote(column)
            start = after_type = definition.index(heading, start) + len(heading)
            if kind in _LISTS:
                definition = self._restore_members(name, described, column, definition, start)
                full_type = definition[start : closing_parenthesis(definition, start) + 1]
                after_type += len(full_type)
            expression = long_default = b""
            if b"GENERATED" in extra:  # The expression in information_schema lacks characters beyond U+FFFF.
                begin = definition.index(b" GENERATED ALWAYS AS (", after_type) + len(b" GENERATED ALWAYS AS ")
                expression = definition[begin : closing_parenthesis(definition, begin) + 1]
            elif default and _may_be_inexact(kind, default):
                found = _DEFAULT.search(definition, after_type)
                assert found is not None
                exact = self._exact_default(name, column, found[1])
                definition = definition[: found.start(1)] + exact + definition[found.end(1) :]
                long_default = exact if kind == b"float" and exact != found[1] else b""
            full_type += b" COLLATE " + quote(collation) if collation else b""
            flags = nullable == b"YES", column in indexed, column in unique
            columns.append(Column(column, kind, full_type, *flags, expression, b"VIRTUAL" in extra, long_default))
        primary_key = [row[4] for row in indexes if row[2] == b"PRIMARY"]
        has_key = any(row[7] == b"PRI" for row in described)
        has_hash_key = engine != b"MEMORY" and any(row[10] == b"HASH" for row in indexes)
        counter_column = b"".join(row[0] for row in described if b"auto_increment" in row[5])
        return Table(name, definition, engine, file, columns, primary_key, has_key, has_hash_key, counter_column)

    def _restore_members(self, table: bytes, described: list[Row], column: bytes, definition: bytes, at: int) -> bytes:
        """Return `definition` with the exact members of the `ENUM` or `SET` whose type begins at `at`.

        `SHOW CREATE TABLE` prints `?` for a character beyond U+FFFF in a member.
        """
        end = closing_parenthesis(definition, at)
        shown = re.findall(_STRING, definition[at:end], re.DOTALL)
        if b"?" not in definition[at:end]:
            return definition
        is_set = definition.startswith(b"set", at)
        numbers = [b"%d" % (1 << index if is_set else index + 1) for index in range(len(shown))]
        members = list(map(_exact_string, shown, self._try_values(table, described, column, numbers)))
        return b"%s(%s%s" % (definition[: definition.index(b"(", at)], b",".join(members), definition[end:])

    def _exact_default(self, table: bytes, column: bytes, shown: bytes) -> bytes:
        """Return the exact default. `SHOW CREATE TABLE` may print `?` in it, and only six digits of a `FLOAT`."""
        # DEFAULT() needs a row. It gives NULL for the missing row of an outer join, unless the table is derived.
        no_rows = b"SELECT %s AS c FROM %s LIMIT 0" % (quote(column), quote(table))
        source = b"(SELECT 1) one LEFT JOIN (%s) none ON FALSE" % no_rows
        [row] = self._connection.query(b"SELECT %s FROM %s" % (_forms(b"DEFAULT(none.c)"), source))
        if shown.startswith(b"'"):
            return _exact_string(shown, row)
        return shown if struct.pack("f", float(shown)) == struct.pack("f", float(row[2])) else row[2]

    def _try_values(self, table: bytes, described: list[Row], column: bytes, values: list[bytes]) -> list[Row]:
        """Put values in a copy of a column. Return the `_forms` of each."""
        source = b"SELECT %s FROM %s LIMIT 0" % (b",".join(quote(row[0]) for row in described), quote(table))
        with temporary_table(self._connection, source, b"InnoDB") as copy:
            self._connection.query(b"INSERT INTO %s (%s) VALUES (%s)" % (copy, quote(column), b"),(".join(values)))
            return self._connection.query(b"SELECT %s FROM %s" % (_forms(quote(column)), copy))

    def _read_object(self, kind: bytes, name: bytes) -> bytes:
        statement = b"SHOW CREATE %s %s" % (kind, quote(name))
        if kind == VIEW:
            return self._read_view(name, statement)
        with self._connection.dialect_of(kind):
            row = self._connection.query(statement)[0]
        return pack_fields([kind, name, row[1], row[4], row[2]])

    def _read_view(self, name: bytes, statement: bytes) -> bytes:
        try:
            row = self._connection.query(statement)[0]
            if all(warning[1] != _INVALID_VIEW for warning in self._connection.query(b"SHOW WARNINGS")):
                return pack_fields([VIEW, name, SQL_MODE, row[3], row[1]])
        except pymysql.MySQLError as error:
            if not is_rejection(error):
                raise
        with open(self.view_file(name), "rb") as file:
            lines = [line for line in file if line.partition(b"=")[0] in VIEW_FILE_KEYS]
        return pack_fields([VIEW_FILE, name, b"", b"", b"".join(lines)])


def _forms(value: bytes) -> bytes:
    """Return the SQL expressions for a value as its bytes, as text and as a number."""
    forms = b"BINARY #, IF(CHARSET(#) = 'binary', BINARY #, BINARY CONVERT(# USING utf8mb4)), CAST(# AS DOUBLE)"
    return forms.replace(b"#", value)


def _may_be_inexact(kind: bytes, default: bytes) -> bool:
    """Whether the server may have printed a constant default with a loss."""
    if kind == b"float":
        return re.fullmatch(rb"-?[\d.]+(e-?\d+)?", default) is not None and float(default) != 0
    return b"?" in default and not kind.endswith((b"text", b"blob")) and bool(re.fullmatch(_STRING, default, re.DOTALL))


def _exact_string(shown: bytes, value: Row) -> bytes:
    """Return the printed literal, or the value in hexadecimal if printing has replaced characters with `?`."""
    return shown if shown.count(b"?") == value[1].count(b"?") else b"x'%s'" % value[0].hex().encode()


def closing_parenthesis(sql: bytes, start: int) -> int:
    """Return the position of the parenthesis that closes the first one from `start` on, in the server's own output."""
    depth = 0
    for token in _TOKEN.finditer(sql, start):
        depth += {b"(": 1, b")": -1}.get(token[0], 0)
        if token[0] == b")" and depth == 0:
            return token.start()
    raise AssertionError("the parentheses of a definition do not match")
