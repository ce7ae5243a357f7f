"""One server's part in Byzantine agreement: the interface of this package."""

from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import assert_never

from msgspec.structs import replace

from agreement.errors import StorageError
from agreement.pbft import records
from agreement.pbft.catching_up import CatchingUp, Supplying
from agreement.pbft.certificates import Signatures
from agreement.pbft.checkpoints import Checkpoints
from agreement.pbft.context import Context, Settings
from agreement.pbft.epochs import Epochs
from agreement.pbft.forgotten_votes import ForgottenVotes
from agreement.pbft.history import History
from agreement.pbft.membership import Membership, client_name_of
from agreement.pbft.messages import (
    AgreementState,
    AskVotes,
    Checkpoint,
    Commit,
    Decided,
    Fetch,
    Fetched,
    Forward,
    Handover,
    Head,
    LastVotes,
    Message,
    NewView,
    Prepare,
    PrePrepare,
    Reconfigure,
    Request,
    SignedHandover,
    Stable,
    Status,
    ViewChange,
    Vote,
    Wishes,
)
from agreement.pbft.output import EpochBegan, Outbox, Output, TpmAnswer
from agreement.pbft.pending import Pending
from agreement.pbft.slots import Slots
from agreement.pbft.state import Delivery
from agreement.pbft.views import Views
from agreement.pbft.voting import Roles, Voting
lazy from agreement.pbft.attested.views import AttestedViews
lazy from agreement.pbft.attested.voting import AttestedContext, AttestedRoles, AttestedSlots, AttestedVoting

_OfOneEpoch = Forward | Prepare | Commit | Checkpoint | PrePrepare | Stable | ViewChange | NewView | Wishes


def _parts_of(first: Membership) -> tuple[type[Context], type[Slots], type[Roles], type[Voting], type[Views]]:
    if not first.is_attested:
        return Context, Slots, Roles, Voting, Views
    return AttestedContext, AttestedSlots, AttestedRoles, AttestedVoting, AttestedViews


class Replica:
    """Orders requests together with the other servers. Inputs are method calls; `take_output` returns the work.

    The first output after a restart delivers the stored slots again, from `context.history.base` on.
    """

    def __init__(
        self,
        own: int,
        first: Membership,
        signatures: Signatures,
        settings: Settings,
        stored: Iterable[tuple[bytes, bytes]],
        *,
        wall_us: Callable[[], int],
        random: Callable[[], bytes],
        now_ms: int,
        trust: Sequence[Handover] = (),
        accepts_loss: bool = False,
        attaching_session: int | None = None,
    ) -> None:
        """Start a server, or restart it from its log.

        Args:
            own: the server's id. It need not be a member yet.
            first: the membership of epoch 0.
            signatures: the server's keys. It follows without voting unless it may sign with its key of the epoch.
            settings: timeouts and limits.
            stored: the records from `records.PREFIX` to `records.PREFIX_END`, in ascending order.
            wall_us: returns the time in microseconds since 1970-01-01 UTC.
            random: returns 16 random bytes.
            now_ms: monotonic time, as in all other methods.
            trust: the handovers that the operator has supplied.
            accepts_loss: vote without asking the peers whether the log is complete.
            attaching_session: the only session in which a server's commands may have attachments.

        Raises:
            StorageError: the log is damaged, or belongs to another server or cell.
        """
        log, outbox = records.read(stored), Outbox()
        epochs = Epochs(first, signatures)
        if log.position is not None and (log.position.cell_id, log.position.server) != (first.cell_id, own):
            raise StorageError(f"the agreement log belongs to server {log.position.server} or to another cell")
        if not all(map(epochs.restore, log.handovers)):
            raise StorageError(f"the agreement log has no valid handover from epoch {epochs.membership.epoch}")
        history = History(log.base or AgreementState(first), outbox)
        context_type, slots_type, roles_type, voting_type, views_type = _parts_of(first)
        self.context = context = context_type(own, settings, signatures, epochs, history, outbox, wall_us)
        """The replica's position, for the caller to read."""
        context.now_ms = self._tick_ms = self._heartbeat_ms = now_ms
        context.load(log)
        self._attaching_session = attaching_session
        self._is_halted = False
        self._repeated: set[int] = set()
        """The peers whose heartbeat has been answered since this server's last one."""
        self._slots, self._pending, self._roles = slots_type(context), Pending(context), roles_type(context)
        self._voting = voting_type(context, self._slots, self._pending, self._roles, random)
        self._checkpoints = Checkpoints(context, self._slots, self._on_stable)
        self._views = views_type(context, self._slots, self._pending, self._roles, self._voting, self._checkpoints)
        self._forgotten = ForgottenVotes(context, self._slots, is_restart=log.position is not None and not accepts_loss)
        for key in () if accepts_loss else log.barred_keys:
            signatures.signer.bar(key)
        if accepts_loss:
            outbox.write(records.delete(records.FORGOTTEN))
        self._restore(log)
        self._catching_up = CatchingUp(context, self._slots, self._pending, self._voting)
        self._supplying = Supplying(context, self._slots)
        self._follow(trust[context.epoch :], is_new=log.position is None)
        self._forgotten.on_heartbeat()

    def _follow(self, handovers: Sequence[Handover], *, is_new: bool) -> None:
        """Enter the epochs that the operator vouches for. A new log skips their slots, which former keys certify."""
        context = self.context
        for handover in handovers:
            if not context.epochs.restore(handover):
                raise StorageError(f"the trusted handover from epoch {context.epoch} does not fit the agreement log")
            self._begin_epoch()
        if handovers and is_new:
            context.history.skip_to(handovers[-1].state)

    def _restore(self, log: records.Stored) -> None:
        context, position = self.context, log.position
        if position is None:
            context.save_position()
            context.outbox.write(records.put(records.STATE, 0, context.history.base))
            return
        context.view, context.wanted_view, context.stable = position.view, position.wanted_view, position.stable
        if position.stable is not None:
            context.stable_slot = position.stable.slot
        context.history.replay(log)
        self._views.restore(log.new_view)
        self._voting.restore(log)

    # -- from the application --------------------------------------------------------------------------------------

    def submit(self, request: Request, now_ms: int) -> str:
        """Have a request ordered. Return why it is invalid, or an empty string. An old request is ignored."""
        self.context.now_ms = now_ms
        return self._pending.add(request)

    def adopt(self, slot: int, head: Head, body: bytes) -> bool:
        """Deliver a slot that `f + 1` servers have executed, and log `body` with it. Return False unless it is next."""
        context = self.context
        if slot != context.delivered_slot + 1 or context.history.ledger.membership.epoch > context.epoch:
            return False
        self._voting.adopt(head, body)
        self._maybe_end_epoch()
        return True

    def on_executed(self, slot: int, outcome: bytes = b"") -> None:
        """Note that this server has the service state at a delivered slot, and could rebuild it from disk and log.

        Call it with `outcome` at every checkpoint, and with slot 0 when the state is lost.
        """
        assert slot <= self.context.delivered_slot, f"X1: slot {slot} is executed, but not delivered"
        self._checkpoints.on_executed(slot, outcome)

    def charge(self, delivery: Delivery, used_bytes: Mapping[bytes, int] | None) -> None:
        """Charge the waste in a newly delivered slot to those who have caused it. See `pacing`.

        `used_bytes` maps the digest of each command that has served a client to the bytes of attachments that it
        needed. It is None if the application cannot tell.
        """
        self._pending.pacing.charge(delivery, used_bytes)

    def compact(self, slot: int) -> None:
        """Allow the log to be cut up to `slot`, because the service will never need those slots again."""
        context, settings = self.context, self.context.settings
        context.history.cut(min(slot, context.stable_slot), settings.history_bytes, settings.history_slots)

    def on_leaving(self, server: int, now_ms: int) -> None:
        """Note that a member, perhaps this one, says that it is about to stop. Nothing then waits for its timeout."""
        self.context.now_ms = now_ms
        if self.context.membership.weights.get(server) and not self._forgotten.is_waiting:
            self._roles.on_leaving(server)
            self._views.on_leaving(server)

    def on_halted(self) -> None:
        """Fetch decisions even while the check of the log waits for a quorum, which the operator has given up (H1).

        This server still neither prepares nor commits. It does not fetch by itself at that time, because delivered
        slots would hide a forgotten checkpoint vote from the check (K4).
        """
        self._is_halted = True

    def can_vouch(self, epoch: int) -> bool:
        """Return whether this server knows all its votes in an epoch, and has not seen that epoch end (F2)."""
        context = self.context
        is_current = epoch == context.epoch == context.history.ledger.membership.epoch
        return is_current and context.is_voter and not self._forgotten.is_waiting

    @property
    def floor_slot(self) -> int:
        """The highest slot of this epoch that this server, in any view or process, may have voted to commit (F1)."""
        done = max(self.context.delivered_slot, self.context.stable_slot)
        return max([slot.number for slot in self._slots.above(done) if slot.prepared is not None], default=done)

    @property
    def pending(self) -> list[Request]:
        """The requests that wait for delivery, oldest first."""
        return self._pending.requests

    @property
    def statuses(self) -> Mapping[int, Status]:
        """What each peer has last claimed about itself."""
        return self.context.statuses

    # -- from the network, the disk and the clock ------------------------------------------------------------------

    def receive(self, sender: int, message: Message, now_ms: int) -> None:
        """Handle a message. The link must prove that `sender` has its key of this epoch.

        A `Handover` may come from any link. If that has proved nothing, `sender` must not be the id of a member, who
        would be blamed for an invalid one.
        """
        context = self.context
        context.now_ms = now_ms
        if isinstance(message, Handover):
            self._on_handover(sender, message)
        elif sender not in context.peers:
            return
        elif isinstance(message, Status):
            self._on_status(sender, message)
        elif isinstance(message, Fetch):
            self._supplying.on_fetch(sender, message)
        elif isinstance(message, AskVotes | LastVotes):
            self._on_last_votes(sender, message)
        elif self._forgotten.is_waiting and not (self._is_halted and isinstance(message, Fetched)):
            return  # The peers repeat what this server lacks.
        elif isinstance(message, Decided):
            self._voting.on_decided(sender, message)
        elif isinstance(message, Fetched):
            self._catching_up.on_fetched(sender, message)
        elif message.epoch == context.epoch:
            self._dispatch(sender, message)
        self._maybe_end_epoch()

    def _on_last_votes(self, sender: int, message: AskVotes | LastVotes) -> None:
        if message.epoch != self.context.epoch:
            return
        if isinstance(message, AskVotes):
            self._forgotten.on_ask(sender)
        else:
            self._forgotten.on_last_votes(sender, message)

    def _dispatch(self, sender: int, message: _OfOneEpoch) -> None:
        if isinstance(message, Vote | ViewChange):
            self._forgotten.note(sender, message)
        match message:
            case Prepare():
                self._voting.on_prepare(sender, message)
            case Commit():
                self._voting.on_commit(sender, message)
            case PrePrepare():
                self._voting.on_pre_prepare(sender, message)
            case Forward():
                self._on_forward(sender, message.request)
            case Checkpoint():
                self._checkpoints.on_checkpoint(sender, message)
            case Stable():
                self._checkpoints.on_certificate(sender, message)
            case ViewChange():
                self._views.on_view_change(sender, message)
            case NewView():
                self._views.on_new_view(sender, message)
            case Wishes():
                self._views.on_wishes(sender, message)
            case _:
                assert_never(message)

    def _on_forward(self, sender: int, request: Request) -> None:
        """Make a forwarded request pending. Drop a server's command with attachments outside `attaching_session`."""
        context = self.context
        has_attachments = bool(request.command and request.operations) and request.session != self._attaching_session
        if has_attachments and request.client in map(client_name_of, context.membership.weights):
            if request.client == client_name_of(sender):
                context.blame(sender, "its command has attachments that no command needs")
        elif objection := self._pending.add(request):
            context.blame(sender, f"it forwarded an invalid request: {objection}")

    def on_timer(self, now_ms: int) -> None:
        """Run periodic work. Call this at least twice per heartbeat interval."""
        context, heartbeat_ms = self.context, self.context.settings.heartbeat_ms
        # If this process was paused, the leader is not to blame for the delay.
        passed_ms, self._tick_ms, context.now_ms = min(now_ms - self._tick_ms, 2 * heartbeat_ms), now_ms, now_ms
        if not self._forgotten.is_waiting:
            self._views.on_timer(passed_ms)
        self._pending.on_timer()
        self._voting.on_timer()
        self._catching_up.on_timer()
        self._maybe_end_epoch()
        if now_ms >= self._heartbeat_ms:
            self._heartbeat_ms = now_ms + heartbeat_ms
            self._repeated.clear()
            self._supplying.on_heartbeat()
            self._forgotten.on_heartbeat()
            context.outbox.send(context.peers, context.status)

    def on_persisted(self, token: int, now_ms: int) -> None:
        """Note that the writes of the output with this token, and of all earlier ones, are durable."""
        self.context.now_ms = now_ms
        self.context.outbox.on_persisted(token)

    def on_tpm(self, answer: TpmAnswer | str, now_ms: int) -> None:
        """Take the result of the last `UseTpm` event, or a sentence that says why it has failed."""
        assert self.context.attester is not None, "only an attested cell uses a TPM"
        self.context.now_ms = now_ms
        self.context.attester.on_answer(answer)

    def take_output(self) -> Output:
        """Return all pending work. Calling this once for many inputs makes batches and writes larger."""
        self._maybe_end_epoch()
        if not self._forgotten.is_waiting:
            self._voting.maybe_propose()
        if self.context.attester is not None:
            self.context.attester.pump(may_vote=not self._forgotten.is_waiting)
        return self.context.outbox.take()

    def _on_status(self, sender: int, status: Status) -> None:
        """Record a peer's heartbeat, and resend what that peer lacks, at most once per heartbeat interval."""
        context, earlier = self.context, self.context.statuses.get(sender)
        context.statuses[sender], context.heard_ms[sender] = status, context.now_ms
        if status.wanted_view > context.view and not self._forgotten.is_waiting:
            self._views.on_status()
        if sender in self._repeated or earlier is None or status.epoch > context.epoch:
            return
        self._repeated.add(sender)
        if status.epoch < context.epoch:
            context.outbox.send([sender], context.epochs.handovers[status.epoch])
            return
        # Anything that the peer has lacked for two heartbeats in a row is not merely in transit.
        if status.stable_slot == earlier.stable_slot:
            self._checkpoints.repeat_for(sender, status.stable_slot)
        if self._forgotten.is_waiting:
            return
        if (status.view, status.has_begun) == (earlier.view, earlier.has_begun):
            self._views.repeat_for(sender, status)
        if (status.view, status.has_begun) == (context.view, True):
            self._voting.repeat_for(sender, max(status.delivered_slot, status.stable_slot))

    def _on_stable(self) -> None:
        self._views.on_stable()
        self._voting.on_window_moved()

    # -- epochs ----------------------------------------------------------------------------------------------------

    def _maybe_end_epoch(self) -> None:
        """Begin the next epoch, once the delivered slot that ends this one has a stable checkpoint."""
        context, ledger = self.context, self.context.history.ledger
        if ledger.membership.epoch > context.epoch and context.stable and context.stable_slot == ledger.slot:
            handover = self._with_order(Handover(context.stable, context.history.states[ledger.slot]))
            # Without the batch, this server waits for the signed handover of a peer, so that it can pass that on.
            if context.epochs.is_next(handover):
                is_accepted = context.epochs.accept(handover)
                assert is_accepted, f"the agreement state at slot {ledger.slot} differs from the certified one"
                self._begin_epoch()

    def _with_order(self, handover: Handover) -> Handover:
        """Add the operator's signature, if this server has delivered the batch that has ended the epoch."""
        history, state = self.context.history, handover.state
        decided = history.decided(state.slot) if history.states.get(state.slot) == state else None
        for request in decided.batch.requests if decided and not isinstance(handover, SignedHandover) else ():
            if request.command == Reconfigure(state.membership):
                return SignedHandover(handover.certificate, state, replace(request, command=None))
        return handover

    def _on_handover(self, sender: int, handover: Handover) -> None:
        epochs, handover = self.context.epochs, self._with_order(handover)
        if not epochs.is_next(handover):
            return
        if epochs.accept(handover):
            self._begin_epoch()
        else:
            self.context.blame(sender, f"its handover from epoch {self.context.epoch} is invalid")

    def _begin_epoch(self) -> None:
        """Void the slots above the handover, and start to vote in view 0. Pending requests stay pending."""
        context, outbox = self.context, self.context.outbox
        handover, former_peers = context.epochs.handovers[-1], context.peers
        assert len(context.epochs.handovers) == context.epoch + 1, "P11: epochs begin one at a time, each by a handover"
        outbox.write(records.put(records.HANDOVER, context.epoch, handover))
        outbox.write(*map(records.delete, (records.NEW_VIEW, records.ACCEPTANCE, records.PREPARED)))
        outbox.write(records.delete(records.BATCH, first=handover.state.slot + 1))
        context.begin_epoch()
        context.save_position()
        outbox.report(EpochBegan(context.membership))
        outbox.send(sorted({*former_peers, *context.peers}), handover)
        self._slots.known.clear()
        self._roles.on_epoch()
        self._forgotten.on_epoch()
        self._views.begin_epoch()
        self._voting.begin_view({})
        self._pending.drop_obsolete()
        self._pending.on_new_leader()
