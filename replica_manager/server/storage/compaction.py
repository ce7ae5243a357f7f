"""When the cell state is written down, and when the log below it may go.  Pure: the shell writes and compacts.

A checkpoint is always one at which the log will begin: what is below decides with which timestamps and roles the log
above has to be read again.

Source: design "Log and checkpoints" (A4; `L4` of its list of traps).
"""

from typing import NamedTuple

from agreement.storage import Write
from replica_manager.core.cell.state import CellState
from replica_manager.protocol.member_state import MemberState
from replica_manager.server.storage.snapshots import delete_checkpoints_before, put_checkpoint


class LogStep(NamedTuple):
    """One step: first `compact_through`, then `write`."""

    write: Write
    position: int = 0
    """Of the checkpoint that `write` is, to be told to `on_written`; 0: it is none."""
    compact_through: int = 0
    """Up to where agreement may forget the log; 0: nothing."""


class LogKeeping:
    """The checkpoints of one server's log."""

    def __init__(self, interval_entries: int, interval_bytes: int) -> None:
        """Write a checkpoint every `interval_entries` entries or `interval_bytes`; the log begins with the cell."""
        self._interval_entries = interval_entries
        self._interval_bytes = interval_bytes
        self._is_writing = False
        self._written = 0
        self._written_bytes = 0
        """What `log_bytes` was at the newest checkpoint."""
        self._compacted = 0
        self._compacted_bytes = 0
        self.awaits_gap = False
        """Whether a checkpoint is due, and waits for a gap between large entries."""
        self.wanted_on_disk = 0
        """Up to where sleepers must not wait for their next refresh to have everything on their disks.

        They are woken for updates: large requests that change nothing would let the log grow for hours meanwhile.
        """

    def next_step(self, cell: CellState, standing: MemberState, durable_here: int, log_bytes: int) -> LogStep | None:
        """Return what is to be done now: a new checkpoint, or the log cut where every domain's disk covers it (A4).

        Args:
            cell: the cell state as it is now.
            standing: what this server is to the cell.
            durable_here: up to where every domain of this server has on its disk what was agreed.
            log_bytes: what this process has found in the log and added to it, cut or not.
        """
        if self._written > self._compacted:
            if log_bytes - self._compacted_bytes >= 2 * self._interval_bytes:
                self.wanted_on_disk = self._written
            # Of a learner the cell expects nothing yet; but when it has joined its domains come back by its own log.
            # The disk of a stopped domain may be below `durable_all` if its server had only just joined.
            is_covered = self._written <= cell.durable_all and not cell.revival.ended
            is_covered = is_covered or standing is MemberState.LEARNING
            return self._compact() if is_covered and self._written <= durable_here else None
        is_long = log_bytes - self._compacted_bytes >= self._interval_bytes
        if not self._is_writing and (is_long or cell.sequence - self._compacted >= self._interval_entries):
            # The checkpoint would hold the fragments of incomplete entries.
            self.awaits_gap = cell.partials.is_large and log_bytes - self._compacted_bytes < 2 * self._interval_bytes
            return None if self.awaits_gap else self.write(cell, log_bytes)
        return None

    def write(self, cell: CellState, log_bytes: int) -> LogStep:
        """Return the step that writes the cell state down as it is now."""
        self._is_writing, self.awaits_gap = True, False
        self._written_bytes = log_bytes
        return LogStep(put_checkpoint(cell.sequence, cell), position=cell.sequence)

    def on_written(self, position: int) -> None:
        """The checkpoint at `position` is durable."""
        self._is_writing = False
        self._written = position

    def _compact(self) -> LogStep:
        self._compacted, self._compacted_bytes = self._written, self._written_bytes
        # Older checkpoints go with the next write of the log, and so not before its base has moved.
        return LogStep(delete_checkpoints_before(self._compacted), compact_through=self._compacted)
