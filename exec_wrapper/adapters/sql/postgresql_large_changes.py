"""Captures a change that alters definitions, replaces files, or has more rows than fit into memory."""

from itertools import chain
from typing import Dict, Iterator, List, Set, Tuple

from exec_wrapper.adapters.sql import definitions
from exec_wrapper.adapters.sql.definitions import Definitions, Rows
from exec_wrapper.adapters.sql.postgresql_row_capture import SqlRowCapture
from exec_wrapper.adapters.sql.postgresql_schema import Schema, definition_records, emptying_records
from exec_wrapper.adapters.sql.postgresql_session import SqlSession
from exec_wrapper.adapters.sql.view_order import ViewOrder
from exec_wrapper.protocol.sql.spool import Spool
from exec_wrapper.stores.fields import pack_fields, read_fields, unpack_fields
from exec_wrapper.stores.postgresql.connection import Connection
from exec_wrapper.stores.postgresql.rows import row_records, sequence_records
from exec_wrapper.stores.sql_records import batches, spooled
from exec_wrapper.stores.store import UndoneChange, UnsupportedChange

UNDO_SCANS_MAX = 32
"""Removing a batch of rows scans a table that has no key. For more batches than this, a rebuild is preferred."""
_NAMED_CATALOGS = ("pg_proc", "pg_operator", "pg_authid")


class LargeChanges:
    """Compares the database with earlier definitions. `Schema` must have read the new ones."""

    def __init__(self, connection: Connection[SqlSession], rows: SqlRowCapture, schema: Schema) -> None:
        self._connection, self._rows, self._schema = connection, rows, schema

    def unsorted_views(self, old: Definitions, orders: Dict[int, ViewOrder]) -> Iterator[str]:
        """Yield the sorted views whose stored order may differ between replicas since `old` and `orders`."""
        session = self._session
        logged = session.logged_tables() if session.view_orders else {}  # by REFRESH CONCURRENTLY
        for name, table in session.tables.items():
            if order := session.view_orders.get(oid := table.oid):
                if old.files.get(oid) != self._schema.definitions.files[oid]:
                    is_sorted = order.is_recorded
                else:  # A view that it reads may have been replaced.
                    is_sorted = oid not in logged and oid in orders and (order.is_recorded or order == orders[oid])
                if not is_sorted:
                    yield name

    def capture(
        self, old: Definitions, sequences: Dict[str, str], unwatched: Set[int], unsorted: List[str]
    ) -> Tuple[Spool, bool]:
        """Return the update since `old` and `sequences`, and whether it has all that `undo` needs.

        `unwatched` are the tables whose log is incomplete, and `unsorted` is the result of `unsorted_views`.

        Raises:
            UnsupportedChange: other replicas could not copy the change. It is an `UndoneChange` if it was taken back.
        """
        session, new, update = self._session, self._schema.definitions, Spool()
        self._connection.history.clear()
        unlogged = self._unlogged_relations(old, unwatched)
        # The server leaves their indexes as they are, although the keys now compare differently.
        narrowed = session.users_of(definitions.narrowed(old.rows, new.rows))
        reindexed = {index for index, file in old.index_files.items() if new.index_files.get(index) != file}
        copied = narrowed + [name for name, table in session.tables.items() if reindexed & {*table.computed_indexes}]
        has_kept_content = old.files.items() <= new.files.items() and unlogged.isdisjoint(old.files)
        try:
            self._require_loadable(old.rows)
            self._rows.check_new_indexes(old.index_files)
            for name in narrowed:
                session.require_distinct_keys(name)
            for record in self._records(old, sequences, unlogged.union(*map(session.files, copied)), unsorted):
                update.write(pack_fields([record]))
            for kind, subject, *rows in map(unpack_fields, read_fields(update.pages())):
                if kind in (b"rows", b"delete"):
                    session.count_changes(subject.decode(), len(rows))
                    check = self._rows.require_copyable if kind == b"rows" else self._rows.require_readable
                    check(subject.decode(), rows)
        except UnsupportedChange as error:
            if not has_kept_content or copied != narrowed:
                raise
            self._undo_from_log(old, sequences)
            raise UndoneChange(str(error)) from error
        for name in narrowed:
            session.rebuild_all_indexes(name)
            self._schema.read_definitions()
        if unsorted:
            with session.transaction(), session.suspended(unsorted):
                self._schema.sort_views(unsorted, self._schema.definitions.rows)
            self._schema.read_definitions()
        session.query("TRUNCATE spare_capture.changed_rows")
        return update, has_kept_content and not reindexed and not copied

    def undo(self, update: Spool, old: Definitions, sequences: Dict[str, str]) -> bool:
        """Take back the latest update. Return False, and change nothing, if a rebuild is cheaper."""
        new = self._schema.definitions
        with self._connection.errors():
            kept = {name.encode(): table for name, table in self._session.tables.items() if table.oid in old.files}
            scans = [[b"rows", name] for name, table in kept.items() if not table.lookup]
            if sum(unpack_fields(record)[:2] in scans for record in read_fields(update.pages())) > UNDO_SCANS_MAX:
                return False
            inverse = (
                pack_fields([opposite, name, *rows])
                for wanted, opposite in ((b"rows", b"delete"), (b"delete", b"rows"))
                for kind, name, *rows in map(unpack_fields, read_fields(update.pages()))
                if kind == wanted and name in kept
            )
            self._schema.replace(chain(emptying_records([]), inverse), new.rows)
            self._schema.replace(
                chain(definition_records(new.rows, old.rows, []), sequence_records(sequences)), new.rows
            )
            self._schema.note_own_rebuilds()
        return True

    def _undo_from_log(self, old: Definitions, sequences: Dict[str, str]) -> None:
        session, new, logged = self._session, self._schema.definitions, self._session.logged_tables()
        for name, table in session.tables.items():
            for is_new in (True, False) if table.oid in logged else ():
                with spooled(session.read_log(table.oid, is_new)) as rows:
                    self._rows.take_back((name, [], batch) if is_new else (name, batch, []) for batch in batches(rows))
        self._schema.replace(chain(definition_records(new.rows, old.rows, []), sequence_records(sequences)), new.rows)

    def _unlogged_relations(self, old: Definitions, unwatched: Set[int]) -> Set[int]:
        """Return the tables and sequences whose change the log does not describe."""
        session, new = self._session, self._schema.definitions
        changed = definitions.difference(old.rows, new.rows)
        found = {oid for oid, file in new.files.items() if old.files.get(oid) != file}
        found.update(*(session.files(name) for name, table in session.tables.items() if table.oid in unwatched))
        touched = {oid for oid, _, _ in new.versions - old.versions}
        reshaped = definitions.reshaped(changed) | touched
        for oid, (toast, depends_on_definitions) in session.logged_tables().items():
            # The logged rows may have an earlier form.
            if oid in reshaped or ((changed or touched) and depends_on_definitions):
                found.update(filter(None, (oid, toast)))
        return found

    def _records(
        self, old: Definitions, sequences: Dict[str, str], emptied: Set[int], unsorted: List[str]
    ) -> Iterator[bytes]:
        session, new, logged = self._session, self._schema.definitions, self._session.logged_tables()
        yield from definition_records(old.rows, new.rows, emptied)
        for name, table in session.tables.items():
            if name in unsorted:
                yield from row_records(b"rows", name, session.read_sorted(name))
            elif table.oid in emptied:
                yield from row_records(b"rows", name, session.read_rows(name))
            elif table.oid in logged:
                yield from row_records(b"delete", name, session.read_log(table.oid, is_new=False))
                yield from row_records(b"rows", name, session.read_log(table.oid, is_new=True))
        # Sequences may have exchanged their names.
        yield from sequence_records(
            {k: v for k, v in self._rows.sequences.items() if old is not new or sequences[k] != v}
        )

    def _require_loadable(self, old: Rows) -> None:
        """Refuse definitions that `Schema.replace` cannot write, or with which it cannot write the stored rows."""
        session, new = self._session, self._schema.definitions.rows
        changed = definitions.difference(old, new)
        if not changed:
            return
        with session.trial("the new definitions"):
            session.catalogs.write_rows(new - old, new)
        altered = definitions.reshaped(row for row in changed if row[0] == "pg_attribute")
        for name, row in sorted(session.missing_values(altered).items()):
            self._rows.require_readable(name, [row])
            self._rows.check_rows(name, session.read_inexact_rows(name), self._rows.require_readable)
        affects_names = any(name in _NAMED_CATALOGS for name, _ in changed)
        for name in sorted(session.naming_tables()) if altered or affects_names else ():
            if affects_names or session.tables[name].oid in altered:
                self._rows.check_rows(name, session.read_rows(name), self._rows.require_readable)
        for name in session.wide_tables(altered):
            with session.trial("the rows of table " + name), session.suspended([name]):
                self._schema.refill({name: []}, new)

    @property
    def _session(self) -> SqlSession:
        return self._connection.session
