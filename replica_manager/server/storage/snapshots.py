"""Checkpoints of the cell state, stored in the same database as the log that continues from them.

Their keys are outside the range that agreement uses.
"""

import struct

from agreement.interface import compacted_through
from agreement.storage import DeleteRange, Put, StableStorage, Write
from replica_manager.core.cell.state import CellState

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
