"""Keeps the stable updates that the disks of other servers lack, so that a server can resume after an absence.

A server may crash at any time, so the backlog always reaches back to what all live servers have reported as durable.
While a server is absent, it reaches back to that server's last report. A few MiB stay in memory, and the rest goes to
disk. No safety rule needs the backlog: at its limit, or if the disk fails, it is dropped, and the absent server returns
from snapshots.

Source: docs/internals/rules.md, L15: a returning server resumes with its own disks.
"""

from collections.abc import Callable

from agreement.errors import StorageError
from replica_manager.core.cell.state import CellState
from replica_manager.core.cell.transitions.absence import has_resumption
from replica_manager.core.execution.update_buffer import SegmentStore, SpoolSettings, UpdateBuffer
from replica_manager.protocol.peer_messages import FetchUpdates, Updates, UpdatesDropped

LARGE_UPDATES_MAX = 256
"""A large update stays in the file in which it has arrived, and so keeps a file descriptor open."""


class Backlog:
    """A second update buffer, which follows the first one and is trimmed by the progress of other servers."""

    def __init__(
        self,
        settings: SpoolSettings,
        cell: CellState,
        buffer: UpdateBuffer,
        store: SegmentStore,
        emit: Callable[..., None],
    ) -> None:
        """Start empty, at the prefix of `buffer`. With a disk limit of 0, nothing is ever kept."""
        self._settings, self._cell, self._buffer, self._emit = settings, cell, buffer, emit
        self.updates = UpdateBuffer(buffer.prefix, store)

    @property
    def is_enabled(self) -> bool:
        """Whether this server offers its backlog, and resumes from those of its peers."""
        return self._settings.disk_bytes_max > 0 and has_resumption(self._cell)

    def follow(self) -> None:
        """Take the new stable updates before the update buffer drops them, and drop those that no disk lacks."""
        if not self._settings.disk_bytes_max:
            return
        cell, updates = self._cell, self.updates
        updates.copy_from(self._buffer)
        durable = min([cell.durable_all, *(cell.members[server].durable for server in self._awaited())])
        updates.drop_below(durable + 1)
        if not updates.is_above(self._settings):
            return
        if updates.spool(self._settings):
            self._drop(f"they exceed backlog_bytes_max = {self._settings.disk_bytes_max} or the space in state_dir")
        elif updates.view_count > LARGE_UPDATES_MAX:
            self._drop(f"more than {LARGE_UPDATES_MAX} of them are large")

    def _awaited(self) -> list[int]:
        """Return the absent servers for which no update since their departure has been dropped."""
        return [server for server, one in self._cell.absences.items() if self.updates.dropped_through < one.left_at]

    def _drop(self, reason: str) -> None:
        if servers := self._awaited():
            self._emit("backlog_dropped", servers=sorted(servers), reason=reason)
        self.updates.restart_at(self.updates.prefix)

    def has_all_from(self, cursor: int) -> bool:
        """Whether no update at or after `cursor` was dropped. A disk with a lower cursor would silently lack one."""
        return cursor > self.updates.dropped_through

    def answer(self, asked: FetchUpdates) -> Updates | UpdatesDropped | None:
        """Return the next updates for a resuming domain; None while the next position is not stable here."""
        self.follow()
        updates = self.updates
        if not self.is_enabled:
            return UpdatesDropped(asked.through)
        if not self.has_all_from(asked.cursor):
            return UpdatesDropped(updates.dropped_through)
        if asked.cursor > updates.prefix:
            return None
        try:
            up_to, found = updates.batch(asked.cursor, min(asked.through, updates.prefix), asked.bytes_max)
        except StorageError as error:
            self._drop(str(error))
            return UpdatesDropped(updates.dropped_through)
        if not found or len(found[0][1]) <= asked.bytes_max:
            return Updates(asked.cursor, up_to, list(found))
        sequence, update = found[0]
        piece = bytes(update[asked.offset : asked.offset + asked.bytes_max])
        return Updates(asked.cursor, sequence, [(sequence, piece)], asked.offset, len(update))
