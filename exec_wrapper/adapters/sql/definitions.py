"""Reads and writes the definitions of a database as the rows of its system catalogs.

Unlike the output of `pg_dump`, these rows keep object ids, column numbers, roles and privileges, and the difference
between two sets of them is a schema change. A row is a JSON array of texts, without the columns that describe one
replica's files. Such rows fit only one major version of PostgreSQL.
"""

# ruff: noqa: S608 - the statements are put together from the names of system catalogs

import json
from collections import Counter
from collections.abc import Iterable, Mapping
from functools import lru_cache
from itertools import groupby
from typing import Any, NamedTuple, Protocol

from exec_wrapper.stores.postgresql.locales import require_same_locale
from exec_wrapper.stores.sql_servers import DEFAULT_LOCALE
from exec_wrapper.stores.store import StoreError

FIRST_OID = 1_000_000_000
"""The objects of clients get ids from here on; see preload/sql.c."""
Rows = Counter[tuple[str, str]]
"""Each row with the name of its catalog."""
Entry = tuple[str, str | None]
"""A row and its *detail*, if any: a text such as `table OID FILE` for the other fields of `Definitions`."""
Unbuilt = list[tuple[int, int, str]]
"""Indexes that must be built before their tables are used: the OIDs of the table and the index, and its name."""
LOCAL_COLUMNS = {
    "pg_class": {
        "relfilenode": "0",
        "relpages": "0",
        "reltuples": "-1",
        "relallvisible": "0",
        "relfrozenxid": "0",
        "relminmxid": "0",
    },
    "pg_index": {"indcheckxmin": "f"},
    "pg_database": {"datfrozenxid": "", "datminmxid": "", "datname": "", "datcollversion": ""},
}
"""The columns that differ between replicas and are left out of a row, each with its value for a new row."""
_CACHED_ROW_SIZE_MAX = 2000
# Clients can also change the database (OID 5) and the schema `public` (OID 2200).
_OF_CLIENTS = f"({{0}} >= {FIRST_OID} OR {{0}} IN (5, 2200))"
_FILTERS = {
    "pg_depend": _OF_CLIENTS.format("objid"),
    "pg_shdepend": _OF_CLIENTS.format("objid"),
    # A client that may create roles can also grant, revoke and describe the built-in ones.
    "pg_auth_members": "true",
    "pg_shdescription": "(objoid = 5 OR classoid = 'pg_authid'::regclass)",
    "pg_db_role_setting": "setrole <> 'root'::regrole",
}
_COLUMNS = """
    SELECT relname, c.oid, array_agg(ARRAY[attname::text, format_type(atttypid, NULL)] ORDER BY attnum)
    FROM pg_class c JOIN pg_attribute ON attrelid = c.oid AND attnum > 0 WHERE relnamespace = 11 AND relkind = 'r'
    AND relname !~ '^pg_(statistic$|statistic_ext_data|largeobject|replication|subscription|tablespace)'
    GROUP BY 1, 2 ORDER BY 1
"""
# The text of a privilege would stay the same if its role were replaced by another with the same name.
_AS_BYTES = "spare_capture.from_anyarray(%s)::text"
_PRINTED = {"regproc": "%s::oid::text", "anyarray": _AS_BYTES, "aclitem[]": _AS_BYTES}
_IS_VALID = "(indisvalid OR indexrelid IN (SELECT index FROM spare_capture.incomplete_indexes))"
_PARSED = {
    "pg_node_tree": "spare_capture.to_pg_node_tree(%s)",
    "anyarray": "spare_capture.to_anyarray(%s::bytea)",
    "aclitem[]": "spare_capture.to_privileges(%s::bytea)",
}
# What the rows assume about an image. `initdb` numbers collations and some views, and may do so differently later.
REQUIRED = "required"
_LOCALE = "the locale "
_REQUIREMENTS = f"""
    SELECT 'required', 'PostgreSQL ' || current_setting('server_version_num')::int / 10000
    UNION SELECT 'required', concat(pg_describe_object(refclassid, refobjid, 0), ' with the id ', refobjid)
    FROM pg_depend WHERE objid >= {FIRST_OID} AND refobjid BETWEEN 12000 AND {FIRST_OID} - 1
    UNION SELECT 'required', '{_LOCALE}' || datcollate
    FROM pg_database WHERE oid = 5 AND datcollate <> '{DEFAULT_LOCALE}'
"""
_FILES = f"SELECT oid, relfilenode, relkind = 'i' FROM pg_class WHERE oid >= {FIRST_OID} AND relfilenode <> 0"
_COMPUTED_INDEXES = """
    SELECT indexrelid, relfilenode FROM pg_index JOIN pg_class ON oid = indexrelid
    WHERE num_nonnulls(indexprs, indpred) > 0 AND relfilenode <> 0
"""
# The store itself rewrites the rows of generated columns, and of some with a variable length. Changing the type of the
# latter without a new file does not affect the text of their values.
_VERSIONS = f"""
    SELECT attrelid, attnum::oid, xmin::text FROM pg_attribute
    WHERE attrelid >= {FIRST_OID} AND attnum > 0 AND attlen > 0 AND attgenerated = ''
    UNION ALL SELECT enumtypid, oid, xmin::text FROM pg_enum
"""
_DETAILS = {
    "pg_class": """CASE WHEN relkind <> 'i' THEN 'table ' ELSE (
        SELECT 'index ' FROM pg_index WHERE indexrelid = oid AND num_nonnulls(indexprs, indpred) > 0
    ) END || oid || ' ' || nullif(relfilenode, 0)""",
    "pg_attribute": """CASE WHEN attnum > 0 AND attlen > 0 AND attgenerated = ''
        THEN concat_ws(' ', 'version', attrelid, attnum, xmin) END""",
    "pg_enum": "concat_ws(' ', 'version', enumtypid, oid, xmin)",
}
_CHANGED_PLACES = "SELECT pg_current_logfile('%s')"  # See `changed_places` in preload/catalogs.c.
_FILES_OF = "SELECT relfilenode FROM pg_class WHERE oid = ANY ($1::oid[]) AND relfilenode <> 0"
# An update of its row in `pg_class` makes the server forget what it has cached about a relation.
_ADJUST = """
    WITH columns AS (DELETE FROM pg_statistic WHERE starelid = ANY ($2::oid[])),
    objects AS (DELETE FROM pg_statistic_ext_data WHERE stxoid > 0 AND stxoid NOT IN (
        SELECT oid FROM pg_statistic_ext WHERE oid > 0 AND stxrelid <> ALL ($2::oid[])))
    UPDATE pg_class SET relfilenode = CASE WHEN relfilenode = 0 AND relkind IN ('r', 'm', 't', 'S', 'i')
        THEN spare_capture.displaced(oid) ELSE relfilenode END
    WHERE oid = ANY ($1::oid[] || ARRAY(SELECT indexrelid FROM pg_index WHERE indrelid = ANY ($3::oid[])))
"""
_REPLACE_FILES = """
    SELECT spare_capture.remove_file(file) FROM unnest($1::oid[]) file
    UNION ALL SELECT spare_capture.create_file(c) FROM pg_class c WHERE oid = ANY ($2::oid[])
"""
_UNBUILT = """
    SELECT indrelid, indexrelid, indexrelid::regclass::text
    FROM pg_index, LATERAL (SELECT * FROM pg_class WHERE oid = indexrelid OFFSET 0) c WHERE indrelid = ANY ($1::oid[])
    AND relkind = 'i' AND (relfilenode = spare_capture.displaced(oid) OR indrelid = ANY ($2::oid[]))
    ORDER BY relnamespace <> 99, num_nonnulls(indexprs, indpred)
"""


class Definitions(NamedTuple):
    """The definitions at one moment."""

    rows: Rows
    files: dict[int, int]
    """The file of each table and sequence. It changes when the content is replaced, which no trigger reports."""
    versions: frozenset[tuple[int, int, str]] = frozenset()
    """(Table or enum, column or label, `xmin` of its catalog row). This also shows a change that was reversed."""
    index_files: Mapping[int, int] = {}
    """The file of each expression index and partial index. REINDEX replaces it, and may compute other entries."""


class _Session(Protocol):
    """See `SqlSession`."""

    def query(self, statement: str) -> list[tuple[Any, ...]]: ...

    def look_up(self, statement: str, *arguments: Any) -> list[tuple[Any, ...]]: ...

    def places(self, rows: Rows) -> dict[str, list[str]]: ...

    def affected(self, gone: Rows, new: Rows) -> set[int]: ...


class Catalogs:
    """The system catalogs, as one connection of the store sees them."""

    def __init__(self, session: _Session) -> None:
        self._session = session
        self.columns: dict[str, list[str]] = {}
        """The names of the values in the rows of each catalog."""
        self._names: dict[str, str] = {}
        self._reads: dict[str, str] = {}
        self._statements: dict[str, tuple[str, str]] = {}  # The DELETE and the INSERT for each catalog.
        selects = []
        for name, oid, listed in session.query(_COLUMNS):
            types, local = dict(listed), LOCAL_COLUMNS.get(name, {})
            shared = [column for column in types if column not in local]
            printed = [_PRINTED.get(types[column], "%s::text") % column for column in shared]
            image = f"to_json(ARRAY[{','.join(printed)}])::text"
            image = image.replace("indisvalid", _IS_VALID)
            # IS TRUE keeps the planner from preferring an index to the places.
            rows = f"FROM {name} WHERE ({_FILTERS.get(name) or _OF_CLIENTS.format(shared[0])}) IS TRUE"
            written = [*shared, *local]
            casts = [_PARSED.get(types[column], "%s::" + types[column]) for column in written]
            values = [cast % (f"(r->>{at})") for at, cast in enumerate(casts)]
            returned = ",".join(column + "::text" for column in (shared[0], *local))
            selects.append(f"SELECT '{name}', {image} {rows}")
            self.columns[name], self._names[str(oid)] = shared, name
            self._reads[name] = f"SELECT ctid, {image}, {_DETAILS.get(name, 'NULL')} {rows}"
            self._statements[name] = (
                f"DELETE FROM {name} WHERE ctid = ANY ($1::tid[]) RETURNING {returned}",
                "INSERT INTO {} ({}) SELECT {} FROM jsonb_array_elements($1) r RETURNING {}".format(
                    name, ",".join(written), ",".join(values), image
                ),
            )
        self._read_all = f"({_REQUIREMENTS}) UNION ALL {' UNION ALL '.join(selects)}"

    def read(self) -> Definitions:
        """Return the current definitions, without relying on an earlier read."""
        files = {oid: file for oid, file, is_index in self._session.query(_FILES) if not is_index}
        rows = Counter(self._session.query(self._read_all))
        index_files = {row[0]: row[1] for row in self._session.query(_COMPUTED_INDEXES)}
        return Definitions(rows, files, frozenset(self._session.query(_VERSIONS)), index_files)

    def changed_places(self) -> dict[str, list[str]]:
        """Return the places in each catalog that have changed since the previous call."""
        changed: dict[str, list[str]] = {}
        for word in self._session.query(_CHANGED_PLACES % " ".join(self._names))[0][0].split():
            oid, place = word.split(":")
            changed.setdefault(self._names[oid], []).append(place)
        return changed

    def read_places(self, name: str, places: list[str] | None) -> dict[str, Entry]:
        """Return the definitions at these places (`ctid`) of a catalog, or with None all of them."""
        session, read = self._session, self._reads[name]
        found = session.query(read) if places is None else session.look_up(read + " AND ctid = ANY ($1::tid[])", places)
        return {place: (row, detail) for place, row, detail in found}

    def read_requirements(self) -> dict[str, Entry]:
        """Like `read_places`, for what the definitions require of an image."""
        return {row: (row, None) for _, row in self._session.query(_REQUIREMENTS)}

    def write(self, gone: Rows, new: Rows, emptied: list[int]) -> Unbuilt:
        """Within a transaction, remove and add definitions, and give the `emptied` relations new files."""
        require_same_locale(_locale(new), _locale(gone))  # The new row of `pg_database` would replace it.
        if any(name == REQUIRED and row.startswith("PostgreSQL ") for name, row in new):
            require(gone, new)
        session, replaced = self._session, [*_relations(gone) - _relations(new), *emptied]
        removed = [file for (file,) in session.look_up(_FILES_OF, replaced)] if replaced else []
        self.write_rows(gone, new)
        relations = [*session.affected(gone, new), *emptied]
        session.look_up(_ADJUST, relations, [*reshaped([*gone, *new]), *emptied], emptied)
        if removed or emptied:
            session.look_up(_REPLACE_FILES, removed, emptied)
        return session.look_up(_UNBUILT, relations, emptied)

    def write_rows(self, gone: Rows, new: Rows) -> None:
        """Within a transaction, delete and insert rows. The former must not have moved since the mirror saw them."""
        look_up, places = self._session.look_up, self._session.places(gone)
        saved = {name: look_up(self._statements[name][0], places[name]) for name in self.columns if name in places}
        for name, group in groupby(sorted(new.elements()), lambda row: row[0]):
            if name not in self.columns:
                continue
            # A row that replaces another inherits its local columns.
            local, initial = {key: rest for key, *rest in saved.get(name, ())}, [*LOCAL_COLUMNS.get(name, {}).values()]
            rows = [row for _, row in group]
            complete = [row + local.get(row[0], initial) for row in map(json.loads, rows)]
            if [row for (row,) in look_up(self._statements[name][1], json.dumps(complete))] != rows:
                raise StoreError(f"the system catalog {name} differs from what was written to it")


def values_of(row: str) -> tuple[str, ...]:
    """Parse a row. Each row of a change is examined several times, so the latest short ones are kept."""
    return _cached_values(row) if len(row) <= _CACHED_ROW_SIZE_MAX else tuple(json.loads(row))


@lru_cache(256)
def _cached_values(row: str) -> tuple[str, ...]:
    return tuple(json.loads(row))


def may_be_requirement(row: tuple[str, str]) -> bool:
    """Return whether a row bears on `Catalogs.read_requirements`."""
    return row[0] == "pg_database" or (row[0] == "pg_depend" and 12000 <= int(values_of(row[1])[4]) < FIRST_OID)


def difference(first: Rows, second: Rows) -> set[tuple[str, str]]:
    """Return the rows that the two do not have equally often."""
    return {row for row, _ in first.items() ^ second.items()}


def reshaped(rows: Iterable[tuple[str, str]]) -> set[int]:
    """Return the relations whose columns or indexes these rows describe."""
    return {int(values_of(row)[name == "pg_index"]) for name, row in rows if name in ("pg_attribute", "pg_index")}


def narrowed(old: Rows, new: Rows) -> set[int]:
    """Return the relations that have lost a column, whose type is then 0."""
    columns = (values_of(row) for name, row in new - old if name == "pg_attribute")
    return {int(column[0]) for column in columns if column[2] == "0"}


def created(old: Rows, new: Rows) -> set[int]:
    """Return the relations that only the new rows have."""
    return _relations(new) - _relations(old)


def require(found: Rows, wanted: Rows) -> None:
    """Raise `StoreError` unless the database has the wanted definitions."""
    for name, row in wanted - found:
        if name == REQUIRED:
            raise StoreError(f"the state needs {row}, which this image lacks; move the database with pg_dump")
    for name, _ in difference(found, wanted):
        raise StoreError(f"the system catalog {name} differs from what was written to it")


def _relations(rows: Rows) -> set[int]:
    return {int(values_of(row)[0]) for name, row in rows if name == "pg_class"}


def _locale(rows: Rows) -> str:
    named = (row[len(_LOCALE) :] for name, row in rows if name == REQUIRED and row.startswith(_LOCALE))
    return next(named, DEFAULT_LOCALE)
