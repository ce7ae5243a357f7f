"""Stores checkpoints of the cell state, reads them at startup, and decides whether a server may resume from its log.

The checkpoints are in the same database as the log that continues from them, under keys that agreement does not use.

A disk's *cursor* is the next sequence number that it needs, so an empty disk has the cursor 1. A restart must refuse
such a disk if compacted entries have changed the service's state. `put_compacted_change` notes that they have.

Source: docs/internals/rules.md, S4: no vote from an incomplete log.
"""

import struct
from collections.abc import Iterator
from typing import NamedTuple

from agreement.changes import VIEW_BYTES_MIN
from agreement.identifiers import Identity
from agreement.interface import compacted_through, is_log_empty, log_owner, scan_log
from agreement.storage import DeleteRange, Put, StableStorage, Write
from replica_manager.core.cell.state import CellState
from replica_manager.protocol.large_values import ValueBuffer, view_of
from replica_manager.protocol.member_state import NOT_SYNCED, MemberState
from replica_manager.server.storage.clean_stop import EMPTY

_KEY = b"m/cell-state/"
_KEY_END = b"m/cell-state0"
_CHANGE_KEY = b"m/compacted-change"
_SEEN_KEY = _CHANGE_KEY + b"/seen"
"""Is read together with `_CHANGE_KEY`, and the higher value counts."""
_CHANGES_NOTED_SINCE = 5
"""Releases that know only earlier protocol versions compact the log without `put_compacted_change`."""
_POSITION = struct.Struct(">Q")


def put_checkpoint(position: int, cell: CellState) -> Write:
    """Return the write that stores the cell state after entry `position`."""
    return Put(_KEY + _POSITION.pack(position), cell.encode())


def delete_checkpoints_before(position: int) -> Write:
    """Return the write that deletes older checkpoints. Apply it only after the log is compacted up to `position`."""
    return DeleteRange(_KEY, _KEY + _POSITION.pack(position))


def delete_all_checkpoints() -> Write:
    """Return the write that deletes all checkpoints, so that those of an abandoned log are not used with the
    next one.
    """
    return DeleteRange(_KEY, _KEY_END)


def put_compacted_change(sequence: int) -> Write:
    """Return the write that notes a change of the service's state which only the domains' disks still have."""
    return Put(_CHANGE_KEY, _POSITION.pack(sequence))


def put_no_disk_is_empty() -> Write:
    """Return the write that makes a restart refuse the cursor 1, because the domains began with a snapshot."""
    return put_compacted_change(1)


def put_disks_seen(*, may_be_empty: bool) -> Write:
    """Return the write that says whether the cursor 1 is valid. It does not overrule `put_compacted_change`."""
    return Put(_SEEN_KEY, _POSITION.pack(0 if may_be_empty else 1))


def may_hide_changes(storage: StableStorage, checkpoint: CellState | None) -> bool:
    """Return whether requests were compacted without a note of whether they have changed the state."""
    if checkpoint is None or not checkpoint.last_timestamp_us or list(storage.scan(_CHANGE_KEY, _CHANGE_KEY + b"0")):
        return False
    return checkpoint.version < _CHANGES_NOTED_SINCE or not checkpoint.mode.has_passive_replicas


def _read_compacted_change(storage: StableStorage) -> int:
    return max((int.from_bytes(value) for _, value in storage.scan(_CHANGE_KEY, _CHANGE_KEY + b"0")), default=0)


def read_checkpoint(storage: StableStorage) -> CellState | None:
    """Return the oldest checkpoint at or after the start of the stored log; None if the log was never compacted.

    The checkpoint may be ahead of the log's start. The entries in between are delivered again and skipped, which is
    safe because every domain has them on its disk.

    Raises:
        LookupError: the log was compacted, but there is no such checkpoint.
        ReleaseTooOld: a newer release wrote the checkpoint.
    """
    base = compacted_through(storage)
    if base == 0:
        return None
    for _, value in storage.scan(_KEY + _POSITION.pack(base), _KEY_END):
        return CellState.decode(value)
    raise LookupError(f"the log is compacted through position {base}, but no cell state is stored at or after it")


class StartState(NamedTuple):
    """The member state and the persistent state with which a server starts."""

    member_state: MemberState
    identity: Identity | None = None
    """The identity that owns the log; None if there is no usable log."""
    cell: CellState | None = None
    """The checkpoint from which the log is replayed; None for the state of a new cell."""
    objection: str = ""
    """Why a server that should have resumed from its log cannot; empty if it can."""
    compacted_change: int = 0
    """See `put_compacted_change`; 0 if none is known."""


def recall(storage: StableStorage, standing: MemberState, *, is_complete: bool) -> StartState:
    """Return the state with which a server starts.

    A server may resume under its identity only with its complete log, because an acceptor that has forgotten a promise
    or a vote could help choose two values for one slot. Otherwise it starts as a learner.

    The log is read only if `standing` is `RETURNING`. `is_complete`: whether it is certain to contain every
    acknowledged write.
    """
    if standing is not MemberState.RETURNING:
        return StartState(standing)
    if is_log_empty(storage):
        return StartState(MemberState.LEARNING, objection=EMPTY)
    if not is_complete:
        return StartState(MemberState.LEARNING, objection=NOT_SYNCED)
    identity = log_owner(storage)
    if identity is None:
        return StartState(MemberState.LEARNING, objection="the log does not name the member that wrote it")
    try:
        return StartState(standing, identity, read_checkpoint(storage), "", _read_compacted_change(storage))
    except LookupError as error:
        return StartState(MemberState.LEARNING, objection=str(error))


def read_log(storage: StableStorage, buffer: ValueBuffer) -> Iterator[tuple[bytes, bytes]]:
    """Yield the records of the agreement log in no particular order. Large values are views of `buffer`.

    A restarted server replays its whole log at once, and uploads can make that hundreds of megabytes.
    """
    spans: list[tuple[bytes, int, int]] = []
    for key, value in scan_log(storage):
        if len(value) < VIEW_BYTES_MIN:
            yield key, value
        else:
            spans.append((key, len(buffer), len(buffer) + len(value)))
            buffer.append(value)
    whole = view_of(buffer.value())
    yield from ((key, whole[start:end]) for key, start, end in spans)


# -- when to write a checkpoint, and when to compact the log up to it ------------------------------------------
# The log is only ever compacted up to a checkpoint. Replaying the rest needs the cell state at that position, which
# determines the timestamps and roles of the later entries.
#
# Source: docs/internals/rules.md, A4: store before sending, and L4: cell restart from disks and log.


class LogStep(NamedTuple):
    """One step for the caller: first compact the log to `compact_through`, then perform `write`."""

    write: Write
    position: int = 0
    """If `write` is a checkpoint, its position, to be passed to `on_written`; otherwise 0."""
    compact_through: int = 0
    """The sequence number up to which agreement may delete the log; 0 for none."""


class LogCompactor:
    """Schedules the checkpoints and the compaction of one server's log."""

    def __init__(self, interval_entries: int, interval_bytes: int) -> None:
        """Write a checkpoint after every `interval_entries` entries or `interval_bytes` bytes, whichever comes
        first.
        """
        self._interval_entries = interval_entries
        self._interval_bytes = interval_bytes
        self._is_writing = False
        self._written = 0
        self._written_bytes = 0
        """The value of `log_bytes` at the newest checkpoint."""
        self._written_change = 0
        self._compacted = 0
        self._compacted_bytes = 0
        self.awaits_gap = False
        """Whether a checkpoint is due but is waiting until no large entry is incomplete."""
        self.wanted_on_disk = 0
        """The position up to which passive replicas must sync to disk now, without waiting for their next refresh.

        Refreshes are triggered by updates, so large requests that change nothing could let the log grow for hours.
        """

    def next_step(self, cell: CellState, standing: MemberState, durable_here: int, log_bytes: int) -> LogStep | None:
        """Return the step that is due, if any: a new checkpoint, or compaction up to the last one.

        The log is compacted only when every domain's disk covers the checkpoint. A domain that boots from its disk can
        therefore always replay the rest of the log (docs/internals/rules.md, L4).

        Every domain of this server has its state on disk up to position `durable_here`. `log_bytes` is the total that
        this process has found in the log or added to it, including compacted entries.
        """
        if self._written > self._compacted:
            if log_bytes - self._compacted_bytes >= 2 * self._interval_bytes:
                self.wanted_on_disk = self._written
            # The disk of a stopped domain may be below `durable_all` if its server had only just joined, so keep the
            # log while such a domain may boot again. A learner has no part in `durable_all` yet, but `durable_here`
            # still applies: after it has joined, its domains restart from its own log.
            is_covered = self._written <= cell.durable_all and not cell.revival.ended
            is_covered = is_covered or standing is MemberState.LEARNING
            return self._compact() if is_covered and self._written <= durable_here else None
        is_long = log_bytes - self._compacted_bytes >= self._interval_bytes
        if not self._is_writing and (is_long or cell.sequence - self._compacted >= self._interval_entries):
            # A checkpoint taken now would contain the fragments of incomplete entries.
            self.awaits_gap = cell.partials.is_large and log_bytes - self._compacted_bytes < 2 * self._interval_bytes
            return None if self.awaits_gap else self.write(cell, log_bytes)
        return None

    def write(self, cell: CellState, log_bytes: int) -> LogStep:
        """Return the step that writes a checkpoint of the current cell state."""
        self._is_writing, self.awaits_gap = True, False
        self._written_bytes = log_bytes
        return LogStep(put_checkpoint(cell.sequence, cell), position=cell.sequence)

    def writes_of(self, step: LogStep, last_change: int) -> tuple[Write, ...]:
        """Return all that a step must store. `last_change` is the last stable request with a non-empty update."""
        if step.position:
            self._written_change = last_change
        elif 0 < self._written_change <= step.compact_through:
            return step.write, put_compacted_change(self._written_change)
        return (step.write,)

    def on_written(self, position: int) -> None:
        """Note that the checkpoint at `position` is durable."""
        self._is_writing = False
        self._written = position

    def _compact(self) -> LogStep:
        self._compacted, self._compacted_bytes = self._written, self._written_bytes
        # Delete the older checkpoints with the next write to the log, so never before the log's start has moved.
        return LogStep(delete_checkpoints_before(self._compacted), compact_through=self._compacted)
