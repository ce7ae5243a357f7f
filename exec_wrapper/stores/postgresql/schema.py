"""The text of a PostgreSQL database's definitions, and its SQL dump: the output of `pg_dump`, with what that omits.

The text is never searched for statements, because a function body or a value may contain any line. The store's own
objects are hidden from `pg_dump` instead, and only its fixed first and last lines are edited.
"""

import re
from collections import deque
from collections.abc import Generator, Iterator
from contextlib import contextmanager

from exec_wrapper.stores.postgresql.locales import SELECT_LOCALE, schema_header
from exec_wrapper.stores.postgresql.session import DATABASE_COMMENT, Session
from exec_wrapper.stores.sql_dumps import output_of
from exec_wrapper.stores.store import UnsupportedChange

_OPTIONS = ("--no-owner", "--no-privileges", "--exclude-schema=spare_capture", "--encoding=UTF8")
_VARYING_LINE = re.compile(rb"^(\\restrict \w+|-- Dumped (from|by) [^\n]* version [^\n]*)\n+", re.MULTILINE)
_ENDING = b"--\n-- PostgreSQL database dump complete\n--\n\n"
_LAST_LINES = 8
"""Enough for `_ENDING` and the `\\unrestrict` command that follows it."""

# `pg_dump` omits internal triggers and the members of extensions. Which index a table was clustered on is not state.
_HIDE = """
    UPDATE pg_trigger SET tgisinternal = true WHERE tgfoid = to_regproc('spare_capture.log_row');
    INSERT INTO pg_depend SELECT t.tableoid, t.oid, 0, e.tableoid, e.oid, 0, 'e' FROM pg_event_trigger t, pg_extension e
    WHERE evtfoid = to_regproc('spare_capture.log_command') AND extname = 'plpgsql';
    UPDATE pg_index SET indisclustered = false WHERE indisclustered;
"""
_SHOW_INCOMPLETE = (
    "UPDATE pg_index SET indisvalid = true FROM spare_capture.incomplete_indexes WHERE indexrelid = index"
)
_REVEAL = """
    UPDATE pg_trigger SET tgisinternal = false WHERE tgfoid = to_regproc('spare_capture.log_row') AND tgisinternal;
    DELETE FROM pg_depend WHERE classid = 'pg_event_trigger'::regclass AND deptype = 'e'
    AND objid IN (SELECT oid FROM pg_event_trigger WHERE evtfoid = to_regproc('spare_capture.log_command'));
"""
# A restored database always has the schema `public`, and a child table takes NOT NULL from its parents.
_OMITTED_DEFINITIONS = """
    SELECT 'DROP SCHEMA public;' WHERE to_regnamespace('public') IS NULL
    UNION ALL (
        SELECT DISTINCT format('ALTER TABLE ONLY %s ALTER %I DROP NOT NULL;', inhrelid::regclass, attname) COLLATE "C"
        FROM (
            WITH RECURSIVE ancestors (inhrelid, inhparent) AS (
                SELECT inhrelid, inhparent FROM pg_inherits
                UNION SELECT a.inhrelid, i.inhparent FROM ancestors a JOIN pg_inherits i ON i.inhrelid = a.inhparent
            ) TABLE ancestors
        ) ancestors
        JOIN pg_class c ON c.oid = inhrelid AND relkind = 'r' AND relpersistence <> 't'
        JOIN pg_attribute child ON child.attrelid = inhrelid AND NOT child.attnotnull
        JOIN pg_attribute parent USING (attname) WHERE parent.attrelid = inhparent AND parent.attnotnull ORDER BY 1
    )
"""
# The statements name neither the database nor its owner, which may differ where they are restored. A setting that is a
# list of names is stored with quotes, which SET would add again.
_DATABASE_SETTINGS = r"""
    WITH site AS (SELECT *, shobj_description(oid, 'pg_database') FROM pg_database WHERE datname = current_database()),
    statements (rank, target, rest) AS (
        SELECT ARRAY[(setrole <> 0)::int, (setdatabase <> 0)::int, position],
            CASE WHEN setrole = 0 THEN 'ALTER DATABASE %1$I' WHEN setdatabase = 0 THEN 'ALTER ROLE %2$s'
                ELSE 'ALTER ROLE %2$s IN DATABASE %1$I' END,
            format(' SET %I TO %s', name, CASE
                WHEN name IN ('search_path', 'temp_tablespaces', 'local_preload_libraries') THEN coalesce((
                    SELECT string_agg(quote_literal(coalesce(replace(part[1], '""', '"'), lower(part[2]))), ', ')
                    FROM regexp_matches(value, '"((?:[^"]|"")*)"|([^",\s]+)', 'g') part
                ), '''''') ELSE quote_literal(value) END)
        FROM site, pg_db_role_setting, unnest(setconfig) WITH ORDINALITY entries (entry, position),
            split_part(entry, '=', 1) name, substr(entry, length(name) + 2) value
        WHERE setrole IN (0, datdba) AND setdatabase IN (0, site.oid)
        UNION ALL
        SELECT '{2}', 'ALTER DATABASE %1$I',
            format(' CONNECTION LIMIT %s IS_TEMPLATE %L', datconnlimit, datistemplate::text)
        FROM site WHERE datconnlimit <> -1 OR datistemplate
        UNION ALL
        SELECT '{3}', 'COMMENT ON DATABASE %1$I', format(' IS %L', shobj_description)
        FROM site WHERE shobj_description IS DISTINCT FROM {comment}
    )
    SELECT format('DO %L;', format(
        'BEGIN EXECUTE (SELECT format(%L, datname, datdba::regrole) FROM pg_catalog.pg_database'
        ' WHERE datname = current_database()) || %L; END', target, rest
    )) FROM statements ORDER BY rank
""".replace("{comment}", f"'{DATABASE_COMMENT}'")
_HASHED_ENUMS = """
    SELECT partrelid::regclass::text FROM pg_partitioned_table
    CROSS JOIN generate_series(0, partnatts - 1) position JOIN pg_opclass c ON c.oid = partclass[position]
    JOIN pg_class r ON r.oid = partrelid AND relpersistence <> 't'
    LEFT JOIN pg_attribute ON attrelid = partrelid AND attnum = partattrs[position]
    WHERE partstrat = 'h' AND (opcintype = 'anyenum'::regtype OR EXISTS (
        WITH RECURSIVE parts (type) AS (
            SELECT atttypid UNION SELECT unnest(ARRAY[typelem, typbasetype]
                || ARRAY(SELECT a.atttypid FROM pg_attribute a WHERE a.attrelid = typrelid)
                || ARRAY(SELECT rngsubtype FROM pg_range WHERE type IN (rngtypid, rngmultitypid)))
            FROM parts JOIN pg_type t ON t.oid = type
        ) SELECT FROM parts JOIN pg_enum ON enumtypid = type
    )) ORDER BY 1
"""
_USES_OF_ROW_TYPE = """
    SELECT objid FROM pg_depend JOIN pg_type t ON refclassid = t.tableoid AND refobjid IN (t.oid, typarray)
    WHERE typrelid = %s AND deptype = 'n' AND classid IN ('pg_class'::regclass, 'pg_type'::regclass)
"""


def print_schema(session: Session, pg_dump: list[str]) -> bytes:
    """Return the definitions in canonical form. `pg_dump` is the program with the options that connect it."""
    header = schema_header(session.query(SELECT_LOCALE)[0][0])
    with _own_objects_hidden(session):
        definitions = header + b"".join(_lines([*pg_dump, "--schema-only"]))
    settings = _script(session, _DATABASE_SETTINGS)
    # Only a superuser may set a parameter of an extension that is not loaded.
    return definitions + _script(session, _OMITTED_DEFINITIONS) + (settings and b"RESET ROLE;\n" + settings) + _ENDING


def print_dump(session: Session, pg_dump: list[str]) -> Generator[bytes, None, None]:
    """Yield a plain SQL dump. Its last lines, by which a reader recognizes a complete dump, occur only once."""
    with _own_objects_hidden(session):
        yield from _lines([*pg_dump, "--section=pre-data"])
        yield _script(session, _OMITTED_DEFINITIONS)
        yield from _lines([*pg_dump, "--section=data"])
        yield from _lines([*pg_dump, "--section=post-data"])
    yield _script(session, _DATABASE_SETTINGS) + _ENDING


def require_restorable(session: Session) -> None:
    """Raise `UnsupportedChange` for definitions that would load without an error, but give rows another meaning."""
    for (name,) in session.query(_HASHED_ENUMS):
        raise UnsupportedChange(
            f"table {name} is partitioned by the hash of an enum, which differs between replicas; partition it by list"
        )
    for name, table in session.tables.items():
        if table.columns != table.restored_columns and session.query(_USES_OF_ROW_TYPE, (table.oid,)):
            raise UnsupportedChange(
                f"table {name} is used as a type, and pg_dump changes the order of its inherited columns; "
                "create it again"
            )


def reveal_own_objects(session: Session) -> None:
    """End the hiding of the store's triggers, which a crash may have interrupted."""
    session.query(_REVEAL + ("SELECT spare_capture.settle_indexes()" if session.has_copy_functions() else ""))


@contextmanager
def _own_objects_hidden(session: Session) -> Iterator[None]:
    session.query(_REVEAL + _HIDE + (_SHOW_INCOMPLETE if session.has_copy_functions() else ""))
    try:
        yield
    finally:
        reveal_own_objects(session)


def _lines(command: list[str]) -> Iterator[bytes]:
    """Yield the output of `pg_dump` without the lines that vary between runs and versions, and without `_ENDING`."""
    output, heading = output_of([*command, *_OPTIONS]), b""
    for line in output:
        heading += line
        if line.startswith(b"SET "):
            break
    yield _VARYING_LINE.sub(b"", heading)
    last: deque[bytes] = deque()
    for line in output:
        last.append(line)
        if len(last) > _LAST_LINES:
            yield last.popleft()
    yield b"".join(last).rpartition(_ENDING)[0]


def _script(session: Session, query: str) -> bytes:
    return "".join(row[0] + "\n\n" for row in session.query(query)).encode()
