"""The pure core of a server in the modes `pbft` and `rebft`: the interface of this package.

`Replica` runs the agreement, and delivers slots into the `Journal`. A `Feed` sends the journal's operations to a
domain, and `Execution` turns the answers into replies. docs/internals/rules/pbft-assumptions.md defines the terms.
"""

import dataclasses
from collections.abc import Callable, Sequence
from typing import Literal, assert_never

import msgspec

from agreement.pbft import records
from agreement.pbft.certificates import Signatures
from agreement.pbft.membership import OPERATOR, SESSIONS_PER_CLIENT, Membership
from agreement.pbft.messages import Checkpoint, Handover, PlainStatus, Request
from agreement.pbft.output import (
    AttestationChanged,
    EpochBegan,
    Equivocated,
    Event,
    Misbehaved,
    Prepared,
    SlotsSkipped,
    TpmAnswer,
    UseTpm,
    ViewBegan,
    VoteForgotten,
)
from agreement.pbft.replica import Replica
from agreement.pbft.state import Delivery
from exec_wrapper.protocol.wire import Failed, FromWrapper, ReadDetached, ReadDone, StatePart, WrapperHello
from replica_manager.byzantine.archiving import Archiving
from replica_manager.byzantine.best_effort import BestEffort, SettledJournal, TentativeFeed
from replica_manager.byzantine.client_messages import AskRole, ReadOutvoted, Reads, Recall, Result, Submit, ToServer
from replica_manager.byzantine.clocks import Clocks
from replica_manager.byzantine.context import Context, Scan
from replica_manager.byzantine.domains import Domains
from replica_manager.byzantine.donor import Spool
from replica_manager.byzantine.execution import Execution, Outcomes
from replica_manager.byzantine.feed import Feed
from replica_manager.byzantine.jobs import Jobs
from replica_manager.byzantine.journal import Journal
from replica_manager.byzantine.messages import (
    Beacon,
    Cosigned,
    DigestGiven,
    FetchState,
    Manifest,
    PeerMessage,
    StateFetched,
    StateOffer,
    Stuck,
    Update,
    Vouches,
)
from replica_manager.byzantine.output import CoreStatus, DomainStatus, Explanation, Output, PeerStatus
from replica_manager.byzantine.passive import Passive
from replica_manager.byzantine.reads import Reading
from replica_manager.byzantine.recovery import Recovery
from replica_manager.byzantine.replies import Replies, result_of
from replica_manager.byzantine.scrub import Scrub, ScrubbingDonor
from replica_manager.byzantine.settings import Application, Settings
from replica_manager.byzantine.settlement import SETTLE_SESSION, ResultVote
from replica_manager.byzantine.skipping import Skipping
from replica_manager.byzantine.standby import Confirming
from replica_manager.core.execution.errors import FeedMisuse
from replica_manager.core.execution.power import PowerAction
from replica_manager.protocol.archiving import UpdateSink
from replica_manager.protocol.control_results import Standing
from replica_manager.protocol.identifiers import DomainId
from replica_manager.protocol.maintenance import Maintenance
from replica_manager.protocol.reasons import UNREQUESTED, WRAPPER_ERROR
from replica_manager.protocol.state_digest import StateOrderError
lazy from replica_manager.byzantine.early import EarlyExecution, EarlyFeed, EarlyJournal
lazy from replica_manager.byzantine.selection.execution import Selection
lazy from replica_manager.byzantine.selection.feed import SelectiveFeed, SelectiveJournal

SYNC_OPERATIONS = 20_000
"""The domain syncs after this many operations, or after half the history. That bounds the replay after a power cut."""
BEACON_MS = 1000
_NO_SERVER = -1
_OWN_MESSAGES = (
    Update,
    StateOffer,
    FetchState,
    StateFetched,
    Stuck,
    ResultVote,
    Beacon,
    Cosigned,
    DigestGiven,
    Vouches,
)
"""The messages that this package handles. `Replica` gets the others, except for `Maintenance`."""


class ByzantineCore:
    """Orders and executes requests. Inputs are method calls; `take_output` returns the work.

    The constructor creates and connects all parts, for a real server and a simulated one alike. A shell uses only the
    methods and `own`, `epochs` and `membership`. `replica` and `context` are for tests and for fault injection.
    """

    def __init__(
        self,
        own: int,
        first: Membership,
        signatures: Signatures,
        settings: Settings,
        scan: Scan,
        spool: Spool,
        *,
        wall_us: Callable[[], int],
        random: Callable[[], bytes],
        is_wrapped: Callable[[], bool],
        now_ms: int,
        archive: UpdateSink | None = None,
    ) -> None:
        """See `Replica`. `scan` reads the server's log, and is called only here. `spool` keeps snapshots on disk.

        `is_wrapped` is called when a domain has booted, and returns whether that domain runs a wrapped service.
        `archive` receives the updates, if they are archived.

        Raises:
            StorageError: the log is damaged, or belongs to another server or cell.
        """
        application = Application.of(first)
        is_best_effort = application.is_best_effort
        self.replica = Replica(
            own,
            first,
            signatures,
            dataclasses.replace(settings.agreement, reports_prepared=settings.is_tentative),
            scan(records.PREFIX, records.PREFIX_END),
            wall_us=wall_us,
            random=random,
            now_ms=now_ms,
            trust=settings.trust,
            accepts_loss=settings.accepts_loss,
            attaching_session=SETTLE_SESSION if is_best_effort else None,
        )
        agreement = self.replica.context
        self.own, self.epochs = own, agreement.epochs
        """This server's id, and the verified chain of memberships, which the caller may read but not change."""
        journal, feed_type, execution_type = _execution_parts(self.replica, application, settings, scan)
        self.context = context = Context(self.replica, settings, journal, now_ms)
        self._replies, self._outcomes, self._passive = Replies(context), Outcomes(context), Passive(context)
        self._domains = Domains(context, scan, feed_type)
        self._skipping = Skipping(context, scan)
        self._execution = execution_type(context, self._replies, self._outcomes)
        self.archive_to(archive)
        self._donor = ScrubbingDonor(context, self._domains, spool)
        self._recovery = Recovery(context, self._domains, self._execution, self._outcomes, self._skipping)
        self.scrub = Scrub(context, self._domains, self._donor, self._recovery)
        """See `protocol.scrubs.Scrubbing`."""
        self._reading, self._confirming = Reading(context, self._domains), Confirming(context)
        self.running = self._reading.running
        self._clocks, self._jobs = Clocks(context), Jobs(context, self._replies, is_wrapped)
        self._tick_ms = self._heartbeat_ms = self._beacon_ms = now_ms
        self._epoch = context.agreement.epoch
        self._synced = context.journal.base
        """The end of the journal when the last sync was requested."""
        self._passive_set: tuple[int, ...] = ()
        self._informed: set[int] = set()
        """The servers that have shown this one the newest handover."""

    def archive_to(self, archive: UpdateSink | None) -> None:
        """Pass the updates to `archive` from now on."""
        self._execution.archiving = None if archive is None else Archiving(self.context, archive)

    # -- from clients and servers ----------------------------------------------------------------------------------

    def on_client(self, client: str, message: ToServer, now_ms: int) -> str:
        """Handle a message of a client that has proved its key. Return why it is invalid, or an empty string."""
        self.context.now_ms = now_ms
        match message:
            case Reads():
                self._reading.on_reads(client, message)
            case ReadOutvoted():
                self._reading.on_outvoted(client)
            case AskRole():
                self._confirming.on_ask(client, message)
            case Handover():
                self.replica.receive(_NO_SERVER, message, now_ms)
            case _:
                return self._on_request(client, message, now_ms)
        return ""

    def _on_request(self, client: str, message: Submit | Recall, now_ms: int) -> str:
        request = message.summary if isinstance(message, Recall) else message.request
        if request.client != client:
            return "the request names another client"
        if self.context.agreement.history.ledger.is_new(request):
            if request.command is None and not self.membership.is_serving:
                return ""  # A correct client may be one handover behind this server, or ahead of it.
            return self.replica.submit(request, now_ms) if isinstance(request, Request) else ""
        if isinstance(message, Recall):
            self._replies.ask(message.summary, frozenset(message.bodies))
        else:
            self._replies.ask(message.request.summary, None)
        return ""

    def submit(self, request: Request, now_ms: int) -> str:
        """Have a signed request ordered that came on no client link. Return why it is invalid, or an empty string."""
        return self.replica.submit(request, now_ms)

    def receive(self, sender: int, message: PeerMessage, now_ms: int) -> None:
        """Handle a message. Except for `Handover`, the link must prove that `sender` has its key of this epoch."""
        context, agreement = self.context, self.context.agreement
        context.now_ms = now_ms
        if isinstance(message, Maintenance):
            if message.is_on and sender in agreement.peers:
                self.replica.on_leaving(sender, now_ms)
            return
        if isinstance(message, _OWN_MESSAGES):
            if sender in agreement.peers:
                self._dispatch(sender, message)
            return
        self.replica.receive(sender, message, now_ms)
        self._follow_epoch()
        if isinstance(message, Checkpoint) and sender in agreement.peers:
            self._outcomes.on_checkpoint(sender, message)
        elif (
            isinstance(message, Handover)
            and sender in agreement.peers
            and message.state.membership == agreement.membership
        ):
            self._informed.add(sender)

    def _dispatch(self, sender: int, message: PeerMessage) -> None:
        self._follow_epoch()
        transfer = self._recovery.transfer
        match message:
            case Update():
                self._passive.on_update(sender, message)
            case Vouches():
                self._execution.on_vouches(sender, message)
            case FetchState():
                self._donor.on_fetch(sender, message)
            case Stuck():
                self._skipping.on_stuck(sender, message)
            case ResultVote():
                self._execution.on_vote(sender, message)
            case Beacon():
                self._clocks.on_beacon(sender, message)
            case Cosigned():
                self._jobs.on_cosigned(sender, message)
            case DigestGiven():
                self.scrub.on_digest(sender, message)
            case StateOffer() if transfer is not None:
                transfer.on_offer(sender, message)
            case StateFetched() if transfer is not None:
                transfer.on_fetched(sender, message)

    def _follow_epoch(self) -> None:
        """Forget the claims of an earlier epoch. Those made with a replaced key must not add up with later ones."""
        if self._epoch == self.context.agreement.epoch:
            return
        self._epoch = self.context.agreement.epoch
        self._passive.clear()
        self._execution.on_epoch()
        self._outcomes.claims.clear()
        self._skipping.claims.clear()
        self._informed.clear()
        if self._recovery.transfer is not None:
            self._recovery.transfer.offers.clear()

    # -- from the clock, the disk and the domains ------------------------------------------------------------------

    def on_timer(self, now_ms: int) -> None:
        """Run periodic work. Call this at least twice per heartbeat interval."""
        context = self.context
        # If this process was paused, the domain is not to blame for the delay.
        passed_ms, self._tick_ms, context.now_ms = min(now_ms - self._tick_ms, 2 * context.heartbeat_ms), now_ms, now_ms
        self._advance()
        context.send_delayed()
        self.replica.on_timer(now_ms)
        self._domains.on_timer(passed_ms)
        self._reading.on_timer(passed_ms)
        self._execution.on_timer(self._domains.serving, passed_ms)
        if now_ms >= self._heartbeat_ms:
            self._heartbeat_ms = now_ms + context.heartbeat_ms
            self._drain()
            self._replies.on_heartbeat()
            self._outcomes.on_heartbeat(self._domains.serving)
            self._skipping.on_heartbeat(self._domains.serving, self._execution.sequence)
            self._donor.on_heartbeat()
            self.scrub.on_heartbeat()
            self._recovery.on_heartbeat()
            self._jobs.on_heartbeat(self._domains.serving, wants_hold=self._recovery.wants_hold)
            self._maintain_log()
        if now_ms >= self._beacon_ms:
            self._beacon_ms = now_ms + BEACON_MS
            self._send_beacons()
            self._reading.repeat_offer()
            self._confirming.repeat()

    def _send_beacons(self) -> None:
        context = self.context
        self._clocks.look()
        for peer in context.agreement.peers:
            context.send([peer], Beacon(context.agreement.wall_us(), self._clocks.lead_us(peer)))

    def on_persisted(self, token: int, now_ms: int) -> None:
        """Note that the writes of the output with this token, and of all earlier ones, are durable."""
        self.context.now_ms = now_ms
        self.replica.on_persisted(token, now_ms)

    def on_tpm(self, answer: TpmAnswer | str, now_ms: int) -> None:
        """Take the result of `Output.tpm`, or a sentence that says why it has failed."""
        self.context.now_ms = now_ms
        self.replica.on_tpm(answer, now_ms)

    def on_domain_linked(self, domain: DomainId, hello: WrapperHello, now_ms: int) -> None:
        """Note that a domain has booted."""
        self.context.now_ms = now_ms
        self._jobs.on_domain_linked()
        self._domains.on_linked(domain, hello)

    def on_domain_frames(self, domain: DomainId, frames: Sequence[FromWrapper], now_ms: int) -> None:
        """Handle a domain's answers."""
        self.context.now_ms = now_ms
        feed = self._domains.feed_of(domain)
        if feed is None or not feed.is_linked:
            return
        feed.silent_ms = 0
        try:
            for frame in frames:
                if type(frame) is ReadDone:
                    self._reading.on_done(feed, frame)
                elif not feed.take(frame) and not self._on_other_frame(feed, frame):
                    return
        except (FeedMisuse, StateOrderError) as misuse:
            self.context.report("domain_misbehaved", domain=domain, reason=str(misuse))
            feed.suspicion = "it has violated the wrapper protocol"
            self._domains.on_gone(feed, str(misuse))

    def _on_other_frame(self, feed: Feed, frame: FromWrapper) -> bool:
        """Return whether the domain is still connected."""
        transfer = self._recovery.transfer if feed is self._domains.fresh else None
        if self._donor.take_pong(feed.domain, frame):
            return True
        if isinstance(frame, Failed):
            self._domains.on_gone(feed, WRAPPER_ERROR.format(text=frame.text))
        elif isinstance(frame, ReadDetached):
            self._reading.on_detached(feed, frame.token)
        elif isinstance(frame, StatePart):
            self._donor.on_part(feed.domain, frame)
        elif not self._reading.take_prefixes(feed, frame) and (transfer is None or not transfer.on_frame(frame)):
            raise FeedMisuse(UNREQUESTED.format(kind=type(frame).__name__))
        return feed.is_linked

    def on_domain_gone(self, domain: DomainId, reason: str, now_ms: int) -> None:
        """Note that a domain has stopped, or has failed to boot."""
        self.context.now_ms = now_ms
        if (feed := self._domains.feed_of(domain)) is not None:
            self._domains.on_gone(feed, reason)

    def on_power_done(self, domain: DomainId, action: PowerAction, now_ms: int) -> None:
        """Note that the hypervisor has completed an action."""
        self.context.now_ms = now_ms
        self._domains.on_power_done(domain, action)

    # -- the output ------------------------------------------------------------------------------------------------

    def take_output(self) -> Output:
        """Return all pending work. Calling this once for many inputs makes batches and writes larger."""
        context = self.context
        self._advance()
        while context.to_self:
            self._dispatch(context.own, context.to_self.pop(0))
        self._pump()
        self._confirming.pump()
        self._replies.flush()
        output, context.output = context.output, Output()
        return output

    def _advance(self) -> None:
        """Take in the newly delivered slots, and the domain's new answers."""
        self._follow_epoch()
        self._passive.deliver()
        self._drain()
        self._execution.advance(self._domains.serving)

    def _pump(self) -> None:
        """Send the domains what is due: operations and updates, requests for snapshots, reads, and tentative work."""
        context, donor, jobs, serving = self.context, self._donor, self._jobs, self._domains.serving
        self._recovery.pump(is_donating=donor.is_busy, may_daemons_run=jobs.may_daemons_run)
        feed = self._domains.serving
        if feed is not serving:
            self._execution.advance(feed)
        self._drain()
        # The feed stops at the position of each wanted snapshot, and goes on once the donor has dealt with that one.
        while True:
            limit = donor.limit
            is_passive = context.agreement.is_passive and not self._execution.is_alert
            is_lazy = limit is None and (is_passive or context.own not in context.agreement.membership.weights)
            feed.pump(context.journal.end.sequence if limit is None else limit, is_lazy=is_lazy)
            if not donor.pump():
                break
        self._reading.pump()
        is_read_next = self._reading.is_waiting and not feed.is_final  # Steady writes would keep the state tentative.
        if self._execution.speculate(feed, is_paused=is_lazy or limit is not None or is_read_next):
            self._drain()

    def _drain(self) -> None:
        """Move the output of agreement into this core's, and handle its events."""
        taken, output = self.replica.take_output(), self.context.output
        if taken.token is not None:
            output.writes += taken.writes
            output.token = taken.token
        output.sends += taken.sends
        for event in taken.events:
            self._on_event(event)

    def _on_event(self, event: Event) -> None:
        context = self.context
        match event:
            case Delivery():
                self._on_delivery(event)
            case Prepared():
                self._execution.on_prepared(event)
            case SlotsSkipped(state):
                last = context.journal.end.slot  # The journal of a new log already begins at the state.
                context.report("slots_skipped", first=last + 1 if last < state.slot else 1, last=state.slot)
                context.journal.restart_at(state)
                self._replies.drop_through(state.slot)
            case ViewBegan(view, leader):
                context.report("view_began", view=view, leader=leader)
            case EpochBegan(membership):
                self._follow_epoch()  # An executed slot can complete the handover, in the middle of `take_output`.
                context.output.membership = membership
                context.report("epoch_began", epoch=membership.epoch, servers=list(membership.weights), f=membership.f)
            case Misbehaved(server, reason):
                if server != _NO_SERVER:
                    context.blame(server, reason)
            case Equivocated(server, first, second):
                votes = [msgspec.msgpack.encode(vote).hex() for vote in (first, second)]
                context.report("server_equivocated", server=server, view=first.view, slot=first.slot, votes=votes)
            case VoteForgotten(peer, vote):
                reason = f"its log is an older copy: it lacks a vote for slot {vote.slot} that server {peer} has"
                text = f"this server must not vote, because {reason}; run `spare keys refresh s{context.own}`"
                context.report("memory_lost", reason=reason, text=text)
            case UseTpm():
                context.output.tpm = event
            case AttestationChanged(""):
                context.report("attestation_resumed")
            case AttestationChanged(reason):
                context.report("attestation_stopped", reason=reason)
            case _:
                assert_never(event)

    def _on_delivery(self, delivery: Delivery) -> None:
        context, head = self.context, delivery.head
        entry = context.journal.append(delivery)
        self._replies.on_delivered(delivery)
        self._jobs.on_delivered(delivery)
        is_new = delivery.slot > context.restart_slot
        if head.requests and head.passive != self._passive_set:
            self._passive_set = head.passive
            if is_new:
                context.report("passive_set_changed", slot=delivery.slot, passive=list(head.passive))
        if is_new:
            self.replica.charge(delivery, entry.used_bytes)
            context.journal.operation_count += entry.sequence - entry.first + 1
        if is_new and len(entry.requests) < len(delivery.accepted):  # The slot may have commands.
            for accepted in delivery.accepted:
                self._donor.want(accepted.summary)

    def _maintain_log(self) -> None:
        """Have the domain sync when that is due, and cut the log where no local domain needs it.

        A server that is too far behind a checkpoint which it never signed lets the log pass its domain, and then needs
        a state transfer. No peer relies on its state, and its memory stays bounded. This is rule `X7`.
        """
        context, journal, feed = self.context, self.context.journal, self._domains.serving
        is_due = (
            journal.end.sequence - self._synced.sequence >= SYNC_OPERATIONS or context.backlog(self._synced.slot) >= 0.5
        )
        # The last sync was requested, but the domain has not done it and no longer owes it, for example after a reboot.
        was_lost = not feed.is_owing and max(feed.durable, journal.base.sequence) < self._synced.sequence
        if (is_due or was_lost or self._execution.needs_sync(feed)) and feed.sync_wanted is None:
            self._synced, feed.sync_wanted = journal.end, journal.end.sequence
        reached = max(self._execution.slot, context.restart_slot)
        is_left_behind = reached < context.agreement.stable_slot and context.backlog(reached) > 1
        is_lost = not self._domains.disks.serving or (feed.hello is not None and feed.sent < journal.base.sequence)
        slot = (
            journal.end.slot
            if is_lost or is_left_behind
            else min(journal.slot_through(feed.durable), self._execution.slot)
        )
        needed_slot = self._recovery.needed_slot
        self.replica.compact(slot if needed_slot is None else min(slot, needed_slot))
        base = context.agreement.history.base.slot
        if base > journal.base.slot:
            self._replies.flush()
            self._replies.drop_through(base, journal.awaited)
            journal.drop_through(base)

    # -- for the operator ------------------------------------------------------------------------------------------

    @property
    def membership(self) -> Membership:
        """The membership of the newest known epoch."""
        return self.context.agreement.membership

    @property
    def delivered_membership(self) -> Membership:
        """The membership after the last delivered slot. A handover can make a later one known."""
        return self.context.agreement.history.ledger.membership

    def handover(self, epoch: int) -> Handover | None:
        """Return the handover that has ended an epoch; None if this server knows of none."""
        return self.epochs.handovers[epoch] if epoch < len(self.epochs.handovers) else None

    def when_durable(self, action: Callable[[], None]) -> None:
        """Call `action` once all that has been given to the log so far is on the disk."""
        self.context.agreement.outbox.when_durable(action)

    def begin_stop(self, now_ms: int) -> None:
        """Give up the leadership, if this server has it. The caller sends `Maintenance` to the peers."""
        self.replica.on_leaving(self.own, now_ms)
        self.end_selection()

    def end_selection(self) -> None:
        """Before a stop, have the domain commit what selective execution keeps in memory."""
        self._execution.begin_stop()

    def reconfigure(self, settings: Settings) -> None:
        """Continue with these settings, apart from those that describe how this process started."""
        former = self.context.settings
        self.context.settings = dataclasses.replace(
            settings,
            is_founder=former.is_founder,
            is_selective=former.is_selective,
            is_tentative=former.is_tentative,
            trust=former.trust,
            accepts_loss=former.accepts_loss,
            doubted_keys=former.doubted_keys,
        )
        self._recovery.restart_schedule()

    def note_loss(self, *, is_reported: bool) -> None:
        """Say whether this server asks its peers to end the clients' writes, because its domain has lost one."""
        self._jobs.reports_loss = is_reported

    def recover(self, image: str = "") -> str:
        """Begin to replace the domain, optionally with another image. Return why not, or an empty string."""
        return self._recovery.begin("the operator has asked for it", image)

    def resolve(self, sequence: int, *, skip: bool, accepts_loss: bool = False) -> str:
        """Allow a stuck operation to be skipped, or retry it now. Return why not, or an empty string."""
        return self._skipping.resolve(self._domains.serving, sequence, skip=skip, accepts_loss=accepts_loss)

    def offer_for(self, client: str) -> tuple[int, Manifest] | None:
        """Return the number of the client's last `StateWanted` request and its manifest, once that is complete."""
        snapshot = self._donor.snapshots.get(client)
        return None if snapshot is None or snapshot.manifest is None else (snapshot.number, snapshot.manifest)

    def has_declined(self, number: int) -> bool:
        """Return whether the operator's comparison `number` gets no snapshot, because the disk is damaged."""
        return self._donor.declined_number == number

    def standing(self) -> Standing:
        """See `Donor.standing`."""
        return self._donor.standing()

    def take_unordered(self, request: Request, slot: int) -> str:
        """See `Donor.take_unordered`."""
        return self._donor.take_unordered(request, slot)

    def first_result(self, request: bytes) -> Result | None:
        """Return the result of the request with this digest, for an operator who has no client link."""
        return self._replies.first_result(request)

    @property
    def failed_count(self) -> int:
        """See `Replies.failed_count`."""
        return self._replies.failed_count

    def sequence_of(self, request: bytes) -> int | None:
        """See `Replies.sequence_of`."""
        return self._replies.sequence_of(request)

    def read_part(self, client: str, index: int) -> bytes | None:
        """Return a part of the snapshot that `offer_for` describes; None if it is gone."""
        return self._donor.read(client, index)

    def status(self) -> CoreStatus:
        """Return this server's position."""
        agreement, domains, feed = self.context.agreement, self._domains, self._domains.serving
        listed = (
            [_domain_status(feed, "passive" if agreement.is_passive else "active")] if domains.disks.serving else []
        )
        if domains.fresh is not None:
            listed.append(_domain_status(domains.fresh, "starting"))
        ledger, stable = agreement.history.ledger, agreement.stable
        peers = {
            peer: PeerStatus(
                claim.epoch,
                claim.executed_slot,
                agreement.now_ms - agreement.heard_ms[peer],
                isinstance(claim, PlainStatus),
            )
            for peer, claim in agreement.statuses.items()
        }
        return CoreStatus(
            member=self._member_state(),
            epoch=agreement.epoch,
            view=agreement.view,
            leader=agreement.leader,
            stable_slot=agreement.stable_slot,
            delivered_slot=agreement.delivered_slot,
            executed_slot=agreement.executed_slot,
            delivered_sequence=ledger.sequence,
            executed_sequence=self._execution.sequence if agreement.executed_slot else 0,
            has_state=feed.has_state,
            passive=self._passive_set,
            domains=tuple(listed),
            recovery=self._recovery.status,
            stuck_sequence=feed.deadly if feed.deaths > 1 else None,
            contradictions=self._outcomes.contradictions + self._reading.outvoted_count,
            has_view_begun=agreement.has_begun,
            has_pending=bool(self.replica.pending),
            checkpoint=(0, b"") if stable is None else (stable.slot, stable.digest),
            time_us=ledger.time_us,
            operator_number=max(ledger.sessions.get((OPERATOR, one), (0,))[0] for one in range(SESSIONS_PER_CLIENT)),
            peers=peers,
            wrong_clocks=dict(self._clocks.wrong),
            reads_answered=self._reading.answered_count,
            reads_declined=self._reading.declined_count,
            reads_detached=self._domains.serving.detached_count,
            operations=self.context.journal.operation_count,
            executions=self.context.journal.execution_count,
            selection=self._execution.selection_status(feed),
            copied=self._confirming.confirmed.copied if self._confirming.confirmed else None,
            early=self._execution.early_status(feed),
            plain_reason=agreement.attester.objection if agreement.attester else "",
        )

    def _member_state(self) -> Literal["voter", "follower", "joining", "leaving", "removed"]:
        agreement, epochs = self.context.agreement, self.context.agreement.epochs
        if agreement.own in agreement.membership.weights:
            return "voter" if agreement.is_voter else "follower"
        if not any(
            agreement.own in one.weights for one in (epochs.first, *(h.state.membership for h in epochs.handovers))
        ):
            return "joining"
        return "removed" if agreement.membership.can_progress(self._informed) else "leaving"

    def explain(self, sequence: int) -> Explanation | None:
        """Describe an operation; None unless the log holds it."""
        context, journal = self.context, self.context.journal
        if (entry := journal.entry_with(sequence)) is None:
            return None
        summary, request, first, time_us, _ = next(one for one in reversed(entry.requests) if one.sequence <= sequence)
        settled = journal.entry_of(sequence) if journal.base.sequence < sequence <= journal.end.sequence else None
        result = result_of(settled.marks, sequence - settled.first) if settled and settled.marks else None
        # A client may have a result long before the rest of its slot is executed.
        result = result or self._replies.result_at(summary.digest, sequence - first)
        result = result or self._execution.early_result(sequence)
        return Explanation(
            *(sequence, entry.slot, summary.client, time_us + sequence - first + context.clock_offset_us),
            entry.delivery.head.passive,
            None if request is None else request.operations[sequence - first],
            *(("", b"") if result is None else (result.outcome.name.lower(), result.digest)),
            self._skipping.may_have_forgotten(entry.slot),
        )


def _execution_parts(
    replica: Replica, application: Application, settings: Settings, scan: Scan
) -> tuple[Journal, type[Feed], type[Execution]]:
    if application.is_best_effort:
        return SettledJournal(replica.context, application, scan), TentativeFeed, BestEffort
    if settings.is_selective:
        return SelectiveJournal(replica.context.history.base), SelectiveFeed, Selection
    if settings.is_tentative:
        return EarlyJournal(replica.context.history.base), EarlyFeed, EarlyExecution
    return Journal(replica.context.history.base), Feed, Execution


def _domain_status(feed: Feed, role: Literal["active", "passive", "starting"]) -> DomainStatus:
    image = "" if feed.hello is None else feed.hello.image
    return DomainStatus(feed.domain, role, feed.power.value, feed.confirmed + 1, max(feed.durable, 0) + 1, image)
