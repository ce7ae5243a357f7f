"""Stores checkpoints of the cell state, reads them at startup, and decides whether a server may resume from its log.

The checkpoints are in the same database as the log that continues from them, under keys that agreement does not use.

Source: docs/protocol.md, S4: no vote from an incomplete log.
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
from replica_manager.protocol.member_state import MemberState
from replica_manager.protocol.peer_messages import NOT_SYNCED
from replica_manager.server.storage.clean_stop import EMPTY

_KEY = b"m/cell-state/"
_KEY_END = b"m/cell-state0"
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
        return StartState(standing, identity, read_checkpoint(storage))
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
