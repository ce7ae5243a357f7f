"""Keeps all stores of a service at the same sequence number, and makes them durable.

The durable state is the journal file, which holds a snapshot and the settled updates since. Changes between the
journal's cursor and `cursor()` are pending: they are kept with their undo data, and the next start omits them. A start
returns the SQL databases to the `resume_point`, and rebuilds the other stores, and any database that cannot resume. In
case a rebuild fails, each change is also flushed to the live stores' own files before it is reported, and a rebuild
keeps those files until it has caught up with them (`live_copies`). After `close_disk`, the next start keeps the files
of the directories too, and of databases that would not survive a crash.

Invariant: every store that is not in `_unknown` holds the snapshot, the journal's updates and the pending updates. A
store is in `_unknown` while it is being changed, and stays there if the change fails. Until it is rebuilt, nothing is
captured from it and no state is read from it.

A change that is read from a store first goes into `_rejected`. `capture` accepts it from there and makes it pending,
and `discard` undoes it. A *group* is several requests, its *members*, that share one update; see `protocol.groups`.

The package's docstring gives the reasons.
"""

import errno
import logging
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, suppress
from functools import partial
from itertools import chain
from pathlib import Path
from typing import (
    Protocol,
    runtime_checkable,
)

from exec_wrapper.errors import UpdateNotApplied
from exec_wrapper.scrub.disk import CHUNK_BYTES, read_disk
from exec_wrapper.scrub.steps import Check, Damage, Uncovered, until_replaced
from exec_wrapper.service_adapter import SequencedUpdate
from exec_wrapper.state_parts import cut_into_parts
from exec_wrapper.stores.fields import pack_fields, read_fields, unpack_fields
from exec_wrapper.stores.journal import Journal, JournalError, Span, remove_file, sync_directory
from exec_wrapper.stores.live_copies import CURSOR_FILE, LiveCopies, decode_cursor
from exec_wrapper.stores.migration_mark import MigrationMark
from exec_wrapper.stores.pending import PendingChanges
from exec_wrapper.stores.resume_point import (
    CLOSED_FILE,
    RESUME_FILE,
    Marks,
    ResumePoint,
    locate,
    read_point,
    write_point,
)
from exec_wrapper.stores.service_encoding import (
    STATE_FORMAT,
    checked_fields,
    join_updates,
    optional_names,
    split_state,
    split_update,
    state_fields,
    with_digest,
)
from exec_wrapper.stores.store import (
    Change,
    CheckedStore,
    ClosableStore,
    DatabaseStore,
    LimitedStore,
    MigratingStore,
    ResumableStore,
    Store,
    StoreError,
    StrayChange,
    UndoneChange,
    UnsupportedChange,
    WeighingStore,
)

__all__ = ["STATE_FORMAT", "RestartNeeded", "ServiceState", "changed_places"]

_logger = logging.getLogger(__name__)

COMPACTION_BYTES_MIN = 8 << 20
"""A journal with fewer bytes of updates is not compacted, however small its snapshot is."""
_EARLY_COMPACTION = 4
"""An updater compacts so many times earlier than a replica would, which spares its clones that work."""
JOURNAL, _NEXT_JOURNAL = "journal", "journal.next"
_HOST_FAILURES = (errno.ENOSPC, errno.EDQUOT, errno.EIO, errno.EROFS, errno.ENOMEM)


class RestartNeeded(StoreError):
    """Raised when a database must be rebuilt. Its files can be kept only while its server is stopped.

    The caller stops the servers, and calls `start_databases` and `reopen`, which completes the operation.
    """


class ReplayFailed(StoreError, UpdateNotApplied):
    """Raised when a store rejects an agreed update or snapshot, although the disk works."""


class DatabaseServers(Protocol):
    """The servers of the stores. Each has the name of its store."""

    def start_databases(self, resumed: Collection[str] = ()) -> None:
        """Start those in `resumed` from their former files, and the others empty."""

    def kill_databases(self) -> None:
        """Kill all that are running."""

    def shut_down_database(self, name: str, number: int) -> None:
        """Send a signal to a server, and wait for its exit. Raise unless it reports success."""


@runtime_checkable
class JoiningStore(Protocol):
    """A database whose changes of several requests can form one update."""

    def can_join(self, update: bytes) -> bool:
        """Return whether applying a concatenation of such updates equals applying each. The same holds for undo."""


def changed_places(labels: Iterable[str]) -> str:
    """Return a short list of files and rows, given the labels of `ServiceState.describe_update`."""
    places = list(dict.fromkeys(label.removesuffix(" (metadata)") for label in labels))
    return ", ".join(places[:3]) + (f" and {len(places) - 3} more" if len(places) > 3 else "")


class ServiceState:
    """The stores of one service, and their cursor. Calls come one at a time, while the service is idle."""

    def __init__(
        self,
        directory: Path,
        stores: Sequence[Store],
        without_writers: Callable[[], AbstractContextManager[None]],
        compaction_bytes_min: int = COMPACTION_BYTES_MIN,
        live_directories: Mapping[str, Path] | None = None,
    ) -> None:
        """Create the state without opening it.

        Args:
            directory: holds the journal; it is on the durable disk and outside all stores.
            stores: the stores of the service.
            without_writers: keeps the service from writing while a compaction reads the stores.
            compaction_bytes_min: see `COMPACTION_BYTES_MIN`.
            live_directories: where each store has its files, by name. A temporary instance needs no copy of last
                resort, and omits this.
        """
        self.stores: dict[str, Store] = {store.name: store for store in sorted(stores, key=lambda store: store.name)}
        if len(self.stores) != len(stores):
            raise StoreError(f"two stores have the same name: {sorted(store.name for store in stores)}")
        self._names = list(self.stores)
        self._optional = optional_names(self.stores)
        self._file_names = [name for name, store in self.stores.items() if not isinstance(store, DatabaseStore)]
        self._directory = directory
        self._compaction_bytes_min = compaction_bytes_min
        self._journal: Journal | None = None
        self._next_journal: Journal | None = None
        """A snapshot that includes pending changes. It replaces the journal once they are settled."""
        self._is_compaction_late = False
        """Whether a rebuild has deleted such a snapshot since the last compaction."""
        self._pending: PendingChanges | None = None
        self._unknown: set[str] = set(self._names)
        self._rejected: dict[str, Change] = {}
        """Changes that were read from their stores but belong to no request; `discard` undoes them."""
        self._included: dict[str, Change] = {}
        """Changes that the next `capture` adds to its update without reading them from their stores."""
        self._gathered: dict[str, Change] = {}
        """The changes of the databases by the members of a group, until `capture_group` or `discard`."""
        self._copies = LiveCopies(directory, live_directories or {})
        self._resumable = {
            name: store
            for name, store in self.stores.items()
            if isinstance(store, ResumableStore) and name in self._copies.directories
        }
        self._closable = {
            name: store
            for name, store in self.stores.items()
            if isinstance(store, ClosableStore) and name in self._copies.directories
        }
        self._point: ResumePoint | None = None
        self._closed_point: ResumePoint | None = None
        """The one from which this run has started, while the journal is the same."""
        self._next_marks: Marks | None = None
        """Marks that include pending changes. They become the resume point once those are settled."""
        self._unflushed: set[str] = set()
        self._cursor = 0
        self._without_writers = without_writers
        self.may_compact = True
        """False while a store holds a change that is not yet part of the state."""
        self._migrating = {name: store for name, store in self.stores.items() if isinstance(store, MigratingStore)}
        for name, store in self._migrating.items():
            store.use_journal(partial(self._journal_records, name), directory)
        self._has_migrated = False
        """Whether a migration follows the last snapshot. A compaction is then due, or a rebuild would repeat it."""
        self._weighing = {name: store for name, store in self.stores.items() if isinstance(store, WeighingStore)}
        self._extra_bytes = 0
        """The sum of `WeighingStore.extra_bytes` over the updates since the last snapshot."""

    # ── start and stop ──

    def start(self, servers: DatabaseServers) -> None:
        """Start the databases and open the state at the journal's cursor. Resume if possible, and otherwise rebuild."""
        point, closed = (read_point(self._directory / name) for name in (RESUME_FILE, CLOSED_FILE))
        remove_file(self._directory / CLOSED_FILE)
        if not self._try_to_resume(point, closed, servers):
            self.start_databases(servers.start_databases)
            self.open()
        self._advance_resume_point()

    def _try_to_resume(self, point: ResumePoint | None, closed: ResumePoint | None, servers: DatabaseServers) -> bool:
        try:
            if closed is not None:
                kept = self._take_up(closed, point, servers)
            elif point is not None:
                self._resume(point, servers)
                kept = list(point.marks.by_store)
            else:
                return False
        except Exception as error:  # noqa: BLE001 - whatever the cause, the rebuild replaces the content
            _logger.warning("rebuilding the database, because it cannot resume: %s", _describe(error))
            self.close()
            servers.kill_databases()
            return False
        _logger.info("resumed at request %d without a rebuild: %s", self._cursor, ", ".join(kept))
        return True

    def _take_up(self, closed: ResumePoint, point: ResumePoint | None, servers: DatabaseServers) -> list[str]:
        """Open a closed disk, and return the stores that have kept their files. Rebuild the others."""
        cursor, notes = closed.marks
        self._read_journal(closed)
        if self._cursor != cursor:
            raise JournalError(f"the journal has changed since the disk was closed at request {cursor}")
        databases = [name for name in notes if name not in self._file_names]
        for name in databases:
            self._copies.prepare_resume(name)
        self.start_databases(partial(servers.start_databases, databases), databases)
        for name, store in self.stores.items():
            try:
                if name in notes:
                    self._closable[name].take_up(notes[name])
                    self._unknown.remove(name)
            except StoreError as error:
                if name in databases:
                    raise
                _logger.warning("rebuilding the store %s: %s", name, error)
            if name in self._unknown:
                store.open()
        self._unflushed.update(databases)
        kept = [name for name in notes if name not in self._unknown]
        self._rebuild(closed.spans if len(kept) == len(notes) else ())
        self._maybe_release()
        self._closed_point, self._extra_bytes = closed, closed.extra_bytes
        self._point = point if databases and point and point.snapshot_end == closed.snapshot_end else None
        return kept

    def _resume(self, point: ResumePoint, servers: DatabaseServers) -> None:
        """Return the databases to their marks and replay the later updates. Rebuild the other stores."""
        cursor, marks = point.marks
        self._read_journal(point)
        tail = self._open_journal.span_from(point.tail)
        if self._cursor < cursor:
            raise JournalError(f"the journal ends before request {cursor}")
        for name in marks:
            self._copies.prepare_resume(name)
        self.start_databases(partial(servers.start_databases, marks), marks)
        for name, store in self.stores.items():
            if name in marks:
                keep = partial(self._copies.keep_mark, name) if cursor < self._copies.cursor else None
                self._resumable[name].resume(marks[name], keep)
            else:
                store.open()
        self._unflushed.update(marks)
        self._replay((update for update in self._open_journal.updates([tail]) if update.sequence >= cursor), marks)
        self._unknown.difference_update(marks)
        self._rebuild([*point.spans, tail])
        self._maybe_release()
        self._point = point

    def start_databases(self, start: Callable[[], None], resumed: Collection[str] = ()) -> None:
        """Keep the files of the stopped databases, and call `start`, which empties those that are not `resumed`."""
        if not resumed:
            self._drop_resume_point()  # A kept directory shares its files with the live one until that is emptied.
        databases = [name for name in self._copies.directories if isinstance(self.stores[name], DatabaseStore)]
        for name in databases:
            if name not in resumed:
                self._copies.keep(name)
        start()
        for name in databases:
            if name not in resumed or not self._copies.cursor:
                self._copies.sync(name)

    def open(self) -> None:
        """Open the stores and rebuild them from the journal. Without a journal, adopt their content at cursor 1."""
        self._read_journal()
        if self._journal is not None:
            self.reopen()
            return
        for store in self.stores.values():
            store.open()
        self.adopt(1)

    def reopen(self) -> None:
        """Open the stores again and rebuild them at `cursor()`, for example after a database server was restarted."""
        self._unknown.update(self._names)
        self._rejected, self._gathered = {}, {}
        self._close_stores()
        for store in self.stores.values():
            store.open()
        self._rebuild()

    def close(self) -> None:
        """Release stores and files. Pending changes are lost, as in a crash."""
        self._drop_next_journal()
        for resource in (self._journal, self._pending):
            if resource is not None:
                resource.close()
        self._journal = self._pending = None
        self._close_stores()

    def close_disk(self, servers: DatabaseServers, tidies: bool) -> None:
        """Leave the disk so that the next start rebuilds as little as possible. Only `close` may follow.

        No process of the service may be running. If a change is pending, the next start must undo it, and so takes the
        same path as after a crash. It also does if this is interrupted.

        Args:
            tidies: whether to do the upkeep that an updater would otherwise leave to each of its clones.
        """
        self.check_unchanged()
        if self._open_pending.since(self._open_journal.cursor):
            return
        self._cursor = self._open_journal.cursor
        if tidies:
            self._maybe_compact(self._cursor, _EARLY_COMPACTION)
        self._advance_resume_point()
        notes = {}
        for name, store in self._closable.items():
            if tidies and hasattr(store, "tidy"):
                store.tidy()
            if note := store.leave():
                notes[name] = note
            if note and hasattr(store, "shutdown_signal"):
                servers.shut_down_database(name, store.shutdown_signal)
                self._copies.sync(name)
        point = locate(Marks(self._cursor, notes), self._open_journal, self._names, self._closed_point)
        write_point(self._directory / CLOSED_FILE, point._replace(extra_bytes=self._extra_bytes))

    def _read_journal(self, point: ResumePoint | None = None) -> None:
        try:
            self._directory.mkdir(parents=True, exist_ok=True)
            sync_directory(self._directory.parent)
            (self._directory / _NEXT_JOURNAL).unlink(missing_ok=True)
            remove_file(self._directory / CLOSED_FILE)
            if (self._directory / JOURNAL).exists():
                known = (point.snapshot_end, point.tail) if point else ()
                self._journal = Journal.recover(self._directory / JOURNAL, *known)
                self._cursor = self._journal.cursor
            self._pending = PendingChanges(self._directory)
        except OSError as error:
            raise JournalError(f"cannot use {self._directory}: {error.strerror}") from error

    def _close_stores(self) -> None:
        for store in self.stores.values():
            with suppress(StoreError):  # Its database server may have exited.
                store.close()

    # ── requests ──

    def cursor(self) -> int:
        """Return the first sequence number that the stores do not include."""
        return self._cursor

    def limit_updates(self, bytes_max: int) -> None:
        """See `LimitedStore`."""
        for store in self.stores.values():
            if isinstance(store, LimitedStore):
                store.limit_updates(bytes_max)

    def check_unchanged(self, skips_databases: bool = False) -> None:
        """Raise `StrayChange` if a store has changed since the last request. `discard` undoes that change."""
        try:
            self._read_changes(self._file_names if skips_databases else self._names)
        except UnsupportedChange as error:
            raise StrayChange(f"a store changed between requests: a store ({error})") from error
        if self._rejected:
            update = join_updates({name: change.update for name, change in self._rejected.items()})
            places = changed_places(label for label, _ in self.describe_update(update))
            raise StrayChange(f"a store changed between requests: {places}")

    def gather(self) -> None:
        """End one member of a group. A database must be read now, to find open transactions and rows out of order.

        Raises:
            UnsupportedChange: as for `capture`, and if the change needs an update of its own.
        """
        self._read_changes([name for name in self._names if name not in self._file_names])
        for name, change in list(self._rejected.items()):
            store, earlier = self.stores[name], self._gathered.get(name, Change(b"", b""))
            if not (isinstance(store, JoiningStore) and store.can_join(change.update)):
                raise UnsupportedChange(f"its change to the store {name} needs an update of its own")
            undo = None if change.undo is None or earlier.undo is None else change.undo + earlier.undo
            self._gathered[name] = Change(earlier.update + self._rejected.pop(name).update, undo)

    def capture_group(self, sequence: int, digest: bytes) -> bytes:
        """Like `capture`, after `gather` was called for each member. The update includes `digest`."""
        self._read_changes(self._file_names)
        self._included, self._gathered, self._rejected = {**self._gathered, **self._rejected}, {}, {}
        return with_digest(self.capture(sequence, []), digest, sorted(self._names, key=self._optional.__contains__))

    def capture(self, sequence: int, names: list[str] | None = None) -> bytes:
        """Return the update of the request that has just ended, and move the cursor past it.

        With `names`, only these stores are examined. The changes of `include` are part of the update in any case.

        Raises:
            UnsupportedChange: the cursor is unchanged; call `discard`.
        """
        self._require_ahead(sequence)
        self._read_changes(self._names if names is None else names)
        changes, self._included, self._gathered = {**self._gathered, **self._included, **self._rejected}, {}, {}
        self._rejected = changes
        update = join_updates({name: change.update for name, change in changes.items()})
        if update:
            undo = join_updates({name: change.undo or b"" for name, change in changes.items()})
            without_undo = frozenset(name for name, change in changes.items() if change.undo is None)
            self._unflushed.update(changes)
            self._flush(sequence + 1)
            self._open_pending.add(sequence, update, undo, without_undo)
            for name in without_undo:
                self._note_migration(name, changes[name].update)
        self._rejected = {}
        self._cursor = sequence + 1
        return update

    def peek(self) -> bytes:
        """Return the update that `capture` would return. `discard` must follow.

        Raises:
            UnsupportedChange: as for `capture`.
        """
        self._read_changes(self._names)
        return join_updates({name: change.update for name, change in self._rejected.items()})

    def read_early(self) -> bool:
        """Read the stores' changes ahead of `capture`, and return whether there are any.

        Either `discard` must follow, or a `capture` that examines only stores without such a change.

        Raises:
            UnsupportedChange: as for `capture`.
        """
        self._read_changes(self._names)
        self._gathered, self._rejected = self._rejected, {}
        return bool(self._gathered)

    def include(self, update: bytes, sequence: int) -> None:
        """Apply an update from `peek` to stores that are unchanged since then, as a part of the request `sequence`.

        `capture` must follow, and must not examine these stores. Only a rebuild can undo the change.
        """
        self._require_known()
        for name, store_update in split_update(update, self._names).items():
            self._unknown.add(name)
            self._apply(name, sequence, store_update)
            self._unknown.remove(name)
            self._included[name] = Change(store_update, None)

    def skip(self, sequence: int) -> None:
        """Move the cursor past a request that changed nothing, or whose changes were discarded."""
        self._require_ahead(sequence)
        self._cursor = sequence + 1

    def discard(self) -> bool:
        """Undo whatever has changed since the last captured request; return whether there was anything.

        Raises:
            RestartNeeded: a database could not undo its change.
        """
        has_changed = self._undo_uncaptured()
        self._rebuild()
        return has_changed

    def revert_files(self) -> None:
        """Undo the uncaptured changes of the file stores without needing free space. `discard` must follow."""
        for name, store in self.stores.items():
            revert = getattr(store, "revert", None)
            if revert is not None and name not in self._unknown:
                self._unknown.add(name)
                self._unflushed.add(name)
                with suppress(StoreError):  # `discard` then rebuilds the store.
                    revert()
                    self._unknown.remove(name)

    def rewind(self, cursor: int) -> None:
        """Undo every request from `cursor` on, and every change that was not captured.

        Raises:
            RestartNeeded: a database could not undo its changes.
        """
        durable_cursor = self._open_journal.cursor
        if not durable_cursor <= cursor <= self._cursor:
            raise StoreError(f"cannot rewind to {cursor}: outside {durable_cursor} to {self._cursor}")
        self._undo_uncaptured()
        self._undo_pending(cursor)
        if cursor < self._copies.cursor and not self._copies.has_kept:
            self._flush(cursor)
        self._rebuild()

    def apply_updates(self, updates: Sequence[SequencedUpdate], up_to: int) -> None:
        """Apply settled updates; afterwards `cursor() == up_to + 1`."""
        self._require_ahead(up_to + 1)
        if updates:
            self.check_unchanged()
        for sequence, update in updates:
            self._require_ahead(sequence)
            by_store = split_update(update, self._names)
            self._unknown.update(by_store)
            for name, store_update in by_store.items():
                self._apply(name, sequence, store_update, may_defer=True)
            self._open_pending.add(sequence, update, b"", frozenset(by_store))
            self._unknown.clear()
            self._cursor = sequence + 1
        self._cursor = max(self._cursor, up_to + 1)
        if updates:
            self._apply_deferred(self._names)
            self._flush(self._cursor)

    # ── durability ──

    def sync(self) -> int:
        """Make everything durable; return the durable cursor."""
        return self.sync_before(self._cursor)

    def sync_before(self, cursor: int) -> int:
        """Make the state before `cursor` durable, and nothing later; return the durable cursor.

        Raises:
            JournalError: for example on a full disk. The durable state is unchanged, and the call may be repeated.
        """
        journal = self._open_journal
        if cursor > self._cursor:
            raise StoreError(f"cannot sync before {cursor}: the cursor is {self._cursor}")
        self._maybe_release()
        if cursor <= journal.cursor:
            self._advance_resume_point()
            return journal.cursor
        try:
            journal.append(self._open_pending.updates(journal.cursor, cursor), cursor)
        except JournalError:
            self._drop_next_journal()  # Frees space for the next attempt.
            raise
        self._maybe_compact(cursor)
        self._open_pending.release_before(cursor)
        self._advance_resume_point()
        return cursor

    def _advance_resume_point(self) -> None:
        """Mark the databases at `cursor()`. The first sync that reaches the marks makes them the resume point."""
        if not self._resumable or self._unknown or self._rejected:
            return
        try:
            if self._open_journal.cursor < self._cursor:
                self._maybe_install_marks()
            if self._next_marks is None or self._open_journal.cursor == self._cursor:
                marks = {name: mark for name, store in self._resumable.items() if (mark := store.mark())}
                self._next_marks = Marks(self._cursor, marks)
                self._maybe_install_marks()
        except StoreError as error:  # The journal is complete without a new resume point.
            _logger.warning("the next start may have to rebuild the database: %s", error)

    def _maybe_install_marks(self) -> None:
        """Make `_next_marks` the resume point, once the journal has reached their cursor."""
        marks = self._next_marks
        if marks is None or marks.cursor > self._open_journal.cursor:
            return
        if not marks.by_store:
            self._drop_resume_point()
            return
        self._point, self._next_marks = locate(marks, self._open_journal, self._names, self._point), None
        write_point(self._directory / RESUME_FILE, self._point)
        if not self._copies.has_kept:  # Otherwise a rescue may need an earlier mark.
            for name, mark in marks.by_store.items():
                self._resumable[name].release_before(mark)

    def _drop_resume_point(self) -> None:
        self._point = self._next_marks = None
        remove_file(self._directory / RESUME_FILE)

    def _flush(self, cursor: int) -> None:
        """Make the live stores the copy of last resort, unless the kept ones have later changes."""
        if not self._copies.is_superseded_at(cursor):
            for name in sorted(self._unflushed.intersection(self._resumable) - self._unknown):
                self.stores[name].flush()  # Its marks depend on this; see `ResumableStore`.
                self._unflushed.remove(name)
            return
        for name in sorted(self._unflushed - self._unknown):
            if name in self._copies.directories:
                self.stores[name].flush()
            self._unflushed.remove(name)
        self._copies.record(cursor)

    def _maybe_release(self) -> None:
        """Delete the kept copies if the live stores have caught up with them."""
        if self._copies.has_kept and not self._unknown:
            self._flush(self._cursor)

    def _maybe_compact(self, cursor: int, weight: int = 1) -> None:
        """Replace the journal with a new snapshot once its updates, times `weight`, are larger than its snapshot.

        Under steady load some change is always tentative, so the live stores are ahead of `cursor`. The snapshot is
        therefore taken at `cursor()` and installed by the first sync that reaches it. A rewind below it discards it.
        """
        journal = self._open_journal
        update_bytes = journal.update_bytes + self._extra_bytes
        is_long = weight * update_bytes > max(journal.snapshot_bytes, self._compaction_bytes_min)
        # The disk has room for either a kept copy or a second snapshot; see docs/install.md#disk.
        is_due = self.may_compact and not self._copies.has_kept and (is_long or self._has_migrated)
        try:
            if is_due and self._next_journal is None and not self._unknown and not self._rejected:
                self._has_migrated = False
                with self._without_writers():
                    self._next_journal = self._write_snapshot(self._cursor, state_fields(self.stores))
                    self.check_unchanged()  # A stray change must not become durable.
            if self._next_journal is None or self._next_journal.cursor > cursor:
                return
            self._next_journal.append(self._open_pending.updates(self._next_journal.cursor, cursor), cursor)
        except (JournalError, StrayChange) as error:
            self._drop_next_journal()
            if isinstance(error, StrayChange):
                raise
            return  # No space for a second snapshot. The journal is complete without it.
        self._install_next_journal()

    def check_disk(self) -> Check:
        """Look for damage in the journal and in the stores. A damaged resume point only causes a rebuild."""
        yield from until_replaced(lambda: self._journal, self._open_journal.check())
        path = self._directory / CURSOR_FILE
        if self._copies.cursor and decode_cursor(read_disk(path, 0, CHUNK_BYTES) or b"") != self._copies.cursor:
            raise Damage(f"{path} is damaged")
        for name, store in self.stores.items():
            if isinstance(store, CheckedStore) and name in self._copies.directories:
                yield from store.check_disk(self._copies.directories[name])
            elif not isinstance(store, MigrationMark):
                yield Uncovered(f"the store {name} was not checked")

    # ── snapshots ──

    def take_state(self, part_bytes_max: int) -> Iterator[bytes]:
        """Yield the canonical state, read from the live stores. Nothing may change them until the iterator ends."""
        self._require_known()
        return cut_into_parts((pack_fields([field]) for field in state_fields(self.stores)), part_bytes_max)

    def set_state(self, point: int, parts: Iterator[bytes]) -> None:
        """Replace the whole state, atomically and durably. After a failure the durable state is the previous one."""
        fields = checked_fields(read_fields(parts), self._names, self._optional)
        self._next_journal = self._write_snapshot(point, fields)
        try:
            self._unknown.update(self._names)
            for name, records in split_state(self._next_journal.snapshot(), self._names, self._optional):
                self._load(name, records)
        except BaseException:
            self._drop_next_journal()
            raise
        self._restart_from_next_journal()
        self._flush(point)
        self._advance_resume_point()

    def adopt(self, point: int) -> None:
        """Make the live content the durable state at `point`, for example after `Store.load`."""
        self._next_journal = self._write_snapshot(point, state_fields(self.stores))
        self._restart_from_next_journal()

    def describe_update(self, update: bytes) -> list[tuple[str, bytes]]:
        """Return a readable label and the new value of each changed row or file. The stores need not be open."""
        return [
            (f"{name}: {label}", value)
            for name, store_update in split_update(update, self._names).items()
            for label, value in self.stores[name].describe_update(store_update)
        ]

    def describe_state(self, parts: Iterable[bytes]) -> Iterator[tuple[str, bytes]]:
        """Yield a readable label and the value of each row or file in the parts of `take_state`."""
        for name, records in split_state(read_fields(parts), self._names, self._optional):
            for label, value in self.stores[name].describe_state(records):
                yield f"{name}: {label}", value

    # ── internals ──

    @property
    def _open_journal(self) -> Journal:
        assert self._journal is not None, "the state is not open"
        return self._journal

    @property
    def _open_pending(self) -> PendingChanges:
        assert self._pending is not None, "the state is not open"
        return self._pending

    def _require_ahead(self, sequence: int) -> None:
        if sequence < self._cursor:
            raise StoreError(f"sequence number {sequence} is below the cursor {self._cursor}")

    def _require_known(self) -> None:
        if self._unknown or self._rejected:
            names = ", ".join(sorted(self._unknown.union(self._rejected)))
            raise StoreError(f"a failed change to these stores has not been undone: {names}")

    def _read_changes(self, names: list[str]) -> None:
        """Capture stores into `_rejected`, where the changes stay unless the caller accepts them."""
        self._require_known()
        for name in names:
            self._read_change(name)

    def _read_change(self, name: str) -> None:
        self._unknown.add(name)
        try:
            change = self.stores[name].capture()
        except UndoneChange:
            self._unknown.remove(name)
            raise
        except Exception as error:
            # The same request fails on every replica, so a defect of the store must not stop the domain.
            if isinstance(error, UnsupportedChange) or _is_host_failure(error):
                raise
            raise UnsupportedChange(f"the store {name} cannot capture it: {_describe(error)}") from error
        self._unknown.remove(name)
        if change.update:
            self._rejected[name] = change

    def _undo_uncaptured(self) -> bool:
        """Undo the changes that no request has accepted, newest first. Return whether there were any."""
        has_changed = bool(self._unknown or self._rejected)
        for name in self._names:
            earlier, gathered = self._rejected.pop(name, None), self._gathered.pop(name, None)
            if name in self._unknown:
                continue
            try:
                self._read_change(name)
            except StoreError:
                has_changed = True
            for change in (self._rejected.pop(name, None), earlier, gathered):
                if change is not None:
                    has_changed = True
                    self._undo(name, change.undo)
        return has_changed

    def _undo_pending(self, cursor: int) -> None:
        changes = self._open_pending.since(cursor)
        self._unknown.update(*(change.without_undo for change in changes))
        try:
            for change in reversed(changes):
                for name, undo in split_update(self._open_pending.undo(change), self._names).items():
                    self._undo(name, undo)
        except StoreError:  # The undo data is unreadable.
            self._unknown.update(self._names)
        self._open_pending.drop_from(cursor)
        self._cursor = cursor
        if self._next_journal is not None and self._next_journal.cursor > cursor:
            self._drop_next_journal()
        if self._next_marks is not None and self._next_marks.cursor > cursor:
            self._next_marks = None

    def _undo(self, name: str, undo: bytes | None) -> None:
        """Apply undo data, or leave the store to `_rebuild`."""
        is_known = name not in self._unknown
        self._unknown.add(name)
        if is_known and undo is not None:
            self._unflushed.add(name)
            try:
                self.stores[name].apply(undo)
            except Exception:  # noqa: BLE001 - whatever the cause, the rebuild replaces the content
                return
            self._unknown.remove(name)

    def _rebuild(self, spans: Sequence[Span] = ()) -> None:
        """Bring the stores with unknown content to `cursor()`. `spans` limits what is read of the journal."""
        if not self._unknown:
            return
        journal = self._open_journal
        # Make room for the kept copies, but only once. Otherwise frequent rebuilds would prevent every compaction.
        if self._next_journal is not None and not self._is_compaction_late:
            self._drop_next_journal()
            self._is_compaction_late = True
        for name in sorted(self._unknown):
            if isinstance(self.stores[name], DatabaseStore) and self._copies.is_exposed(name):
                raise RestartNeeded(f"the database of the store {name} must be rebuilt")
            self._copies.keep(name, getattr(self.stores[name], "exclusions", None))
        for name, records in split_state(journal.snapshot(spans), self._names, self._optional):
            if name in self._unknown:
                self._load(name, records)
        pending = self._open_pending.updates(journal.cursor, self._cursor)
        self._replay(chain(journal.updates(spans), pending), self._unknown)
        self._unknown.clear()
        self._maybe_release()

    def _journal_records(self, name: str) -> Iterator[bytes]:
        journal = self._open_journal
        for owner, records in split_state(journal.snapshot(), self._names, self._optional):
            if owner == name:
                yield from records
                break
        for _, update in chain(journal.updates(), self._open_pending.updates(journal.cursor, self._cursor)):
            yield from unpack_fields(split_update(update, self._names).get(name, b""))

    def _note_migration(self, name: str, update: bytes) -> None:
        """Count what an update would cost a rebuild, which decides when the journal is compacted."""
        self._has_migrated |= name in self._migrating and self._migrating[name].is_migration(update)
        if name in self._weighing:
            self._extra_bytes += self._weighing[name].extra_bytes(update)

    def _replay(self, updates: Iterable[SequencedUpdate], names: Collection[str]) -> None:
        for sequence, update in updates:
            for name, store_update in split_update(update, self._names).items():
                if name in names:
                    self._apply(name, sequence, store_update, may_defer=True)
        self._apply_deferred(names)

    def _apply_deferred(self, names: Collection[str]) -> None:
        """Make the stores that defer updates finish them, by applying an empty one."""
        for name in [name for name in names if hasattr(self.stores[name], "defer")]:
            self._unknown.add(name)
            self._apply(name, self._cursor - 1, b"")
            self._unknown.remove(name)

    def _load(self, name: str, records: Iterator[bytes]) -> None:
        self._unflushed.add(name)
        with _replaying(f"the store {name} cannot load a snapshot"):
            self.stores[name].take_state(records)

    def _apply(self, name: str, sequence: int, update: bytes, may_defer: bool = False) -> None:
        store = self.stores[name]
        self._unflushed.add(name)
        self._note_migration(name, update)
        apply = getattr(store, "defer", store.apply) if may_defer else store.apply
        try:
            with _replaying(f"the store {name} cannot apply the update of request {sequence}"):
                apply(update)
        except ReplayFailed:
            if name in self._resumable:  # Either its content or its record of this update is wrong.
                self._drop_resume_point()
            raise

    def _write_snapshot(self, cursor: int, fields: Iterator[bytes]) -> Journal:
        self._drop_next_journal()
        return Journal.create(self._directory / _NEXT_JOURNAL, cursor, fields)

    def _restart_from_next_journal(self) -> None:
        self._unknown.update(self._names)
        self._install_next_journal()
        self._open_pending.drop_from(0)
        self._cursor = self._open_journal.cursor
        self._rejected = {}
        self._unknown.clear()

    def _install_next_journal(self) -> None:
        """Switch to the next journal. After a failure, either file may be the durable one, so neither is written to."""
        assert self._next_journal is not None
        self._drop_resume_point()
        self._extra_bytes, self._is_compaction_late, self._closed_point = 0, False, None
        previous, installed = self._journal, self._next_journal
        self._journal = self._next_journal = None
        if previous is not None:
            previous.close()
        try:
            installed.install(self._directory / JOURNAL)
        except JournalError:
            installed.close()
            raise
        self._journal = installed

    def _drop_next_journal(self) -> None:
        if self._next_journal is not None:
            self._next_journal.delete()
            self._next_journal = None


@contextmanager
def _replaying(failure: str) -> Iterator[None]:
    try:
        yield
    except Exception as error:
        if _is_host_failure(error):
            raise
        raise ReplayFailed(f"{failure}: {_describe(error)}") from error


def _is_host_failure(error: BaseException | None) -> bool:
    """Whether this replica's disk or memory has failed, so that the same operation may succeed on another one."""
    while error is not None:
        if isinstance(error, (JournalError, MemoryError)) or getattr(error, "errno", None) in _HOST_FAILURES:
            return True
        error = error.__cause__
    return False


def _describe(error: Exception) -> str:
    return str(error) if isinstance(error, StoreError) else f"{type(error).__name__}: {error}"
