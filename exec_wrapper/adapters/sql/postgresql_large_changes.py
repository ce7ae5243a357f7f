"""Captures a change that alters definitions, replaces files, or has more rows than fit into memory.

The *log* is the table in which triggers record changed rows. If it does not describe the change of a relation, the
update empties that relation and has all of its rows. A *narrowed* table contains a row type that has lost a column.
"""

from collections import Counter
from collections.abc import Iterator
from itertools import chain

from exec_wrapper.adapters.sql import definitions
from exec_wrapper.adapters.sql.catalog_mirror import Difference
from exec_wrapper.adapters.sql.postgresql_row_capture import SqlRowCapture
from exec_wrapper.adapters.sql.postgresql_schema import Schema, definition_records, emptying_records
from exec_wrapper.adapters.sql.postgresql_session import Logged, SqlSession
from exec_wrapper.adapters.sql.view_order import ViewOrder
from exec_wrapper.protocol.sql.spool import Spool
from exec_wrapper.stores.fields import pack_fields, read_fields, unpack_fields
from exec_wrapper.stores.postgresql.connection import Connection
from exec_wrapper.stores.postgresql.rows import row_records, sequence_records
from exec_wrapper.stores.sql_records import batches, spooled
from exec_wrapper.stores.store import UndoneChange, UnsupportedChange

_NAMED_CATALOGS = ("pg_proc", "pg_operator", "pg_authid")
_SIMPLE_CATALOGS = ("pg_attribute", "pg_class", "pg_depend", "pg_index", "pg_sequence", "pg_shdepend", "pg_type")
_SHORT_ROW_SIZE = 500
"""A shorter row of those catalogs can always be written: it needs no compression, and its values read back."""


class LargeChanges:
    """Each `difference` must be the latest that `Schema` has read."""

    def __init__(self, connection: Connection[SqlSession], rows: SqlRowCapture, schema: Schema) -> None:
        self._connection, self._rows, self._schema = connection, rows, schema

    def unsorted_views(self, difference: Difference, orders: dict[int, ViewOrder]) -> Iterator[str]:
        """Yield the sorted views whose stored order may differ between replicas. `orders` are the earlier ones."""
        session = self._session
        logged = session.logged_tables() if session.view_orders else {}  # by REFRESH CONCURRENTLY
        for name in session.names_of(session.view_orders):
            order = session.view_orders[oid := session.tables[name].oid]
            if oid in difference.new.files:
                is_sorted = order.is_recorded
            else:  # A view that it reads may have been replaced.
                is_sorted = oid not in logged and oid in orders and (order.is_recorded or order == orders[oid])
            if not is_sorted:
                yield name

    def capture(
        self,
        difference: Difference,
        sequences: dict[str, str],
        moved: list[str],
        unwatched: set[int],
        unsorted: list[str],
    ) -> tuple[Spool, bool]:
        """Return the update, and whether it has all that `undo` needs.

        `sequences` are the earlier values, and `moved` those sequences that the update must set. `unwatched` are the
        tables whose log is incomplete, and `unsorted` is the result of `unsorted_views`.

        Raises:
            UnsupportedChange: other replicas could not copy the change. It is an `UndoneChange` if it was taken back.
        """
        session, (old, new), update = self._session, difference, Spool()
        self._connection.history.clear()
        logged = session.logged_tables()
        unlogged = self._unlogged_relations(difference, unwatched, logged)
        # The server leaves their indexes as they are, although the keys now compare differently.
        narrowed = session.users_of(definitions.narrowed(old.rows, new.rows))
        reindexed, created = old.index_files.keys(), new.index_files.keys() - old.index_files.keys()
        indexed = session.tables.items() if new.index_files else ()
        # These are copied whole, so that other replicas build their indexes again.
        copied = narrowed + [name for name, table in indexed if not reindexed.isdisjoint(table.computed_indexes)]
        has_kept_content = not old.files and unlogged <= new.files.keys()  # No unlogged row was destroyed.
        try:
            self._require_loadable(difference)
            if created:
                self._rows.check_new_indexes({oid for _, table in indexed for oid in table.computed_indexes} - created)
            for name in narrowed:
                session.require_distinct_keys(name)
            emptied = unlogged.union(*map(session.files, copied))
            for record in self._records(difference, moved, emptied, logged, unsorted):
                update.write(pack_fields([record]))
            for kind, subject, *rows in map(unpack_fields, read_fields(update.pages())):
                if kind in (b"rows", b"delete"):
                    session.count_changes(subject.decode(), len(rows))
                    check = self._rows.require_copyable if kind == b"rows" else self._rows.require_readable
                    check(subject.decode(), rows)
        except UnsupportedChange as error:
            if not has_kept_content or copied != narrowed:
                raise
            self._undo_from_log(difference, sequences)
            raise UndoneChange(str(error)) from error
        for name in narrowed:
            session.rebuild_all_indexes(name)
            self._schema.read_definitions()
        if unsorted:
            with session.transaction(), session.suspended(unsorted):
                self._schema.sort_views(unsorted)
            self._schema.read_definitions()
        if logged:
            session.query("TRUNCATE spare_capture.changed_rows")
        return update, has_kept_content and not reindexed and not copied

    def undo(self, update: Spool, difference: Difference, sequences: dict[str, str]) -> bool:
        """Take back the latest update. Return False, and change nothing, if a rebuild is cheaper."""
        old, new = difference
        with self._connection.errors():
            kept = {name.encode(): table for name, table in self._session.tables.items() if table.oid not in new.files}
            scans = [[b"rows", name] for name, table in kept.items() if not table.lookup]
            scan_count = sum(unpack_fields(record)[:2] in scans for record in read_fields(update.pages()))
            if scan_count > self._session.limits.undo_scans_max:
                return False
            inverse = (
                pack_fields([opposite, name, *rows])
                for wanted, opposite in ((b"rows", b"delete"), (b"delete", b"rows"))
                for kind, name, *rows in map(unpack_fields, read_fields(update.pages()))
                if kind == wanted and name in kept
            )
            self._schema.replace(chain(emptying_records([]), inverse))
            self._schema.replace(chain(definition_records(new.rows, old.rows, []), sequence_records(sequences)))
            self._schema.note_own_rebuilds()
        return True

    def _undo_from_log(self, difference: Difference, sequences: dict[str, str]) -> None:
        session, (old, new), logged = self._session, difference, self._session.logged_tables()
        for name, table in session.tables.items():
            for is_new in (True, False) if table.oid in logged else ():
                with spooled(session.read_log(table.oid, is_new)) as rows:
                    self._rows.take_back((name, [], batch) if is_new else (name, batch, []) for batch in batches(rows))
        self._schema.replace(chain(definition_records(new.rows, old.rows, []), sequence_records(sequences)))

    def _unlogged_relations(self, difference: Difference, unwatched: set[int], logged: Logged) -> set[int]:
        """Return the tables and sequences whose change the log does not describe."""
        session, changed = self._session, difference.rows
        found = set(difference.new.files).union(*map(session.files, session.names_of(unwatched)))
        touched = {oid for oid, _, _ in difference.new.versions}
        reshaped = definitions.reshaped(changed) | touched
        for oid, (toast, depends_on_definitions) in logged.items():
            # The logged rows may have an earlier form.
            if toast is not None and (oid in reshaped or ((changed or touched) and depends_on_definitions)):
                found.update(filter(None, (oid, toast)))
        return found

    def _records(
        self, difference: Difference, moved: list[str], emptied: set[int], logged: Logged, unsorted: list[str]
    ) -> Iterator[bytes]:
        session = self._session
        yield from definition_records(difference.old.rows, difference.new.rows, emptied)
        for name in session.names_of([*emptied, *logged]):
            table = session.tables[name]
            if name in unsorted:
                yield from row_records(b"rows", name, session.read_sorted(name))
            elif table.oid in emptied:
                yield from row_records(b"rows", name, session.read_rows(name))
            else:
                yield from row_records(b"delete", name, session.read_log(table.oid, is_new=False))
                yield from row_records(b"rows", name, session.read_log(table.oid, is_new=True))
        yield from sequence_records({name: self._rows.sequences[name] for name in moved})

    def _require_loadable(self, difference: Difference) -> None:
        """Refuse definitions that `Schema.replace` cannot write, or with which it cannot write the stored rows."""
        session, changed, new = self._session, difference.rows, difference.new.rows.elements()
        if tried := Counter(row for row in new if row[0] not in _SIMPLE_CATALOGS or len(row[1]) >= _SHORT_ROW_SIZE):
            with session.trial("the new definitions"):
                session.catalogs.write_rows(tried, tried)
        altered = definitions.reshaped(row for row in changed if row[0] == "pg_attribute")
        for name, row in sorted(session.missing_values(altered).items()):
            self._rows.require_readable(name, [row])
            self._rows.check_rows(name, session.read_inexact_rows(name), self._rows.require_readable)
        affects_names = any(name in _NAMED_CATALOGS for name, _ in changed)
        for name in sorted(session.naming_tables) if altered or affects_names else ():
            if affects_names or session.tables[name].oid in altered:
                self._rows.check_rows(name, session.read_rows(name), self._rows.require_readable)
        for name in session.wide_tables(altered):
            with session.trial("the rows of table " + name), session.suspended([name]):
                self._schema.refill({name: []})

    @property
    def _session(self) -> SqlSession:
        return self._connection.session
