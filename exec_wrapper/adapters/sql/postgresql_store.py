"""A PostgreSQL database as a store whose replicas also agree on their system catalogs.

Rows and sequences have the records of `stores.postgresql`. These records precede them, in place of `schema`:

    undefine  CATALOG  ROW...   removes rows of a system catalog; see `definitions`
    define    CATALOG  ROW...   adds such rows
    empty     files    OID...   gives tables and sequences new, empty files; their whole content follows

An update that exceeds one part is staged by several requests, and the last one's update is the record `staged`. The
executing replicas are *ahead* meanwhile: their databases have the change, but the state does not.

A change is *prepared* once it has been read and only waits for `capture`. The *window* has the recent updates from
which a replica rebuilds open transactions; see `postgresql_window`.

The store decides which change is prepared or ahead. Its parts do the work: `SqlRowCapture` for rows and sequences,
`Schema` and `LargeChanges` for definitions, and `Staging` for the staged parts.
"""

# ruff: noqa: S608 - names are quoted by the server

import json
import threading
from collections import Counter
from collections.abc import Callable, Generator, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import lru_cache
from itertools import chain
from pathlib import Path
from typing import Any

from exec_wrapper.adapters.sql.catalog_mirror import FINGERPRINT_PREFIX, NO_DIFFERENCE, Difference
from exec_wrapper.adapters.sql.definitions import FIRST_OID
from exec_wrapper.adapters.sql.limits import Limits
from exec_wrapper.adapters.sql.postgresql_large_changes import LargeChanges
from exec_wrapper.adapters.sql.postgresql_row_capture import SqlRowCapture, merge_updates
from exec_wrapper.adapters.sql.postgresql_schema import (
    Outline,
    Schema,
    definition_records,
    emptying_records,
    merge_additions,
)
from exec_wrapper.adapters.sql.postgresql_session import NEXT_OID, RESULT, STAGED, Log, SqlSession
from exec_wrapper.adapters.sql.postgresql_snapshots import Snapshots
from exec_wrapper.adapters.sql.postgresql_staging import NEVER_ABANDONED_US, Staging
from exec_wrapper.adapters.sql.postgresql_window import Part
from exec_wrapper.adapters.sql.server import read_secret
from exec_wrapper.protocol.sql import extras
from exec_wrapper.protocol.sql.owners import Owner
from exec_wrapper.protocol.sql.requests import HOLD, NO_PIN, NO_PROXY, PAGE_BYTES, PART_BYTES, REVISION, REVISION_KEY
from exec_wrapper.protocol.sql.rounds import NO_BASE
from exec_wrapper.protocol.sql.spool import Spool
from exec_wrapper.stores.dumps.errors import Notes
from exec_wrapper.stores.fields import pack_fields, unpack_fields
from exec_wrapper.stores.postgresql.base import BaseStore
from exec_wrapper.stores.postgresql.dump import load_dump
from exec_wrapper.stores.postgresql.rows import row_records, sequence_records
from exec_wrapper.stores.postgresql.session import pin_settings
from exec_wrapper.stores.store import Change, UndoneChange, UnsupportedChange

_OPEN_DEFINERS = """
    SELECT oid::regprocedure::text FROM pg_proc
    WHERE prosecdef AND proacl IS NULL AND pg_get_userbyid(proowner) = %s ORDER BY oid
"""
_APPLY_STAGED = pack_fields([pack_fields([b"staged", b""])])
_REDEFINING = tuple(pack_fields([kind]) for kind in (b"undefine", b"define", b"empty"))
"""An update that changes definitions or files has one of these after the size of its first record."""
_ROW_KINDS, _ADDING_KINDS = {b"delete", b"rows", b"sequence"}, {b"define", b"empty", b"sequence"}
SCHEMA_CHANGE_BYTES = 32 << 10
"""A small schema change takes about as long to apply as so many bytes of rows."""


class Unvoted:
    """What only this replica knows: its latest plans, and its files' sizes. Several threads may use this at once.

    See docs/internals/rules/postgresql.md, T14.
    """

    def __init__(self, measure: Callable[[], bytes], limits: Limits) -> None:
        self._measure = measure
        self._limits = limits
        self._lock = threading.Lock()
        self._plans: dict[bytes, bytes] = {}

    def keep(self, plans: Mapping[bytes, bytes]) -> None:
        """Take the plans of a step."""
        for key, rows in plans.items():
            with self._lock:
                self._plans[key] = rows
                while (
                    len(self._plans) > self._limits.plans_max
                    or sum(map(len, self._plans.values())) > self._limits.plan_bytes_max
                ):
                    del self._plans[next(iter(self._plans))]

    def look_up(self, key: bytes) -> bytes:
        """Answer a `LOOK_UP` request."""
        if key != extras.SIZES:
            return extras.found(self._plans.get(key, b""))
        sizes = self._measure()
        return extras.found(sizes if len(sizes) <= PAGE_BYTES else b"")


def make_store(name: str, options: Mapping[str, Any]) -> "SqlStore":
    """Return the store that `server.sql_server` describes."""
    return SqlStore(name, options)


_ONE_COMMIT = 2**32
"""From revision 2, the upper half of the sequence `RESULT` counts the commits."""


class SqlStore(BaseStore[SqlSession]):
    """See `Store`. The methods that `Store` lacks may run while a client's transaction is open, unless they say so."""

    _rows: SqlRowCapture

    def __init__(self, name: str, options: Mapping[str, Any]) -> None:
        super().__init__(name, options["socket_directory"], options["database"], options["user"])
        self._options, self.limits = options, Limits()
        self._rows = SqlRowCapture(self._connection)
        self.staging = Staging(self._connection, self._rows)
        self.schema = Schema(self._connection, self._rows, self.staging, options)
        self._large_changes = LargeChanges(self._connection, self._rows, self.schema)
        self.window, self.snapshots = self.staging.window, Snapshots(self.socket_directory, self.database)
        self.unvoted, self._outline = Unvoted(self._measure, self.limits), Outline(self._connection, -1)
        self.end_readers: Callable[[], None] = lambda: None
        """Is called before the store takes a lock that conflicts with those of queries."""
        self._included: dict[str, str] = {}  # The value of the sequence `RESULT` for the next update.
        self.ahead: Spool | None = None
        """The update that is being staged, on a replica that has executed it."""
        self._former: tuple[Difference, dict[str, str]] | None = None
        """For `undo_ahead`: the last change of definitions, and the sequences before it. None if it cannot undo."""
        self._prepared: Change | None = None
        self._deferred: list[list[bytes]] = []
        self._deferred_bytes, self._merge = 0, merge_updates

    # ── Store ──

    def open(self) -> None:
        with self._connection.errors():
            self._connect()
            self._history.clear()
            self._session.query("SELECT spare_capture.normalize()")
            self.schema.save_next_oid()
            self.schema.start_capture()

    def resume(self, mark: str, keep: Callable[[str], None] | None) -> None:
        """See `ResumableStore`."""
        super().resume(mark, keep)
        with self._connection.errors():
            self.schema.free_oids()

    def mark(self) -> str | None:
        """See `ResumableStore`."""
        return None if self.ahead else super().mark()

    def leave(self) -> str:
        """See `ClosableStore`. The note has the counts towards the next vacuums, since an updater's runs are short."""
        counts = self._session.vacuum_counts
        return json.dumps([super().leave(), counts])

    def take_up(self, note: str) -> None:
        mark, counts = json.loads(note)
        super().take_up(mark)
        self._session.vacuum_counts = counts

    def begin_request(self, seed: bytes) -> None:
        """Do nothing. This store sorts the results of queries, so its tables need no canonical order."""

    def allow_writes(self, disconnect: bool) -> bool:
        """See `DatabaseStore`. The adapter calls this only after a failure."""
        with self._connection.errors():
            self._session.disconnect_service()
        return True

    def capture(self) -> Change:
        if self._prepared is None and self.ahead is None:
            used = self.schema.take_uses()
            self.prepare()
            if used and self.is_prepared:
                self.hand_over(used, NO_PROXY)
        change, self._prepared = self._prepared, None
        if change is None:
            raise UnsupportedChange(f"only a client of the front can change more than {PART_BYTES >> 20} MiB")
        return change

    def defer(self, update: bytes) -> None:
        """See `Store`. Consecutive updates are merged if all only change rows, or all only add definitions.

        A row that many transactions change is then written once, and each table or catalog takes a few statements.
        """
        records = [unpack_fields(record) for record in unpack_fields(update)]
        kinds = {record[0] for record in records}
        merge = merge_updates if kinds <= _ROW_KINDS else merge_additions if kinds == _ADDING_KINDS else None
        if merge is not self._merge:
            self.apply(b"")
        self._deferred_bytes += len(update)
        if self._deferred_bytes > self.limits.merged_bytes_max or merge is None:
            self.apply(update)
        else:
            self._deferred += records
            self._merge = merge

    def apply(self, update: bytes) -> None:
        deferred, self._deferred, self._deferred_bytes = self._deferred, [], 0
        if deferred:
            self.apply(self._merge(deferred))
        if not update:
            return
        with self._connection.errors():
            if update == _APPLY_STAGED:
                self.schema.replace(self.staging.read_update())
                self.staging.end_hold()
            elif update.startswith(_REDEFINING, 4):
                self.schema.replace(unpack_fields(update))
            elif self._session.view_orders and self.schema.changes_sorted_view(update):
                records = chain(emptying_records([]), unpack_fields(update))
                self.schema.replace(records)
            else:
                self._rows.apply(unpack_fields(update))
                self.schema.load_next_oid()
                if STAGED.encode() in update:
                    self.staging.read_hold()
            self.schema.note_own_rebuilds()
            self._session.maintain()

    def extra_bytes(self, update: bytes) -> int:
        """See `WeighingStore`."""
        return SCHEMA_CHANGE_BYTES if update.startswith(_REDEFINING, 4) else 0

    def snapshot_records(self) -> Generator[bytes, None, None]:
        with self._connection.errors():
            found = self._session.catalogs.read()
            yield from definition_records(Counter(), found.rows, found.files)
            for name in self._session.tables:
                yield from row_records(b"rows", name, self._session.read_rows(name))
            yield from sequence_records(self._session.sequences())

    def take_state(self, records: Iterator[bytes]) -> None:
        self.ahead, self._prepared, self._deferred = None, None, []
        with self._connection.errors():
            self._renew_session()
            self.schema.load_snapshot(records)
            self._session.maintain()

    def load(self, path: Path) -> None:
        """See `Store`. The roles stay, and the database's owner owns all objects."""
        with self._connection.errors():
            for (role,) in self._session.query(f"SELECT oid::regrole::text FROM pg_authid WHERE oid >= {FIRST_OID}"):
                self._session.query(f"DROP OWNED BY {role} CASCADE")
            self._session.query(f'GRANT ALL ON DATABASE "{self.database}" TO "{self.database}"')
            load_dump(path, self.socket_directory, self.database, self._user)
            # An import leaves out REVOKE too, so every role could otherwise use these with the owner's rights.
            notes = Notes()
            for (routine,) in self._session.query(_OPEN_DEFINERS, (self._user,)):
                self._session.query(f"REVOKE ALL ON ROUTINE {routine} FROM PUBLIC")
                notes.add(f"{routine} is SECURITY DEFINER; grant EXECUTE to the other roles that need it")
        self.open()

    # ── transactions ──

    @contextmanager
    def own_session(self) -> Iterator[SqlSession]:
        """Lend the store's connection. Its errors become `StoreError`."""
        with self._connection.errors():
            yield self._session

    @property
    def captured_sequences(self) -> Mapping[str, str]:
        """The values of the sequences in the replicated state, by their names."""
        return self._rows.sequences

    @property
    def outline(self) -> Outline:
        """Of the definitions in the replicated state."""
        if self._outline.version != self.schema.version:
            self._outline = Outline(self._connection, self.schema.version)
        return self._outline

    def read_sequences(self, oids: list[int]) -> dict[int, str]:
        """Return the present values of sequences of clients."""
        with self._connection.errors():
            values = self._session.sequences(self._names(oids))
        return {oid: values[self.outline.sequences[oid]] for oid in oids}

    def write_sequences(self, values: dict[int, str]) -> None:
        """Reverse `read_sequences`."""
        for oid, value in values.items():
            with self._connection.errors():
                self._session.set_sequence(self.outline.sequences[oid], value)

    def _names(self, sequences: list[int] | None) -> list[str] | None:
        return None if sequences is None else sorted(self.outline.sequences[oid] for oid in sequences)

    @property
    def is_prepared(self) -> bool:
        """Whether a change waits for `capture`."""
        return self._prepared is not None

    def prepare(self, used: list[int] | None = None, release_locks: Callable[[], None] = lambda: None) -> list[int]:
        """Read the committed change for the next `capture`. Return the sequences that have moved.

        `used` may list the only sequences that can have moved, apart from those that a schema change has renewed.
        `release_locks` must end the open writers. It is called before refused rows are taken back.

        Raises:
            UnsupportedChange: other replicas could not copy the change. Unless it is undone, a rebuild must follow.
        """
        with self._connection.errors():
            session, difference, before = self._session, NO_DIFFERENCE, self._rows.sequences
            self.ahead = Spool()  # If reading fails, so does the next capture, and the store is rebuilt.
            self._former = None
            unwatched: set[int] = set()
            unsorted: list[str] = []
            renewed: set[str] = set()
            names, kept = self._names(used), before
            if self.schema.has_changed_catalog:
                orders, sequences = session.view_orders, session.catalog.sequences
                difference, unwatched = self.schema.read_change()
                renewed = session.renewed_sequences(sequences, difference.new.files)
                if (remaining := session.catalog.sequences) is not sequences:
                    kept = {name: value for name, value in before.items() if name in remaining}
                if names is not None:
                    names = [NEXT_OID, *renewed.union(filter(remaining.__contains__, names))]
                unsorted = list(self._large_changes.unsorted_views(difference, orders))
                unwatched.update(session.tables[name].oid for name in unsorted)
            has_only_rows = difference.is_empty and not unwatched
            # Without a log, the change is captured as a large one.
            log = self._take_log(has_only_rows)
            values, self._included = {**self._included, **session.sequences(names)}, {}
            moved = sorted(name for name, value in values.items() if before.get(name) != value)
            self._rows.sequences = values if used is None else {**kept, **values} if moved else kept
            try:
                if log is not None:
                    self._prepared, self.ahead = self._rows.logged_change(log, before, moved, release_locks), None
                    self._former = difference, before
                else:
                    self._prepare_large(difference, before, sorted(renewed.union(moved)), unwatched, unsorted)
            except UndoneChange:
                self.window.forget()
                if not has_only_rows:
                    self._renew_session()
                    self.schema.start_capture()
                self.ahead = None
                self.schema.note_own_rebuilds()
                self.schema.load_next_oid()
                raise
            session.maintain()
        return [session.catalog.sequences[name].oid for name in moved if name not in (NEXT_OID, RESULT)]

    def _take_log(self, has_only_rows: bool) -> Log | None:
        """Return the logged rows, or None for a large change.

        This also writes the sequence `RESULT`: it stores the included result, and counts the commit if that has changed
        rows or definitions.
        """
        session, result = self._session, 0
        if self.staging.revision > 1:
            result = (_number(self._included.get(RESULT) or self._rows.sequences[RESULT]) + _ONE_COMMIT) % 2**63 or 1
        log = session.take_log(self._history.number, self.limits.part_bytes, result) if has_only_rows else None
        if result and (log is None or log.keys() - {STAGED}):
            self._included = {RESULT: f"{result},true"}
            if log is not None:
                return log
        if self._included:
            session.set_sequence(RESULT, self._included[RESULT])
        return log

    def commits(self, pin: bytes = NO_PIN) -> int:
        """Return a number that each commit changes, for a pin's state or for the latest. At revision 1, it is 0."""
        if self.staging.revision < 2:
            return 0
        pinned = pin != NO_PIN and self.window.head.commits.get(pin.hex())
        return pinned or 1 + _number(self._rows.sequences[RESULT]) // _ONE_COMMIT

    def return_cached_values(
        self, take: Callable[[list[int]], dict[str, int]], used: list[int] | None
    ) -> dict[str, int]:
        """Before `prepare`, undo the effect of CACHE on sequences. Each transaction would otherwise skip values.

        `take` gives the transaction's `currval` of sequences by their OIDs. Return its result, if it was called.
        """
        if not self._session.has_cached_sequences or self.schema.has_changed_catalog:
            return {}  # After a change of the catalog, RESTART may have been rolled back.
        return self._rows.return_cached_values(take, self._names(used))

    def include_result(self, digest: bytes) -> None:
        """Before `prepare`, make the update depend on a result.

        If replicas differ on that result, the request is void and can be repeated, instead of being disputed.
        """
        value = f"{1 + int.from_bytes(digest[:7], 'big')},true"
        if commits := self.commits():
            value = f"{(commits - 1) * _ONE_COMMIT + (int.from_bytes(digest[:4], 'big') or 1)},true"
        self._included = {RESULT: value}

    def postpone(self) -> None:
        """Treat the prepared change like one that is too large for a request."""
        if self._prepared is not None and self._prepared.update:
            self._history.clear()
            self.ahead = Spool()
            if self._prepared.undo is not None:  # `Schema.replace` reads all records before `empty` as definitions.
                self.ahead.write(pack_fields(list(emptying_records([]))))
            self.ahead.write(self._prepared.update)
            self._prepared = None

    def revert_counters(self) -> None:
        """Between transactions, undo what survives a rollback."""
        with self._connection.errors():
            self._rows.revert_sequences()
            self.schema.load_next_oid()

    # ── the window ──

    def extend_window(
        self,
        timestamp_us: int,
        writers: Iterable[bytes] = (),
        base: bytes = NO_BASE,
        earlier: bytes = b"",
        later: bytes = b"",
    ) -> None:
        """After `prepare`, add the change to the window, between the records of the transactions that stay open."""
        change = self._prepared
        if change is None or change.undo is None:
            raise UnsupportedChange("this change cannot be made while other transactions are open")
        keys = [key.hex() for key in writers]
        part = Part(earlier, change.update + (self._rows.netted if keys and self.staging.revision > 1 else b""), later)
        own = self.window.advance(part, self.window.head.pins, keys, base.hex(), timestamp_us)
        self._prepared = Change(change.update + own.update, change.undo + (own.undo or b""))

    def set_pins(self, pins: list[str], timestamp_us: int) -> None:
        """Prepare the change after which the window has these pins. A new one names the present state."""
        _, writers, base, _ = self.window.head
        self._prepared = self.window.advance(Part(), pins, writers, base, timestamp_us, self.commits())

    def repeat_rows(self, updates: list[bytes], is_backward: bool = False, is_beside_locks: bool = False) -> None:
        """Undo or redo consecutive updates of the window. The caller must return to the replicated state."""
        self._rows.repeat(updates, is_backward, is_beside_locks)
        with self._connection.errors():
            self.schema.note_own_rebuilds()

    def redo_after_locks(self, update: bytes) -> None:
        """Redo an update of the window. Wait for each transaction that locks a row which it may have changed."""
        self._rows.await_untraceable(update)
        self.repeat_rows([update])

    # ── staging ──

    def stage(self, key: bytes, start: int, text: bytes, timestamp_us: int) -> None:
        """Prepare the change that adds a part, unless it is there."""
        self._change_staged(self.staging.plan_addition(key, start, text, timestamp_us))

    def hand_over(self, subjects: list[int], proxy: bytes) -> Sequence[Owner]:
        """Make a proxy the owner of these subjects, together with any prepared change. Return all owners."""
        for subject in subjects:
            if self.staging.owners[subject].proxy != proxy:
                change, own = self._prepared or Change(b"", b""), self.staging.plan_owner(subject, proxy)
                self.staging.apply(own)
                undo = None if change.undo is None else change.undo + (own.undo or b"")
                self._prepared = Change(change.update + own.update, undo)
        return self.staging.owners

    def raise_revision(self) -> None:
        """Between transactions, prepare the change to the latest revision. The window's records have older digests."""
        ended = Change(b"", b"")
        if self.staging.revision < REVISION:
            ended = self.window.advance(Part(), (), (), NO_BASE.hex(), 0)
        raised = self.staging.plan_addition(REVISION_KEY, REVISION, b"%d" % REVISION, NEVER_ABANDONED_US)
        self.staging.apply(raised)
        self._prepared = Change(ended.update + raised.update, (raised.undo or b"") + (ended.undo or b""))

    def unstage(self, key: bytes, timestamp_us: int) -> bool:
        """Prepare a change that removes parts of `key` and abandoned ones. Return whether more of `key` remain."""
        self._change_staged(self.staging.plan_removal(key, timestamp_us))
        return bool(self.staging.starts(key))

    def apply_staged(self, part_count: int) -> bool:
        """On a replica that is ahead, prepare the change that catches up. Return False if a part is missing."""
        assert self.ahead is not None, "T11: only a replica that has executed the update may skip its parts"
        assert self.staging.hold, "T11: a large update is applied under its hold"
        if self.staging.starts(HOLD) != list(range(part_count + 1)):
            return False
        with self._connection.errors():
            self.staging.end_hold()
        self._prepared, self.ahead = Change(_APPLY_STAGED, None), None
        return True

    def undo_ahead(self) -> None:
        """Between transactions, return to the replicated state if the update has all that was removed.

        Otherwise, and after a `StoreError`, the store stays ahead, so that `ServiceState.discard` rebuilds it.
        """
        update, former, self._former = self.ahead, self._former, None
        if update is not None and former is not None and self._large_changes.undo(update, *former):
            with self._connection.errors():
                self._renew_session()
                self.schema.start_capture()
            self.ahead = None

    def _change_staged(self, change: Change) -> None:
        self._prepared = change
        self.staging.apply(change)

    # ── internals ──

    def _measure(self) -> bytes:
        with self._connection.errors():
            return str(self._session.query("SELECT spare_capture.measure()")[0][0]).encode()

    def _connect(self) -> None:
        self.close()
        pin_settings(self.socket_directory)
        self._renew_session()
        self.ahead = self._prepared = None

    def _renew_session(self) -> None:
        """Connect again. This must accompany every undoing of definitions, because their object ids are used again.

        A server process caches some properties of a type by its id for good, such as the base type of a domain.
        """
        self._connection.close()
        password = read_secret(self._options, "password").decode()
        self._connection.open(
            SqlSession(self.socket_directory, self.database, password, lambda: self.end_readers(), self.limits)
        )
        self.schema.reset()

    def _start_capture(self) -> None:
        self.schema.start_capture()

    def _captured_fingerprint(self) -> str:
        return self._session.mirror.fingerprint

    def _read_fingerprint(self, marked: str) -> tuple[list[str], str]:
        if not marked.startswith(FINGERPRINT_PREFIX):  # Release 0.3.0 has written the mark.
            return self._session.schema_changes()
        self.schema.read_definitions()
        return [], self._captured_fingerprint()

    def _prepare_large(
        self,
        difference: Difference,
        sequences: dict[str, str],
        moved: list[str],
        unwatched: set[int],
        unsorted: list[str],
    ) -> None:
        update, can_undo = self._large_changes.capture(difference, sequences, moved, unwatched, unsorted)
        if can_undo:
            self._former = difference, sequences
        if update.size > self.limits.part_bytes:
            self.ahead = update
        else:
            self._prepared, self.ahead = Change(update.read(0, update.size), None), None


@lru_cache(1)
def _number(sequence_value: str) -> int:
    return int(sequence_value.partition(",")[0])
