"""A MariaDB database as a store. Changes are read from the binary log and applied with the `BINLOG` statement.

An update is a list of records: those of a state (see `mariadb.content`), and

    events   NAME  LAYOUT  FLAGS  IMAGE...            inserts, updates or deletes rows; fires no trigger
    drop     NAME                                     drops a table

It takes one of three forms:

1. Usually it is the net effect: the rows that are gone, then those that are new, with foreign keys not checked.
   Swapping the two gives the undo.
2. If a foreign key may have cascaded, it is the events in their logged order, so that the cascade happens again on
   the replica that applies them. The log does not contain the cascaded rows, so there is no undo.
3. After a schema change it also replaces the affected tables, rows included; `mariadb.watch` finds them. So it does for
   a table whose events cannot be applied. There is an undo only if no table that existed before was affected.

A *counter* is a table's next AUTO_INCREMENT value. Counters move without an event (a rolled-back insert, INSERT
IGNORE), so they are compared after every request; see `Catalog.current_status`.
"""

import hashlib
import re
import signal
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from contextlib import closing, contextmanager, suppress
from pathlib import Path
from typing import Any, NoReturn

import pymysql

from exec_wrapper.protocol.wire import FRAME_BYTES_MAX
from exec_wrapper.scrub.innodb_pages import DEFAULT_LAYOUT
from exec_wrapper.scrub.steps import Check
from exec_wrapper.stores.fields import pack_fields, unpack_fields
from exec_wrapper.stores.files.selection import Exclusions
from exec_wrapper.stores.files.tree import FileTree
from exec_wrapper.stores.labels import decode_mariadb_rows, describe_mariadb
from exec_wrapper.stores.mariadb.binlog import DELETE, UPDATE, WRITE, Event, Rows
from exec_wrapper.stores.mariadb.catalog import INNODB, MERGE, Catalog, ForeignKeys, Schema, Status, Table
from exec_wrapper.stores.mariadb.check import check_mariadb, read_layout
from exec_wrapper.stores.mariadb.connection import Connection, is_rejection, quote
from exec_wrapper.stores.mariadb.content import Content
from exec_wrapper.stores.mariadb.dump import load_dump
from exec_wrapper.stores.mariadb.dump_script import portable
from exec_wrapper.stores.mariadb.events import Applier, may_cascade, net_changes
from exec_wrapper.stores.mariadb.exact_tables import with_exact_tables
from exec_wrapper.stores.mariadb.generated import completed, recomputed_columns
from exec_wrapper.stores.mariadb.history import History, row_versions
from exec_wrapper.stores.mariadb.watch import TableWatch
from exec_wrapper.stores.sql_dumps import output_of
from exec_wrapper.stores.sql_records import SCHEMA_CHANGE_BYTES_MAX, batches, limit_schema_change, text
from exec_wrapper.stores.sql_servers import read_password
from exec_wrapper.stores.store import CannotResume, Change, StoreError, UndoneChange, UnsupportedChange

_MARKED_LOG_BYTES_MAX = 128 << 20
"""Marks that need more of the binary log are dropped. That bounds the log, and the memory for reading it."""
_LASTING_ENGINES = (INNODB, MERGE, b"MyISAM", b"Aria", b"CSV")
"""Those whose tables survive a shutdown."""
_MAINTENANCE = re.compile(rb"\s*(ANALYZE|OPTIMIZE|FLUSH)\s", re.IGNORECASE)
"""The first word of a statement that may move rows to new storage, but never changes them."""
_MENTIONS_NO_TABLE = re.compile(rb"\s*(CREATE\s+(?!OR\s)|ANALYZE\s|OPTIMIZE\s|FLUSH\s)", re.IGNORECASE)
_MISFIT = "a foreign key of table %s has no matching index in table %s; add the index, or drop the foreign key"
_DEPENDS_ON_SESSION = (
    "a generated column of table %s depends on a setting of the session, such as its time zone or SQL mode, and other"
    " replicas would compute it again; use the time zone +00:00, or in MariaDB 10 a STORED column and no long unique"
    " key"
)


def make_store(name: str, options: Mapping[str, Any]) -> "MariaDbStore":
    """Return the store that `sql_servers.mariadb_server` describes."""
    return MariaDbStore(name, options["socket"], options["database"], options["user"], read_password(options))


class MariaDbStore:
    """See `Store`. The server must run with the options of `sql_servers`. Implements `ResumableStore`."""

    kept_sessions: Collection[int] = ()
    shutdown_signal = signal.SIGTERM

    def __init__(self, name: str, socket: str, database: str, user: str, password: str = "") -> None:
        self.name = name
        self._socket = socket
        self._database = database
        self._user = user
        self._password = password
        self._file_layout = DEFAULT_LAYOUT
        self._opened: tuple[Connection, TableWatch, History] | None = None
        self._tracked: _Tracker | None = None
        self._update_bytes_max = FRAME_BYTES_MAX

    def limit_updates(self, bytes_max: int) -> None:
        """See `LimitedStore`."""
        self._update_bytes_max = max(bytes_max, SCHEMA_CHANGE_BYTES_MAX)

    def open(self) -> None:
        with self._errors():
            connection, watch, history = self._connect()
            history.clear()
            self._tracked = _Tracker(connection, watch, history)

    def resume(self, mark: str, keep: Callable[[str], None] | None) -> None:
        with self._errors():
            self._tracked = _Tracker(*self._connect())
            self._tracked.return_to(mark, keep)

    def mark(self) -> str | None:
        """See `ResumableStore`. Only a synced binary log shows what a crash may have left."""
        with self._errors():
            return self._tracker.mark()

    def release_before(self, mark: str) -> None:
        with self._errors():
            self._tracker.release_before(mark)

    def tidy(self) -> None:
        """See `ClosableStore`. The shutdown will purge the old versions of rows."""
        with self._errors():
            self._connection.query(b"SET GLOBAL innodb_fast_shutdown = 0")

    def leave(self) -> str | None:
        """See `ClosableStore`. With its usual setting, InnoDB would shut down as in a crash."""
        with self._errors():
            mark = self._tracker.last_mark()
            self._connection.query(b"SET GLOBAL innodb_fast_shutdown = LEAST(@@innodb_fast_shutdown, 1)")
        self.close()
        return mark

    def take_up(self, note: str) -> None:
        self.resume(note, None)

    def close(self) -> None:
        if self._opened is not None:
            self._opened[1].close()
            with suppress(pymysql.MySQLError):
                self._connection.close()
        self._opened = self._tracked = None

    def begin_request(self, seed: bytes) -> None:
        """Restore the canonical order of rows in tables that are not stored in key order."""
        with self._errors():
            self._tracker.reorder()

    def prevent_writes(self) -> None:
        """See `DatabaseStore`. The setting does not apply to `root`, and the service's account cannot change it."""
        with self._errors():
            # A reused thread adds microseconds to a time that it has seen before, as when a read is executed again.
            self._connection.query(b"SET GLOBAL read_only = 1, GLOBAL thread_cache_size = 0")

    def sessions(self) -> set[int]:
        """See `SessionStore`."""
        with self._errors():
            return self._connection.service_sessions()

    def has_open_transaction(self) -> bool:
        """See `SessionStore`."""
        with self._errors():
            return bool(self._connection.open_transactions())

    def allow_writes(self, disconnect: bool) -> bool:
        """See `DatabaseStore`."""
        with self._errors():
            if disconnect:
                self._connection.disconnect_service(self.kept_sessions)
            has_closed = self._connection.activity()[0] > 1 and self._connection.end_open_transactions()
            self._connection.query(b"SET GLOBAL read_only = 0")
            return has_closed

    def capture(self) -> Change:
        """See `Store`. A transaction that is still open is rolled back and raises `UnsupportedChange`."""
        with self._errors():
            return self._tracker.capture(self._update_bytes_max)

    def can_join(self, update: bytes) -> bool:
        """See `JoiningStore`. `apply` would move later rows before a schema change."""
        return all(unpack_fields(record)[0] in (b"events", b"counter") for record in unpack_fields(update))

    def apply(self, update: bytes) -> None:
        with self._errors():
            self._tracker.apply(update)

    def flush(self) -> None:
        """Make everything that was captured, applied or loaded survive a power cut, except rows in MEMORY tables."""
        with self._errors():
            self._tracker.flush()

    def snapshot_records(self) -> Iterator[bytes]:
        with self._errors(), closing(Connection(self._socket, self._database)) as connection:
            catalog = Catalog(connection)
            schema = catalog.schema().supported()
            yield from Content(connection, catalog).records(schema, schema.tables)

    def take_state(self, records: Iterator[bytes]) -> None:
        with self._replacing():
            content = Content(self._connection, Catalog(self._connection))
            for record in records:
                kind, *fields = unpack_fields(record)
                content.write(kind, fields)

    def check_disk(self, directory: Path) -> Check:
        """See `CheckedStore`."""
        return check_mariadb(directory, self._file_layout, lambda statement: self._connection.query(statement))

    def describe_update(self, update: bytes) -> list[tuple[str, bytes]]:
        """See `Store`. A row is named by its first column."""
        return list(self.describe_state(iter(unpack_fields(update))))

    def describe_state(self, records: Iterator[bytes]) -> Iterator[tuple[str, bytes]]:
        return describe_mariadb(records)

    def dump(self, path: Path) -> None:
        """See `Store`. The store need not be open. A view whose tables are missing is only named in a comment."""
        with self._errors(), path.open("wb") as file, closing(Connection(self._socket, self._database)) as connection:
            omitted = [text(name) for name in Catalog(connection).broken_views()]
            command = [
                *("mariadb-dump", "--no-defaults", "--default-character-set=utf8mb4", "--max-allowed-packet=1G"),
                *("--socket=" + self._socket, "--user=root", "--routines", "--hex-blob", "--skip-dump-date"),
                *("--order-by-primary", "--single-transaction", "--skip-ssl"),
                *(f"--ignore-table={self._database}.{name}" for name in omitted),
            ]
            file.writelines(with_exact_tables(portable(output_of([*command, self._database])), connection))
            file.writelines(b"-- Omitted: the view %a, which refers to something missing.\n" % name for name in omitted)

    def load(self, path: Path) -> None:
        """See `Store`. The dump runs with the rights of the service's account."""
        with self._replacing():
            load_dump(path, self._socket, self._database, self._user, self._password)

    def _connect(self) -> tuple[Connection, TableWatch, History]:
        self.close()
        connection = Connection(self._socket, self._database)
        self._opened = connection, TableWatch(connection), History(connection)
        self._file_layout = read_layout(connection.query)
        return self._opened

    @property
    def _connection(self) -> Connection:
        if self._opened is None:
            raise StoreError(f"the store {self.name} is not open")
        return self._opened[0]

    @property
    def _tracker(self) -> "_Tracker":
        if self._tracked is None:
            raise StoreError(f"the store {self.name} is not open, or has failed to load its content")
        return self._tracked

    @contextmanager
    def _replacing(self) -> Iterator[None]:
        """Empty the database before the block, and capture changes relative to the content after it."""
        with self._errors():
            self._connection.reset_settings()
            assert self._opened is not None
            self._opened[2].clear()
            self._connection.clear(self._connection.database)
            yield
            self._tracked = _Tracker(*self._opened)

    @contextmanager
    def _errors(self) -> Iterator[None]:
        try:
            yield
        except (pymysql.MySQLError, OSError) as error:
            raise StoreError(f"MariaDB database {self._database}: {error}") from error


class _Tracker:
    """Knows the database as of the last capture, and keeps that knowledge current while it applies updates."""

    _schema: Schema
    _keys: ForeignKeys
    _status: Status
    _is_schema_unsynced: bool

    def __init__(self, connection: Connection, watch: TableWatch, history: History) -> None:
        self._connection = connection
        self._watch = watch
        self._history = history
        self._catalog = Catalog(connection)
        self._content = Content(connection, self._catalog)
        self._log = connection.follow_log(connection.database)
        self._oldest_log_file = b""
        self._purge_logs()
        self._statement_count = -1
        self._unordered: set[bytes] = set()
        """The changed tables that are not stored in key order. `reorder` sorts them before the next request."""
        self._unsynced: set[bytes] = set()
        """The tables that have changed since the last `flush`."""
        self._read_catalog()
        self._note_changed(self._schema.supported().tables)

    def capture(self, bytes_max: int) -> Change:
        connection_count, statement_count = self._connection.activity()
        if statement_count == self._statement_count:
            return Change(b"", b"")
        was_left_open = connection_count > 1 and self._connection.end_open_transactions()
        if was_left_open:
            self._connection.disconnect_service()  # Waits for the rollback.
        before = self._status
        change = self._read_change(bytes_max)
        self._persist_counters(before)
        if was_left_open:
            self._refuse(
                f"the service left a transaction open in MariaDB database {text(self._connection.database)}; "
                "it must commit or roll back before a"
                " request ends",
                change.undo,
            )
        self._statement_count = statement_count
        return change

    def apply(self, update: bytes) -> None:
        records = [unpack_fields(record) for record in unpack_fields(update)]
        events = [decode_mariadb_rows(fields) for kind, *fields in records if kind == b"events"]
        replaces_tables = any(record[0] == b"schema" for record in records)
        if replaces_tables:
            self._history.clear()  # Spares it a copy of the tables.
        if events:
            self._history.add_update(self._log.position, update)
            self._applier.apply(events)
            self._note_events(events)
        if replaces_tables:
            self._replace_tables(records)
        counters = {fields[0]: fields[1] for kind, *fields in records if kind == b"counter"}
        self._set_counters(counters, None if replaces_tables else self._unsynced | counters.keys())

    def reorder(self) -> None:
        if not self._unordered:
            return
        for name in sorted(self._unordered & self._schema.tables.keys()):
            self._content.reorder(self._schema.tables[name])
        self._unsynced |= self._unordered
        self._unordered.clear()
        self._set_counters({})
        self._history.add_fingerprint(self._log.position, self._fingerprint())
        self.flush()  # Sorting has moved the rows to new files.

    def flush(self) -> None:
        if not (self._unsynced or self._is_schema_unsynced):
            return
        tables = self._schema.tables
        others = [name for name in self._unsynced & tables.keys() if tables[name].engine != INNODB]
        if others:
            self._connection.query(b"FLUSH LOCAL TABLES " + b",".join(map(quote, others)))
            self._set_counters({})  # A partitioned table forgets its counter when it is closed.
        if others or self._is_schema_unsynced:
            # The server does not sync MyISAM tables, and seldom syncs directories.
            top, name = self._connection.directory.parent, self._connection.directory.name.encode()
            tree = FileTree(top, Exclusions(() if self._is_schema_unsynced else ["*.frm"]))
            tree.sync([*tree.children(name), name, b""])
        self._connection.sync_redo_log()
        self._unsynced.clear()
        self._is_schema_unsynced = False

    # ── marks ──

    def mark(self) -> str | None:
        is_log_synced = self._connection.query(b"SELECT @@sync_binlog")[0][0] == b"1"
        if not is_log_synced or not all(map(_survives_crash, self._schema.tables.values())):
            self._history.clear()
            return None
        return self.last_mark()

    def last_mark(self) -> str | None:
        """Return a mark that is valid after a shutdown."""
        if any(table.engine not in _LASTING_ENGINES for table in self._schema.tables.values()):
            return None
        self.flush()
        return self._history.mark(self._log.position, self._status.counters, self._fingerprint())

    def release_before(self, mark: str) -> None:
        self._history.release_before(mark)
        self._purge_logs()

    def return_to(self, mark: str, keep: Callable[[str], None] | None) -> None:
        """Undo everything since a mark, by overwriting each key that has changed; see `mariadb.history`."""
        past = self._history.since(mark)
        if past.fingerprint != self._fingerprint():
            raise CannotResume("a table of MariaDB was altered or truncated after the last sync")
        versions = list(row_versions(past.events, self._schema, self._keys))
        if keep is not None:  # Writing the latest rows proves that the way back works, before they are undone.
            self._applier.overwrite((table, layout, touched, last) for table, layout, touched, _, last in versions)
            keep(self._history.mark(self._log.position, self._catalog.status().counters, past.fingerprint))
        for table, layout, _, first, last in versions:
            undo = [Rows(table, layout, kind, False, rows) for kind, rows in ((DELETE, last), (WRITE, first)) if rows]
            self._history.add_update(self._log.position, pack_fields(map(_encode_rows, undo)))
        self._applier.overwrite((table, layout, touched, first) for table, layout, touched, first, _ in versions)
        self._set_counters(past.counters)

    def _fingerprint(self) -> bytes:
        definitions = [table.definition for table in self._schema.tables.values()]
        table_ids = map(pack_fields, sorted(self._watch.ids))
        fields = [*self._schema.options, *definitions, *self._schema.objects, *table_ids]
        return hashlib.sha256(pack_fields(fields)).digest()

    # ── capturing ──

    def _read_change(self, bytes_max: int) -> Change:
        """Turn the new part of the binary log into an update, in one of the three forms in the module's docstring."""
        file = self._log.path
        events = list(map(self._completed, self._log.read()))
        if self._log.path != file:
            self._purge_logs()
        rows = [event for event in events if isinstance(event, Rows)]
        before, may_have_other_tables = self._status, len(rows) < len(events) or self._watch.has_noticed()
        self._status = self._catalog.status() if may_have_other_tables else self._current_status()
        opaque = self._opaque_tables(rows, before)
        if opaque or may_have_other_tables:
            change = self._read_schema_change(events, opaque, before, bytes_max)
            if change is not None:
                return change
        self._note_events(rows)
        self._raise_cascaded_counters(rows)
        counters, old_counters = _moved_counters(self._schema.tables, before, self._status)
        if any(may_cascade(event, self._keys) for event in rows):
            change = Change(pack_fields([*map(_encode_rows, rows), *counters]), None)
        else:
            forward, backward = _net_records(rows)
            change = Change(pack_fields(forward + counters), pack_fields(backward + old_counters))
        self._check_generated_values(rows, change.undo)
        return change

    def _completed(self, event: Event) -> Event:
        if self._connection.recomputes_generated and isinstance(event, Rows) and event.table in self._schema.tables:
            return completed(event, self._schema.tables[event.table], self._keys)
        return event

    def _opaque_tables(self, rows: list[Rows], before: Status) -> set[bytes]:
        """Return the tables whose events do not explain their rows, or would not apply."""
        tables = self._schema.tables
        counts = Counter(before.row_counts)
        opaque = set()
        for event in rows:
            counts[event.table] += {WRITE: 1, UPDATE: 0, DELETE: -1}[event.kind] * len(event.images)
            table = tables.get(event.table)
            if table is None or not event.images or _resists_events(table, event, self._keys):
                opaque.add(event.table)
            if table is not None and table.engine == MERGE:
                opaque.update(name for name in tables if tables[name].engine in (b"MyISAM", MERGE))
        return opaque | {name for name, count in self._status.row_counts.items() if count != counts[name]}

    def _read_schema_change(
        self, events: list[Event], opaque: set[bytes], before: Status, bytes_max: int
    ) -> Change | None:
        """Return an update that replaces the affected tables, or None if the row events are the whole change after all.

        `opaque` is the result of `_opaque_tables`. This replica replaces the tables too; see `_recreate`.
        """
        old, old_keys = self._schema, self._keys
        rows = [event for event in events if isinstance(event, Rows)]
        statements = [event for event in events if isinstance(event, bytes)]
        touched = self._watch.touched(old.tables.values())
        with self._refusing(None):
            self._read_catalog()
        new = self._schema
        if all(map(_MAINTENANCE.match, statements)):
            self._note_changed(touched)
            touched = {name for name in touched if old.tables[name].stored_generated}  # They may be recomputed.
        else:  # These engines keep no exact row count.
            other_engines = {name for name, table in old.tables.items() if table.engine not in (INNODB, MERGE)}
            touched |= other_engines - before.row_counts.keys()
        affected = touched | opaque | _redefined_tables(old, new)
        if not (statements or affected) and old == new:
            return None
        affected |= _cascaded_tables(events, affected, old_keys, self._keys)
        undo = None if affected & old.tables.keys() else _undo_additions(old, new, rows, before, self._status)
        for message in new.unsupported.values():
            self._refuse(message, undo)
        for child, parent in sorted(self._keys.misfits - old_keys.misfits):
            self._refuse(_MISFIT % (text(child), text(parent)), undo)
        affected &= new.tables.keys()
        with self._refusing(undo):
            try:
                # If the mentioned tables are too large, replace only the affected tables.
                replaced = affected | _mentioned_tables(new, events, old_keys, self._keys)
                content = self._read_tables(replaced, SCHEMA_CHANGE_BYTES_MAX) if replaced or old != new else []
            except UnsupportedChange:
                replaced = affected
                content = self._read_tables(replaced, bytes_max) if replaced or old != new else []
        kept = new.tables.keys() - replaced
        kept_rows = [event for event in rows if event.table in kept]
        self._note_events(kept_rows)
        self._check_generated_values(kept_rows, undo)
        records = _net_records(kept_rows)[0] + _moved_counters(kept, before, self._status)[0]
        if content:
            drops = _drop_records((old.tables.keys() | replaced) - kept)
            with self._refusing(None if replaced & old.tables.keys() else undo):
                self._recreate(drops, content, replaced, bytes_max)
            records += drops + content
        return Change(pack_fields(records), undo if records else b"")

    def _read_tables(self, tables: set[bytes], bytes_max: int) -> list[bytes]:
        with closing(self._content.records(self._schema, tables)) as records:
            return limit_schema_change(records, "tables " + ", ".join(map(text, sorted(tables))), bytes_max)

    def _recreate(self, drops: list[bytes], content: list[bytes], tables: set[bytes], bytes_max: int) -> None:
        """Do what the other replicas will do, and check that a snapshot of the result loads as the same content.

        An altered table can differ in hidden ways from one that is created from its definition. The server may also
        print a definition differently once it has parsed its own output, so there are two attempts.
        """
        for _ in range(2):
            self._replace_tables([unpack_fields(record) for record in drops + content])
            written, content = content, self._read_tables(tables, bytes_max)
            if content == written:
                return
            if list(filter(_is_of_rows, content)) != list(filter(_is_of_rows, written)):
                break
        labels = dict(describe_mariadb(written)).items()
        changed = labels ^ dict(describe_mariadb(content)).items()
        what = min((label for label, _ in changed), default="the order of rows")
        raise UnsupportedChange("MariaDB does not load this as it prints it: {}".format(what.partition(", row ")[0]))

    def _check_generated_values(self, rows: list[Rows], undo: bytes | None) -> None:
        """Refuse generated values that depend on the service's settings, where the server insists on computing them."""
        for name in sorted({event.table for event in rows}):
            table = self._schema.tables[name]
            columns = recomputed_columns(table, self._connection.recomputes_generated)
            if columns and self._applier.has_updated_differently(table, rows):
                self._refuse(_DEPENDS_ON_SESSION % text(name), None)  # The undo misses a row where only they changed.
            if columns and self._applier.would_recompute_differently(table, columns, rows):
                has_virtual = any(column.is_virtual for column in columns)
                self._refuse(_DEPENDS_ON_SESSION % text(name), None if has_virtual else undo)

    @contextmanager
    def _refusing(self, undo: bytes | None) -> Iterator[None]:
        """Refuse the request if the block cannot read or recreate what the service has made."""
        try:
            yield
        except UnsupportedChange as error:
            self._refuse(str(error), undo)
        except pymysql.MySQLError as error:
            if not is_rejection(error):
                raise
            self._refuse(f"MariaDB cannot recreate the changed schema: {error.args[-1]}", undo)

    def _refuse(self, reason: str, undo: bytes | None) -> NoReturn:
        """Undo the request and raise `UndoneChange`. If that is impossible, raise `UnsupportedChange`."""
        if undo is None:
            raise UnsupportedChange(reason)
        try:
            self.apply(undo)
        except (StoreError, pymysql.MySQLError) as error:
            raise UnsupportedChange(reason) from error
        raise UndoneChange(reason)

    # ── keeping track ──

    @property
    def _applier(self) -> Applier:
        return Applier(self._connection, self._catalog, self._content, self._schema, self._keys)

    def _purge_logs(self) -> None:
        """Delete the log's files that no mark needs. Crash recovery fails if the current file still refers to one."""
        position = self._log.position
        if self._log.file_bytes_since(self._history.oldest_position or position) > _MARKED_LOG_BYTES_MAX:
            self._history.clear()
        oldest = self._log.file_at(self._history.oldest_position or position)
        if oldest.name.encode() == self._oldest_log_file or not oldest.exists():  # A crash can undo a release.
            return
        self._oldest_log_file = oldest.name.encode()
        directory, name = FileTree(self._log.path.parent, Exclusions(())), self._log.path.name.encode()
        directory.sync([name])
        self._connection.query(b"PURGE BINARY LOGS TO '%s'" % self._oldest_log_file)
        directory.sync([name])

    def _read_catalog(self) -> None:
        self._is_schema_unsynced = True
        self._schema = self._catalog.schema()
        self._keys = self._catalog.foreign_keys(self._schema.tables)
        self._status = self._catalog.status()
        self._watch.reset()

    def _current_status(self, written: set[bytes] | None = None) -> Status:
        return self._catalog.current_status(self._schema.tables, self._status, written)

    def _note_events(self, events: list[Rows]) -> None:
        self._note_changed({event.table for event in events})
        parents = {event.table for event in events if may_cascade(event, self._keys)}
        self._note_changed(_followers(parents, self._keys))

    def _note_changed(self, tables: Iterable[bytes]) -> None:
        for name in tables:
            self._unsynced.add(name)
            table = self._schema.tables.get(name)
            if table and not (table.engine == INNODB and table.has_key):
                self._unordered.add(name)

    def _replace_tables(self, records: list[list[bytes]]) -> None:
        self._history.clear()
        expected = dict(self._status.counters)
        for kind, *fields in records:
            if kind == b"drop":
                self._connection.query(b"DROP TABLE IF EXISTS " + quote(fields[0]))
                expected.pop(fields[0], None)
            elif kind != b"events":
                self._content.write(kind, fields)
        self._read_catalog()
        self._status.counters.update(expected)
        self._note_changed(fields[0] for kind, *fields in records if kind == b"table")

    def _raise_cascaded_counters(self, rows: list[Rows]) -> None:
        """A cascade can move a key past its table's counter, and no replica could load a counter that is behind."""
        parents = {event.table for event in rows if event.kind == UPDATE and may_cascade(event, self._keys)}
        counters = self._status.counters
        for name in sorted(_followers(parents, self._keys) & counters.keys()):
            raised = self._content.counter_after_rows(self._schema.tables[name], counters[name])
            if raised != counters[name]:
                self._set_counters({name: raised})

    def _persist_counters(self, before: Status) -> None:
        """Store the counters that a request has moved ahead of their rows; see `Content.persist_counter`."""
        moved = [(name, value) for name, value in self._status.counters.items() if before.counters.get(name) != value]
        altered = {name for name, value in moved if self._content.persist_counter(self._schema.tables[name], value)}
        if altered:
            self._unsynced |= altered
            self._set_counters({})

    def _set_counters(self, changed: dict[bytes, bytes], written: set[bytes] | None = None) -> None:
        """Set the counters in `changed`, and reset those that the store's own statements have moved."""
        expected = {**self._status.counters, **changed}
        self._status = self._current_status(written)
        moved = [name for name, value in self._status.counters.items() if expected.get(name, value) != value]
        for name in moved:
            self._content.write(b"counter", [name, expected[name]])
            self._unsynced.add(name)
        if moved:
            self._status = self._current_status(written)
        if self._watch.has_noticed():
            self._watch.reset()


def _survives_crash(table: Table) -> bool:
    """Only InnoDB recovers from a crash. Even there, a full-text index can afterwards miss newly inserted rows."""
    return table.engine == INNODB and b"\n  FULLTEXT KEY " not in table.definition


def _resists_events(table: Table, event: Rows, keys: ForeignKeys) -> bool:
    """Whether an event may fail on another replica, or its undo on this one."""
    if any(column.name == b"FTS_DOC_ID" for column in table.columns):  # InnoDB accepts each value only once.
        return True
    # The server itself must find a row whose change cascades, and without a key it compares all columns.
    is_volatile = any(column.expression or b"COMPRESSED" in column.type for column in table.columns)
    return not table.has_key and is_volatile and may_cascade(event, keys)


def _redefined_tables(old: Schema, new: Schema) -> set[bytes]:
    return {name for name in old.tables.keys() | new.tables.keys() if old.tables.get(name) != new.tables.get(name)}


def _followers(parents: set[bytes], *all_keys: ForeignKeys) -> set[bytes]:
    """Return the tables to which changes of `parents` can cascade, directly or not."""
    found: set[bytes] = set()
    while parents:
        parents = {child for keys in all_keys for parent in parents for child in keys.followers.get(parent, ())} - found
        found |= parents
    return found


def _cascaded_tables(events: list[Event], affected: set[bytes], old: ForeignKeys, new: ForeignKeys) -> set[bytes]:
    """Return the tables that a foreign key may have changed in a request that replaces the tables `affected`."""
    positions = [index for index, event in enumerate(events) if isinstance(event, bytes)] or [0]
    parents = set()
    for index, event in enumerate(events):
        if isinstance(event, Rows) and event.checks_foreign_keys and event.kind != WRITE:
            if event.omitted or may_cascade(event, old) or may_cascade(event, new):
                parents.add(event.table)
            if positions[0] < index < positions[-1]:  # The affected tables may have had any name and any foreign key.
                parents |= affected
    return _followers(parents, old, new)


def _mentioned_tables(schema: Schema, events: list[Event], *all_keys: ForeignKeys) -> set[bytes]:
    """Return the tables that a statement names, or a cascade may reach. An update includes them if they fit.

    That is often needless. But images of 0.5.0 do so, and must give the same update during a roll-out.
    """
    joined = b"\n".join(event for event in events if isinstance(event, bytes) and not _MENTIONS_NO_TABLE.match(event))
    has_cascade = any(may_cascade(event, keys) for event in events if isinstance(event, Rows) for keys in all_keys)
    return {
        name
        for name, table in schema.tables.items()
        if re.search(rb"(?<![\w$])%s(?![\w$])" % re.escape(quote(name)[1:-1]), joined)
        or (has_cascade and b" FOREIGN KEY " in table.definition)
    }


def _undo_additions(old: Schema, new: Schema, rows: list[Rows], before: Status, after: Status) -> bytes:
    """Return the undo of a change that has replaced none of the old tables."""
    records = _net_records([event for event in rows if event.table in old.tables])[1]
    records += _moved_counters(old.tables, before, after)[1]
    records += _drop_records((new.tables.keys() | new.unsupported.keys()) - old.tables.keys())
    return pack_fields([*records, pack_fields([b"schema", *old.options]), pack_fields([b"objects", *old.objects])])


def _net_records(events: list[Rows]) -> tuple[list[bytes], list[bytes]]:
    """Return the records of the net effect, and those that undo it."""
    forward: list[bytes] = []
    backward: list[bytes] = []
    for table, layout, gone, new in net_changes(events):
        for records, deleted, written in ((forward, gone, new), (backward, new, gone)):
            for kind, images in ((DELETE, deleted), (WRITE, written)):
                records += [_encode_rows(Rows(table, layout, kind, False, batch)) for batch in batches(images)]
    return forward, backward


def _moved_counters(tables: Iterable[bytes], before: Status, after: Status) -> tuple[list[bytes], list[bytes]]:
    """Return the records that set the counters that have moved, and those that reset them."""
    known = before.counters.keys() & after.counters.keys() & set(tables)
    moved = sorted(name for name in known if before.counters[name] != after.counters[name])
    new, old = ([pack_fields([b"counter", name, each.counters[name]]) for name in moved] for each in (after, before))
    return new, old


def _drop_records(tables: set[bytes]) -> list[bytes]:
    return [pack_fields([b"drop", name]) for name in sorted(tables)]


def _is_of_rows(record: bytes) -> bool:
    return unpack_fields(record)[0] in (b"rows", b"exact")


def _encode_rows(rows: Rows) -> bytes:
    return pack_fields([b"events", rows.table, rows.layout, bytes([rows.kind, rows.checks_foreign_keys]), *rows.images])
