"""Keeps track of the definitions in the replicated state, and writes the records that replace definitions or files."""

# ruff: noqa: S608 - names are quoted by the server

import re
from collections import Counter
from itertools import chain, groupby
from pathlib import Path
from typing import (
    Any,
    Callable,
    Dict,
    FrozenSet,
    Iterable,
    Iterator,
    List,
    Mapping,
    Optional,
    Set,
)

from exec_wrapper.adapters.shim import LanePage, SqlFields
from exec_wrapper.adapters.sql import definitions
from exec_wrapper.adapters.sql.definitions import FIRST_OID, Definitions, Rows
from exec_wrapper.adapters.sql.postgresql_row_capture import SqlRowCapture
from exec_wrapper.adapters.sql.postgresql_session import NEXT_OID, STAGED, SqlSession
from exec_wrapper.adapters.sql.postgresql_staging import Staging
from exec_wrapper.protocol.sql.statements import WORD
from exec_wrapper.stores.fields import pack_fields, unpack_fields
from exec_wrapper.stores.postgresql.connection import Connection
from exec_wrapper.stores.postgresql.rows import row_records
from exec_wrapper.stores.sql_records import spooled
from exec_wrapper.stores.store import StoreError

REORDERED_BYTES_MAX = 64 * 1024 * 1024
_IS_UNUSED = "SELECT pg_filenode_relation(0, %d) IS NULL"


class Schema:
    """The definitions as they were last read, what follows from them, and the counter of object ids."""

    def __init__(
        self, connection: Connection[SqlSession], rows: SqlRowCapture, staging: Staging, options: Mapping[str, Any]
    ) -> None:
        self._connection, self._rows, self._staging, self._options = connection, rows, staging, options
        self.definitions = Definitions(Counter(), {})
        """Replaced only if the definitions differ, so `is` tells whether they have changed."""
        self.fingerprint = ""
        self.version = 0
        """Counts how often this replica has found other definitions."""
        self.local_columns: FrozenSet[int] = frozenset()
        """The columns that describe one replica's files, each as its table's OID and its number in 16 more bits."""
        self.temporary_schemas: List[int] = []
        self._sequence_words: Set[bytes] = set()
        self._page = SqlFields()

    # ── reading ──

    def reset(self) -> None:
        """For a new session, forget the definitions and map the page that the server's shim writes."""
        self.definitions = Definitions(Counter(), {})
        self._page = LanePage(Path(self._options["run_directory"]), 0).sql

    @property
    def has_changed_catalog(self) -> bool:
        """Whether a client may have changed definitions or replaced files since the last capture."""
        return bool(self._page.has_changed_catalog)

    def may_read_sequence(self, text: bytes) -> bool:
        """Return whether SQL text may name a sequence, or a view of them."""
        return not self._sequence_words.isdisjoint(WORD.findall(text.lower()))

    def changes_sorted_view(self, update: bytes) -> bool:
        """Return whether an update has rows of a sorted materialized view."""
        tables = (self._session.tables.get(unpack_fields(record)[1].decode()) for record in unpack_fields(update))
        return any(table and table.oid in self._session.view_orders for table in tables)

    def start_capture(self) -> None:
        """Take the present content as the replicated state, from which the next change is measured."""
        self.read_definitions()
        self._session.query("TRUNCATE spare_capture.changed_rows")
        self._rows.sequences = self._session.sequences()
        self._staging.read_hold()
        self.load_next_oid()

    def read_definitions(self) -> None:
        """Read the system catalogs, and update what follows from them."""
        session, found = self._session, self._session.catalogs.read()
        if found != self.definitions:
            session.read_catalog()
            self.definitions, self.fingerprint = found, session.fingerprint(found)
            self.local_columns = session.local_columns()
            self.temporary_schemas = session.temporary_schemas()
            names = [*session.catalog.sequences, "pg_sequences", "pg_sequence_last_value"]
            self._sequence_words = {word for name in names for word in WORD.findall(name.encode().lower())[-1:]}
            self.version += 1

    def note_own_rebuilds(self) -> None:
        """Keep the files of indexes that only this replica has rebuilt from counting as part of the next change."""
        if self._session.has_retried_indexes:
            self.read_definitions()

    # ── object ids ──

    def save_next_oid(self) -> None:
        """Copy the shim's counter of object ids to the sequence that replicates it."""
        save = "SELECT setval('{0}', greatest(last_value, {1}), false), spare_capture.normalize() FROM {0}"
        self._session.query(save.format(NEXT_OID, self._page.next_oid))
        self._page.has_changed_catalog = False

    def load_next_oid(self) -> None:
        """Set the shim's counter of object ids to its replicated value."""
        used, self._page.next_oid = self._page.next_oid, int(self._rows.sequences[NEXT_OID].partition(",")[0])
        if used > self._page.next_oid or self.has_changed_catalog:
            self.free_oids()

    def free_oids(self) -> None:
        """Remove the traces of objects that were rolled back. Only this replica would skip their ids."""
        self._page.has_changed_catalog = False
        self._session.vacuum_catalogs()
        for file in Path(self._options["data_directory"], "base", "5").iterdir():  # A crash leaves their files.
            number = int(found[0]) if (found := re.match(r"\d+", file.name)) else 0
            if number >= self._page.next_oid and self._session.query(_IS_UNUSED % number)[0][0]:
                file.unlink()

    # ── writing ──

    def load_snapshot(self, records: Iterable[bytes]) -> None:
        """Replace all definitions and all content."""
        self._page.has_changed_catalog = True  # A load that fails leaves dead catalog rows; see `free_oids`.
        self.replace(records, None)

    def replace(self, records: Iterable[bytes], base: Optional[Rows]) -> None:
        """Apply records that change the definitions from `base` on, or without a base, a snapshot."""
        session, fields = self._session, map(unpack_fields, records)
        wanted, emptied = Counter(base), []
        for kind, name, *rows in fields:
            if kind == b"empty":
                emptied = [int(oid) for oid in rows]
                break
            (wanted.update if kind == b"define" else wanted.subtract)((name.decode(), row.decode()) for row in rows)
        else:
            raise StoreError("the records are not those of a database with `serve = true`; move it with pg_dump")
        self._connection.history.clear()
        with session.transaction():
            if base is None:
                session.query("TRUNCATE " + STAGED)
            unbuilt = session.catalogs.write(base or session.catalogs.read().rows, +wanted, emptied)
            definitions.require(session.catalogs.read().rows, +wanted)
            session.read_catalog()
            with session.suspended(session.tables):
                if failed := session.build_indexes(unbuilt, emptied):
                    self.refill(failed, +wanted)
                written = set()
                for record in fields:
                    self._rows.write([record])
                    written.add(record[1].decode())
                self._restore_view_orders(written, set(failed), emptied, +wanted)
                session.rebuild_indexes(emptied)
        self.start_capture()

    def reorder(self, text: bytes) -> None:
        """Between transactions, rewrite the tables that `text` may read in canonical order, and analyze them."""
        with self._connection.errors():
            words = self._session.reachable_words(text)
            for name, table in list(self._session.tables.items()):
                if table.oid < FIRST_OID or not words.issuperset(WORD.findall(name.encode().lower())[1:]):
                    continue
                if self._session.query("SELECT real_pg_table_size(%d)" % table.oid)[0][0] <= REORDERED_BYTES_MAX:
                    with spooled(row_records(b"rows", name, self._session.read_rows(name))) as rows:
                        emptying = emptying_records(self._session.files(name))
                        self.replace(chain(emptying, rows), self.definitions.rows)
                    self._session.analyze(name)
            if any(word.startswith((b"pg_", b"information_schema")) for word in words):
                self._session.reorder_catalogs([*{name for name, _ in self.definitions.rows}])

    def refill(self, unbuilt: Dict[str, List[int]], rows: Rows) -> None:
        """Move the rows of suspended tables to new files with `Session.insert`, which tolerates more than REINDEX.

        `unbuilt` has each table with those of its indexes that have no file. `rows` are the current definitions.
        """
        self._rewrite(list(unbuilt), lambda name: self._session.read_unindexed(name, unbuilt[name]), rows)

    def sort_views(self, names: List[str], rows: Rows) -> None:
        """Rewrite suspended materialized views in their order. `rows` are the current definitions."""
        self._rewrite(names, self._session.fetch_sorted, rows)

    def _restore_view_orders(self, written: Set[str], refilled: Set[str], emptied: List[int], rows: Rows) -> None:
        """Only release 0.3.0 has updates with single rows of a sorted view. They must end like its snapshots."""
        session = self._session
        for name in sorted((written | refilled) & session.tables.keys()):
            order = session.view_orders.get(oid := session.tables[name].oid)
            if order and not order.is_recorded:
                self.sort_views([name], rows)
            elif order and name in written and oid not in emptied:
                self._rewrite([name], session.fetch_canonical, rows)

    def _rewrite(self, names: List[str], read: Callable[[str], Iterator[bytes]], rows: Rows) -> None:
        session = self._session
        files = [oid for name in names for oid in session.files(name)]
        tables = (row_records(b"rows", name, read(name)) for name in names)
        with spooled(chain.from_iterable(tables)) as records:
            session.build_indexes(session.catalogs.write(rows, rows, files), files)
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


def emptying_records(emptied: Iterable[int]) -> Iterator[bytes]:
    """Yield what must precede the rows for `Schema.replace` if no definition changes."""
    return definition_records(Counter(), Counter(), emptied)
