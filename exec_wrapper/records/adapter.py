"""Makes a `ServiceAdapter` of one function over keys and values."""

import os
import sqlite3
import tempfile
import threading
from collections import deque
from collections.abc import Callable, Generator, Iterator, Sequence
from contextlib import closing, suppress
from pathlib import Path
from typing import IO

from exec_wrapper.errors import AdapterError, UpdateNotApplied, UsageError
from exec_wrapper.protocol.buckets import ALL_BUCKETS, ANSWERED, INVALID_LABEL, LABEL_BYTES, decode_label
from exec_wrapper.protocol.framing import EXECUTED_OVERHEAD_BYTES
from exec_wrapper.protocol.operator_requests import UNKNOWN_REQUEST, decode_quota_request, encode_usage
from exec_wrapper.protocol.wire import FRAME_BYTES_MAX, OPERATOR_PREFIX, Notice, StoreReport
from exec_wrapper.records.check import check_table
from exec_wrapper.records.encoding import (
    NO_CHANGE,
    Update,
    decode_snapshot_with_shares,
    decode_update,
    encode_snapshot,
    encode_update,
)
from exec_wrapper.records.overlay import Overlay, View
from exec_wrapper.records.rows import OutsideLabel, Rows, StoreFull, checked_quota
from exec_wrapper.records.table import Table, connect, select_rows, write_table
from exec_wrapper.scrub.steps import Check, until_replaced
from exec_wrapper.service_adapter import Outcome, RequestContext, SequencedUpdate, Snapshot
from exec_wrapper.state_parts import cut_into_parts

QUOTA_BYTES_DEFAULT = 1 << 30
STORE_FULL = b"error: the store is full, and nothing was changed; delete data or raise the quota"
RESULT_TOO_LARGE = b"error: the result exceeds [limits] frame_bytes_max, and nothing was changed; split the request"
"""Replicas vote on these two replies, so their texts must not change."""

_HEADROOM_BYTES = 64
"""An update must also fit into the frame that takes it to a passive replica."""
_REFUSAL_FILE = "refused"
"""Has the free bytes at the last refusal, while the store counts as full. It is not part of the state."""

Handle = Callable[[bytes, RequestContext, Rows], bytes]

LOG_BYTES_USUAL = 32 << 20
"""Up to this size of SQLite's log, a `SpooledSnapshot` copies nothing."""
SPOOLED_PER_LOG_BYTE = 4
"""Beyond it, the log grows by at most a quarter of the snapshot, and no request waits for the whole copy."""


class SpooledSnapshot:
    """Limits the disk space that a slowly read snapshot takes.

    SQLite cannot reuse its write-ahead log while a read transaction is open, so clients that overwrite the same rows
    could fill the disk. As the log grows, the writer therefore moves unread parts into a file, until the transaction
    can end. One thread reads the parts, and another one calls `keep_up`.
    """

    def __init__(self, source: Generator[bytes, None, None], database: Path) -> None:
        """`source` holds a read transaction of `database` until it ends."""
        self._source, self._log = source, Path(f"{database}-wal")
        self._log_bytes_free = max(LOG_BYTES_USUAL, self._log.stat().st_size)
        self._lock = threading.Lock()
        self._file: IO[bytes] | None = None
        """None unless there is something left to spool."""
        self._spooled: deque[tuple[int, int]] = deque()
        """The size and the offset of each unread part in the file."""
        self._failure: Exception | None = None

    def parts(self) -> Iterator[bytes]:
        """Yield the parts of the source. The file has no name, and is gone when this iterator is closed."""
        with tempfile.TemporaryFile(dir=self._log.parent) as file, closing(self._source):
            self._file = file
            try:
                yield from iter(lambda: self._next_part(file), None)
            finally:
                with self._lock:
                    self._file = None

    def keep_up(self) -> None:
        """Call this after each commit. An error fails the snapshot, and not the request."""
        if self._file is None:
            return
        try:
            due_bytes = SPOOLED_PER_LOG_BYTE * (self._log.stat().st_size - self._log_bytes_free)
        except FileNotFoundError:  # Another state has been loaded, so this log no longer grows.
            return
        if due_bytes > 0:
            with self._lock:
                try:
                    self._spool(due_bytes)
                except (OSError, sqlite3.Error, ValueError, TypeError) as error:  # The last two are from damaged rows.
                    self._file, self._failure = None, error
                    self._source.close()

    def _spool(self, due_bytes: int) -> None:
        while self._file is not None and self._file.tell() < due_bytes:
            part = next(self._source, None)
            if part is None:
                self._file = None
                return
            self._spooled.append((len(part), self._file.tell()))
            self._file.write(part)
            self._file.flush()

    def _next_part(self, file: IO[bytes]) -> bytes | None:
        with self._lock:
            if self._failure is not None:
                raise self._failure
            return os.pread(file.fileno(), *self._spooled.popleft()) if self._spooled else next(self._source, None)


class RecordAdapter:
    """Runs each request atomically, one at a time, and derives its update from the rows that it changes."""

    snapshot: Snapshot = "concurrent"
    lanes = 1

    def __init__(
        self,
        handle: Handle,
        directory: Path | str,
        *,
        service: str,
        version: str = "1",
        state_format: int = 1,
        read_prefixes: Sequence[bytes] = (),
        quota_bytes: int = QUOTA_BYTES_DEFAULT,
        is_labelled: bool = False,
        handle_operator: Handle | None = None,
    ) -> None:
        """Open the store, or create an empty one.

        Args:
            handle: returns the reply to a request. It must depend only on its arguments, and must not keep `rows`.
            directory: holds the files of this store alone.
            service: the name of the service.
            version: for display only.
            state_format: the version of the service's keys and values. Rows of lower formats are loaded unchanged.
            read_prefixes: requests that start with one of these bypass the log, unless they change something.
            quota_bytes: the quota of a new store. The first change makes it part of the state. From then on, only
                a request can change it, so images with different values still agree.
            is_labelled: whether each request ends with a label; see `protocol.buckets`. Selective execution needs it.
            handle_operator: like `handle`, for the operator's requests other than that for the quota.

        Raises:
            UsageError: the quota is out of range.
        """
        self.service, self.version, self.state_format = service, version, state_format
        self.read_prefixes = tuple(read_prefixes)
        self._handle, self._directory, self._is_labelled = handle, Path(directory).absolute(), is_labelled
        try:
            self._first_quota_bytes = checked_quota(quota_bytes)
        except ValueError as error:
            raise UsageError(str(error)) from error
        self._table = Table(self._directory)
        self._handle_operator = handle_operator
        self._sent: SpooledSnapshot | None = None
        self.can_try = is_labelled
        self.can_try_in_order = type(self).execute is RecordAdapter.execute  # `try_request` would bypass an override.
        self._overlay: Overlay | None = None
        self._cursor = self._table.head.cursor
        self._reported: StoreReport | None = None
        self._refused_at_bytes: int | None = None
        with suppress(OSError, ValueError):
            self._refused_at_bytes = int((self._directory / _REFUSAL_FILE).read_bytes())
        self._saved_refusal = self._refused_at_bytes
        self.limit_results(FRAME_BYTES_MAX - EXECUTED_OVERHEAD_BYTES)

    def limit_results(self, bytes_max: int) -> None:
        """Refuse each request whose reply and update together do not fit into `bytes_max`."""
        self._result_bytes_max = bytes_max - _HEADROOM_BYTES

    def take_notices(self) -> list[Notice]:
        """Report the used bytes and the quota if they have changed. Updates in the overlay count too."""
        state = self._table if self._overlay is None else self._overlay.latest()
        used_bytes, quota_bytes = state.total_bytes(), state.quota().total_bytes or self._first_quota_bytes
        if not StoreReport(used_bytes, quota_bytes, True).is_still_full(self._refused_at_bytes or 0):
            self._refused_at_bytes = None
        self._save_refusal()
        is_refusing = self._refused_at_bytes is not None
        former, self._reported = self._reported, StoreReport(used_bytes, quota_bytes, is_refusing)
        return [] if self._reported == former else [self._reported.notice()]

    def repeat_notices(self) -> None:
        """Have the next `take_notices` report even what has not changed."""
        self._reported = None

    def execute(self, request: bytes, context: RequestContext) -> Outcome:
        """Run the service's function, and store its changes with the cursor."""
        outcome, change = self._run(bytes(request), context, self._table)
        if outcome.update:
            self._table.keep(context.sequence + 1, change, outcome.update)
        self._advance(context.sequence + 1)
        return outcome

    def try_request(self, request: bytes, context: RequestContext) -> Outcome:
        """Run the service's function, and leave its changes in the overlay."""
        overlay = self._open_overlay()
        outcome, change = self._run(bytes(request), context, overlay.begin(context.sequence))
        if outcome.update:
            overlay.keep(context.sequence, change, len(outcome.update))
        else:
            overlay.remove(context.sequence)
        return outcome

    def stage(self, sequence: int, update: bytes) -> None:
        """Put an update into the overlay."""
        try:
            change = decode_update(update)
        except ValueError as error:
            raise UpdateNotApplied(str(error)) from error
        overlay = self._open_overlay()
        view = overlay.begin(sequence)
        for bounds in change.ranges:
            view.delete_range(*bounds)
        for key, value in change.values:
            view.write(key, value)
        if update:
            overlay.keep(sequence, change, len(update))

    def drop_overlay(self) -> None:
        """Forget what was tried or staged."""
        if self._overlay is not None:
            self._overlay.close()
            self._overlay = None

    def apply_updates(self, updates: Sequence[SequencedUpdate], up_to: int) -> None:
        """Commit a batch at once. It is large already, and a passive replica may be suspended after it."""
        if updates:
            self._table.roll_back()
            try:
                self._table.apply((update for _, update in updates), up_to + 1)
            except ValueError as error:
                raise UpdateNotApplied(str(error)) from error
        self._advance(up_to + 1)

    def take_state(self, point: int, state_format: int, part_bytes_max: int) -> Iterator[bytes]:
        """Return the rows as they are now, from a read transaction of their own."""
        self._require_format(state_format)
        self._table.flush()
        self._sent = SpooledSnapshot(self._snapshot_parts(part_bytes_max), self._table.path)
        parts = self._sent.parts()
        next(parts)  # An empty part, which starts the read transaction and so fixes the content.
        return parts

    def set_state(self, point: int, state_format: int, parts: Iterator[bytes]) -> None:
        """Replace the state durably. Nothing changes until the last part has arrived."""
        self._require_format(state_format)
        try:
            quota, rows = decode_snapshot_with_shares(parts)
            write_table(self._directory, rows, point, *quota)
        except ValueError as error:
            raise UpdateNotApplied(str(error)) from error
        self.close()
        self._table, self._cursor = Table(self._directory), point

    def cursor(self) -> int:
        """Return the cursor."""
        return self._cursor

    def sync(self) -> int:
        """Make the state and the cursor durable."""
        self._table.roll_back()
        if self._table.head.cursor != self._cursor:
            self._table.commit(self._cursor)
        self._table.sync()
        return self._cursor

    def begin_reads(self) -> None:
        """Reads need no preparation."""

    def read(self, lane: int, request: bytes, context: RequestContext) -> bytes | None:
        """Decline a request that changes anything. There is one lane, and its next call undoes that change."""
        outcome, _ = self._run(bytes(request), context, self._table)
        return None if outcome.update else outcome.reply

    def end_reads(self, up_to: int) -> None:
        """Move the cursor past the reads."""
        self._advance(up_to + 1)

    def check_disk(self) -> Check:
        """Look for damage in the file."""
        self._table.flush()
        yield from until_replaced(lambda: self._table, check_table(self._table))

    def close(self) -> None:
        """Close the files."""
        self.drop_overlay()
        self._table.close()

    def close_disk(self) -> None:
        """See `ServiceAdapter`. Closing moves SQLite's log into its file, so the next start has no log to read."""
        self.close()

    def _save_refusal(self) -> None:
        """Only a warning depends on the file, so a failure must not stop the replica. The next call tries again."""
        if self._saved_refusal != self._refused_at_bytes:
            with suppress(OSError):
                text = "" if self._refused_at_bytes is None else str(self._refused_at_bytes)
                (self._directory / _REFUSAL_FILE).write_bytes(text.encode())
                self._saved_refusal = self._refused_at_bytes

    def _open_overlay(self) -> Overlay:
        if self._overlay is None:
            self._overlay = Overlay(self._table)
        return self._overlay

    def _advance(self, cursor: int) -> None:
        self._cursor = cursor
        if self._sent is not None:
            self._sent.keep_up()
        if self._overlay is not None:
            self._overlay.trim(cursor)

    def _run(self, request: bytes, context: RequestContext, table: Table | View) -> tuple[Outcome, Update]:
        """Run a request, and leave its change open. It may be kept only if there is an update."""
        self._table.roll_back()
        handle, buckets, mark = self._handle, ALL_BUCKETS, b""
        if request.startswith(OPERATOR_PREFIX):
            handle = self._answer_operator
        elif self._is_labelled:
            label = decode_label(request)
            if label is None:
                return _refusal(bytes([INVALID_LABEL]))
            request, buckets, mark = request[:-LABEL_BYTES], label[1], bytes([ANSWERED])
        rows = Rows(table, self._first_quota_bytes, buckets)
        try:
            try:
                reply = mark + handle(request, context, rows)
            finally:
                if rows.refused_at_bytes is not None:
                    self._refused_at_bytes = rows.refused_at_bytes
                rows.require_no_failure()
                rows.require_within_label()
        except OutsideLabel as outside:
            return _refusal(bytes(outside.args))
        except StoreFull:
            return _refusal(mark + STORE_FULL)
        change = rows.as_update()
        update = encode_update(change)
        if len(reply) + len(update) > self._result_bytes_max:
            return _refusal(mark + RESULT_TOO_LARGE)
        return Outcome(reply, update), change

    def _answer_operator(self, payload: bytes, context: RequestContext, rows: Rows) -> bytes:
        quota_bytes = decode_quota_request(payload)
        if quota_bytes is None:
            return self._handle_operator(payload, context, rows) if self._handle_operator else UNKNOWN_REQUEST
        if quota_bytes:
            rows.set_quota(quota_bytes)
        return encode_usage(*rows.usage())

    def _snapshot_parts(self, part_bytes_max: int) -> Generator[bytes, None, None]:
        """Yield once when the content is fixed, and then the parts."""
        with closing(connect(self._table.path)) as database, closing(select_rows(database)) as rows:
            pieces = encode_snapshot(rows, *self._table.quota())
            yield b""
            yield from cut_into_parts(pieces, part_bytes_max)

    def _require_format(self, state_format: int) -> None:
        if state_format > self.state_format:
            raise AdapterError(f"state format {state_format} needs a newer version of {self.service}")


def _refusal(reply: bytes) -> tuple[Outcome, Update]:
    return Outcome(reply, b""), NO_CHANGE
