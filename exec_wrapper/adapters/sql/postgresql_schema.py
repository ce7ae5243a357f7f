"""Keeps track of the definitions in the replicated state, and writes the records that replace definitions or files.

A *definition* is a row of a system catalog. The records that `Schema.replace` applies come in this order:

    undefine CATALOG ROW...    definitions to remove
    define CATALOG ROW...      definitions to add
    empty files OID...         relations that get new, empty files; always present
    ...                        rows and sequences, for `SqlRowCapture.write`
"""

# ruff: noqa: S608 - names are quoted by the server

import re
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping
from functools import cached_property
from itertools import chain, groupby
from pathlib import Path
from typing import Any

from exec_wrapper.adapters.shim import LanePage, SqlFields
from exec_wrapper.adapters.sql import definitions
from exec_wrapper.adapters.sql.catalog_mirror import Difference
from exec_wrapper.adapters.sql.definitions import FIRST_OID, Rows
from exec_wrapper.adapters.sql.postgresql_row_capture import SqlRowCapture
from exec_wrapper.adapters.sql.postgresql_session import NEXT_OID, STAGED, SqlSession
from exec_wrapper.adapters.sql.postgresql_staging import Staging
from exec_wrapper.protocol.sql.owners import SUBJECTS
from exec_wrapper.protocol.sql.statements import WORD
from exec_wrapper.stores.fields import pack_fields, unpack_fields
from exec_wrapper.stores.postgresql.connection import Connection
from exec_wrapper.stores.postgresql.rows import row_records
from exec_wrapper.stores.sql_records import spooled
from exec_wrapper.stores.store import StoreError

_IS_FILE_UNUSED = "SELECT pg_filenode_relation(0, %d) IS NULL"
_OWN_VERSION = "pg_attver=[0-9]{7,}"
_AGREE_ON_VERSIONS = (
    "UPDATE pg_attribute SET attoptions = regexp_replace(attoptions::text, $2, 'pg_attver=1')::text[]"
    " WHERE attrelid = ANY ($1) AND attoptions::text ~ $2"
)
"""`agree_on_versions` in normalize.sql misses a table that EXPLAIN ANALYZE creates in a function.

Only new tables may be renumbered, because stored values of a table's row type repeat its versions.
"""
_CATALOGS_OF_RELATIONS = (
    *("pg_attrdef", "pg_attribute", "pg_class", "pg_constraint", "pg_depend", "pg_description", "pg_index"),
    *("pg_sequence", "pg_shdepend", "pg_trigger", "pg_type"),
)
"""An open connection notices changes of these, except in prepared statements and in what PL/pgSQL has compiled."""
_ANY_PROCEDURE = f"SELECT 1 FROM pg_proc WHERE oid >= {FIRST_OID} AND prolang > 14 LIMIT 1"  # Neither C nor SQL.

_OF_ALL_SEQUENCES = re.compile(rb"pg_sequence(?:s|_last_value)\b", re.IGNORECASE)


class Outline:
    """What steps must know about one version of the definitions. Each part is read when it is first needed."""

    def __init__(self, connection: Connection[SqlSession], version: int) -> None:
        self._connection = connection
        self.version = version

    @cached_property
    def sequences(self) -> dict[int, str]:
        """The names of the clients' sequences, by their OIDs."""
        sequences = self._connection.session.catalog.sequences
        return {sequence.oid: name for name, sequence in sequences.items() if sequence.oid >= FIRST_OID}

    def named_sequences(self, text: bytes) -> list[int]:
        """Return the sequences that SQL text may name."""
        words = self._sequences_by_word
        return [oid for word in words.keys() & WORD.findall(text.lower()) for oid in words[word]] if words else []

    def may_read_sequence(self, text: bytes) -> bool:
        """Return whether SQL text may name a sequence, or a view of them."""
        return bool(self.sequences and (self.named_sequences(text) or _OF_ALL_SEQUENCES.search(text)))

    @cached_property
    def _sequences_by_word(self) -> dict[bytes, list[int]]:
        found: dict[bytes, list[int]] = {}
        for oid, name in self.sequences.items():
            found.setdefault(b"".join(WORD.findall(name.encode().lower())[-1:]), []).append(oid)
        return found

    @cached_property
    def unshared_tables(self) -> list[int]:
        """Those whose writers need the turn (C6)."""
        tables = self._connection.session.tables.values()
        keyless = [table.oid for table in tables if table.is_referenced and not table.lookup]
        return keyless + self._select("SELECT DISTINCT indrelid FROM pg_index WHERE NOT indimmediate")

    @cached_property
    def has_deferred_triggers(self) -> bool:
        """Whether a COMMIT may execute statements."""
        return bool(self._select("SELECT oid FROM pg_trigger WHERE tgdeferrable LIMIT 1"))

    def _select(self, query: str) -> list[int]:
        with self._connection.errors():
            return [oid for (oid,) in self._connection.session.query(query)]


class Schema:
    """The definitions as they were last read, the facts derived from them, and the counter of object ids."""

    def __init__(
        self, connection: Connection[SqlSession], rows: SqlRowCapture, staging: Staging, options: Mapping[str, Any]
    ) -> None:
        self._connection = connection
        self._rows = rows
        self._staging = staging
        self._options = options
        self.version = 0
        """Counts how often this replica has found that the definitions have changed."""
        self.connection_version = 0
        """Counts those changes after which a connection may answer differently from a new one."""
        self._has_procedures = False
        self.local_columns: frozenset[int] = frozenset()
        """The columns that describe one replica's files, each as `table OID << 16 | column number`."""
        self.temporary_schemas: list[int] = []
        self._page = SqlFields()

    # ── reading ──

    def reset(self) -> None:
        """For a new session, map the page that the server's shim writes."""
        self._page = LanePage(Path(self._options["run_directory"]), 0).sql

    @property
    def has_changed_catalog(self) -> bool:
        """Whether a client may have changed definitions or replaced files since the last capture."""
        return bool(self._page.has_changed_catalog)

    def changes_sorted_view(self, update: bytes) -> bool:
        """Return whether an update has rows of a sorted materialized view."""
        tables = (self._session.tables.get(_subject_of(record)) for record in unpack_fields(update))
        return any(table and table.oid in self._session.view_orders for table in tables)

    def start_capture(self) -> None:
        """Take the present content as the replicated state, from which the next change is measured."""
        self.read_definitions()
        self._session.query("TRUNCATE spare_capture.changed_rows")
        self._rows.sequences = self._session.sequences()
        self._staging.read_hold()
        self.load_next_oid()

    def read_definitions(self) -> Difference:
        """Read what has changed in the system catalogs, and update the derived facts."""
        self._session.mirror.refresh()
        return self._follow(self._session.mirror.take())

    def read_change(self) -> tuple[Difference, set[int]]:
        """After a client's change, normalize and read the definitions.

        Return the difference, and the tables whose changed rows may be missing from the capture's log.
        """
        session = self._session
        session.mirror.refresh()
        unwatched: set[int] = set()
        added = session.mirror.pending_additions()
        adds_only_plain_indexes = added and session.dependents.are_plain_indexes(added)
        if not adds_only_plain_indexes:  # Those change no trigger and no hint.
            pending = session.mirror.pending_rows()
            described = list(session.dependents.described(pending))
            unwatched = session.unwatched_tables(described)
            has_own_versions = any(name == "pg_attribute" and re.search(_OWN_VERSION, row) for name, row in pending)
            if has_own_versions:
                session.look_up(_AGREE_ON_VERSIONS, list(session.mirror.pending_relations()), _OWN_VERSION)
            if session.look_up("SELECT spare_capture.normalize($1)", described)[0][0] or has_own_versions:
                session.mirror.refresh()
        self.save_next_oid()
        return self._follow(session.mirror.take()), unwatched

    def _follow(self, difference: Difference) -> Difference:
        """Update the facts that are derived from the definitions, and return `difference`."""
        if difference.is_empty:
            return difference
        session = self._session
        former_sequences = session.catalog.sequences
        session.follow(difference)
        if session.catalog.sequences is not former_sequences:
            self.local_columns = session.local_columns()
        catalogs = {catalog for catalog, _ in difference.rows}
        if catalogs & {"pg_namespace", "pg_database"}:
            self.temporary_schemas = session.temporary_schemas()
        self.version += 1
        changes_only_relations = catalogs.issubset(_CATALOGS_OF_RELATIONS)
        if not changes_only_relations:
            self._has_procedures = bool(session.look_up(_ANY_PROCEDURE))
        if not changes_only_relations or self._has_procedures:
            self.connection_version += 1
        return difference

    def note_own_rebuilds(self) -> None:
        """If only this replica has rebuilt an index, read that at once, so that the next change does not include it."""
        if self._session.has_retried_indexes:
            self.read_definitions()

    # ── object ids ──

    def publish_revision(self) -> None:
        """Pass the state's revision to the shim, for the connections of a management command."""
        self._page.revision = self._staging.revision
        self._page.command_uses = 0

    def take_uses(self) -> list[int]:
        """Return those of `SUBJECTS` that a management command has used."""
        bits, self._page.command_uses = self._page.command_uses, 0
        return [subject for subject in SUBJECTS if bits >> subject & 1]

    def save_next_oid(self) -> None:
        """Copy the shim's counter of object ids to the sequence that replicates it."""
        save = "SELECT setval('{0}', greatest(last_value, $1), false) FROM {0}"
        self._session.look_up(save.format(NEXT_OID), self._page.next_oid)
        self._page.has_changed_catalog = False

    def load_next_oid(self) -> None:
        """Set the shim's counter of object ids to its replicated value."""
        own_next_oid = self._page.next_oid
        self._page.next_oid = int(self._rows.sequences[NEXT_OID].partition(",")[0])
        if own_next_oid > self._page.next_oid or self.has_changed_catalog:
            self.free_oids()

    def free_oids(self) -> None:
        """Remove the traces of objects that were rolled back. Otherwise this replica alone would skip their ids."""
        self._page.has_changed_catalog = False
        self._session.vacuum_catalogs()
        for file in Path(self._options["data_directory"], "base", "5").iterdir():  # A crash leaves their files.
            number = int(found[0]) if (found := re.match(r"\d+", file.name)) else 0
            if number >= self._page.next_oid and self._session.query(_IS_FILE_UNUSED % number)[0][0]:
                file.unlink()

    # ── writing ──

    def load_snapshot(self, records: Iterable[bytes]) -> None:
        """Replace all definitions and all content."""
        self._page.has_changed_catalog = True  # A load that fails leaves dead catalog rows; see `free_oids`.
        self.read_definitions()
        self.replace(records, is_snapshot=True)

    def replace(self, records: Iterable[bytes], is_snapshot: bool = False) -> None:
        """Apply records that change the definitions, or those of a snapshot.

        A list is taken for a small update, and only the tables in it are touched. Anything else is read as a stream.
        """
        session = self._session
        present = session.mirror.whole().rows if is_snapshot else Counter()
        unpacked = map(unpack_fields, records)
        removed, added, emptied = _read_definition_records(unpacked, present)
        self._connection.history.clear()
        if removed:
            session.mirror.refresh()  # A suspension moves rows.
        former_sequences = session.catalog.sequences
        with session.transaction():
            if is_snapshot:
                session.query("TRUNCATE " + STAGED)
            unbuilt = session.catalogs.write(removed, added, emptied)
            self._confirm(removed, added)
            rebuilt = [*emptied, *(table for table, _, _ in unbuilt)]
            with session.suspended(self._tables_to_suspend(records, rebuilt)):
                if failed := session.build_indexes(unbuilt, emptied):
                    self.refill(failed)
                written = set()
                for record in unpacked:
                    self._rows.write([record])
                    written.add(record[1].decode())
                self._restore_view_orders(written, set(failed), emptied)
                session.rebuild_indexes(emptied)
        if not isinstance(records, list):
            self.start_capture()
            return
        self.read_definitions()
        if session.catalog.sequences is not former_sequences:  # An update sets each sequence that has a new name.
            self._rows.sequences = {name: self._rows.sequences[name] for name in session.catalog.sequences}
        if STAGED in written:
            self._staging.read_hold()
        self.load_next_oid()

    def _confirm(self, removed: Rows, added: Rows) -> None:
        """Read the definitions back, and require that they have changed as intended."""
        self._session.mirror.refresh()
        difference = self._session.mirror.take()
        definitions.require(difference.new.rows, added)
        definitions.require(difference.old.rows, removed)
        self._follow(difference)

    def _tables_to_suspend(self, records: Iterable[bytes], rebuilt: list[int]) -> Iterable[str]:
        """Return the tables that are written or rebuilt, or else all tables.

        All are needed for a stream, which may write any table, and for an index whose function may read any.
        """
        tables = self._session.tables
        if not isinstance(records, list):
            return tables
        names = {name for name in map(_subject_of, records) if name in tables}
        names.update(self._session.names_of(rebuilt))
        return tables if any(tables[name].calls_functions for name in names) else sorted(names)

    def reorder(self, text: bytes) -> None:
        """Between transactions, rewrite the tables that `text` may read in canonical order, and analyze them."""
        with self._connection.errors():
            words = self._session.reachable_words(text)
            for name, table in list(self._session.tables.items()):
                words_after_schema = WORD.findall(name.encode().lower())[1:]
                if table.oid < FIRST_OID or not words.issuperset(words_after_schema):
                    continue
                size = self._session.query(f"SELECT real_pg_table_size({table.oid})")[0][0]
                if size <= self._session.limits.reordered_bytes_max:
                    with spooled(row_records(b"rows", name, self._session.read_rows(name))) as rows:
                        emptying = emptying_records(self._session.files(name))
                        self.replace(chain(emptying, rows))
                    self._session.analyze(name)
            if any(word.startswith((b"pg_", b"information_schema")) for word in words):
                self._session.reorder_catalogs([*{name for name, _ in self._session.mirror.whole().rows}])

    def refill(self, unbuilt: dict[str, list[int]]) -> None:
        """Move the rows of suspended tables to new files with `Session.insert`, which tolerates more than REINDEX.

        `unbuilt` has each table with those of its indexes that have no file.
        """
        self._rewrite(list(unbuilt), lambda name: self._session.read_unindexed(name, unbuilt[name]))

    def sort_views(self, names: list[str]) -> None:
        """Rewrite suspended materialized views in their order."""
        self._rewrite(names, self._session.fetch_sorted)

    def _restore_view_orders(self, written: set[str], refilled: set[str], emptied: list[int]) -> None:
        """Give sorted views the row order that a snapshot would give them.

        Only an update of release 0.3.0 writes single rows of such a view.
        """
        session = self._session
        for name in sorted((written | refilled) & session.tables.keys()):
            oid = session.tables[name].oid
            order = session.view_orders.get(oid)
            if order and not order.is_recorded:
                self.sort_views([name])
            elif order and name in written and oid not in emptied:
                self._rewrite([name], session.fetch_canonical)

    def _rewrite(self, names: list[str], read: Callable[[str], Iterator[bytes]]) -> None:
        """Give suspended tables new files, with the rows that `read` yields for each."""
        session = self._session
        files = [oid for name in names for oid in session.files(name)]
        tables = (row_records(b"rows", name, read(name)) for name in names)
        with spooled(chain.from_iterable(tables)) as records:
            unbuilt = session.catalogs.write(Counter(), Counter(), files)
            session.build_indexes(unbuilt, files)
            self._rows.write(map(unpack_fields, records))

    @property
    def _session(self) -> SqlSession:
        return self._connection.session


def definition_records(old: Rows, new: Rows, emptied: Iterable[int]) -> Iterator[bytes]:
    """Yield the records that turn the `old` definitions into the `new` ones, and empty some relations."""
    for kind, rows in ((b"undefine", old - new), (b"define", new - old)):
        for name, group in groupby(sorted(rows.elements()), lambda row: row[0]):
            yield from row_records(kind, name, (row.encode() for _, row in group))
    yield pack_fields([b"empty", b"files", *(b"%d" % oid for oid in sorted(emptied))])


def merge_additions(records: list[list[bytes]]) -> bytes:
    """Merge the records of several updates into one update. None of them may remove a definition or have rows.

    That is safe because every name keeps its meaning throughout them, and an emptied table stays empty.
    """
    emptied = {int(oid) for kind, _, *oids in records if kind == b"empty" for oid in oids}
    sequences = {record[1]: pack_fields(record) for record in records if record[0] == b"sequence"}
    defined = (pack_fields(record) for record in records if record[0] == b"define")
    return pack_fields([*defined, *emptying_records(emptied), *sequences.values()])


def emptying_records(emptied: Iterable[int]) -> Iterator[bytes]:
    """Yield what must precede the rows for `Schema.replace` if no definition changes."""
    return definition_records(Counter(), Counter(), emptied)


def _read_definition_records(records: Iterator[list[bytes]], present: Rows) -> tuple[Rows, Rows, list[int]]:
    """Consume the records up to `empty`. Return the definitions to remove, those to add, and the relations to empty.

    Those in `present` are removed too, unless a record defines them.
    """
    change: Rows = Counter()
    change.subtract(present)
    for kind, catalog, *values in records:
        if kind == b"empty":
            return -change, +change, [int(oid) for oid in values]
        rows = ((catalog.decode(), row.decode()) for row in values)
        if kind == b"define":
            change.update(rows)
        else:
            change.subtract(rows)
    raise StoreError("the records are not those of a database with `serve = true`; move it with pg_dump")


def _subject_of(record: bytes) -> str:
    """Return the name of the table, sequence or catalog that a record is about."""
    return unpack_fields(record)[1].decode()
