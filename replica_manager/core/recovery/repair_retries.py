"""Detects a repair that makes no progress, and retries it.

A failed attempt is repeated at a new snapshot position, with every domain as a donor. The fresh domain is retired
instead, and another one is booted, after `ATTEMPTS_MAX` attempts or once it has begun to load a snapshot: a partly
loaded state cannot be undone. All servers share the position of a proactive recovery, so one server cannot repeat it.
If the donors of a recovery do not agree, the recovery is aborted.
"""

from replica_manager.core.cell.entries import RecoveryAborted, Stopped, Suspected, encode_entry
from replica_manager.core.cell.state import CellState, is_reviving
from replica_manager.core.cell.state_points import RECOVERY
from replica_manager.core.execution.update_buffer import UpdateBuffer
from replica_manager.core.output import CoreOutput, NamedEvent
from replica_manager.core.recovery.boot import Booting
from replica_manager.core.recovery.fresh_domain import FreshDomain
from replica_manager.core.transfer.agreed_parts import may_still_send
from replica_manager.core.transfer.state_vote import StateVote
from replica_manager.protocol.identifiers import DomainId

ATTEMPTS_MAX = 3
"""Snapshot positions that are tried for one fresh domain before another domain is booted."""


class RepairRetries:
    """The timeout and the retries of one server's repairs."""

    def __init__(self, timeout_ms: int, cell: CellState, buffer: UpdateBuffer, booting: Booting) -> None:
        """An attempt times out after `timeout_ms` without progress."""
        self._timeout_ms = timeout_ms
        self._cell = cell
        self._buffer = buffer
        self._booting = booting
        self._moved: tuple[object, ...] = ()
        self._moved_ms = 0
        self.tick_ms = 0
        """Time of the latest tick; set by `Repair`."""
        self.disagreements = 0
        """Consecutive attempts in which the donors did not agree on a complete snapshot; reset by `Repair`."""

    def restart_timeout(self, now_ms: int) -> None:
        """Measure the time without progress from `now_ms`."""
        self._moved_ms = now_ms

    def has_timed_out(self, fresh: FreshDomain, now_ms: int) -> bool:
        """Check for progress; call it on every tick. Return True once per timeout that passes without any."""
        if self._is_waiting(fresh):
            self._moved_ms = now_ms
            if fresh.pace is not None:
                fresh.pace.wait(now_ms)
            return False
        moved = (
            fresh.attempt,
            fresh.is_ordered,
            fresh.pace.progress(fresh.vote, fresh.filling, now_ms) if fresh.vote and fresh.pace else None,
            self._cell.open_point,
        )
        if moved != self._moved:
            self._moved, self._moved_ms = moved, now_ms
        elif now_ms - self._moved_ms >= self._timeout_ms:
            self._moved_ms = now_ms
            return True
        return False

    def _is_waiting(self, fresh: FreshDomain) -> bool:
        """Whether the repair waits for the agreed log, so that neither donors nor the fresh domain are late."""
        if fresh.failure:
            return False  # the `Stopped` entry may have been lost, and is repeated after the timeout
        if fresh.vote is None:
            # `RepairPoint` is still being ordered, or another server's snapshot is in progress. A second proposal would
            # be delivered when the domain already holds the snapshot of the first.
            return True
        # A passive replica cannot reach the snapshot position while an earlier request is not stable.
        return self._buffer.prefix < fresh.vote.point.point - 1

    def retry(self, fresh: FreshDomain, reason: str, output: CoreOutput) -> None:
        """Handle a failed attempt: request new snapshots, retire the fresh domain, or abort the recovery."""
        fresh.attempt += 1
        vote, filling = fresh.vote, fresh.filling
        is_untouched = filling is None or filling.waits_for_votes
        if vote is not None and (not vote.is_whole or vote.is_exceeded):
            self.disagreements += 1
        if vote is not None and vote.point.kind == RECOVERY and (is_untouched or vote.is_exceeded):
            self._abort_recovery(fresh, reason, output)
            return
        data = {"domain": fresh.name, "attempt": fresh.attempt, "reason": reason}
        output.events.append(NamedEvent("repair_retried", data))
        if fresh.attempt >= ATTEMPTS_MAX or filling is not None:
            # The domain may already hold a partial snapshot.
            fresh.failure = reason
            self._booting.on_failure(self.tick_ms)
            output.proposals.append(encode_entry(Stopped(fresh.name, f"repair failed: {reason}", self._cell.sequence)))
            return
        self._booting.order_point(fresh, self.tick_ms, output)

    def _abort_recovery(self, fresh: FreshDomain, reason: str, output: CoreOutput) -> None:
        """Abort a recovery without an agreed snapshot. The next one compares more donors to find the faulty one."""
        current = self._cell.recoveries.current
        if current is not None and not fresh.is_abort_ordered:
            fresh.is_abort_ordered = True
            output.proposals.append(encode_entry(RecoveryAborted(current.number, reason)))

    def suspect_missing(self, fresh: FreshDomain, output: CoreOutput) -> None:
        """Suspect the donors that have not sent a complete snapshot, unless their transfer may have been cancelled."""
        if fresh.vote is None:
            return
        for domain in filter(self._cell.is_present, fresh.vote.missing):
            if not self._may_be_cancelled(domain, fresh.vote):
                entry = Suspected(domain, "it did not send its snapshot in time", self._cell.sequence)
                output.proposals.append(encode_entry(entry))

    def _may_be_cancelled(self, donor: DomainId, vote: StateVote) -> bool:
        """Whether the donor's role changed after the snapshot position: activation may cancel its transfer."""
        return is_reviving(self._cell) and self._cell.domains[donor].since > vote.point.point

    def awaits_only_cancelled(self, fresh: FreshDomain) -> bool:
        """Whether all awaited transfers may have been cancelled, so that no suspicion will end the wait."""
        vote = fresh.vote
        if vote is None or vote.is_exceeded:
            return False
        awaited = [donor for donor in vote.missing if may_still_send(donor, self._cell)]
        return bool(awaited) and all(self._may_be_cancelled(donor, vote) for donor in awaited)
