"""Loads an agreed snapshot into a fresh domain: for a repair, for a joining server, or for a proactive recovery.

A server without a clean passive replica restores its redundancy immediately:

1. It boots a fresh domain from a clean image. The name comes from the next generation number in the cell state.
2. When the domain has sent `Hello`, the server proposes `RepairPoint`. The passive replicas, and as many active ones as
   are needed for `T` equal digests, send a snapshot of that log position. These are the donors. Each server spools the
   parts from its own donors to disk.
3. The server counts the snapshot digests as votes. A donor whose snapshot differs is proven faulty. If more than `f'`
   differ, the fault bound is exceeded: no donor is blamed and no snapshot is used.
4. The server checks each part against the agreed digest and loads it into the fresh domain. It prefers local copies.
5. `DomainReady` makes the domain passive. `Repair._maybe_order_ready` states when that is safe.

A step that times out is retried with all domains as donors, and then with another fresh domain (`repair_retries`).

In a proactive recovery all servers use the same snapshot position (`proactive_recovery`). The fresh domain is announced
with `NextBooted`, is loaded in the same way, and gets its role with `Switch`. A server has at most one fresh domain
without state at a time. One that is left over from a recovery is used for the next recovery or repair.

Source: SPARE §4.5.
Deviates: the thesis restores redundancy only at the next proactive recovery.
"""

from collections.abc import Mapping, Sequence

from exec_wrapper.protocol.wire import Pong, SetPart, StateSet
from replica_manager.core.cell.entries import DomainReady, RecoveryAborted, Stopped, encode_entry
from replica_manager.core.cell.state import CellState
from replica_manager.core.cell.state_points import RECOVERY, REPAIR, StatePoint
from replica_manager.core.execution.errors import FeedMisuse
from replica_manager.core.execution.feed import Feed, Power
from replica_manager.core.execution.update_buffer import UpdateBuffer
from replica_manager.core.output import CoreOutput, NamedEvent
from replica_manager.core.recovery.boot import Booting
from replica_manager.core.recovery.fresh_domain import FreshDomain
from replica_manager.core.recovery.fresh_need import FreshNeed
from replica_manager.core.recovery.learner_watch import LearnerWatch
from replica_manager.core.recovery.repair_retries import ATTEMPTS_MAX, RepairRetries
from replica_manager.core.transfer.agreed_parts import (
    EXCEEDED,
    ask_for_parts,
    has_open_dissent,
    is_exceeded,
    mark_proven_faulty,
    may_still_send,
    take_part,
)
from replica_manager.core.transfer.deadlines import FILL_FACTOR, TransferDeadline
from replica_manager.core.transfer.filling import Filling
from replica_manager.core.transfer.settings import RepairSettings
from replica_manager.core.transfer.state_vote import StateVote
from replica_manager.core.voting.vote_count import Diverged, Exceeded
from replica_manager.protocol.identifiers import DomainId
from replica_manager.protocol.peer_messages import Part, StateDigests
from replica_manager.protocol.roles import Role


class Repair:
    """Takes one server's fresh domain from its boot to its role."""

    def __init__(
        self,
        server: int,
        settings: RepairSettings,
        cell: CellState,
        feeds: Mapping[DomainId, Feed],
        buffer: UpdateBuffer,
        need: FreshNeed,
        booting: Booting,
    ) -> None:
        """`booting` boots the domain that `need` asks for and stores it in `need.fresh`."""
        self._server = server
        self._settings = settings
        self._cell = cell
        self._feeds = feeds
        self._buffer = buffer
        self._need = need
        self._booting = booting
        self._learner = LearnerWatch(server, settings.patience_ms, cell, need, buffer)
        self._retries = RepairRetries(settings.patience_ms, cell, buffer, booting)

    @property
    def lacks_donors(self) -> bool:
        """Whether `ATTEMPTS_MAX` consecutive attempts found no agreed snapshot, so that more donors are needed."""
        return self._retries.disagreements >= ATTEMPTS_MAX

    @property
    def fresh(self) -> DomainId | None:
        """The domain that is booting or loading a snapshot; None if this server is not repairing."""
        return None if self._need.fresh is None else self._need.fresh.name

    @property
    def filling(self) -> Filling | None:
        """The progress of loading the snapshot; None if loading has not begun."""
        return None if self._need.fresh is None else self._need.fresh.filling

    def on_linked(self, domain: DomainId, now_ms: int, output: CoreOutput) -> None:
        """Handle the `Hello` of a domain: a fresh one can now be used."""
        fresh = self._need.fresh
        if fresh is not None and domain == fresh.name:
            self._retries.restart_timeout(now_ms)
            self._booting.put_to_use(fresh, now_ms, output)

    # -- voting on the snapshots -------------------------------------------------------------------------------

    def on_state_wanted(self, point: StatePoint, now_ms: int) -> None:
        """Handle a delivered snapshot position: start the vote if the snapshot is for this server's fresh domain."""
        fresh = self._need.fresh
        is_here = point.kind == RECOVERY or (point.kind == REPAIR and point.host == self._server)
        if not is_here or fresh is None or fresh.name not in point.domains:
            return
        if self._booting.is_name_taken(fresh):
            return  # an earlier process run proposed this entry (docs/protocol.md, L9: leaving and joining)
        fresh.is_ordered = False
        if self._need.is_joining and not self._need.filled() and self._buffer.prefix < point.point - 1:
            # No local domain needs earlier updates: the snapshot contains their effects.
            self._buffer.restart_at(point.point - 1)
        fresh.vote, fresh.pace, fresh.filling = (
            StateVote(point),
            TransferDeadline(now_ms, self._settings.patience_ms, FILL_FACTOR),
            None,
        )
        fresh.is_abort_ordered = False
        self._feeds[fresh.name].await_state(point.point)
        self._retries.restart_timeout(now_ms)

    def on_point_ended(self, point: int, output: CoreOutput) -> None:
        """Handle the end of a recovery's snapshot transfer. A domain that is only partly loaded is retired."""
        fresh = self._need.fresh
        vote = None if fresh is None else fresh.vote
        if fresh is None or vote is None or (vote.point.point, vote.point.kind) != (point, RECOVERY):
            return
        if fresh.is_ready_ordered and not vote.is_exceeded:
            return  # the domain is fully loaded and `DomainReady` is proposed; it will replace the passive replica
        fresh.vote = None
        fresh.is_ready_ordered = False
        self._feeds[fresh.name].expect_nothing()
        if fresh.filling is not None:
            # The domain holds a partial snapshot. Its acknowledgements may still arrive and are not misbehaviour.
            fresh.failure = "the recovery ended before it had loaded the snapshot"
            output.proposals.append(encode_entry(Stopped(fresh.name, fresh.failure, self._cell.sequence)))

    def on_refused(self, domains: Sequence[str]) -> None:
        """Handle an ignored `RepairPoint`: another snapshot is in progress, or the cell cannot accept the domain."""
        fresh = self._need.fresh
        if fresh is not None and fresh.name in domains:
            fresh.is_ordered = False
            fresh.is_told = fresh.name in self._cell.domains  # no other entry that announces it is in flight

    def on_state_digests(self, report: StateDigests, output: CoreOutput) -> None:
        """Record the part digests of a local or remote donor, and count the votes again."""
        fresh = self._need.fresh
        vote = None if fresh is None else fresh.vote
        if fresh is None or vote is None or report.point != vote.point.point:
            return
        domain, parts = DomainId(report.domain), report.part_digests
        if vote.report(domain, report.first, parts, is_complete=report.is_complete):
            self._judge(fresh, vote, output)

    def _judge(self, fresh: FreshDomain, vote: StateVote, output: CoreOutput) -> None:
        cell = self._cell
        if vote.is_exceeded:
            return  # this vote has already been abandoned
        outcome = vote.judge(cell.threshold, cell.f_prime, cell.is_counted, cell.is_present)
        if is_exceeded(vote, cell, output):
            self._retries.retry(fresh, EXCEEDED, output)
            return
        mark_proven_faulty(vote, cell, output)
        if fresh.failure:
            return  # later digests can still prove a donor faulty, but do not fail the attempt a second time
        # A partly loaded snapshot cannot be undone. A repair therefore waits for the complete vote, because a new boot
        # would delay it. A recovery starts with the first agreed part: it only risks a boot made in advance.
        if vote.is_whole or (vote.agreed and vote.point.kind == RECOVERY):
            self._fill(fresh, vote, output)
        if vote.is_whole:
            return  # the agreed snapshot stays valid if a donor stops now, and the fresh domain may have to replace it
        match outcome:
            case Diverged() | Exceeded():
                # No digest can reach `T`, whatever the remaining donors send.
                self._retries.retry(fresh, "the donors' snapshots differ, or there are too few of them", output)
            case _:
                pass

    # -- loading the snapshot ----------------------------------------------------------------------------------

    def _fill(self, fresh: FreshDomain, vote: StateVote, output: CoreOutput) -> None:
        if fresh.filling is None:
            fresh.filling = self._new_filling(fresh.name, vote)
            output.events.append(NamedEvent("filling_began", {"domain": fresh.name, "point": vote.point.point}))
        if vote.is_whole and not fresh.filling.is_whole:
            fresh.filling.is_whole = True
            self._retries.disagreements = 0
            data = {"domain": fresh.name, "point": vote.point.point, "parts": len(vote.agreed)}
            output.events.append(NamedEvent("repair_state_agreed", data))
        self._advance(fresh, output)

    def _new_filling(self, domain: DomainId, vote: StateVote) -> Filling:
        point = vote.point
        return Filling(
            domain, point.point, point.state_format, vote.agreed, lambda index: vote.copies(index, self._server)
        )

    def _advance(self, fresh: FreshDomain, output: CoreOutput) -> None:
        filling = fresh.filling
        if filling is None or filling.is_set or fresh.failure:
            return
        ask_for_parts(filling, self._server, output)
        for frame in filling.frames():
            output.frames.append((filling.domain, frame))
            if isinstance(frame, SetPart) and frame.is_last:
                output.events.append(NamedEvent("state_handed_over", {"domain": fresh.name, "point": filling.point}))

    def on_part(self, part: Part, output: CoreOutput) -> None:
        """Handle a snapshot part that was read from the local spool or sent by a peer."""
        fresh = self._need.fresh
        filling = None if fresh is None else fresh.filling
        if fresh is None or filling is None or fresh.failure:
            return  # a late reply for an attempt that has ended
        if part.point != filling.point or not filling.is_asked(part.index, DomainId(part.domain)):
            return
        if not take_part(filling, part, output) and filling.has_tried_all:
            self._retries.retry(fresh, "no copy of the agreed snapshot can be read", output)
            return
        self._advance(fresh, output)

    def on_frame(self, domain: DomainId, frame: Pong | StateSet, output: CoreOutput) -> None:
        """Handle the fresh domain's acknowledgement of a part (`Pong`) or of the whole snapshot (`StateSet`).

        Raises:
            FeedMisuse: the domain sent an acknowledgement that was not due.
        """
        fresh = self._need.fresh
        filling = None if fresh is None else fresh.filling
        if fresh is None or filling is None or filling.domain != domain:
            raise FeedMisuse(f"sent {type(frame).__name__} without being asked")
        expected = filling.on_pong(frame.token) if isinstance(frame, Pong) else filling.on_set(frame.point)
        if not expected:
            raise FeedMisuse(f"sent {frame} out of order")
        if filling.is_set:
            self._feeds[domain].on_filled()
        self._advance(fresh, output)
        self._maybe_order_ready(fresh, output)

    def _maybe_order_ready(self, fresh: FreshDomain, output: CoreOutput) -> None:
        """Propose `DomainReady` once the cell can rely on the fresh domain.

        1. The domain has loaded the whole agreed snapshot.
        2. Every request before the snapshot position is stable here. The domain cannot vote on those requests, so it
           must not replace a domain whose vote they may still need.
        3. The state is on the domain's disk. From `DomainReady` on it counts as a copy, so that other disks and the
           log below the snapshot position may be deleted.
        4. No donor remains to be judged (`_awaits_donors`).
        """
        filling = fresh.filling
        if filling is None or not filling.is_set or fresh.is_ready_ordered or fresh.failure:
            return
        if self._buffer.prefix < filling.point - 1:
            return
        if not self._feeds[filling.domain].is_state_durable or self._awaits_donors(fresh):
            return
        fresh.is_ready_ordered = True
        if self._need.image not in (fresh.image, self._booting.image_of(fresh)):
            # The server's image changed after the snapshot was requested. If the domain got a role now, nothing would
            # ever replace its outdated image.
            reason = "the server's image has changed since it was booted"
            output.proposals.append(encode_entry(Stopped(filling.domain, reason, self._cell.sequence)))
            return
        output.proposals.append(encode_entry(DomainReady(filling.domain, filling.point, self._cell.sequence)))

    def _awaits_donors(self, fresh: FreshDomain) -> bool:
        """Whether `DomainReady` must wait because a donor may still be proven faulty.

        The `Switch` of a recovery makes a donor active, and a donor with a wrong state must not become active. A
        recovery therefore waits for every donor that is neither retired nor suspected. A repair activates no donor, so
        it waits only while a differing donor cannot be judged yet (`agreed_parts`).

        See docs/protocol.md, L10: conflicting majorities.
        """
        vote = fresh.vote
        if vote is None:
            return False
        if vote.is_exceeded:
            return True  # permanently: the domain is about to be retired
        if vote.point.kind != RECOVERY:
            return has_open_dissent(vote, self._cell)
        return any(may_still_send(domain, self._cell) for domain in vote.missing)

    # -- role changes and failures -----------------------------------------------------------------------------

    def on_role_changed(self, domain: DomainId, role: Role, output: CoreOutput) -> None:
        """Handle a role change. The repair ends when the fresh domain becomes active, passive or retired."""
        if role is Role.RETIRED:
            self._booting.images.pop(domain, None)
        fresh = self._need.fresh
        if fresh is None:
            return
        if domain != fresh.name:
            if fresh.vote is not None and role is Role.RETIRED and domain in fresh.vote.point.donors:
                self._judge(fresh, fresh.vote, output)  # a retired donor sends no more parts
            return
        if role is Role.STARTING:
            return
        if role is not Role.RETIRED:
            self._booting.on_success()
            output.events.append(NamedEvent("repaired", {"domain": domain}))
        self._need.fresh = None

    def on_suspected(self, domain: DomainId, output: CoreOutput) -> None:
        """Stop waiting for a suspected donor, which may allow a differing donor to be proven faulty."""
        vote = None if self._need.fresh is None else self._need.fresh.vote
        if vote is not None and domain in vote.point.donors and not vote.is_exceeded:
            mark_proven_faulty(vote, self._cell, output)

    def on_filled(self, domain: DomainId, output: CoreOutput) -> None:
        """Handle the agreed entry that marks a local fresh domain as loaded; the domain now waits for its role."""
        if domain == self.fresh:
            self._booting.on_success()
            kind = "repaired" if self._need.is_joining else "next_filled"
            output.events.append(NamedEvent(kind, {"domain": domain}))
            self._need.fresh = None

    def on_gone(self, domain: DomainId, reason: str, now_ms: int, output: CoreOutput) -> None:
        """Handle a stopped domain. A fresh one is replaced after a backoff, except in a roll-out step, which aborts."""
        self._booting.images.pop(domain, None)
        if domain != self.fresh:
            return
        self._booting.on_failure(now_ms)
        if domain not in self._cell.domains:
            current = self._cell.recoveries.current
            if current is not None and current.place and self._need.renewal is not None:
                failure = f"{domain} on {current.image}: {reason}"
                output.proposals.append(encode_entry(RecoveryAborted(current.number, failure)))
            self._need.fresh = None  # the cell does not know the domain, so no role change will clear it

    def has_announced(self, domain: DomainId) -> bool:
        """Whether an entry that announces this fresh domain to the cell may have been proposed."""
        fresh = self._need.fresh
        return fresh is not None and domain == fresh.name and fresh.is_told

    def on_skipped(self, output: CoreOutput) -> None:
        """Handle a snapshot of the cell state that made this learner skip a part of the agreed log."""
        self._learner.on_skipped(output)

    # -- time --------------------------------------------------------------------------------------------------

    def on_timer(self, now_ms: int, output: CoreOutput) -> None:
        """Boot a fresh domain if one is needed, advance the current repair, and check its timeout."""
        self._retries.tick_ms = now_ms
        self._learner.on_timer(now_ms, output)
        self._booting.maybe_begin(now_ms, output)
        fresh = self._need.fresh
        if fresh is None or self._feeds[fresh.name].power is Power.STARTING:
            self._retries.restart_timeout(now_ms)  # booting has a timeout of its own
            if fresh is not None:
                self._booting.cancel_if_unwanted(fresh, now_ms, output)
            return
        if fresh.vote is None and not fresh.is_ordered and not fresh.failure:
            self._booting.put_to_use(fresh, now_ms, output)
        self._maybe_order_ready(fresh, output)
        if self._need.fresh is not None and self._retries.has_timed_out(fresh, now_ms):
            self._on_timeout(fresh, output)

    def _on_timeout(self, fresh: FreshDomain, output: CoreOutput) -> None:
        filling = fresh.filling
        if fresh.failure:
            # Propose `Stopped` again: a learner relays its entries through a peer, and that message may be lost.
            self._retries.retry(fresh, fresh.failure, output)
        elif filling is None:
            self._retries.suspect_missing(fresh, output)
            self._retries.retry(fresh, "the donors' snapshots timed out", output)
        elif filling.is_set and self._awaits_donors(fresh):
            self._retries.suspect_missing(fresh, output)
            if self._retries.awaits_only_cancelled(fresh):
                self._retries.retry(fresh, "the donors' snapshots timed out", output)
        elif filling.is_set:
            # Only `DomainReady` is missing. A learner proposes it again, because the relayed message may be lost.
            fresh.is_ready_ordered = fresh.is_ready_ordered and not self._need.is_joining
        elif filling.waits_for_votes:
            self._retries.suspect_missing(fresh, output)
            self._retries.retry(fresh, "the donors' snapshots timed out", output)
        elif not filling.waits_for_sender:
            self._retries.retry(fresh, "the fresh domain timed out loading the snapshot", output)
        elif filling.has_tried_all:
            self._retries.retry(fresh, "no copy of the agreed snapshot can be read", output)
        else:
            filling.change_sender()
            self._advance(fresh, output)
