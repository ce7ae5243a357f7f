"""The store's own connection to a PostgreSQL that serves SQL clients: its queries, and the vacuuming.

The *log* is the table `changed_rows`, in which triggers record removed and added rows as text. A *place* is a row's
`ctid`. A table is *suspended* while the constraints and triggers that would judge its rows are switched off.
"""

# ruff: noqa: S608 - names are quoted by the server

import hashlib
from collections import Counter
from collections.abc import Callable, Collection, Container, Iterable, Iterator
from contextlib import contextmanager, suppress
from typing import Any

import psycopg2

from exec_wrapper.adapters.sql.catalog_mirror import CatalogMirror, Difference
from exec_wrapper.adapters.sql.definitions import FIRST_OID, LOCAL_COLUMNS, Catalogs, Rows, Unbuilt
from exec_wrapper.adapters.sql.dependents import Dependents
from exec_wrapper.adapters.sql.limits import Limits
from exec_wrapper.adapters.sql.view_order import ViewOrder, view_order
from exec_wrapper.protocol.sql.statements import WORD
from exec_wrapper.stores.postgresql.catalog import PARTS, Catalog, SequenceInfo, Table, read_tables
from exec_wrapper.stores.postgresql.session import COPY_FUNCTIONS, Session, is_operating_error, read_scripts
from exec_wrapper.stores.store import StoreError, UnsupportedChange

STAGED, NEXT_OID, RESULT = "spare_capture.staged", "spare_capture.next_oid", "spare_capture.result"
Log = dict[str, tuple[list[bytes], list[bytes]]]
"""The removed and the added rows of each table."""
Logged = dict[int, tuple[int | None, bool]]
"""The tables in the log, each with its TOAST table (None if dropped) and whether other objects affect its text."""
_OWN_TABLES = "spare_capture.changed_rows, spare_capture.history"
_VACUUM_SHARE = 0.2
"""As `autovacuum_vacuum_scale_factor`."""
# See `sequence_value` in preload/catalogs.c.
_SEQUENCE_VALUES = "SELECT ARRAY(SELECT pg_tablespace_location(unnest($1::oid[])))"
_ALL_RELATIONS = f"SELECT oid FROM pg_class WHERE oid >= {FIRST_OID}"
# Only a table takes rows, and some triggers and rules fire even on a replica.
_RELATIONS = """
    SELECT oid, oid::regclass::text, relkind, relispopulated,
        (SELECT seqcache > 1 FROM pg_sequence WHERE seqrelid = oid),
        CASE WHEN relkind = 'm' OR EXISTS (
            SELECT FROM pg_trigger WHERE tgrelid = c.oid AND tgenabled IN ('A', 'R')
            UNION ALL SELECT FROM pg_rewrite WHERE ev_class = c.oid AND ev_enabled IN ('A', 'R')
        ) THEN ARRAY[format({0}, 'r', false, false, oid), format({0}, relkind, relhasrules, relhastriggers, oid)] END
    FROM pg_class c WHERE oid = ANY ($1::oid[]) AND relkind IN ('r', 'm', 'S')
""".format("'UPDATE pg_class SET relkind = %L, relhasrules = %L, relhastriggers = %L WHERE oid = %s;'")
_SYMPTOMS = """
    DELETE FROM spare_capture.symptoms WHERE relation = ANY (%s::oid[]); INSERT INTO spare_capture.symptoms
    SELECT relation, spare_capture.symptom(printer) FROM unnest(%s::oid[], %s::text[]) tables (relation, printer)
"""
_PLAIN_STORAGE = """
    SELECT format(statement, 'x', attrelid, attnum), format(statement, 'p', attrelid, attnum)
    FROM pg_attribute JOIN pg_type t ON t.oid = atttypid,
        concat('UPDATE pg_attribute SET attstorage = %%L WHERE attrelid = %%s AND attnum = %%s;') statement
    WHERE attrelid = %s AND attstorage = 'p' AND typstorage <> 'p'
"""
_SET_EXPRESSIONS = """
    UPDATE pg_index SET indexprs = spare_capture.to_pg_node_tree(%s), indpred = spare_capture.to_pg_node_tree(%s),
        indisvalid = %s WHERE indexrelid = %s
"""
_NULL_PREDICATE = (
    "{CONST :consttype 16 :consttypmod -1 :constcollid 0 :constlen 1 :constbyval true :constisnull true :location -1"
    " :constvalue <>}"
)
# The text of these types is a name that can become ambiguous or unknown. They may be at any depth of a column's type.
_NAMING_TABLES = """
    SELECT oid FROM pg_class WHERE oid = ANY ($1::oid[]) AND EXISTS (
        {} SELECT FROM parts WHERE type = ANY ('{{regproc, regprocedure, regoper, regcollation, aclitem}}'::regtype[]))
""".format(PARTS.format("reltype"))
_USERS_OF_TYPES = """
    SELECT coalesce((SELECT indrelid FROM pg_index WHERE indexrelid = attrelid), attrelid) FROM pg_attribute
    WHERE attrelid = ANY ($1::oid[]) AND atttypid >= 16384 AND EXISTS (
        {} SELECT FROM parts WHERE (SELECT typrelid FROM pg_type WHERE oid = type) = ANY ($2::oid[]))
""".format(PARTS.format("atttypid"))
_UNWATCHED_TABLES = """
    SELECT oid FROM pg_class c WHERE oid = ANY ($1::oid[]) AND relkind IN ('r', 'm')
    AND NOT (relhastriggers AND EXISTS (SELECT FROM pg_trigger
        WHERE oid = c.oid AND oid = tgrelid AND tgenabled = 'O' AND tgfoid IN (7001, 7002) OFFSET 0))
"""
# A value that may be moved out of its row takes at most 24 bytes there. A page has 7,936 for the values of any row.
_WIDE_TABLES = """
    SELECT attrelid FROM pg_attribute WHERE attrelid = ANY ($1::oid[]) AND attnum > 0 AND NOT attisdropped
    GROUP BY 1 HAVING sum(CASE
        WHEN attlen > 0 THEN attlen + CASE attalign WHEN 'd' THEN 7 ELSE 3 END
        WHEN (SELECT typstorage FROM pg_type WHERE oid = atttypid) = 'p' THEN 8192
        WHEN attstorage = 'p' AND (SELECT reltoastrelid FROM pg_class WHERE oid = attrelid) = 0 THEN 8192
        ELSE 24 END) > 7936
"""
_MISSING_VALUES = """
    SELECT attrelid, array_agg(array_to_string(attmissingval, '') ORDER BY attnum) FROM pg_attribute
    WHERE attrelid = ANY ($1::oid[]) AND attnum > 0 AND NOT attisdropped GROUP BY 1 HAVING bool_or(atthasmissing)
"""
# Rows that were not taken at the last snapshot are those of later transactions, and of those that were running.
_TAKE_LOG = """
    WITH fits AS (SELECT coalesce(sum(octet_length(image) + 32), 0) <= $2 FROM spare_capture.changed_rows WHERE {new}),
    taken AS (DELETE FROM spare_capture.changed_rows WHERE (TABLE fits) AND {new} RETURNING relation, is_new, image),
    kept AS (INSERT INTO spare_capture.history SELECT $1::bigint, * FROM taken WHERE $1 > 0)
    SELECT (TABLE fits), array_agg(ARRAY[relation::text, is_new::text, image]), pg_current_snapshot()::text,
        CASE WHEN $5::bigint > 0 AND bool_or(relation <> 'spare_capture.staged'::regclass)
        THEN setval('spare_capture.result', $5) END
    FROM taken
""".format(new="(writer >= $3 OR writer = ANY ($4))")
# A database of release 0.3.0 is only read before it is rebuilt, so it needs no index.
_ADD_WRITER = """
    DO $$ BEGIN
        IF (SELECT relnatts < 5 FROM pg_class WHERE oid = 'spare_capture.changed_rows'::regclass) THEN
            ALTER TABLE spare_capture.changed_rows ADD writer xid8 DEFAULT pg_current_xact_id();
        END IF;
    END $$
"""
_HORIZON = """
    SELECT id::text FROM pg_stat_get_activity(NULL), unnest(ARRAY[backend_xid, backend_xmin]) id
    WHERE pid <> real_pg_backend_pid() AND id IS NOT NULL ORDER BY age(id) DESC LIMIT 1
"""
_OTHERS_HAVE_LOCKS = "SELECT 1 FROM pg_locks WHERE pid <> real_pg_backend_pid() LIMIT 1"
_IDENTITIES = """
    SELECT format(statement, 'd', attrelid, attnum), format(statement, 'a', attrelid, attnum)
    FROM pg_attribute,
        concat('UPDATE pg_attribute SET attidentity = %%L WHERE attrelid = %%s AND attnum = %%s;') statement
    WHERE attrelid = %s AND attidentity = 'a'
"""
_LOGGED_TABLES = """
    SELECT relation, (SELECT reltoastrelid FROM pg_class WHERE oid = relation), EXISTS (
        SELECT FROM pg_attribute WHERE attrelid = relation
        AND (atttypid >= 16384 OR (SELECT typname FROM pg_type WHERE oid = atttypid) ~ '^_?(reg|aclitem)') OFFSET 0
    ) FROM (SELECT DISTINCT relation FROM spare_capture.changed_rows) logged
"""
_NET_EFFECT = """
    SELECT image FROM (
        SELECT image COLLATE "C", sum(CASE is_new WHEN %s THEN 1 ELSE -1 END)
        FROM spare_capture.changed_rows WHERE relation = %d GROUP BY 1 ORDER BY 1
    ) net, generate_series(1, sum) ORDER BY 1
"""
_VIEW_RULE = "SELECT min(ev_action::text) FROM pg_rewrite WHERE ev_class = %d AND ev_type = '1'"
# A database of release 0.3.0 lacks this function. Its views are in another order on each replica.
_FILLED_VIEWS = """
    SELECT oid FROM pg_class WHERE relkind = 'm' AND relispopulated
    AND to_regproc('spare_capture.require_small') IS NOT NULL
"""
_DIRECTIONS = "SELECT oid, CASE oprname WHEN '<' THEN 'ASC' ELSE 'DESC' END FROM pg_operator WHERE oprname ~ '^[<>]$'"
_TIES = """left({0}, 256) COLLATE "C", sha256(convert_to({0}, 'UTF8'))"""
_REFERENCES = f"""
    SELECT relname, used FROM pg_class JOIN (
        SELECT ev_class, pg_get_ruledef(oid) FROM pg_rewrite WHERE oid >= {FIRST_OID}
        UNION ALL SELECT inhparent, inhrelid::regclass::text FROM pg_inherits
        UNION ALL SELECT tgrelid, tgfoid::regproc::text FROM pg_trigger WHERE NOT tgisinternal
    ) uses (oid, used) USING (oid)
    UNION ALL SELECT proname, concat(prosrc, pg_get_function_sqlbody(oid)) FROM pg_proc WHERE oid >= {FIRST_OID}
"""
_CATALOG_KEYS = """
    SELECT relname, (SELECT indexrelid::regclass
        FROM pg_index WHERE indrelid = oid ORDER BY NOT indisprimary, 1 LIMIT 1)
    FROM pg_class WHERE relnamespace = 11 AND relname = ANY (%s) AND NOT relisshared ORDER BY oid = tableoid, 1
"""
_LOCAL_COLUMNS = """
    SELECT attrelid::bigint << 16 | attnum FROM pg_attribute
    WHERE attrelid IN (1259, 1262) AND attname = ANY ($1::name[]) AND attlen = 4
"""


class SqlSession(Session):
    """Installs `install.sql` in a new database."""

    _script = "CREATE SCHEMA spare_capture;" + read_scripts("stores/postgresql/suspension") + COPY_FUNCTIONS
    _script += read_scripts(
        "adapters/sql/normalize", "adapters/sql/temporary", "adapters/sql/inputs", "adapters/sql/install"
    )

    def __init__(
        self, socket_directory: str, database: str, password: str, end_readers: Callable[[], None], limits: Limits
    ) -> None:
        """`password` is for the owner of a new database."""
        super().__init__(socket_directory, database)
        self._end_readers, self.limits = end_readers, limits
        if self.install():
            self.query(f'ALTER ROLE "{database}" CREATEROLE PASSWORD %s', [password])
        self.query("SET plan_cache_mode = force_generic_plan;" + _ADD_WRITER)
        self._taken_until = ["0", ""]
        """The end and the running transactions of the snapshot with which the log was last taken."""
        self._horizons: dict[str, object] = {}
        self._names: dict[int, str] = {}
        self._sequence_names: dict[int, str] = {}
        self._look_ups: dict[str, str] = {}
        self.query("SET plan_cache_mode = force_generic_plan")
        self.catalogs = Catalogs(self)
        self.mirror, self.dependents = CatalogMirror(self.catalogs), Dependents(self.catalogs.columns)
        self._affected: set[int] = set()
        self._cached_sequences: set[int] = set()
        self.view_orders: dict[int, ViewOrder] = {}
        """Of the sorted materialized views, by their OIDs."""
        self.naming_tables: set[str] = set()
        """Those whose rows may cease to read back when a function, an operator or a role changes."""
        self._unpopulated: set[str] = set()
        self._changes: Counter[str] = Counter()
        """The changed rows of each table since its last vacuum. The empty name stands for the whole database."""
        self._row_counts: dict[str, float] = {}

    def look_up(self, statement: str, *arguments: Any) -> list[tuple[Any, ...]]:
        """Execute a statement on the system catalogs or the store's own tables, with a lasting plan that uses indexes.

        The items of a list among the arguments must have neither quotes nor backslashes.
        """
        if statement not in self._look_ups:  # The shim recognizes the name; see preload/catalogs.c.
            self.query(f"PREPARE look_up_{len(self._look_ups)} AS {statement}")
            marks = f"({','.join(['%s'] * len(arguments))})" if arguments else ""
            self._look_ups[statement] = f"EXECUTE look_up_{len(self._look_ups)} {marks}"
        values = [
            "{{{}}}".format(",".join(map('"{}"'.format, item))) if isinstance(item, list) else item
            for item in arguments
        ]
        return self.query(self._look_ups[statement], values)

    # ── definitions ──

    @property
    def has_cached_sequences(self) -> bool:
        """Whether a sequence has a CACHE above 1."""
        return bool(self._cached_sequences)

    def places(self, rows: Rows) -> dict[str, list[str]]:
        """See `CatalogMirror`."""
        return self.mirror.places(rows)

    def affected(self, gone: Rows, new: Rows) -> set[int]:
        """Between writing a change and following it, return the OIDs of the objects that it may affect."""
        found = self.dependents.affected(gone, new)
        return self._all_relations() if found is None else found

    def _all_relations(self) -> set[int]:
        return {oid for (oid,) in self.query(_ALL_RELATIONS)}

    def names_of(self, oids: Iterable[int]) -> list[str]:
        """Return the sorted names of those relations that are tables."""
        return sorted({self._names[oid] for oid in oids if oid in self._names})

    def renewed_sequences(self, earlier: dict[str, SequenceInfo], new_files: Iterable[int]) -> set[str]:
        """Return the sequences that have a new file, or another name than in an `earlier` catalog."""
        renamed = () if earlier is self.catalog.sequences else self.catalog.sequences.items() - earlier.items()
        return {name for name, _ in renamed} | set(filter(None, map(self._sequence_names.get, new_files)))

    def follow(self, difference: Difference) -> None:
        """Update `catalog` and all else that follows from the definitions. A materialized view counts as a table."""
        gone, new, is_first = difference.old.rows, difference.new.rows, not self._names
        affected = None if is_first else self.dependents.outdated(gone, new)
        self.dependents.record(gone, new)
        if is_first:
            own = self.query("SELECT %s::regclass[]::oid[]", [[STAGED, NEXT_OID, RESULT]])[0][0]
            self.query("DELETE FROM spare_capture.symptoms")
            self._affected = self._all_relations().union(own)
        elif affected is None:
            self._affected = self._all_relations().union(self._names, self._sequence_names)
        else:
            self._affected = affected
        found = self.look_up(_RELATIONS, list(self._affected)) if self._affected else []
        tables = self._follow_tables([row for row in found if row[2] != "S"])
        self.catalog = Catalog(tables, self._follow_sequences([row for row in found if row[2] == "S"]))
        if any(row[2] == "m" for row in found) or any(name == "pg_rewrite" for name, _ in difference.rows):
            self.view_orders = dict(self._read_view_orders())
        self._changes.update(name for name, _ in gone if name in self.catalogs.columns)
        self._changes[""] += 0 if is_first else len(new)

    def _follow_tables(self, found: list[tuple[Any, ...]]) -> dict[str, Table]:
        """Return all tables, with those in `_affected` read again. `found` are their rows of `_RELATIONS`."""
        tables = dict(self.tables)
        former = {self._names.pop(oid) for oid in self._affected if oid in self._names}
        printed = [tables[name].oid for name in former if tables[name].printers]
        self._unpopulated -= former
        self.naming_tables -= former
        read = read_tables(self.look_up, [row[0] for row in found]) if found else {}
        for oid, name, _, is_populated, _, suspension in found:
            suspensions = {**read[oid].suspensions, **dict([suspension] if suspension else [])}
            tables[name] = read[oid]._replace(restored_columns=read[oid].columns, suspensions=suspensions)
            self._names[oid] = name
            self._unpopulated.update([] if is_populated else [name])
        if unusual := [oid for oid, table in read.items() if not table.has_plain_types]:
            self.naming_tables.update(self._names[oid] for (oid,) in self.look_up(_NAMING_TABLES, unusual))
        printers = {oid: "".join(table.printers.values()) for oid, table in read.items() if table.printers}
        if printed or printers:
            self.query(_SYMPTOMS, [printed, list(printers), list(printers.values())])
        has_same_names = former == {row[1] for row in found}
        return tables if has_same_names else {name: tables[name] for name in sorted(self._names.values())}

    def _follow_sequences(self, found: list[tuple[Any, ...]]) -> dict[str, SequenceInfo]:
        """Return all sequences; the same object if no name has changed. None needs its cached values discarded."""
        former = {oid: self._sequence_names.pop(oid) for oid in self._affected if oid in self._sequence_names}
        self._sequence_names.update(names := {row[0]: row[1] for row in found})
        self._cached_sequences -= self._affected
        self._cached_sequences.update(oid for oid, _, _, _, is_cached, _ in found if is_cached)
        if names == former:
            return self.catalog.sequences
        known = {**self.catalog.sequences, **{name: SequenceInfo(oid, False, 1) for oid, name in names.items()}}
        return {name: known[name] for name in sorted(self._sequence_names.values())}

    def schema_changes(self) -> tuple[list[str], str]:
        """See `Session`. This is the fingerprint in the marks of release 0.3.0."""
        found = self.catalogs.read()
        return [], hashlib.sha256(repr([sorted(found.rows.items()), sorted(found.files.items())]).encode()).hexdigest()

    def sequences(self, names: Iterable[str] | None = None) -> dict[str, str]:
        known = self.catalog.sequences
        listed = list(known if names is None else names)
        values = self.look_up(_SEQUENCE_VALUES, [known[name].oid for name in listed])[0][0] if listed else []
        return dict(zip(listed, values, strict=True))

    def temporary_schemas(self) -> list[int]:
        """Return the OIDs of the sessions' schemas; see `temporary.sql`."""
        select = "SELECT oid FROM pg_namespace WHERE nspname = 'pg_temp_' || oid ORDER BY 1"
        return [oid for (oid,) in self.query(select)]

    def reachable_words(self, text: bytes) -> set[bytes]:
        """Return the words of SQL text, and those of the views, partitions, triggers and functions that it may use."""
        references = [[set(WORD.findall(sql.encode().lower())) for sql in row] for row in self.query(_REFERENCES)]
        words = set(WORD.findall(text.lower()))
        while more := [used for name, used in references if name <= words and not used <= words]:
            words.update(*more)
        return words

    def local_columns(self) -> frozenset[int]:
        """See `Schema.local_columns`."""
        names = [name for columns in LOCAL_COLUMNS.values() for name in columns]
        of_catalogs = [number for (number,) in self.look_up(_LOCAL_COLUMNS, names)]
        return frozenset(of_catalogs + [sequence.oid << 16 | 2 for sequence in self.catalog.sequences.values()])

    # ── rows ──

    def read_rows(self, name: str) -> Iterator[bytes]:
        return iter(()) if name in self._unpopulated else super().read_rows(name)

    def select_rows(self, name: str, condition: str = "true") -> Iterator[bytes]:
        return iter(()) if name in self._unpopulated else super().select_rows(name, condition)

    def read_unindexed(self, name: str, unbuilt: list[int]) -> Iterator[bytes]:
        """Within a transaction, yield the rows of a table that is `suspended` and has indexes without a file."""
        if name not in self._unpopulated:
            with self._without_indexes(name, unbuilt):
                yield from self._fetch(name)

    def files(self, name: str) -> list[int]:
        """Return the OIDs of a table and of its TOAST table."""
        select = "SELECT array_remove(ARRAY[oid, reltoastrelid], 0::oid) FROM pg_class WHERE oid = $1"
        return list(self.look_up(select, self.tables[name].oid)[0][0])

    def take_log(self, mark: int, bytes_max: int, result: int = 0) -> Log | None:
        """Like `History.take_log`. A log that exceeds the limit is left as it is.

        If it has rows of clients, `RESULT` is set to `result`, unless that is 0. This saves each commit a query.
        """
        end, running = self._taken_until
        fits, taken, snapshot, _ = self.look_up(_TAKE_LOG, mark, bytes_max, end, f"{{{running}}}", result)[0]
        if not fits:
            return None
        self._taken_until = snapshot.split(":")[1:]
        log: Log = {}
        for oid, is_new, image in taken or ():
            log.setdefault(self._names[int(oid)], ([], []))[is_new == "true"].append(image.encode())
        return log

    def logged_tables(self) -> Logged:
        """Return the tables that have rows in the log."""
        return {oid: (toast, is_affected) for oid, toast, is_affected in self.look_up(_LOGGED_TABLES)}

    def read_log(self, table: int, is_new: bool) -> Iterator[bytes]:
        """Yield one half of `net_effect` for a table, without holding the log in memory."""
        with self.transaction():
            yield from self._stream(_NET_EFFECT % (is_new, table))

    def insert(self, name: str, rows: list[bytes]) -> None:
        appending = {"SET LOCAL spare.appends = 1": "RESET spare.appends"}  # See preload/appending.c.
        with self._suspending(appending if self._keeps_order(name) else {}):
            super().insert(name, rows)
        self.count_changes(name, len(rows))

    def delete(self, name: str, rows: list[bytes], are_readable: bool = True) -> None:
        super().delete(name, rows, are_readable)
        self.count_changes(name, len(rows))

    def replace_beside_locks(self, name: str, gone: list[bytes], new: list[bytes], is_whole: bool) -> None:
        """Like `delete` and `insert`. A row whose key an open transaction has locked is updated instead.

        In a table without a key, that works only if the change has one new row and `is_whole`: it is a single update
        in which no rows have canceled out.
        """
        table = self.tables[name]
        if table.lookup:
            free, locked = self._find(name, gone, "FOR UPDATE SKIP LOCKED")
            if free:
                self.delete(name, free)
            updated, new = self._find(name, new, "") if locked else ([], new)
            condition = table.lookup
        else:
            locked = self._delete_unlocked(name, gone) if gone else []
            updated, new = (new, []) if locked and is_whole and len(new) == 1 else ([], new)
            condition = f"{table.image(table.columns)} = {self._literal(b''.join(locked[:1]).decode())}"
            if updated and self.query(f"SELECT count(*) FROM ONLY {name} t WHERE {condition}") != [(1,)]:
                updated = []
        if len(updated) != len(locked):
            raise StoreError(f"a row of table {name} that an update has removed is locked")
        if locked:
            self._guard(name)
            values = ",".join(f"{column} = given.{column}" for column in table.columns)
            with self._suspending(dict(self.query(_IDENTITIES, [table.oid]))):
                update = "UPDATE ONLY %s t SET %s FROM %s WHERE %s"
                self.query(self._confined(name, update % (name, values, self.given(name, updated), condition)))
        if new:
            self.insert(name, new)

    def key_shared_rows(self, name: str) -> list[tuple[bytes, str, int]]:
        """Return the text, the place and the number of equal rows for each row that is locked only FOR KEY SHARE."""
        select = "SELECT ctid::text FROM ONLY %s WHERE xmax <> 0 FOR %s SKIP LOCKED"
        updatable = {place for (place,) in self.query(select % (name, "NO KEY UPDATE"))}
        free = {place for (place,) in self.query(select % (name, "UPDATE"))}
        if not (places := sorted(updatable - free)):
            return []
        image = self.tables[name].image(self.tables[name].columns)
        counting = "SELECT %s, t.ctid::text AS place, count(*) OVER (PARTITION BY %s) FROM ONLY %s t"
        counted = counting % (image, image, name)
        found = self.query(f"SELECT * FROM ({counted}) counted WHERE place = ANY ({self._literal(places)})")
        return [(text.encode(), place, count) for text, place, count in found]

    def await_rows(self, name: str, places: list[str]) -> None:
        """Return when no other transaction locks these rows."""
        self.query(f"SELECT 1 FROM ONLY {name} WHERE ctid = ANY ({self._literal(places)}::tid[]) FOR UPDATE")

    def _delete_unlocked(self, name: str, rows: list[bytes]) -> list[bytes]:
        """In a table without a key, delete one unlocked row for each text. Return the texts that are left over."""
        image, wanted, places = self.tables[name].image(self.tables[name].columns), Counter(rows), []
        select = "SELECT %s, t.ctid::text FROM ONLY %s t WHERE %s = ANY (%s::text[]) FOR UPDATE SKIP LOCKED"
        for text, place in self.query(select % (image, name, image, self._literal([row.decode() for row in wanted]))):
            if wanted[text.encode()]:
                wanted[text.encode()] -= 1
                places.append(place)
        self.query(f"DELETE FROM ONLY {name} WHERE ctid = ANY ({self._literal(places)}::tid[])")
        self.count_changes(name, len(places))
        return list(wanted.elements())

    def _find(self, name: str, rows: list[bytes], clause: str) -> tuple[list[bytes], list[bytes]]:
        """Return the rows whose keys a query with this clause finds in the table, and the others."""
        select = "SET LOCAL enable_seqscan = off; SELECT (SELECT true FROM ONLY %s t WHERE %s %s) FROM %s"
        found = self.query(select % (name, self.tables[name].lookup, clause, self.given(name, rows)))
        present = [row for at, row in enumerate(rows) if found[at][0]]
        absent = [row for at, row in enumerate(rows) if not found[at][0]]
        return present, absent

    def _has_rows(self, name: str) -> bool:
        return name not in self._unpopulated and super()._has_rows(name)

    def _attempt_insertion(self, name: str, rows: list[bytes], afterwards: str = "") -> bool:
        """See `Session`. A row may fit only with TOAST if its column got `STORAGE PLAIN` later, so retry with that."""
        if super()._attempt_insertion(name, rows, afterwards):
            return True
        if len(rows) > 1 or not (plain := dict(self.query(_PLAIN_STORAGE, [self.tables[name].oid]))):
            return False
        with self._suspending(plain):
            return super()._attempt_insertion(name, rows, afterwards)

    def reindex(self, name: str, index: int) -> bool:
        """See `Session`. First end the readers: an idle one would keep its lock on the index until a later request."""
        self._end_readers()
        return super().reindex(name, index)

    def build_indexes(self, unbuilt: Unbuilt, emptied: Container[int]) -> dict[str, list[int]]:
        """Build indexes of tables that are `suspended`. Return those that fail for stored rows, by their tables."""
        failed: dict[str, list[int]] = {}
        for table, index, name in unbuilt:
            if table not in self._names:  # a TOAST table
                self.query("REINDEX INDEX " + name)
                continue
            if self.reindex(self._names[table], index):
                continue
            if table not in emptied:
                failed.setdefault(self._names[table], []).append(index)
                continue
            # A constant part of an expression fails, so `insert` would leave every row out of this index.
            saved = self.query(f"SELECT indexprs, indpred, indisvalid FROM pg_index WHERE indexrelid = {index}")[0]
            self.query(_SET_EXPRESSIONS, [None, _NULL_PREDICATE, False, index])
            self.query("REINDEX INDEX " + name)
            self.query(_SET_EXPRESSIONS, [*saved, index])
        return failed

    # ── sorted materialized views; see `view_order` ──

    def read_sorted(self, name: str) -> Iterator[bytes]:
        """Like `fetch_sorted`, in a transaction of its own."""
        with self._reading(name):
            yield from self.fetch_sorted(name)

    def fetch_sorted(self, name: str) -> Iterator[bytes]:
        """Within a transaction, yield the rows of a `suspended` view, sorted by its keys and then by their text."""
        table = self.tables[name]
        keys = "".join(
            f"t.{table.columns[key.column - 1]} {key.direction} NULLS {key.nulls},"
            for key in self.view_orders[table.oid].keys
        )
        # A composite type may since have got an attribute that cannot be compared.
        can_sort = self._attempt(f"SELECT 1 FROM ONLY {name} t ORDER BY {keys} 1 LIMIT 0")
        return self._fetch_in_order(name, (keys if can_sort else "") + _TIES.format(table.image(table.columns)))

    def fetch_canonical(self, name: str) -> Iterator[bytes]:
        """Like `fetch_sorted`, in the order of a table's records."""
        return super()._fetch(name)

    def _fetch(self, name: str) -> Iterator[bytes]:
        order = self.view_orders.get(self._table(name).oid)
        return self._fetch_in_order(name, "t.ctid") if order and order.is_recorded else super()._fetch(name)

    def _keeps_order(self, name: str) -> bool:
        return self._table(name).oid in self.view_orders

    def _read_view_orders(self) -> Iterator[tuple[int, ViewOrder]]:
        views = self.query(_FILLED_VIEWS)
        directions = {row[0]: row[1] for row in self.query(_DIRECTIONS)} if views else {}
        for (oid,) in views:
            if order := view_order(oid, lambda view: self.query(_VIEW_RULE % view)[0][0], directions):
                yield oid, order

    # ── checks ──

    @contextmanager
    def trial(self, subject: str) -> Iterator[None]:
        """Run a transaction that is always rolled back. Raise `UnsupportedChange` if it fails to write `subject`."""
        self.query("BEGIN")
        try:
            yield
        except (psycopg2.Error, StoreError) as error:
            if isinstance(error, psycopg2.Error) and is_operating_error(error):
                raise
            # Other messages may quote a value.
            reason = str(error).split("\n")[0] if isinstance(error, StoreError) else type(error).__name__
            raise UnsupportedChange(f"other replicas could not write {subject} ({reason})") from error
        finally:
            self.query("ROLLBACK")

    def require_small(self, size: int) -> None:
        """Raise `UnsupportedChange` if a new row of this size is too large to copy."""
        try:
            if size > 1 << 20:
                self.query(f"SELECT spare_capture.require_small({size})")
        except psycopg2.NotSupportedError as error:
            raise UnsupportedChange(error.diag.message_primary) from error

    def require_distinct_keys(self, name: str) -> None:
        """Raise `UnsupportedChange` unless the indexes of a table can be built, with their constraints."""
        with self.trial("the indexes of table " + name), self.guarded(name):
            self.query("SET TRANSACTION READ ONLY; REINDEX TABLE " + name)

    def rebuild_all_indexes(self, name: str) -> None:
        """After `require_distinct_keys`, sort the keys of a table as they now compare."""
        with self.transaction(), self.suspended([name]):
            if not self._attempt_rebuild(name, "REINDEX TABLE " + name):
                raise UnsupportedChange(f"the indexes of table {name} cannot be rebuilt; drop them first")

    def users_of(self, relations: Collection[int]) -> list[str]:
        """Return the tables whose columns or keys contain the row type of a relation that has just changed."""
        found = self.look_up(_USERS_OF_TYPES, list(self._affected), list(relations)) if relations else []
        return self.names_of(oid for (oid,) in found)

    def unwatched_tables(self, oids: list[int]) -> set[int]:
        """Return those of the tables that lack a working trigger. No client can restore one, so others have a log."""
        return {oid for (oid,) in self.look_up(_UNWATCHED_TABLES, oids)}

    def wide_tables(self, oids: Collection[int]) -> list[str]:
        """Return those of the tables whose rows may be too large for a page."""
        return self.names_of(oid for (oid,) in self._look_up_tables(_WIDE_TABLES, oids))

    def missing_values(self, oids: Collection[int]) -> dict[str, bytes]:
        """For those of the tables that have any, return a row of the values that added columns have in older rows."""
        return {
            self._names[oid]: self.query(f"SELECT ROW({','.join(map(self._literal, values))})::text")[0][0].encode()
            for oid, values in self._look_up_tables(_MISSING_VALUES, oids)
        }

    def _look_up_tables(self, statement: str, relations: Collection[int]) -> list[tuple[Any, ...]]:
        tables = [oid for oid in relations if oid in self._names]
        return self.look_up(statement, tables) if tables else []

    # ── vacuuming ──

    def count_changes(self, name: str, count: int, is_weighted: bool = True) -> None:
        """Note that rows of a table have changed. A staged part usually weighs as much as many rows."""
        for subject in (name, _OWN_TABLES, ""):
            self._changes[subject] += count * (20 if subject == STAGED and is_weighted else 1)

    @property
    def vacuum_counts(self) -> tuple[dict[str, int], dict[str, float]]:
        """What decides when a vacuum is due."""
        return self._changes, self._row_counts

    @vacuum_counts.setter
    def vacuum_counts(self, counts: tuple[dict[str, int], dict[str, float]]) -> None:
        self._changes, self._row_counts = Counter(counts[0]), counts[1]

    def maintain(self) -> None:
        """Between transactions, vacuum and analyze what is due. Replicas with the same history do so together."""
        for name in [name for name, count in self._changes.items() if count >= self._due(name)]:
            del self._changes[name]
            self._vacuum(name)
            if name in self.tables:
                self.analyze(name)
                rows = self.query(f"SELECT reltuples FROM pg_class WHERE oid = {self.tables[name].oid}")[0][0]
                self._row_counts[name] = rows

    def _due(self, name: str) -> float:
        share = _VACUUM_SHARE * self._row_counts.get(name, 0)
        return self.limits.vacuum_rows_min + share if name else self.limits.vacuum_all_rows

    def _vacuum(self, name: str) -> None:
        horizon = self.query(_HORIZON)
        if horizon and horizon == self._horizons.get(name):  # The same transaction still keeps all dead rows.
            return
        self._horizons[name] = horizon
        self.query("SET default_transaction_read_only = on")
        with suppress(psycopg2.DatabaseError):  # The table may be gone, or the expression of a BRIN index may fail.
            # Shortening a file would wait 5 s for an open transaction.
            self.query(f"VACUUM (TRUNCATE {not self.query(_OTHERS_HAVE_LOCKS)}) {name}")
        self.query("RESET default_transaction_read_only")

    def analyze(self, name: str) -> None:
        """Update a table's statistics, unless one of its expressions fails. Its functions must not write."""
        with self.transaction():
            self._attempt("SET TRANSACTION READ ONLY; ANALYZE " + name)

    def reorder_catalogs(self, names: list[str]) -> None:
        """Rewrite system catalogs in the order of their keys, and analyze them. The server cannot do so for roles."""
        for name, index in self.query(_CATALOG_KEYS, [names]):
            self.query(f"CLUSTER {name} USING {index}; ANALYZE {name}")
        self.query(f"UPDATE pg_index SET indisclustered = false WHERE indisclustered AND indrelid < {FIRST_OID}")

    def vacuum_catalogs(self) -> None:
        """Remove the dead rows of the system catalogs, and the files of dropped relations."""
        select = "SELECT string_agg(relname, ','), spare_capture.normalize() FROM pg_class"
        names = self.query(select + " WHERE relnamespace = 11 AND relkind = 'r'")[0][0]
        self.query("VACUUM (FREEZE, INDEX_CLEANUP ON, TRUNCATE false) " + names)
        self.query("CHECKPOINT")
