"""The state machine of a fresh domain, from its boot to its role: in a repair, a join or a proactive recovery.

    State      Event                                 Next state  Transition
    ---------  ------------------------------------  ----------  --------------------------------------
    none       the server needs a domain             booting     Booting.maybe_begin
    booting    it sends `Hello`                      announced   Booting.put_to_use
    announced  its snapshot position is delivered    voting      Repair.on_state_wanted
    voting     `T` donors agree                      loading     Repair._judge
    voting     the donors differ, or time out        announced   RepairRetries.retry
    voting     an activated donor is free again      announced   Repair._maybe_ask_again
    loading    it has loaded and synced every part   ready       Repair._maybe_order_ready
    loading    a step fails                          failed      RepairRetries.retry
    ready      `DomainReady` is delivered            none        Repair.on_role_changed, on_filled
    any        it stops, is retired or is not needed none        Repair.on_gone, on_role_changed; Booting._discard

The fields of `FreshDomain` hold the state.

A server without a clean passive replica restores its redundancy immediately:

1. It boots a fresh domain from a clean image. The name comes from the next generation number in the cell state.
2. When the domain has sent `Hello`, the server proposes `RepairPoint`. The passive replicas, and as many active ones as
   are needed for `T` equal digests, send a snapshot of that log position. These are the donors. Each server spools the
   parts from its own donors to disk.
3. The server counts the snapshot digests as votes. A donor whose snapshot differs is proven faulty. If more than `f'`
   differ, the fault bound is exceeded: no donor is blamed and no snapshot is used.
4. The server checks each part against the agreed digest and loads it into the fresh domain. It prefers local copies.
5. `DomainReady` makes the domain passive. `Repair._maybe_order_ready` states when that is safe.

A step that times out is retried with all domains as donors, and then with another fresh domain (`RepairRetries`).

A *clone* starts on a copy of a clean disk (`clean_disks`). It is announced with `Cloned`, and goes on with step 5.

In a proactive recovery all servers use the same snapshot position (`proactive_recovery`). The fresh domain is announced
with `NextBooted`, is loaded in the same way, and gets its role with `Switch`. A server has at most one fresh domain
without state at a time. One that is left over from a recovery is used for the next recovery or repair.

Source: SPARE §4.5.
Deviates: the thesis restores redundancy only at the next proactive recovery.
"""

from collections.abc import Callable, Mapping, Sequence

from exec_wrapper.protocol.wire import Pong, SetPart, StateSet
from replica_manager.core.cell.entries import (
    Cloned,
    DomainReady,
    NextBooted,
    RecoveryAborted,
    RepairPoint,
    Stopped,
    Suspected,
    encode_entry,
)
from replica_manager.core.cell.recoveries import LIGHTWEIGHT
from replica_manager.core.cell.state import CellState, is_reviving
from replica_manager.core.cell.state_points import RECOVERY, REPAIR, StatePoint
from replica_manager.core.clean_disk_records import CleanDisk
from replica_manager.core.execution.errors import FeedMisuse
from replica_manager.core.execution.feed import Feed
from replica_manager.core.execution.power import Power, PowerAction
from replica_manager.core.execution.tentative_feed import TentativeFeed
from replica_manager.core.execution.update_buffer import UpdateBuffer
from replica_manager.core.named_events import NamedEvent
from replica_manager.core.output import CoreOutput, FreshBoot
from replica_manager.core.recovery.fresh_domain import FreshDomain, FreshNeed
from replica_manager.core.recovery.learner_watch import LearnerWatch
from replica_manager.core.transfer.agreed_parts import (
    EXCEEDED,
    ask_for_parts,
    has_open_dissent,
    is_exceeded,
    mark_proven_faulty,
    may_still_send,
    take_part,
)
from replica_manager.core.transfer.cancelled_donors import needed_again
from replica_manager.core.transfer.deadlines import FILL_FACTOR, TransferDeadline
from replica_manager.core.transfer.filling import Filling
from replica_manager.core.transfer.settings import RepairSettings
from replica_manager.core.transfer.state_vote import StateVote
from replica_manager.core.voting.vote_count import Diverged, Exceeded
from replica_manager.protocol.identifiers import DomainId, domain_id
from replica_manager.protocol.peer_messages import Part, StateDigests
from replica_manager.protocol.reasons import DONOR_ACTIVATED
from replica_manager.protocol.roles import Role

BACKOFF_MS_MIN, BACKOFF_MS_MAX = 1_000, 60_000
"""Bounds of the backoff after a fresh domain failed to boot or to load its snapshot."""

NOT_NEEDED = "no longer needed"

ATTEMPTS_MAX = 3
"""Snapshot positions that are tried for one fresh domain before another domain is booted."""
OPEN_DISK_WAIT_MS = 120_000
"""A fresh domain that has waited this long for an updater, and as long as a rebuild takes, loads a snapshot."""


class Booting:
    """Boots one server's fresh domains, one at a time, and assigns each to a repair or a proactive recovery."""

    def __init__(
        self,
        server: int,
        settings: RepairSettings,
        cell: CellState,
        feeds: dict[DomainId, Feed],
        need: FreshNeed,
        choose_disk: Callable[[], CleanDisk | None],
    ) -> None:
        """Each fresh domain is added to `feeds`; the current one is stored in `need.fresh`."""
        self._choose_disk = choose_disk
        self._server = server
        self._settings = settings
        self._cell = cell
        self._feeds = feeds
        self._need = need
        self.images: dict[DomainId, str] = {}
        """The image that each local domain booted. Domains that run a command without an image are not listed."""
        self._tried_generation = 0
        self._needed_since_ms: int | None = None
        self._backoff_ms = BACKOFF_MS_MIN
        self._not_before_ms = 0

    def reconfigure(self, settings: RepairSettings) -> None:
        """Use these settings for the domains that boot from now on."""
        self._settings = settings

    def on_success(self) -> None:
        """Reset the backoff, because a fresh domain has loaded its snapshot."""
        self._backoff_ms = BACKOFF_MS_MIN

    def on_failure(self, now_ms: int) -> None:
        """Delay the next boot and double the backoff, because a fresh domain has failed."""
        self._not_before_ms = now_ms + self._backoff_ms
        self._backoff_ms = min(BACKOFF_MS_MAX, 2 * self._backoff_ms)

    def image_of(self, fresh: FreshDomain) -> str:
        """Return the image name that is reported to the cell for a fresh domain.

        The requested image takes precedence over the booted one, so that a fault-injecting substitute stays hidden.
        """
        return fresh.image or self.images.get(fresh.name, "")

    def maybe_begin(self, now_ms: int, output: CoreOutput) -> None:
        """Boot a fresh domain if one is needed and none is in progress."""
        need = self._need
        is_expected = need.is_joining or need.renewal is not None
        if need.fresh is not None or not need.is_immediate or now_ms < self._not_before_ms:
            return
        if not need.is_there:
            self._needed_since_ms = None
            return
        if self._needed_since_ms is None:
            self._needed_since_ms = now_ms
        if not is_expected and now_ms - self._needed_since_ms < self._settings.settle_ms:
            return
        disk = self._choose_disk()
        if disk is not None and not disk.is_closed:
            if now_ms - self._needed_since_ms < max(OPEN_DISK_WAIT_MS, disk.cost_ms):
                return  # D9: its updater finishes first
            disk = None
        fresh = self.begin(output)
        if disk is not None:
            fresh.clean_disk = disk
            self._feeds[fresh.name].await_state(need.stable + 1)

    def begin(self, output: CoreOutput, former: str = "") -> FreshDomain:
        """Boot a domain under a new name: from a clean image, or from the disk of the domain `former`."""
        need = self._need
        generation = self._tried_generation = self._new_generation()
        image = self._cell.domains[DomainId(former)].image if former else need.image
        fresh = need.fresh = FreshDomain(domain_id(self._server, generation), image, need.renewal is not None)
        settings = self._settings.feed
        feed_class = TentativeFeed if self._cell.mode.is_best_effort else Feed
        feed = self._feeds[fresh.name] = feed_class(fresh.name, Role.STARTING, settings, settings.refresh_updates_max)
        feed.take_turns(settings.first_refresh_updates(self._server, self._cell.mode.server_count))
        fresh.former, feed.has_former_disk = former, bool(former)
        output.boots.append(FreshBoot(fresh.name, fresh.image))
        kind = "next_booting" if fresh.is_spare else "repair_began"
        output.events.append(NamedEvent(kind, {"domain": fresh.name}))
        return fresh

    def _new_generation(self) -> int:
        """Return a generation number that, as far as this server knows, none of its domains has had."""
        generation = max(self._cell.next_generation.get(self._server, 1), self._tried_generation + 1)
        assert domain_id(self._server, generation) not in self._cell.domains, "L9: a domain's name is never reused"
        return generation

    def cancel_if_unwanted(self, fresh: FreshDomain, now_ms: int, output: CoreOutput) -> None:
        """Destroy a domain that is still booting the image of a halted roll-out, so that only one unproven
        image runs.
        """
        if is_reviving(self._cell) and fresh.is_spare and self._need.image not in (fresh.image, self.image_of(fresh)):
            self._discard(fresh, now_ms, output)

    def put_to_use(self, fresh: FreshDomain, now_ms: int, output: CoreOutput) -> None:
        """Assign a booted, empty domain: announce it to the recovery, or request a snapshot for a repair.

        A domain that is no longer needed, or that the cell cannot accept, is discarded.
        """
        need, recoveries = self._need, self._cell.recoveries
        if self.is_name_taken(fresh):
            self._discard(fresh, now_ms, output, "an earlier process run of its server has used its name")
            return
        if self._is_of_no_use(fresh):
            self._discard(fresh, now_ms, output, "the cell cannot accept it: its name or snapshot format is outdated")
            return
        if need.image not in (fresh.image, self.image_of(fresh)):
            # The server's image changed during the boot: a roll-out has reached this server, or was halted.
            self._discard(fresh, now_ms, output)
            return
        if fresh.clean_disk is not None:
            self._advance_clone(fresh, fresh.clean_disk, now_ms, output)
            return
        if need.renewal is not None:
            assert recoveries.current is not None
            is_due = now_ms - fresh.booted_ordered_ms >= self._settings.timeout_ms or not fresh.booted_ordered_ms
            if not need.renewal.fresh and not recoveries.current.point and is_due:
                fresh.booted_ordered_ms, fresh.is_told = now_ms, True
                state_format = self._feeds[fresh.name].state_format
                entry = NextBooted(fresh.name, recoveries.current.number, self.image_of(fresh), state_format)
                output.proposals.append(encode_entry(entry))
            return
        fresh.booted_ordered_ms = 0
        current = self._cell.state_point
        # A domain left over from a recovery is used for a repair if one is due. Otherwise it is kept only if the
        # recovery was incomplete, for the next one.
        if not fresh.is_spare or (self._settings.is_immediate and need.is_there):
            if current is None or current.is_preemptible or (current.kind, current.host) == (REPAIR, self._server):
                self.order_point(fresh, now_ms, output)
        elif not recoveries.debt:
            self._discard(fresh, now_ms, output)

    def _advance_clone(self, fresh: FreshDomain, disk: CleanDisk, now_ms: int, output: CoreOutput) -> None:
        """Announce a clone, and propose `DomainReady` once its state is on its disk.

        It can vote on every request that is not stable here, so the other conditions for a fresh domain hold.
        """
        cell, feed, current, renewal = (
            self._cell,
            self._feeds[fresh.name],
            self._cell.recoveries.current,
            self._need.renewal,
        )
        if fresh.name in cell.domains:
            if feed.is_state_durable and not fresh.is_ready_ordered:
                fresh.is_ready_ordered = True
                output.proposals.append(encode_entry(DomainReady(fresh.name, feed.synced_cursor, cell.sequence)))
            return
        number = 0
        if fresh.is_spare:
            if current is None or renewal is None or renewal.fresh or current.point or current.kind != LIGHTWEIGHT:
                self._discard(fresh, now_ms, output)
                return
            number = current.number
        fresh.is_ordered = fresh.is_told = True
        entry = Cloned(fresh.name, disk.origin, number, cell.sequence, self.image_of(fresh), feed.state_format)
        output.proposals.append(encode_entry(entry))

    def is_name_taken(self, fresh: FreshDomain) -> bool:
        """Whether the cell knows the fresh domain's name from an earlier process run of this server.

        This happens when an entry of that run is delivered only after this run has chosen the name. The cell would
        confuse the two domains and their images, and further entries about the earlier one may still arrive.
        """
        record = self._cell.domains.get(fresh.name)
        return record is not None and not (fresh.is_told and record.image == self.image_of(fresh))

    def _is_of_no_use(self, fresh: FreshDomain) -> bool:
        """Whether the cell would ignore every entry that announces the fresh domain, now and later.

        Either the cell knows a later generation from an earlier process run of this server, or it has switched to a
        snapshot format that the domain, according to its `Hello`, cannot read.
        """
        is_outdated = 0 < self._feeds[fresh.name].state_format < self._cell.roll_outs.state_format
        return is_outdated or not self._cell.table.may_begin([fresh.name])

    def cancel_if_relieved(self, now_ms: int, output: CoreOutput) -> None:
        """Cancel a repair if a server has returned, and the replica that stood in for it is passive again (L15).

        A repair that has had to retry goes on, because it may be about to expose a faulty donor.
        """
        fresh = self._need.fresh
        if fresh is None or not fresh.has_seen_join or self._cell.recoveries.current is not None:
            return
        if fresh.is_spare or fresh.attempt or fresh.failure or fresh.is_ready_ordered:
            return
        roles = {record.role for record in self._cell.domains_of(self._server) if not record.suspicion}
        if not roles >= {Role.ACTIVE, Role.PASSIVE}:
            return
        if self._cell.is_present(fresh.name):
            fresh.failure = NOT_NEEDED
            output.proposals.append(encode_entry(Stopped(fresh.name, NOT_NEEDED, self._cell.sequence)))
        elif not fresh.is_told:
            self._discard(fresh, now_ms, output)

    def _discard(self, fresh: FreshDomain, now_ms: int, output: CoreOutput, reason: str = NOT_NEEDED) -> None:
        """Destroy a fresh domain at once if the cell does not list it. Otherwise propose to retire it."""
        if not self._cell.is_present(fresh.name):
            if fresh.is_told:
                # The announcement may still be in flight. Without `Stopped` the domain would stay `starting` forever.
                output.proposals.append(encode_entry(Stopped(fresh.name, reason, self._cell.sequence)))
            self._feeds[fresh.name].on_gone()
            output.power.append((fresh.name, PowerAction.DESTROY))
            self._need.fresh = None
        elif now_ms - fresh.ordered_ms >= self._settings.timeout_ms:
            fresh.ordered_ms = now_ms
            output.proposals.append(encode_entry(Stopped(fresh.name, reason, self._cell.sequence)))

    def order_point(self, fresh: FreshDomain, now_ms: int, output: CoreOutput) -> None:
        """Propose the `RepairPoint` at which the donors send a snapshot for this domain."""
        fresh.is_ordered = fresh.is_told = True
        fresh.is_spare = False
        fresh.ordered_ms = now_ms
        fresh.vote = fresh.filling = None
        image, state_format = self.image_of(fresh), self._feeds[fresh.name].state_format
        entry = RepairPoint([fresh.name], fresh.attempt, self._cell.sequence, image, state_format)
        output.proposals.append(encode_entry(entry))


class RepairRetries:
    """Detects a repair that makes no progress, and retries it.

    A failed attempt is repeated at a new snapshot position, with every domain as a donor. The fresh domain is retired
    instead, and another one is booted, after `ATTEMPTS_MAX` attempts or once it has begun to load a snapshot: a partly
    loaded state cannot be undone. All servers share the position of a proactive recovery, so one server cannot repeat
    it. If the donors of a recovery do not agree, the recovery is aborted.
    """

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
        if fresh.attempt >= ATTEMPTS_MAX or filling is not None or fresh.clean_disk is not None:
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
        self._learner = LearnerWatch(server, settings.timeout_ms, cell, need, buffer)
        self._retries = RepairRetries(settings.timeout_ms, cell, buffer, booting)
        self._cancelled: dict[DomainId, int] = {}
        """The donors whose snapshots for the current vote were cancelled, each with the position of its activation."""
        self._repeat_count = 0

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
        if fresh is not None and domain == fresh.name and not fresh.former:
            self._retries.restart_timeout(now_ms)
            if fresh.clean_disk is not None:  # The shell has brought it up to the feed's cursor.
                self._feeds[domain].on_filled()
            self._booting.put_to_use(fresh, now_ms, output)

    # -- voting on the snapshots -------------------------------------------------------------------------------

    def on_state_wanted(self, point: StatePoint, now_ms: int) -> None:
        """Handle a delivered snapshot position: start the vote if the snapshot is for this server's fresh domain."""
        fresh = self._need.fresh
        is_here = point.kind == RECOVERY or (point.kind == REPAIR and point.host == self._server)
        if not is_here or fresh is None or fresh.name not in point.domains:
            return
        if fresh.former or fresh.clean_disk is not None or self._booting.is_name_taken(fresh):
            return  # an earlier process run proposed this entry (docs/internals/rules.md, L9)
        fresh.is_ordered = False
        if self._need.is_joining and not self._need.filled() and self._buffer.prefix < point.point - 1:
            # No local domain needs earlier updates: the snapshot contains their effects.
            self._buffer.restart_at(point.point - 1)
        fresh.vote, fresh.pace, fresh.filling = (
            StateVote(point, self._ask_local_sources(point)),
            TransferDeadline(now_ms, self._settings.timeout_ms, FILL_FACTOR),
            None,
        )
        fresh.is_abort_ordered = False
        self._cancelled.clear()
        self._feeds[fresh.name].await_state(point.point)
        self._retries.restart_timeout(now_ms)

    def _ask_local_sources(self, point: StatePoint) -> list[DomainId]:
        """A joining server has no donor. Ask a domain that it has loaded for the snapshot, and return that domain.

        It has no vote, and nothing waits for it. Its parts are used where they have the agreed digest (M12).
        """
        if not self._need.is_joining:
            return []
        sources = [domain for domain in self._need.filled() if self._feeds[domain].cursor <= point.point][:1]
        for domain in sources:
            self._feeds[domain].request_state(point.point, point.state_format)
        return sources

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
        """Count the donors' votes. Report the faulty ones, and load what is agreed, or retry if nothing can be."""
        cell = self._cell
        if vote.is_exceeded:
            return  # this vote has already been abandoned
        outcome = vote.judge(cell.threshold, cell.f_prime, cell.is_counted, cell.is_present, cell)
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
            self._retries.disagreements = self._repeat_count = 0
            data = {"domain": fresh.name, "point": vote.point.point, "parts": len(vote.agreed)}
            output.events.append(NamedEvent("repair_state_agreed", data))
        self._advance(fresh, output)

    def _new_filling(self, domain: DomainId, vote: StateVote) -> Filling:
        point = vote.point
        return Filling(
            domain,
            point.point,
            point.state_format,
            vote.agreed,
            lambda index: vote.copies(index, self._server),
            self._server,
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
        assert filling.is_whole, "L11: the end of a snapshot is agreed before its domain is ready"
        assert self._feeds[filling.domain].is_filled, "M7: a domain is ready only when it holds the state"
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

        See docs/internals/rules.md, L10: stable means enough votes for and few against.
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
            fresh.is_ordered = fresh.is_ordered and fresh.clean_disk is None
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

    def on_cancelled(self, domain: DomainId) -> None:
        """Note that a domain was activated, and so cancels any snapshot that it has not finished (L6)."""
        if self._need.fresh is not None:
            self._cancelled[domain] = self._cell.sequence

    def _maybe_ask_again(self, fresh: FreshDomain, now_ms: int, output: CoreOutput) -> None:
        """Ask for new snapshots if the vote needs cancelled ones, once the requests that they gave way to are stable.

        No donor is at fault, so this counts as a failed attempt only if it keeps happening.
        """
        vote = fresh.vote
        if vote is None or vote.point.kind != REPAIR or vote.is_exceeded or fresh.failure:
            return
        if (donor := needed_again(vote, self._cancelled, self._cell, self._buffer.prefix)) is None:
            return
        reason = DONOR_ACTIVATED.format(domain=donor)
        self._cancelled.clear()
        self._repeat_count += 1
        if vote.is_whole or self._repeat_count > ATTEMPTS_MAX:
            self._retries.retry(fresh, reason, output)
        else:
            data = {"domain": fresh.name, "attempt": fresh.attempt, "reason": reason}
            output.events.append(NamedEvent("repair_retried", data))
            self._booting.order_point(fresh, now_ms, output)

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

    def on_server_joined(self) -> None:
        """Note that the repair in progress may only have made up for that server's absence."""
        if self._need.fresh is not None:
            self._need.fresh.has_seen_join = True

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
        self._booting.cancel_if_relieved(now_ms, output)
        self._booting.maybe_begin(now_ms, output)
        fresh = self._need.fresh
        if fresh is not None and fresh.former:
            return  # `Resumption` advances it
        if fresh is None or self._feeds[fresh.name].power is Power.STARTING:
            self._retries.restart_timeout(now_ms)  # booting has a timeout of its own
            if fresh is not None:
                self._booting.cancel_if_unwanted(fresh, now_ms, output)
            return
        if fresh.vote is None and not fresh.is_ordered and not fresh.failure:
            self._booting.put_to_use(fresh, now_ms, output)
        self._maybe_order_ready(fresh, output)
        self._maybe_ask_again(fresh, now_ms, output)
        if self._need.fresh is not None and self._retries.has_timed_out(fresh, now_ms):
            self._on_timeout(fresh, output)

    def _on_timeout(self, fresh: FreshDomain, output: CoreOutput) -> None:
        """Handle a timeout without progress, according to what the repair is waiting for."""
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
