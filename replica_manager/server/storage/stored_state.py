"""With what a server starts: what its storage holds decides as what it can take part.

Source: design "Agreement stage", Identity (`S4` of its list of traps); 9.4.
"""

from collections.abc import Iterator
from typing import NamedTuple

from agreement.changes import VIEW_BYTES_MIN
from agreement.identifiers import Identity
from agreement.interface import is_log_empty, log_owner, scan_log
from agreement.storage import StableStorage
from replica_manager.core.cell.state import CellState
from replica_manager.protocol.large_values import ValueBuffer, view_of
from replica_manager.protocol.member_state import MemberState
from replica_manager.protocol.peer_messages import NOT_SYNCED
from replica_manager.server.storage.clean_stop import EMPTY
from replica_manager.server.storage.snapshots import read_checkpoint


class StartState(NamedTuple):
    """What a server starts with."""

    standing: MemberState
    identity: Identity | None = None
    """Whose log is there, to be read by agreement alone; None: nobody's that may be used."""
    cell: CellState | None = None
    """The cell state with which the log begins; None: that of a new cell."""
    objection: str = ""
    """Why a server that was to return with its memory cannot."""


def recall(storage: StableStorage, standing: MemberState, *, is_complete: bool) -> StartState:
    """Return with what a server starts that was to start as `standing`.

    Without its complete memory it takes part as somebody new, or not at all (`S4`).

    Args:
        storage: what is there.
        standing: what was wanted; only `RETURNING` needs a memory.
        is_complete: whether nothing of what was relied on can be missing.
    """
    if standing is not MemberState.RETURNING:
        return StartState(standing)
    if is_log_empty(storage):
        return StartState(MemberState.LEARNING, objection=EMPTY)
    if not is_complete:
        return StartState(MemberState.LEARNING, objection=NOT_SYNCED)
    identity = log_owner(storage)
    if identity is None:
        return StartState(MemberState.LEARNING, objection="the log is nobody's")
    try:
        return StartState(standing, identity, read_checkpoint(storage))
    except LookupError as error:
        return StartState(MemberState.LEARNING, objection=str(error))


def read_log(storage: StableStorage, buffer: ValueBuffer) -> Iterator[tuple[bytes, bytes]]:
    """Yield the records of the agreement log in no particular order; large values are views of `buffer`.

    A restarted server replays its whole log at once, and uploads make that hundreds of megabytes.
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
