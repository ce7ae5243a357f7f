"""Cleans up for a learner, and makes it start over if it cannot finish joining.

A learner is a server that follows the agreed log but is in no quorum. It relays its entries through a peer, over links
that may lose messages, so it repeats them until they take effect.
"""

from replica_manager.core.cell.entries import Stopped, encode_entry
from replica_manager.core.cell.state import CellState, is_reviving
from replica_manager.core.execution.update_buffer import UpdateBuffer
from replica_manager.core.named_events import NamedEvent
from replica_manager.core.output import CoreOutput
from replica_manager.core.recovery.fresh_domain import FreshNeed
from replica_manager.protocol.identifiers import DomainId
from replica_manager.protocol.roles import Role


class LearnerWatch:
    """Monitors a learner's own progress. Does nothing once the server has joined."""

    def __init__(self, server: int, timeout_ms: int, cell: CellState, need: FreshNeed, buffer: UpdateBuffer) -> None:
        """`timeout_ms` is the timeout for a relayed entry and for a stable prefix that does not advance."""
        self._server = server
        self._timeout_ms = timeout_ms
        self._cell = cell
        self._need = need
        self._buffer = buffer
        self._retire_again_ms: dict[DomainId, int] = {}
        """Leftover fresh domain → when `Stopped` may be proposed for it again."""
        self._prefix_seen, self._prefix_seen_ms = 0, 0

    def on_timer(self, now_ms: int, output: CoreOutput) -> None:
        """Skip entries that are not needed, retire leftover domains, and start over if the learner is stuck."""
        if self._need.is_joining:
            self._pass_over()
            self._retire_leftovers(now_ms, output)
            self._maybe_start_over(now_ms, output)

    def _pass_over(self) -> None:
        """Skip the entries before the first snapshot position; the snapshot will contain their effects.

        They would otherwise pile up in memory while no fresh domain boots, and peers have dropped many of their values.
        """
        if not self._need.holds_the_log and self._buffer.prefix < self._cell.sequence:
            self._buffer.restart_at(self._cell.sequence)

    def _retire_leftovers(self, now_ms: int, output: CoreOutput) -> None:
        """Retire fresh domains that an earlier attempt to join has left behind, or that run an outdated image."""
        if is_reviving(self._cell) and not self._need.has_read_departure:
            return  # a domain that is starting at this position of the log may have got a role since
        outdated = self._need.outdated()
        for record in self._cell.domains_of(self._server):
            is_wanted = self._need.has(record.domain) and record.domain not in outdated
            if record.role is not Role.STARTING or is_wanted:
                continue
            if now_ms >= self._retire_again_ms.get(record.domain, now_ms):
                self._retire_again_ms[record.domain] = now_ms + self._timeout_ms
                output.proposals.append(
                    encode_entry(
                        Stopped(
                            record.domain,
                            "left over from an earlier attempt to join, or on an outdated image",
                            self._cell.sequence,
                        )
                    )
                )

    def _maybe_start_over(self, now_ms: int, output: CoreOutput) -> None:
        """Start over if the learner needs a value that its peers have dropped, or if its `RepairPoint` timed out.

        The `RepairPoint` is not proposed a second time: the first may only be late, and the second would then be
        delivered when the domain already holds a snapshot.
        """
        fresh = self._need.fresh
        if fresh is not None and fresh.is_ordered and now_ms - fresh.ordered_ms >= self._timeout_ms:
            fresh.ordered_ms = now_ms
            self._start_over("its request for a snapshot was not ordered in time", output)
        is_behind = bool(self._need.filled()) and self._buffer.prefix < self._cell.sequence
        if not is_behind or self._buffer.prefix != self._prefix_seen:
            self._prefix_seen, self._prefix_seen_ms = self._buffer.prefix, now_ms
        elif now_ms - self._prefix_seen_ms >= self._timeout_ms:
            self._prefix_seen_ms = now_ms
            self._start_over("it needs an update that the other servers have already dropped", output)

    def on_skipped(self, output: CoreOutput) -> None:
        """Handle a snapshot of the cell state that skipped a part of the agreed log, perhaps with the `RepairPoint`.

        A domain that is loaded, or about to be, would silently miss the skipped updates. The skipped entries may also
        include the retirement of a stopped domain, for which the learner would wait forever. So it starts over.
        """
        fresh = self._need.fresh
        is_loading = fresh is not None and (fresh.is_ordered or fresh.vote is not None)
        is_resuming = fresh is not None and bool(fresh.former) and fresh.is_told
        if is_loading or is_resuming or self._need.holds_the_log:
            self._start_over("it skipped a part of the agreed log that its domains need", output)

    @staticmethod
    def _start_over(reason: str, output: CoreOutput) -> None:
        output.events.append(NamedEvent("learner_gave_up", {"reason": reason}))
        output.must_rejoin = True
