"""Fresh domains of one server: for a repair, to join, and for the next generation of a proactive recovery.

A server without a clean sleeper restores redundancy at once:

1. A fresh domain, named by the cell state's next generation, is booted from a clean image.
2. When it says Hello, `RepairPoint` is ordered: sleepers, and as many active domains as are needed for `T` equal
   digests, give their state as of that position.  Each server keeps its domains' parts on its own disk meanwhile.
3. The states are voted on; whoever's differs is convicted.  If more than `f'` do, nobody is: nothing is used of them.
4. The parts go into the fresh domain, each checked against the voted digest; from a copy on this server if it has one.
5. `DomainReady` makes it passive, once the state is on its disk and every earlier number is stable here: the fresh
   domain can vote on none of them.

Whatever does not move in time is tried again with every domain giving its state, then with another fresh domain.

In a proactive recovery the point is the same for all servers and comes from the order (`proactive_recovery`); what is
booted is told by `NextBooted`, filled in the same way, and takes its role with `Switch`.  A server has one fresh domain
that is not filled at a time, whatever it is for: what a recovery leaves over serves the next one, or a repair.

Source: design "Repair" (Deviates: the thesis waits for the next recovery), "Proactive recovery"; SPARE §4.5.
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
    """The repair of one server's domains."""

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
        """Nothing is to be repaired; `need.fresh` is what `booting` has booted for it."""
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
        """Whether the donors have failed to agree on a state so often in a row that more of them are needed."""
        return self._retries.disagreements >= ATTEMPTS_MAX

    @property
    def fresh(self) -> DomainId | None:
        """The domain that boots or is being filled; None: nothing is repaired here."""
        return None if self._need.fresh is None else self._need.fresh.name

    @property
    def filling(self) -> Filling | None:
        """How far it is filled; None: it gets no state yet."""
        return None if self._need.fresh is None else self._need.fresh.filling

    def on_linked(self, domain: DomainId, now_ms: int, output: CoreOutput) -> None:
        """A fresh domain said Hello."""
        fresh = self._need.fresh
        if fresh is not None and domain == fresh.name:
            self._retries.restart_timeout(now_ms)
            self._booting.put_to_use(fresh, now_ms, output)

    # -- the vote on the state ---------------------------------------------------------------------------------

    def on_state_wanted(self, point: StatePoint, now_ms: int) -> None:
        """A repair point was delivered."""
        fresh = self._need.fresh
        is_here = point.kind == RECOVERY or (point.kind == REPAIR and point.host == self._server)
        if not is_here or fresh is None or fresh.name not in point.domains:
            return
        if self._booting.is_name_taken(fresh):
            return  # not ordered in this life (`L9`)
        fresh.is_ordered = False
        if self._need.is_joining and not self._need.filled() and self._buffer.prefix < point.point - 1:
            # Nobody here needs what was before: it is in the state that the fresh domains get.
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
        """The states of a recovery are given no longer: what is not filled by then is not filled from them."""
        fresh = self._need.fresh
        vote = None if fresh is None else fresh.vote
        if fresh is None or vote is None or (vote.point.point, vote.point.kind) != (point, RECOVERY):
            return
        if fresh.is_ready_ordered and not vote.is_exceeded:
            return  # it holds the whole state, and what tells the cell so is on its way: it will replace the sleeper
        fresh.vote = None
        fresh.is_ready_ordered = False
        self._feeds[fresh.name].expect_nothing()
        if fresh.filling is not None:
            # A part of a state is in it; what it says of parts that it was handed is on its way, and no misbehaviour.
            fresh.failure = "the recovery ended before it was filled"
            output.proposals.append(encode_entry(Stopped(fresh.name, fresh.failure, self._cell.sequence)))

    def on_refused(self, domains: Sequence[str]) -> None:
        """A repair point was void: another point is open, or the cell can never take the fresh domain in."""
        fresh = self._need.fresh
        if fresh is not None and fresh.name in domains:
            fresh.is_ordered = False
            fresh.is_told = fresh.name in self._cell.domains  # nothing else that tells of it is on its way

    def on_state_digests(self, report: StateDigests, output: CoreOutput) -> None:
        """A domain, here or elsewhere, has given parts of its state."""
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
            return  # it was given up
        outcome = vote.judge(cell.threshold, cell.f_prime, cell.is_counted, cell.is_present)
        if is_exceeded(vote, cell, output):
            self._retries.retry(fresh, EXCEEDED, output)
            return
        mark_proven_faulty(vote, cell, output)
        if fresh.failure:
            return  # what still comes tells who is wrong, and is no further failure
        # Half a state cannot be taken back.  A recovery that ends early costs a boot ahead; a repair that does, time.
        if vote.is_whole or (vote.agreed and vote.point.kind == RECOVERY):
            self._fill(fresh, vote, output)
        if vote.is_whole:
            return  # who ends from here on takes back nothing of it; the filled domain may have to stand in for one
        match outcome:
            case Diverged() | Exceeded():
                # Whatever those who have not given theirs may still say.
                self._retries.retry(fresh, "the states that were given differ, or are too few", output)
            case _:
                pass

    # -- filling -----------------------------------------------------------------------------------------------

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
        """A part was read, here or by a peer."""
        fresh = self._need.fresh
        filling = None if fresh is None else fresh.filling
        if fresh is None or filling is None or fresh.failure:
            return  # it was on its way
        if part.point != filling.point or not filling.is_asked(part.index, DomainId(part.domain)):
            return
        if not take_part(filling, part, output) and filling.has_tried_all:
            self._retries.retry(fresh, "no copy of the agreed state can be read", output)
            return
        self._advance(fresh, output)

    def on_frame(self, domain: DomainId, frame: Pong | StateSet, output: CoreOutput) -> None:
        """The fresh domain answered.

        Raises:
            FeedMisuse: it was not asked that.
        """
        fresh = self._need.fresh
        filling = None if fresh is None else fresh.filling
        if fresh is None or filling is None or filling.domain != domain:
            raise FeedMisuse(f"sent {type(frame).__name__} without being asked")
        expected = filling.on_pong(frame.token) if isinstance(frame, Pong) else filling.on_set(frame.point)
        if not expected:
            raise FeedMisuse(f"sent {frame} out of turn")
        if filling.is_set:
            self._feeds[domain].on_filled()
        self._advance(fresh, output)
        self._maybe_order_ready(fresh, output)

    def _maybe_order_ready(self, fresh: FreshDomain, output: CoreOutput) -> None:
        filling = fresh.filling
        if filling is None or not filling.is_set or fresh.is_ready_ordered or fresh.failure:
            return
        if self._buffer.prefix < filling.point - 1:
            return
        if not self._feeds[filling.domain].is_state_durable or self._awaits_donors(fresh):
            return
        fresh.is_ready_ordered = True
        if self._need.image not in (fresh.image, self._booting.image_of(fresh)):
            # Another one was settled after its point was proposed; with a role it would keep the former one for ever.
            reason = "another image is wanted since it was booted"
            output.proposals.append(encode_entry(Stopped(filling.domain, reason, self._cell.sequence)))
            return
        output.proposals.append(encode_entry(DomainReady(filling.domain, filling.point, self._cell.sequence)))

    def _awaits_donors(self, fresh: FreshDomain) -> bool:
        """Whether a donor may still turn out to be wrong: before the `Switch` of a recovery all have been compared.

        A repair waits only as long as it is open whether somebody who differs is to be convicted.

        Source: design "Resilient" (`L10` of its list of traps: a domain proven wrong must not become active).
        """
        vote = fresh.vote
        if vote is None:
            return False
        if vote.is_exceeded:
            return True  # for ever: it is about to be given up
        if vote.point.kind != RECOVERY:
            return has_open_dissent(vote, self._cell)
        return any(may_still_send(domain, self._cell) for domain in vote.missing)

    # -- ends --------------------------------------------------------------------------------------------------

    def on_role_changed(self, domain: DomainId, role: Role, output: CoreOutput) -> None:
        """A role is new; if it is the fresh domain's, the repair has ended."""
        if role is Role.RETIRED:
            self._booting.images.pop(domain, None)
        fresh = self._need.fresh
        if fresh is None:
            return
        if domain != fresh.name:
            if fresh.vote is not None and role is Role.RETIRED and domain in fresh.vote.point.donors:
                self._judge(fresh, fresh.vote, output)  # it gives nothing any more
            return
        if role is Role.STARTING:
            return
        if role is not Role.RETIRED:
            self._booting.on_success()
            output.events.append(NamedEvent("repaired", {"domain": domain}))
        self._need.fresh = None

    def on_suspected(self, domain: DomainId, output: CoreOutput) -> None:
        """A domain is suspected: if it has not given its state, nobody waits for it any more."""
        vote = None if self._need.fresh is None else self._need.fresh.vote
        if vote is not None and domain in vote.point.donors and not vote.is_exceeded:
            mark_proven_faulty(vote, self._cell, output)

    def on_filled(self, domain: DomainId, output: CoreOutput) -> None:
        """The cell knows that a fresh domain of this server, which waits for its role, holds its state."""
        if domain == self.fresh:
            self._booting.on_success()
            kind = "repaired" if self._need.is_joining else "next_filled"
            output.events.append(NamedEvent(kind, {"domain": domain}))
            self._need.fresh = None

    def on_gone(self, domain: DomainId, reason: str, now_ms: int, output: CoreOutput) -> None:
        """A domain ended; if it is the fresh one another is tried after a while, but for a step of a roll-out."""
        self._booting.images.pop(domain, None)
        if domain != self.fresh:
            return
        self._booting.on_failure(now_ms)
        if domain not in self._cell.domains:
            current = self._cell.recoveries.current
            if current is not None and current.place and self._need.renewal is not None:
                words = f"{domain} on {current.image}: {reason}"
                output.proposals.append(encode_entry(RecoveryAborted(current.number, words)))
            self._need.fresh = None  # no entry will tell

    def has_announced(self, domain: DomainId) -> bool:
        """Whether an entry that tells the cell of this fresh domain may be on its way."""
        fresh = self._need.fresh
        return fresh is not None and domain == fresh.name and fresh.is_told

    def on_skipped(self, output: CoreOutput) -> None:
        """A snapshot took this learner over a part of the order."""
        self._learner.on_skipped(output)

    # -- time --------------------------------------------------------------------------------------------------

    def on_timer(self, now_ms: int, output: CoreOutput) -> None:
        """A tick: begin what is needed, and look whether what is under way moves."""
        self._retries.tick_ms = now_ms
        self._learner.on_timer(now_ms, output)
        self._booting.maybe_begin(now_ms, output)
        fresh = self._need.fresh
        if fresh is None or self._feeds[fresh.name].power is Power.STARTING:
            self._retries.restart_timeout(now_ms)  # the boot has its own time limit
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
            # What gave it up may be lost: the message of a server in no quorum.
            self._retries.retry(fresh, fresh.failure, output)
        elif filling is None:
            self._retries.suspect_missing(fresh, output)
            self._retries.retry(fresh, "states do not come in time", output)
        elif filling.is_set and self._awaits_donors(fresh):
            self._retries.suspect_missing(fresh, output)
            if self._retries.awaits_only_cancelled(fresh):
                self._retries.retry(fresh, "states do not come in time", output)
        elif filling.is_set:
            # Only the order is missing: of a server in no quorum the message to others may be lost.
            fresh.is_ready_ordered = fresh.is_ready_ordered and not self._need.is_joining
        elif filling.waits_for_votes:
            self._retries.suspect_missing(fresh, output)
            self._retries.retry(fresh, "states do not come in time", output)
        elif not filling.waits_for_sender:
            self._retries.retry(fresh, "the fresh domain does not take its state in", output)
        elif filling.has_tried_all:
            self._retries.retry(fresh, "no copy of the agreed state can be read", output)
        else:
            filling.change_sender()
            self._advance(fresh, output)
