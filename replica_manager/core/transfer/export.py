"""Exports an agreed snapshot to a state file on this server, to copy a service or move it out of the cell.

1. The server proposes `RecoveryPoint("export")`. The donors are those that a repair on this server would use.
2. Their snapshots are voted on part by part. A donor that differs is proven faulty; while it cannot be judged yet, no
   further part is fetched. If more than `f'` differ, no donor is blamed and the export is retried.
3. Each agreed part is read from a donor's copy, checked, and written to the file with the same frames that load a fresh
   domain. Only a few parts are therefore in memory, however slow the disk is.
4. `PointClosed` ends the export, whether it succeeded or not.

If the snapshots differ or time out, the file is started again once, with all domains as donors. A repair or recovery
preempts an export. The export then fails, and the operator can run it again.
"""

from exec_wrapper.protocol.wire import Pong, StateSet, ToWrapper
from replica_manager.core.cell.entries import PointClosed, RecoveryPoint, encode_entry
from replica_manager.core.cell.state import CellState
from replica_manager.core.cell.state_points import EXPORT, StatePoint
from replica_manager.core.execution.update_buffer import UpdateBuffer
from replica_manager.core.named_events import NamedEvent
from replica_manager.core.output import CoreOutput, ExportFailed
from replica_manager.core.transfer.agreed_parts import (
    EXCEEDED,
    ask_for_parts,
    has_open_dissent,
    is_exceeded,
    mark_proven_faulty,
    take_part,
)
from replica_manager.core.transfer.cancelled_donors import needed_again
from replica_manager.core.transfer.deadlines import TransferDeadline
from replica_manager.core.transfer.filling import Filling
from replica_manager.core.transfer.settings import RepairSettings
from replica_manager.core.transfer.state_vote import StateVote
from replica_manager.core.voting.vote_count import Diverged, Exceeded
from replica_manager.protocol.identifiers import DomainId
from replica_manager.protocol.peer_messages import Part, StateDigests
from replica_manager.protocol.reasons import DONOR_ACTIVATED
from replica_manager.protocol.roles import Role

FILE = DomainId("file")
"""The name under which the state file takes the place of a fresh domain."""
ALL_DONORS_ATTEMPT = 1
"""The attempt in which all domains are donors. It is the last one."""


class Export:
    """Runs one server's exports, at most one at a time."""

    def __init__(
        self, server: int, settings: RepairSettings, cell: CellState, buffer: UpdateBuffer, kind: str = EXPORT
    ) -> None:
        """With the `kind` `REBUILD`, the snapshot is for the clean disks, and goes to `CoreOutput.rebuild`."""
        self._kind = kind
        self._server = server
        self._settings = settings
        self._cell = cell
        self._buffer = buffer
        self._token = 0
        """The token of the current export; 0: none."""
        self._attempt = 0
        self._cancelled: dict[DomainId, int] = {}
        """The donors whose snapshots for the current vote were cancelled, each with the position of its activation."""
        self._vote: StateVote | None = None
        self._deadline = TransferDeadline(0, settings.timeout_ms)
        self.filling: Filling | None = None
        """The progress of writing the file; None until the first part is agreed."""
        self.service_time_us = 0
        """The timestamp of the last request before the snapshot position."""
        self._moved: tuple[object, ...] = ()
        self._moved_ms = self._looked_ms = 0
        self._closed_point, self._close_again_ms = 0, 0
        """The position for which `PointClosed` was last proposed, and when to propose it again."""

    @property
    def is_under_way(self) -> bool:
        """Whether this server is exporting a snapshot."""
        return self._token > 0

    @property
    def point(self) -> int:
        """The snapshot position; 0 if there is no export, or its entry has not been delivered yet."""
        return 0 if self._vote is None else self._vote.point.point

    # -- start and end -----------------------------------------------------------------------------------------

    def order(self, token: int, output: CoreOutput) -> None:
        """Start an export. `token` must be above 0 and differ from the token of every other snapshot."""
        assert not self.is_under_way, "only one export can run at a time"
        self._token, self._attempt = token, 0
        self._order_point(output)

    def _steps(self, output: CoreOutput) -> list[ToWrapper | ExportFailed]:
        return output.export if self._kind == EXPORT else output.rebuild

    def _order_point(self, output: CoreOutput) -> None:
        self._vote = self.filling = None
        self._moved = ()
        output.proposals.append(
            encode_entry(RecoveryPoint(self._kind, self._cell.sequence, self._token, self._attempt))
        )

    def abort(self, token: int, output: CoreOutput) -> None:
        """Abort the export with this token; do nothing if it has already ended."""
        if self._token == token:
            self._end(output)

    def _end(self, output: CoreOutput) -> None:
        self._token = 0
        self._vote = self.filling = None
        self._close_unused_point(output)

    def _fail(self, reason: str, output: CoreOutput) -> None:
        self._steps(output).append(ExportFailed(reason))
        self._end(output)

    def _close_unused_point(self, output: CoreOutput) -> None:
        """Close this server's snapshot position if its export has ended, or was aborted before the entry arrived.

        `PointClosed` is repeated because it may be lost, and an open position would block all checkpoints.
        """
        point = self._cell.state_point
        if point is None or (point.kind, point.host) != (self._kind, self._server) or point.token == self._token:
            return
        if point.point != self._closed_point or self._looked_ms >= self._close_again_ms:
            self._closed_point, self._close_again_ms = point.point, self._looked_ms + self._settings.timeout_ms
            output.proposals.append(encode_entry(PointClosed(point.point, [])))

    def on_refused(self, token: int, open_point: int, output: CoreOutput) -> None:
        """Fail the export because its `RecoveryPoint` was ignored or preempted."""
        if self._token == token:
            reason = f"a checkpoint, repair or recovery at position {open_point} takes precedence"
            self._steps(output).append(ExportFailed(reason, is_displaced=True))
            self._end(output)

    # -- voting on the snapshots -------------------------------------------------------------------------------

    def on_state_wanted(self, point: StatePoint) -> None:
        """Handle a delivered snapshot position: start the vote if it belongs to the current attempt."""
        is_own = (point.kind, point.host, point.token) == (self._kind, self._server, self._token)
        if is_own and point.attempt == self._attempt:
            self._vote, self._deadline = StateVote(point), TransferDeadline(self._looked_ms, self._settings.timeout_ms)
            self._cancelled.clear()
            # Before its first request, a promoted standby has the primary's time only in `clock_start_us`.
            self.service_time_us = self._cell.last_timestamp_us or max(0, self._cell.clock_start_us - 1)

    def on_state_digests(self, report: StateDigests, output: CoreOutput) -> None:
        """Record the part digests of a local or remote donor, and count the votes again."""
        vote = self._vote
        if vote is None or report.point != vote.point.point:
            return
        if vote.report(DomainId(report.domain), report.first, report.part_digests, is_complete=report.is_complete):
            self._judge(vote, output)

    def on_role_changed(self, domain: DomainId, role: Role, output: CoreOutput) -> None:
        """Count the votes again if a donor was retired, since it sends no more parts."""
        if self._vote is not None and role is Role.RETIRED and domain in self._vote.point.donors:
            self._judge(self._vote, output)

    def on_cancelled(self, domain: DomainId) -> None:
        """Note that a domain was activated, and so cancels any snapshot that it has not finished (L6)."""
        if self._vote is not None:
            self._cancelled[domain] = self._cell.sequence

    def on_suspected(self, domain: DomainId, output: CoreOutput) -> None:
        """Count the votes again if a donor is suspected, since it is no longer awaited."""
        if self._vote is not None and domain in self._vote.point.donors:
            self._judge(self._vote, output)

    def _judge(self, vote: StateVote, output: CoreOutput) -> None:
        cell = self._cell
        outcome = vote.judge(cell.threshold, cell.f_prime, cell.is_counted, cell.is_present, cell)
        if is_exceeded(vote, cell, output):
            self._try_again(EXCEEDED, output)
            return
        mark_proven_faulty(vote, cell, output)
        if isinstance(outcome, Diverged | Exceeded):
            self._try_again("the donors' snapshots differ, or there are too few of them", output)
        elif vote.agreed:
            self._fill(vote, output)

    def _fill(self, vote: StateVote, output: CoreOutput) -> None:
        if self.filling is None:
            self.filling = Filling(
                FILE,
                vote.point.point,
                vote.point.state_format,
                vote.agreed,
                lambda index: vote.copies(index, self._server),
            )
        self.filling.is_whole = vote.is_whole
        self._advance(self.filling, output)

    def _advance(self, filling: Filling, output: CoreOutput) -> None:
        if not self._has_open_dissent:
            ask_for_parts(filling, self._server, output)
        self._steps(output).extend(filling.frames())

    @property
    def _has_open_dissent(self) -> bool:
        return self._vote is not None and has_open_dissent(self._vote, self._cell)

    # -- the file ----------------------------------------------------------------------------------------------

    def on_part(self, part: Part, output: CoreOutput) -> None:
        """Handle a snapshot part that was read from the local spool or sent by a peer."""
        filling = self.filling
        if filling is None or part.point != filling.point or not filling.is_asked(part.index, DomainId(part.domain)):
            return
        if not take_part(filling, part, output) and filling.has_tried_all:
            self._try_again("no copy of the agreed snapshot can be read", output)
            return
        self._advance(filling, output)

    def on_frame(self, frame: Pong | StateSet, output: CoreOutput) -> None:
        """Handle the writer's acknowledgement of a part or of the file. One from an earlier attempt is ignored."""
        filling = self.filling
        if filling is None:
            return
        if isinstance(frame, Pong):
            filling.on_pong(frame.token)
            self._advance(filling, output)
        elif filling.on_set(frame.point):
            self._end(output)

    def _try_again(self, reason: str, output: CoreOutput) -> None:
        # Clients wait for the snapshot of an active domain. A rebuild asks for that only to find a faulty donor.
        has_dissent = self._vote is not None and bool(self._vote.against(self._cell.is_counted))
        if self._attempt >= ALL_DONORS_ATTEMPT or (self._kind != EXPORT and not has_dissent):
            self._fail(reason, output)
            return
        self._attempt += 1
        output.events.append(NamedEvent("export_retried", {"attempt": self._attempt, "reason": reason}))
        self._order_point(output)

    # -- time --------------------------------------------------------------------------------------------------

    def on_timer(self, now_ms: int, output: CoreOutput) -> None:
        """Check the current export for progress. Called only while this server is serving."""
        self._looked_ms = now_ms
        self._close_unused_point(output)
        if not self.is_under_way:
            return
        vote, filling = self._vote, self.filling
        if vote is not None and (donor := needed_again(vote, self._cancelled, self._cell, self._buffer.prefix)):
            self._try_again(DONOR_ACTIVATED.format(domain=donor), output)
            return
        # A passive replica cannot reach the snapshot position while an earlier request is not stable.
        is_waiting = vote is not None and self._buffer.prefix < vote.point.point - 1
        if is_waiting:
            self._deadline.wait(now_ms)
        moved = (
            self._attempt,
            None if vote is None else self._deadline.progress(vote, filling, now_ms),
        )
        if moved != self._moved or is_waiting:
            self._moved, self._moved_ms = moved, now_ms
        elif now_ms - self._moved_ms >= self._settings.timeout_ms:
            self._moved_ms = now_ms
            self._on_timeout(output)

    def _on_timeout(self, output: CoreOutput) -> None:
        filling = self.filling
        if self._vote is None:
            self._fail("the request for a snapshot was not ordered in time", output)
        elif filling is None or filling.waits_for_votes or self._has_open_dissent:
            self._try_again("the donors' snapshots timed out", output)
        elif not filling.waits_for_sender:
            self._fail("writing the state file timed out", output)
        elif filling.has_tried_all:
            self._try_again("no copy of the agreed snapshot can be read", output)
        else:
            filling.change_sender()
            self._advance(filling, output)
