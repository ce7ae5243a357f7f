"""A PostgreSQL database as a store whose replicas also agree on their system catalogs.

Rows and sequences have the records of `stores.postgresql`. These records precede them, in place of `schema`:

    undefine  CATALOG  ROW...   removes rows of a system catalog; see `definitions`
    define    CATALOG  ROW...   adds such rows
    empty     files    OID...   gives tables and sequences new, empty files; their whole content follows

An update that exceeds one part is staged by several requests, and the last one's update is the record `staged`. The
executing replicas are *ahead* meanwhile: their databases have the change, but the state does not.
"""

# ruff: noqa: S608 - names are quoted by the server

import re
from collections import Counter
from contextlib import contextmanager
from itertools import chain, groupby
from pathlib import Path
from typing import Any, Callable, Dict, FrozenSet, Generator, Iterable, Iterator, List, Mapping, Optional, Set, Tuple

from exec_wrapper.adapters.shim import LanePage, SqlFields
from exec_wrapper.adapters.sql import definitions
from exec_wrapper.adapters.sql.definitions import FIRST_OID, Definitions, Rows
from exec_wrapper.adapters.sql.postgresql_session import NEXT_OID, RESULT, STAGED, SqlSession
from exec_wrapper.adapters.sql.view_order import ViewOrder
from exec_wrapper.protocol.sql.requests import HOLD, PART_BYTES, unpack_part
from exec_wrapper.protocol.sql.spool import Spool
from exec_wrapper.protocol.sql.statements import WORD
from exec_wrapper.protocol.sql.wire import SqlError
from exec_wrapper.stores.fields import pack_fields, read_fields, unpack_fields
from exec_wrapper.stores.postgresql.dump import load_dump
from exec_wrapper.stores.postgresql.history import History
from exec_wrapper.stores.postgresql.session import pin_settings
from exec_wrapper.stores.postgresql.store import Effect, PostgreSqlStore, _row_records, _sequence_records
from exec_wrapper.stores.sql_records import batches, net_effect, spooled
from exec_wrapper.stores.store import Change, StoreError, UndoneChange, UnsupportedChange

REORDERED_BYTES_MAX = 64 * 1024 * 1024
STAGED_S_MAX = 24 * 3600
"""After this time without a new part, a transcript counts as abandoned by a proxy that has crashed."""
UNDO_SCANS_MAX = 32
"""Removing a batch of rows scans a table that has no key. For more batches than this, a rebuild is preferred."""
_APPLY_STAGED = pack_fields([pack_fields([b"staged", b""])])
_NAMED_CATALOGS = ("pg_proc", "pg_operator", "pg_authid")
_IS_UNUSED = "SELECT pg_filenode_relation(0, %d) IS NULL"
_UNSTAGED = """
    SELECT ROW(s.*)::text FROM spare_capture.staged s JOIN (
        SELECT key, start, sum(octet_length(data) + 64) OVER (ORDER BY key, start DESC) total FROM spare_capture.staged
        WHERE key = %s OR key IN (SELECT key FROM spare_capture.staged GROUP BY 1 HAVING max(staged_s) < %s)
    ) sizes USING (key, start) WHERE total <= %s ORDER BY key, start
"""


def make_store(name: str, options: Mapping[str, Any]) -> "SqlStore":
    """Return the store that `server.sql_server` describes."""
    return SqlStore(name, options)


class SqlStore(PostgreSqlStore):
    """See `Store`. The methods that `Store` lacks may run while a client's transaction is open, unless they say so."""

    _session: SqlSession

    def __init__(self, name: str, options: Mapping[str, Any]) -> None:
        super().__init__(name, options["socket_directory"], options["database"], options["user"])
        self.socket_directory, self.database, self._options = self._socket_directory, self._database, options
        self.ahead: Optional[Spool] = None
        """The update that is being staged, on a replica that has executed it."""
        self._former: Optional[Tuple[Definitions, Dict[str, str]]] = None
        """The definitions and sequences before the last `prepare`, unless its change has destroyed unlogged content."""
        self.hold = b""
        """Identifies the update that is being staged, on every replica."""
        self.schema_version = 0
        self.local_columns: FrozenSet[int] = frozenset()
        """The columns that describe one replica's files, each as its table's OID and its number in 16 more bits."""
        self.temporary_schemas: List[int] = []
        self._sequence_words: Set[bytes] = set()
        self._prepared: Optional[Change] = None
        self._definitions = Definitions(Counter(), {})
        self._page = SqlFields()
        self._deferred: List[List[bytes]] = []
        self._deferred_bytes = 0

    def secret(self, name: str) -> bytes:
        """Return a secret of the site."""
        return Path(self._options["secrets_directory"], name).read_bytes().strip()

    # ── Store ──

    def open(self) -> None:
        """See `Store`."""
        with self._errors():
            self._connect()
            self._history.clear()
            self._save_next_oid()
            self._start_capture()

    def resume(self, mark: str, keep: Optional[Callable[[str], None]]) -> None:
        """See `ResumableStore`."""
        super().resume(mark, keep)
        with self._errors():
            self._free_oids()

    def mark(self) -> Optional[str]:
        """See `ResumableStore`."""
        return None if self.ahead else super().mark()

    def begin_request(self, seed: bytes) -> None:
        """Results are sorted instead of tables."""

    def allow_writes(self, disconnect: bool) -> bool:
        """See `DatabaseStore`. The adapter calls this only after a failure."""
        with self._errors():
            self._session.disconnect_service()
        return True

    def capture(self) -> Change:
        """See `Store`."""
        if self._prepared is None and self.ahead is None:
            self.prepare()
        change, self._prepared = self._prepared, None
        if change is None:
            raise UnsupportedChange("only a client of the front can change more than %d MiB" % (PART_BYTES >> 20))
        return change

    def defer(self, update: bytes) -> None:
        """See `Store`. A row that many transactions change is written once, and each table takes two statements."""
        records = [unpack_fields(record) for record in unpack_fields(update)]
        self._deferred_bytes += len(update)
        if self._deferred_bytes > PART_BYTES or records[0][0] not in (b"delete", b"rows", b"sequence"):
            self.apply(update)
        else:
            self._deferred += records

    def apply(self, update: bytes) -> None:
        """See `Store`."""
        deferred, self._deferred, self._deferred_bytes = self._deferred, [], 0
        if deferred:
            self.apply(_merged(deferred))
        if not update:
            return
        with self._errors():
            if update == _APPLY_STAGED:
                parts = (unpack_part(self._staged(HOLD, start)) for start in self._starts(HOLD)[1:])
                self._replace(read_fields(parts), self._definitions.rows)
                self._end_hold()
            elif unpack_fields(unpack_fields(update)[0])[0] in (b"undefine", b"define", b"empty"):
                self._replace(unpack_fields(update), self._definitions.rows)
            elif self._session.view_orders and self._changes_sorted_view(update):
                records = chain(_definition_records(Counter(), Counter(), []), unpack_fields(update))
                self._replace(records, self._definitions.rows)
            else:
                super().apply(update)
                self._load_next_oid()
                if STAGED.encode() in update:
                    self.hold = self._staged(HOLD, 0)
            self._note_own_rebuilds()
            self._session.maintain()

    def snapshot_records(self) -> Generator[bytes, None, None]:
        """See `Store`."""
        with self._errors():
            found = self._session.catalogs.read()
            yield from _definition_records(Counter(), found.rows, found.files)
            for name in self._session.tables:
                yield from _row_records(b"rows", name, self._session.read_rows(name))
            yield from _sequence_records(self._session.sequences())

    def take_state(self, records: Iterator[bytes]) -> None:
        """See `Store`."""
        self.ahead, self._prepared, self._deferred = None, None, []
        self._page.has_changed_catalog = True  # A load that fails leaves dead catalog rows; see `_free_oids`.
        with self._errors():
            self._replace(records, None)
            self._session.maintain()

    def load(self, path: Path) -> None:
        """See `Store`. The roles stay, and the database's owner owns all objects."""
        with self._errors():
            for (role,) in self._session.query("SELECT oid::regrole::text FROM pg_authid WHERE oid >= %d" % FIRST_OID):
                self._session.query("DROP OWNED BY %s CASCADE" % role)
            self._session.query('GRANT ALL ON DATABASE "{0}" TO "{0}"'.format(self._database))
            load_dump(path, self._socket_directory, self._database, self._user)
        self.open()

    # ── transactions ──

    @contextmanager
    def own_session(self) -> Iterator[SqlSession]:
        """Lend the store's connection. Its errors become `StoreError`."""
        with self._errors():
            yield self._session

    @property
    def captured_sequences(self) -> Mapping[str, str]:
        """The values of the sequences in the replicated state, by their names."""
        return self._sequences

    @property
    def has_changed_catalog(self) -> bool:
        """Whether a client may have changed definitions or replaced files since the last capture."""
        return bool(self._page.has_changed_catalog)

    @property
    def is_prepared(self) -> bool:
        """Whether a change waits for `capture`."""
        return self._prepared is not None

    def prepare(self) -> List[int]:
        """Between transactions, read the change for the next `capture`. Return the sequences that have moved.

        Raises:
            UnsupportedChange: other replicas could not copy the change. Unless it is undone, a rebuild must follow.
        """
        with self._errors():
            session, old, before = self._session, self._definitions, self._sequences
            self.ahead = Spool()  # If reading fails, so does the next capture, and the store is rebuilt.
            self._former = None
            unwatched: Set[int] = set()
            unsorted: List[str] = []
            if self.has_changed_catalog:
                unwatched, orders = session.unwatched_tables(), session.view_orders
                self._save_next_oid()
                self._read_definitions()
                unsorted = list(self._unsorted_views(old, orders))
                unwatched.update(session.tables[name].oid for name in unsorted)
            has_only_rows = old is self._definitions and not unwatched
            log, self._sequences = session.take_log(self._history.number, PART_BYTES if has_only_rows else -1)
            moved = [name for name, value in self._sequences.items() if before.get(name) != value]
            try:
                if log is not None:
                    effects = [(name, *net_effect(*rows)) for name, rows in sorted(log.items())]
                    self._accept(effects, before)
                    forward, backward = self._row_changes(effects)
                    forward += _sequence_records({name: self._sequences[name] for name in moved})
                    backward += _sequence_records({name: before[name] for name in moved})
                    self._prepared, self.ahead = Change(pack_fields(forward), pack_fields(backward)), None
                    self._former = old, before
                else:
                    self._prepare_large(old, before, unwatched, unsorted)
            except UndoneChange:
                self.ahead = None
                self._note_own_rebuilds()
                self._load_next_oid()
                raise
            session.maintain()
        return [session.catalog.sequences[name].oid for name in moved if name not in (NEXT_OID, RESULT)]

    def return_cached_values(self, take: Callable[[List[int]], Dict[str, int]]) -> Dict[str, int]:
        """Before `prepare`, undo the effect of CACHE on sequences. Each transaction would otherwise skip values.

        `take` gives the transaction's `currval` of sequences by their OIDs. Return its result, if it was called.
        """
        session = self._session
        if not session.has_cached_sequences or self.has_changed_catalog:  # RESTART may have been rolled back.
            return {}
        with self._errors():
            moved = sorted(session.sequences().items() - self._sequences.items())
            used = take([session.catalog.sequences[name].oid for name, _ in moved]) if moved else {}
            for name, value in moved:
                if value.endswith(",true") and (last := used.get(str(session.catalog.sequences[name].oid))) is not None:
                    session.set_sequence(name, "%d,true" % last)
        return used

    def include_result(self, digest: bytes) -> None:
        """Before `prepare`, make the update depend on a result.

        If replicas differ on that result, the request is void and can be repeated, instead of being disputed.
        """
        with self._errors():
            self._session.set_sequence(RESULT, "%d,true" % (1 + int.from_bytes(digest[:7], "big")))

    def postpone(self) -> None:
        """Treat the prepared change like one that is too large for a request."""
        if self._prepared is not None and self._prepared.update:
            self._history.clear()
            self.ahead = Spool()
            if self._prepared.undo is not None:  # `_replace` takes all records before `empty` for definitions.
                self.ahead.write(pack_fields(list(_definition_records(Counter(), Counter(), []))))
            self.ahead.write(self._prepared.update)
            self._prepared = None

    def revert_counters(self) -> None:
        """Between transactions, undo what survives a rollback."""
        with self._errors():
            for name, value in self._session.sequences().items():
                if value != self._sequences[name]:
                    self._session.set_sequence(name, self._sequences[name])
            self._load_next_oid()

    def reorder(self, text: bytes) -> None:
        """Between transactions, rewrite the tables that `text` may read in canonical order, and analyze them."""
        with self._errors():
            words = self._session.reachable_words(text)
            for name, table in list(self._session.tables.items()):
                if table.oid < FIRST_OID or not words.issuperset(WORD.findall(name.encode().lower())[1:]):
                    continue
                if self._session.query("SELECT real_pg_table_size(%d)" % table.oid)[0][0] <= REORDERED_BYTES_MAX:
                    with spooled(_row_records(b"rows", name, self._session.read_rows(name))) as rows:
                        emptying = _definition_records(Counter(), Counter(), self._session.files(name))
                        self._replace(chain(emptying, rows), self._definitions.rows)
                    self._session.analyze(name)
            if any(word.startswith((b"pg_", b"information_schema")) for word in words):
                self._session.reorder_catalogs([*{name for name, _ in self._definitions.rows}])

    def may_read_sequence(self, text: bytes) -> bool:
        """Return whether SQL text may name a sequence, or a view of them."""
        return not self._sequence_words.isdisjoint(WORD.findall(text.lower()))

    def is_blocked(self, process_id: int) -> bool:
        """Return whether a connection waits for another one."""
        with self._errors():
            select = "SELECT pg_blocking_pids({0}) || pg_safe_snapshot_blocking_pids({0})"
            return bool(self._session.query(select.format(process_id))[0][0])

    # ── staging ──

    def stage(self, key: bytes, start: int, text: bytes, timestamp_us: int) -> None:
        """Prepare the change that adds a part, unless it is there."""
        row = b"(%s,%d,%d,%s)" % (key.hex().encode(), start, timestamp_us // 1_000_000, text)
        self._change_staged([], [] if self._staged(key, start) else [row])

    def unstage(self, key: bytes, timestamp_us: int) -> bool:
        """Prepare a change that removes parts of `key` and abandoned ones. Return whether more of `key` remain."""
        arguments = [key.hex(), timestamp_us // 1_000_000 - STAGED_S_MAX, PART_BYTES * 3 // 2]
        with self._errors():
            self._change_staged([row.encode() for (row,) in self._session.query(_UNSTAGED, arguments)], [])
        return bool(self._starts(key))

    def read_staged(self, key: bytes, start: int, end: int) -> Iterator[bytes]:
        """Yield a range of a transcript."""
        select = "SELECT start, data FROM spare_capture.staged WHERE key = %s AND start <= %s ORDER BY 1 DESC LIMIT 1"
        while start < end:
            with self._errors():
                found = self._session.query(select, [key.hex(), start])
            data = b"".join(unpack_part(text)[start - first : end - first] for first, text in found)
            if not data:
                raise SqlError("40001", "the transaction has expired; retry it")
            yield data
            start += len(data)

    def apply_staged(self, part_count: int) -> bool:
        """On a replica that is ahead, prepare the change that catches up. Return False if a part is missing."""
        if self._starts(HOLD) != list(range(part_count + 1)):
            return False
        with self._errors():
            self._end_hold()
        self._prepared, self.ahead = Change(_APPLY_STAGED, None), None
        return True

    def undo_ahead(self) -> None:
        """Between transactions, return to the replicated state if the update has all that was removed.

        Otherwise, and after a `StoreError`, the store stays ahead, so that `ServiceState.discard` rebuilds it.
        """
        update, former, self._former = self.ahead, self._former, None
        if update is None or former is None:
            return
        (old, sequences), new = former, self._definitions
        with self._errors():
            kept = {name.encode(): table for name, table in self._session.tables.items() if table.oid in old.files}
            scans = [[b"rows", name] for name, table in kept.items() if not table.lookup]
            if sum(unpack_fields(one)[:2] in scans for one in read_fields(update.pages())) > UNDO_SCANS_MAX:
                return
            inverse = (
                pack_fields([opposite, name, *rows])
                for wanted, opposite in ((b"rows", b"delete"), (b"delete", b"rows"))
                for kind, name, *rows in map(unpack_fields, read_fields(update.pages()))
                if kind == wanted and name in kept
            )
            self._replace(chain(_definition_records(Counter(), Counter(), []), inverse), new.rows)
            self._replace(chain(_definition_records(new.rows, old.rows, []), _sequence_records(sequences)), new.rows)
            self._note_own_rebuilds()
        self.ahead = None

    def _end_hold(self) -> None:
        self._session.query("DELETE FROM spare_capture.staged WHERE key = %s", [HOLD.hex()])
        self.hold = b""

    def _starts(self, key: bytes) -> List[int]:
        with self._errors():
            rows = self._session.query("SELECT start FROM spare_capture.staged WHERE key = %s", [key.hex()])
        return sorted(start for (start,) in rows)

    def _staged(self, key: bytes, start: int) -> bytes:
        select = "SELECT data FROM spare_capture.staged WHERE key = %s AND start = %s"
        with self._errors():
            return b"".join(data.encode() for (data,) in self._session.query(select, [key.hex(), start]))

    def _change_staged(self, gone: List[bytes], new: List[bytes]) -> None:
        self._prepared = Change(*map(pack_fields, self._row_changes([(STAGED, gone, new)])))
        super().apply(self._prepared.update)
        self.hold = self._staged(HOLD, 0)

    # ── internals ──

    def _connect(self) -> None:
        self.close()
        pin_settings(self._socket_directory)
        session = SqlSession(self._socket_directory, self._database, self.secret("password").decode())
        self._connected, self._definitions = (session, History(session)), Definitions(Counter(), {})
        self._page = LanePage(Path(self._options["run_directory"]), 0).sql
        self.ahead = self._prepared = None

    def _start_capture(self) -> None:
        self._read_definitions()
        self._session.query("TRUNCATE spare_capture.changed_rows")
        self._sequences, self.hold = self._session.sequences(), self._staged(HOLD, 0)
        self._load_next_oid()

    def _read_definitions(self) -> None:
        session, found = self._session, self._session.catalogs.read()
        if found != self._definitions:
            session.read_catalog()
            self._definitions, self._fingerprint = found, session.fingerprint(found)
            self.local_columns = session.local_columns()
            self.temporary_schemas = session.temporary_schemas()
            names = [*session.catalog.sequences, "pg_sequences", "pg_sequence_last_value"]
            self._sequence_words = {word for name in names for word in WORD.findall(name.encode().lower())[-1:]}
            self.schema_version += 1

    def _note_own_rebuilds(self) -> None:
        """Only this replica has these new files, so they must not count as part of the next change."""
        if self._session.has_retried_indexes:
            self._read_definitions()

    def _save_next_oid(self) -> None:
        save = "SELECT setval('{0}', greatest(last_value, {1}), false), spare_capture.normalize() FROM {0}"
        self._session.query(save.format(NEXT_OID, self._page.next_oid))
        self._page.has_changed_catalog = False

    def _load_next_oid(self) -> None:
        used, self._page.next_oid = self._page.next_oid, int(self._sequences[NEXT_OID].partition(",")[0])
        if used > self._page.next_oid or self.has_changed_catalog:
            self._free_oids()

    def _free_oids(self) -> None:
        """Remove the traces of objects that were rolled back. Only this replica would skip their ids."""
        self._page.has_changed_catalog = False
        self._session.vacuum_catalogs()
        for file in Path(self._options["data_directory"], "base", "5").iterdir():  # A crash leaves their files.
            number = int(found[0]) if (found := re.match(r"\d+", file.name)) else 0
            if number >= self._page.next_oid and self._session.query(_IS_UNUSED % number)[0][0]:
                file.unlink()

    def _row_changes(self, effects: Iterable[Effect]) -> Tuple[List[bytes], List[bytes]]:
        listed = list(effects)
        for name, gone, new in listed:
            self._session.count_changes(name, len(gone) + len(new))
        return super()._row_changes(listed)

    def _unsorted_views(self, old: Definitions, orders: Dict[int, ViewOrder]) -> Iterator[str]:
        """Yield the sorted views whose stored order may differ between replicas since `old` and `orders`."""
        session = self._session
        logged = session.logged_tables() if session.view_orders else {}  # by REFRESH CONCURRENTLY
        for name, table in session.tables.items():
            if order := session.view_orders.get(oid := table.oid):
                if old.files.get(oid) != self._definitions.files[oid]:
                    is_sorted = order.is_recorded
                else:  # A view that it reads may have been replaced.
                    is_sorted = oid not in logged and oid in orders and (order.is_recorded or order == orders[oid])
                if not is_sorted:
                    yield name

    def _prepare_large(
        self, old: Definitions, sequences: Dict[str, str], unwatched: Set[int], unsorted: List[str]
    ) -> None:
        session, update = self._session, Spool()
        self._history.clear()
        unlogged = self._unlogged_relations(old, unwatched)
        # The server leaves their indexes as they are, although the keys now compare differently.
        narrowed = session.users_of(definitions.narrowed(old.rows, self._definitions.rows))
        reindexed = {
            index for index, file in old.index_files.items() if self._definitions.index_files.get(index) != file
        }
        copied = narrowed + [name for name, one in session.tables.items() if reindexed & {*one.computed_indexes}]
        has_kept_content = old.files.items() <= self._definitions.files.items() and unlogged.isdisjoint(old.files)
        try:
            self._require_loadable(old.rows)
            self._check_new_indexes(old.index_files)
            for name in narrowed:
                session.require_distinct_keys(name)
            for record in self._large_change(old, sequences, unlogged.union(*map(session.files, copied)), unsorted):
                update.write(pack_fields([record]))
            for kind, subject, *rows in map(unpack_fields, read_fields(update.pages())):
                if kind in (b"rows", b"delete"):
                    session.count_changes(subject.decode(), len(rows))
                    (self._require_copyable if kind == b"rows" else self._require_readable)(subject.decode(), rows)
        except UnsupportedChange as error:
            if not has_kept_content or copied != narrowed:
                raise
            self._undo_large(old, sequences)
            raise UndoneChange(str(error)) from error
        for name in narrowed:
            session.rebuild_all_indexes(name)
            self._read_definitions()
        if unsorted:
            with session.transaction(), session.suspended(unsorted):
                self._sort_views(unsorted, self._definitions.rows)
            self._read_definitions()
        session.query("TRUNCATE spare_capture.changed_rows")
        if has_kept_content and not reindexed and not copied:
            self._former = old, sequences
        if update.size > PART_BYTES:
            self.ahead = update
        else:
            self._prepared, self.ahead = Change(update.read(0, update.size), None), None

    def _undo_large(self, old: Definitions, sequences: Dict[str, str]) -> None:
        session, new, logged = self._session, self._definitions, self._session.logged_tables()
        for name, table in session.tables.items():
            for is_new in (True, False) if table.oid in logged else ():
                with spooled(session.read_log(table.oid, is_new)) as rows:
                    self._take_back((name, [], batch) if is_new else (name, batch, []) for batch in batches(rows))
        self._replace(chain(_definition_records(new.rows, old.rows, []), _sequence_records(sequences)), new.rows)

    def _unlogged_relations(self, old: Definitions, unwatched: Set[int]) -> Set[int]:
        """Return the tables and sequences whose change the log does not describe."""
        session, new = self._session, self._definitions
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

    def _large_change(
        self, old: Definitions, sequences: Dict[str, str], emptied: Set[int], unsorted: List[str]
    ) -> Iterator[bytes]:
        session, new, logged = self._session, self._definitions, self._session.logged_tables()
        yield from _definition_records(old.rows, new.rows, emptied)
        for name, table in session.tables.items():
            if name in unsorted:
                yield from _row_records(b"rows", name, session.read_sorted(name))
            elif table.oid in emptied:
                yield from _row_records(b"rows", name, session.read_rows(name))
            elif table.oid in logged:
                yield from _row_records(b"delete", name, session.read_log(table.oid, is_new=False))
                yield from _row_records(b"rows", name, session.read_log(table.oid, is_new=True))
        # Sequences may have exchanged their names.
        yield from _sequence_records({k: v for k, v in self._sequences.items() if old is not new or sequences[k] != v})

    def _require_loadable(self, old: Rows) -> None:
        """Refuse definitions that `_replace` cannot write, or with which it cannot write the rows that are stored."""
        session, new = self._session, self._definitions.rows
        changed = definitions.difference(old, new)
        if not changed:
            return
        with session.trial("the new definitions"):
            session.catalogs.write_rows(new - old, new)
        altered = definitions.reshaped(row for row in changed if row[0] == "pg_attribute")
        for name, row in sorted(session.missing_values(altered).items()):
            self._require_readable(name, [row])
            self._check_rows(name, session.read_inexact_rows(name), self._require_readable)
        affects_names = any(name in _NAMED_CATALOGS for name, _ in changed)
        for name in sorted(session.naming_tables()) if altered or affects_names else ():
            if affects_names or session.tables[name].oid in altered:
                self._check_rows(name, session.read_rows(name), self._require_readable)
        for name in session.wide_tables(altered):
            with session.trial("the rows of table " + name), session.suspended([name]):
                self._refill({name: []}, new)

    def _require_copyable(self, name: str, rows: List[bytes]) -> None:
        self._session.require_small(max(map(len, rows), default=0))
        super()._require_copyable(name, rows)

    def _replace(self, records: Iterable[bytes], base: Optional[Rows]) -> None:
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
        self._history.clear()
        with session.transaction():
            if base is None:
                session.query("TRUNCATE " + STAGED)
            unbuilt = session.catalogs.write(base or session.catalogs.read().rows, +wanted, emptied)
            definitions.require(session.catalogs.read().rows, +wanted)
            session.read_catalog()
            with session.suspended(session.tables):
                if failed := session.build_indexes(unbuilt, emptied):
                    self._refill(failed, +wanted)
                written = set()
                for one in fields:
                    self._write([one])
                    written.add(one[1].decode())
                self._restore_view_orders(written, set(failed), emptied, +wanted)
                session.rebuild_indexes(emptied)
        self._start_capture()

    def _changes_sorted_view(self, update: bytes) -> bool:
        tables = (self._session.tables.get(unpack_fields(record)[1].decode()) for record in unpack_fields(update))
        return any(table and table.oid in self._session.view_orders for table in tables)

    def _restore_view_orders(self, written: Set[str], refilled: Set[str], emptied: List[int], rows: Rows) -> None:
        """Only release 0.3.0 has updates with single rows of a sorted view. They must end like its snapshots."""
        session = self._session
        for name in sorted((written | refilled) & session.tables.keys()):
            order = session.view_orders.get(oid := session.tables[name].oid)
            if order and not order.is_recorded:
                self._sort_views([name], rows)
            elif order and name in written and oid not in emptied:
                self._rewrite([name], session.fetch_canonical, rows)

    def _refill(self, unbuilt: Dict[str, List[int]], rows: Rows) -> None:
        """Move the rows of suspended tables to new files with `Session.insert`, which tolerates more than REINDEX.

        `unbuilt` has each table with those of its indexes that have no file. `rows` are the current definitions.
        """
        self._rewrite(list(unbuilt), lambda name: self._session.read_unindexed(name, unbuilt[name]), rows)

    def _sort_views(self, names: List[str], rows: Rows) -> None:
        self._rewrite(names, self._session.fetch_sorted, rows)

    def _rewrite(self, names: List[str], read: Callable[[str], Iterator[bytes]], rows: Rows) -> None:
        session = self._session
        files = [oid for name in names for oid in session.files(name)]
        tables = (_row_records(b"rows", name, read(name)) for name in names)
        with spooled(chain.from_iterable(tables)) as records:
            session.build_indexes(session.catalogs.write(rows, rows, files), files)
            self._write(map(unpack_fields, records))


def _merged(records: List[List[bytes]]) -> bytes:
    """Return the net effect of consecutive updates of rows and sequences."""
    tables: Dict[bytes, Tuple[List[bytes], List[bytes]]] = {}
    for kind, name, *rows in records:
        if kind != b"sequence":
            tables.setdefault(name, ([], []))[kind == b"rows"].extend(rows)
    merged = [*{record[1]: pack_fields(record) for record in records if record[0] == b"sequence"}.values()]
    for name, changes in tables.items():
        gone, new = net_effect(*changes)
        merged += [*_row_records(b"delete", name.decode(), gone), *_row_records(b"rows", name.decode(), new)]
    return pack_fields(merged)


def _definition_records(old: Rows, new: Rows, emptied: Iterable[int]) -> Iterator[bytes]:
    for kind, rows in ((b"undefine", old - new), (b"define", new - old)):
        for name, group in groupby(sorted(rows.elements()), lambda row: row[0]):
            yield from _row_records(kind, name, (row.encode() for _, row in group))
    yield pack_fields([b"empty", b"files", *(b"%d" % oid for oid in sorted(emptied))])
