"""One server's part in the automatic restart of a cell that has too few running domains. Pure.

In: the cell state, the peers' member states, and the lowest open request.
Out: `RebootWanted` after a backoff; `Paused`; whether this server may leave the cell instead.
Never: allows a reply after this server has proposed `Paused`.

The restart boots stopped domains from their disks, but a restarted server no longer knows which replies were stable.
Each server therefore first stops replying, and records in `Paused` the highest request that it may have answered. Only
requests above every server's value may be skipped automatically afterwards.

The replicated part is in `core.cell.revival`. See docs/decisions.md, 0030.
"""

from collections.abc import Callable

from replica_manager.core.cell.copies import copies, threshold_after_departure
from replica_manager.core.cell.entries import Paused, RebootWanted, encode_entry
from replica_manager.core.cell.revival import departure_helps, revivable, stays_without_domains
from replica_manager.core.cell.state import CellState, is_reviving
from replica_manager.core.execution.request_log import RequestLog, RequestRecord
from replica_manager.core.execution.update_buffer import UpdateBuffer
from replica_manager.core.membership.cell_restart import CellRestart
from replica_manager.core.output import CoreOutput, NamedEvent
from replica_manager.protocol.roles import Role

BACKOFF_MS_MIN, BACKOFF_MS_MAX = 500, 30_000
"""Delay from a shortage of domains to the restart. It doubles with every restart that did not help."""
HEALTHY_MS = 60_000
"""A restart counts as successful once the cell has had enough domains for this long, even without any request."""
ORDER_AGAIN_MS = 1_000
LEAVE_MS = 60_000
"""How long a server whose domains have all stopped tries to replace them before it leaves and abandons their disks."""
COMMON_CAUSE_MS = 3_000
"""The shorter wait if the cell can answer only after it has left: the same cause may stop the other domains too."""


def backoff_ms(attempt: int) -> int:
    """Return how long to wait after `attempt` attempts that did not help."""
    return min(BACKOFF_MS_MAX, BACKOFF_MS_MIN << min(attempt, 16))


class Rebooting:
    """Decides when the cell restarts in order to boot its stopped domains from their disks."""

    def __init__(
        self,
        server: int,
        stall_max_ms: int,
        cell: CellState,
        requests: RequestLog,
        buffer: UpdateBuffer,
        restart: CellRestart,
    ) -> None:
        """A vote that has been stalled for `stall_max_ms` counts as a shortage of domains."""
        self._server = server
        self._stall_max_ms = stall_max_ms
        self._cell = cell
        self._requests = requests
        self._buffer = buffer
        self._restart = restart
        self.has_helped = True
        """Whether the last restart has helped. The core clears it at a restart, and sets it with every reply."""
        self.paused_ms: int | None = None
        """When this server stopped answering clients; None if it has not."""
        self.lacks_donors: Callable[[], bool] = lambda: False
        """Returns whether the remaining domains have repeatedly failed to agree on a snapshot."""
        self.is_repairing: Callable[[], bool] = lambda: False
        """Returns whether a fresh domain of this server is booting or loading a snapshot."""
        self._enough_since_ms: int | None = None
        self._short_since_ms: int | None = None
        self._empty_since_ms: int | None = None
        self._order_at_ms = 0

    def on_timer(self, now_ms: int, output: CoreOutput) -> None:
        """Propose `RebootWanted` or `Paused` when due. Called only while this server is serving."""
        cell = self._cell
        if self._empty_since_ms is not None and any(record.server == self._server for record in copies(cell)):
            self._empty_since_ms = None
        if cell.revival.wanted_at:
            self._maybe_pause(now_ms, output)
            return
        if not cell.revival.ended or not self._is_short(now_ms) or not revivable(cell):
            self._note_enough(now_ms)
            return
        if self._short_since_ms is None:
            self._short_since_ms, self._enough_since_ms = now_ms, None
        attempt = self.failed_count
        if now_ms >= max(self._order_at_ms, self._short_since_ms + backoff_ms(attempt)):
            self._order_at_ms = now_ms + ORDER_AGAIN_MS
            output.proposals.append(encode_entry(RebootWanted(cell.sequence, attempt)))

    @property
    def failed_count(self) -> int:
        """Number of consecutive restarts that have not helped."""
        return 0 if self.has_helped else self._cell.revival.attempt + 1

    def _note_enough(self, now_ms: int) -> None:
        self._short_since_ms = None
        if self._enough_since_ms is None:
            self._enough_since_ms = now_ms
        self.has_helped |= now_ms - self._enough_since_ms >= HEALTHY_MS

    def _is_short(self, now_ms: int) -> bool:
        """Whether the remaining domains are too few, or disagree too much, to answer or to provide a snapshot."""
        if departure_helps(self._cell):
            return False
        if self.lacks_donors():
            return True
        running = {self._server, *self._restart.missing}  # the other live servers are waiting for a restart
        if sum(record.server in running for record in copies(self._cell)) < self._cell.threshold:
            return True
        record = self._lowest_open()
        if record is None or not record.votes or record.is_held or self._cell.domains_in(Role.PASSIVE):
            return False
        return now_ms - record.first_vote_ms >= self._stall_max_ms

    def _lowest_open(self) -> RequestRecord | None:
        return next((one for one in self._requests.records(self._buffer.prefix + 1) if one.stable_digest is None), None)

    def _maybe_pause(self, now_ms: int, output: CoreOutput) -> None:
        if self.paused_ms is not None:
            return
        self.paused_ms = now_ms
        records = self._requests.records(self._buffer.prefix + 1)
        stable = [record.sequence for record in records if record.stable_digest is not None and not record.is_skipped]
        revival = self._cell.revival
        output.proposals.append(encode_entry(Paused(revival.wanted_at, max(stable, default=self._buffer.prefix))))
        domains = [record.domain for record in revivable(self._cell)]
        output.events.append(NamedEvent("cell_reboots", {"domains": domains, "attempt": revival.attempt + 1}))

    def may_leave(self, now_ms: int) -> bool:
        """Whether a server without domains may leave. The cell can no longer boot its stopped domains once it has."""
        cell = self._cell
        if self._empty_since_ms is None:
            self._empty_since_ms = now_ms
        if not stays_without_domains(cell, self._server):
            has_disks = is_reviving(cell) and any(record.server == self._server for record in revivable(cell))
            return not has_disks or now_ms - self._empty_since_ms >= COMMON_CAUSE_MS
        if now_ms - self._empty_since_ms < LEAVE_MS or self.is_repairing():
            return False
        record, peers = self._lowest_open(), self._restart.serving()
        if cell.revival.wanted_at or (record and record.deadly_at):
            return False
        needed = threshold_after_departure(cell) + max(0, cell.f_prime - 1)
        return sum(one.server in peers for one in copies(cell)) >= needed
