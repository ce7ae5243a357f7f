"""Replaces the serving domain with a fresh one: when it lacks the state, is suspected or outvoted, and proactively.

`Recovery` runs one replacement at a time, and `Transfer` is the part of an attempt that obtains the state.

    state         left when                                                 by
    idle          there is a reason to replace the domain                   `Recovery.begin`
    booting       the fresh domain has connected                            `Recovery.pump`
    stopping      no daemon runs, or time is up                             `Recovery.pump`
    asking        `f + 1` servers offer the same snapshot                   `Transfer.on_offer`
    fetching      the domain has loaded all parts of that snapshot          `Transfer.on_frame`
    catching up   it has synced, and has reached the old one or time is up  `Recovery._catch_up`
    replaying     it serves, and has come close to the end of the log       `Recovery._watch_replay`

A failure before the last state destroys the fresh domain, and leads back to booting or to idle (`Recovery._fail`).

The new state is correct (`docs/internals/rules.md`, X5):

1. `f + 1` servers have offered the same digest in this epoch, so a correct server has that snapshot at that slot. This
   server's own offer does not count if its domain is suspected.
2. The digest covers the manifest, and the manifest has the position and the digest of every part. Each answer is
   checked on its own, so it does not matter who sends it, and only a few parts are in memory at a time.
3. The log is kept from that slot on (`needed_slot`), and the fresh domain is fed from it like any other. If the log has
   to be cut all the same, the attempt fails.

No state is lost on the way (`X6`):

1. The old domain serves until the fresh one has synced the snapshot. A replacement that fails, for example because the
   states of correct servers differ, therefore costs the server nothing.
2. The old disk is given up only once the log durably names the new one (see `domains`). A crash at any moment leaves a
   disk from which the log continues.
3. The fresh domain is not fed beyond the old one before it serves, and its answers are dropped until then. Each result
   therefore comes from one domain only. If the snapshot is ahead of the old domain, the replies in between are lost on
   this server, but their effects are not.
"""

from dataclasses import dataclass

from agreement.pbft.messages import Request
from exec_wrapper.protocol.wire import FromWrapper, Pong, StateSet
from replica_manager.byzantine.context import Context
from replica_manager.byzantine.domains import Domains
from replica_manager.byzantine.execution import Execution, Outcomes
from replica_manager.byzantine.feed import Feed
from replica_manager.byzantine.messages import (
    FetchState,
    Manifest,
    StateFetched,
    StateOffer,
    StateWanted,
    StateWantedFrom,
)
from replica_manager.byzantine.output import RecoveryStatus
from replica_manager.byzantine.skipping import Skipping
from replica_manager.core.execution.power import Power, PowerAction
from replica_manager.core.transfer.filling import Filling
from replica_manager.protocol.identifiers import domain_id, server_of

SESSION = 0
PAUSE_FACTOR_MAX = 16
"""The pause between two requests for the state doubles up to this multiple of `state_ms`. It must be able to outgrow
the donors' rest, or they might never accept the same request."""
OUTRUN = "writes outran the snapshot of slot {}; raise log_bytes_max and log_entries_max on all servers"
OUTVOTED = "other servers have outvoted it"
TURN_DIVISOR = 10
"""A server begins to replace an outvoted domain only in the first tenth of its turn. The rest is time to finish."""
ATTEMPTS_MAX = 3
"""A replacement is abandoned after this many failures, unless the server cannot execute without it."""
RETRY_DOUBLINGS_MAX = 5
OFFER_TIMEOUT_FACTOR = 8
"""Such a replacement waits this multiple of `state_ms` for equal offers."""
HOLD_MS = 60_000
"""For this long after the fresh domain has connected, an attempt has the daemons stopped (X6)."""
BOOT_FAILURES_MAX = 2
BACKLOG_MAX = 4
BACKLOG_SLOTS_MIN = 20_000
"""The log is kept for a transfer up to `BACKLOG_MAX` times the usual history, which counts as at least this many slots.

A few slots cost little memory, but pass before any snapshot can be taken and loaded.
"""


def choose_donors(context: Context, *, has_state: bool, may_pause: bool = False) -> tuple[int, ...]:
    """Return `f + 1` servers without which the cell still answers; nothing if too few have the state.

    `has_state` says whether this server can be one of them. Passive servers come next, because no client needs them.
    With `may_pause`, `2f + 1` servers suffice, although the other `f` cannot answer alone.
    """
    agreement, journal, count = context.agreement, context.journal, context.agreement.membership.weak_count
    passive = journal[journal.end.slot].delivery.head.passive if journal.end.slot > journal.base.slot else ()
    peers = [
        peer
        for peer, status in agreement.statuses.items()
        if peer in agreement.peers and _is_responsive(context, peer) and status.executed_slot >= agreement.stable_slot
    ]
    able = [context.own] * has_state + sorted(peers, key=lambda peer: (peer not in passive, peer == agreement.leader))
    return tuple(sorted(able[:count])) if len(able) >= 2 * count - may_pause else ()


def _is_responsive(context: Context, server: int) -> bool:
    heard_ms = context.agreement.heard_ms.get(server)
    return server == context.own or (heard_ms is not None and context.now_ms - heard_ms <= context.election_ms)


class Transfer:
    """One attempt to fill a fresh domain. It ends when the feed is filled, or with `failure`.

    A service with blocking snapshots executes nothing while it gives its state. If `f + 1` other servers can go on
    answering, the first attempt therefore asks only `f + 1` donors (rule `B5`).
    """

    def __init__(
        self,
        context: Context,
        feed: Feed,
        state_format: int,
        first_slot: int,
        *,
        trusts_self: bool,
        donors: tuple[int, ...],
    ) -> None:
        """Ask for a snapshot at `first_slot` or later. `trusts_self` says whether this server's own offer counts.

        All servers are asked, unless `donors` names those to try first.
        """
        self._context, self._feed, self._format = context, feed, state_format
        self._first_slot, self._trusts_self = first_slot, trusts_self
        self.slot = context.journal.end.slot
        """The log after this slot is needed."""
        self._missed_slot, self._missed_count = self.slot, 0
        """The latest snapshot that was offered only after the log had passed it, and how many such there were."""
        self.failure = ""
        self.manifest: Manifest | None = None
        self.filling: Filling | None = None
        self.offers: dict[int, StateOffer] = {}
        self._chosen: StateOffer | None = None
        self._sources: list[int] = []
        """The servers that have made the chosen offer; the one to ask comes first."""
        self._dropped: set[int] = set()
        self._request: Request | None = None
        self._pause_ms = 2 * context.election_ms
        self._ask_ms = self._asked_ms = self._turn_ms = self._moved_ms = context.now_ms
        """When to request a snapshot next; when the last fetch went out; when the source changed; the last progress."""
        self._donors, self._began = donors, (self.slot, context.now_ms)
        self._ask_all_ms = context.now_ms + context.settings.state_ms
        """When all servers are asked instead of `_donors`."""
        self._request_snapshot()

    def _request_snapshot(self) -> None:
        """Ask for a snapshot. The pause before the next request begins when this one is delivered."""
        context, donors = self._context, self._donors
        if donors and (context.now_ms >= self._ask_all_ms or not all(_is_responsive(context, one) for one in donors)):
            # This also replaces a request that is pending for good, because the window is full.
            self._donors, self._request, self._ask_ms = (), None, context.now_ms
        if self._request is not None and self._request in context.replica.pending:
            self._ask_ms = context.now_ms + self._pause_ms
        elif context.now_ms >= self._ask_ms:
            if self._request is not None:
                self._pause_ms = min(2 * self._pause_ms, PAUSE_FACTOR_MAX * context.settings.state_ms)
            wanted = StateWantedFrom(self._format, donors=self._donors) if self._donors else StateWanted(self._format)
            self._request = context.submit_command(SESSION, wanted.command)
            self._ask_ms = context.now_ms + (self._pause_ms if self._request else 0)

    def on_offer(self, sender: int, offer: StateOffer) -> None:
        """Count an offer, and begin to fetch when `f + 1` servers have made the same one."""
        context, journal = self._context, self._context.journal
        if sender == context.own and not self._trusts_self:
            return
        self.offers[sender] = offer
        began_slot, began_ms = self._began
        if sender in self._donors and offer.slot > began_slot:  # The others get as long again as the first has taken.
            self._ask_all_ms = min(self._ask_all_ms, 2 * context.now_ms - began_ms + 2 * context.election_ms)
        if self._chosen is not None:
            if offer == self._chosen and sender not in self._sources and sender not in self._dropped:
                self._sources.append(sender)
            return
        equal = [server for server, other in self.offers.items() if other == offer]
        is_vouched = context.agreement.membership.is_weak_certificate(equal)
        if not is_vouched or not self._first_slot <= offer.slot <= journal.end.slot:
            return
        if offer.slot >= journal.base.slot:  # The log continues this snapshot.
            self._chosen, self.slot, self._moved_ms = offer, offer.slot, context.now_ms
            self._sources, self._turn_ms = sorted(equal, key=lambda server: server != context.own), context.now_ms
            self._fetch()
        elif offer.slot > self._missed_slot:
            self._missed_slot, self._missed_count = offer.slot, self._missed_count + 1
            context.report("replacement_retried", reason=OUTRUN.format(offer.slot), attempt=self._missed_count)

    @property
    def is_hopeless(self) -> bool:
        """Whether every peer has offered a snapshot of the same slot, and too few of these are equal."""
        agreement, offers = self._context.agreement, list(self.offers.values())
        is_complete = self.offers.keys() >= set(agreement.peers) and len({offer.slot for offer in offers}) == 1
        is_split = max(map(offers.count, offers), default=0) < agreement.membership.weak_count
        return is_complete and is_split and offers[0].slot >= self._first_slot

    def _fetch(self) -> None:
        context, chosen = self._context, self._chosen
        assert chosen is not None
        self._asked_ms = context.now_ms
        if self.filling is None:
            context.send(self._sources[:1], FetchState(chosen.digest))
            return
        for index, source in self.filling.wanted():
            context.send([server_of(source)], FetchState(chosen.digest, index))
        for frame in self.filling.frames():
            self._feed.send(frame)

    def on_fetched(self, sender: int, answer: StateFetched) -> None:
        """Use a manifest or a part if it matches its digest, and otherwise stop asking its sender."""
        context, filling = self._context, self.filling
        if self._chosen is None or answer.digest != self._chosen.digest or sender not in self._sources or self.failure:
            return
        if answer.manifest is None and answer.data is None:
            self._drop_source(sender)
        elif filling is None and answer.manifest is not None and answer.manifest.digest == answer.digest:
            self._begin(answer.manifest)
        elif filling is not None and answer.manifest is None and answer.index is not None and answer.data is not None:
            moved = filling.moved
            if not filling.take(answer.index, answer.data):
                context.report("state_part_damaged", server=sender, slot=self.slot, part=answer.index)
                self._drop_source(sender)
            elif filling.moved != moved:
                self._moved_ms = context.now_ms
                self._fetch()
        elif filling is None and answer.manifest is not None:
            context.blame(sender, f"its manifest of slot {self.slot} does not match the offer")
            self._drop_source(sender)

    def _begin(self, manifest: Manifest) -> None:
        """Start to fetch the parts of a manifest that matches the chosen offer."""
        feed = self._feed
        assert feed.hello is not None
        assert not feed.is_filled, "X6: a snapshot is loaded only into a fresh domain"
        if manifest.state_format > feed.hello.state_format:
            self.failure = f"its image cannot read the state format {manifest.state_format}"
            return
        if self.slot < self._context.journal.base.slot:  # The next heartbeat ends the attempt.
            return
        self.manifest, self._moved_ms = manifest, self._context.now_ms
        self._context.journal.resume(manifest)
        point, digests = manifest.sequence + 1, manifest.part_digests
        self.filling = Filling(
            feed.domain, point, manifest.state_format, digests, lambda _: [domain_id(self._sources[0], 0)]
        )
        self.filling.is_whole = True
        self._fetch()

    def _drop_source(self, server: int) -> None:
        self._dropped.add(server)
        self._sources.remove(server)
        if self._sources:
            self._ask_again()
        else:
            self.failure = f"no server supplies the snapshot of slot {self.slot} any more"

    @property
    def _is_turn_over(self) -> bool:
        """Whether to change the source although it supplies parts.

        It may be slow on purpose, and the other sources delete a snapshot that is not read for `state_ms`.
        """
        context, count = self._context, len(self._sources)
        return count > 1 and 2 * count * (context.now_ms - self._turn_ms) >= context.settings.state_ms

    def _ask_again(self) -> None:
        self._turn_ms = self._context.now_ms
        if self.filling is not None:
            self.filling.change_sender()
        self._fetch()

    def on_frame(self, frame: FromWrapper) -> bool:
        """Handle the domain's acknowledgement of a part or of the whole state. Return whether it was due."""
        filling = self.filling
        if filling is None:
            return False
        self._moved_ms = self._context.now_ms
        if isinstance(frame, Pong) and filling.on_pong(frame.token):
            if not self.failure:
                self._fetch()
            return True
        if isinstance(frame, StateSet) and filling.on_set(frame.point):
            self._feed.on_filled(frame.point - 1)
            return True
        return False

    def on_heartbeat(self) -> None:
        """Ask again, or ask another server."""
        context = self._context
        if self.failure or self._feed.is_filled:
            return
        if self._chosen is None:
            self.slot = max(self.slot, context.journal.base.slot)  # Keep the log again, for the next snapshot.
            self._request_snapshot()
        elif self.slot < context.journal.base.slot:
            self.failure = OUTRUN.format(self.slot)
        elif context.now_ms - self._moved_ms > context.settings.state_ms:
            self.failure = f"the snapshot of slot {self.slot} has made no progress for {context.settings.state_ms} ms"
        elif context.now_ms - self._asked_ms >= context.election_ms or self._is_turn_over:
            self._sources.append(self._sources.pop(0))
            self._ask_again()


@dataclass(slots=True)
class _Replacement:
    reason: str
    image: str
    first_slot: int
    """The oldest snapshot that helps."""
    attempts: int = 0
    attempt_ms: int = 0
    """When the present attempt began, or when the next one begins."""
    linked_ms: int | None = None
    """When the fresh domain of the present attempt has connected."""


class Recovery:
    """At most one replacement at a time."""

    def __init__(
        self, context: Context, domains: Domains, execution: Execution, outcomes: Outcomes, skipping: Skipping
    ) -> None:
        self._context, self._domains, self._execution = context, domains, execution
        self._outcomes, self._skipping = outcomes, skipping
        self._replacement: _Replacement | None = None
        self.transfer: Transfer | None = None
        self._replayed_slot: int | None = None
        """The slot of the snapshot that the serving domain has loaded, until that domain has caught up."""
        self._completed = self._abandoned = self._dissent_ms = 0
        """`_dissent_ms` is the earliest time for the next replacement of a suspected or outvoted domain."""
        self._last_failure = ""
        self.is_schedule_held = False
        """Whether the servers' states are split. A proactive recovery would adopt the first offered state (X10)."""
        self._turns = self._due_turns()

    @property
    def status(self) -> RecoveryStatus:
        """The progress of the replacement."""
        progress = self.transfer.filling.progress if self.transfer and self.transfer.filling else (0, 0)
        reason = self._replacement.reason if self._replacement else ""
        return RecoveryStatus(reason, *progress, self._completed, self._abandoned, self._last_failure)

    @property
    def wants_hold(self) -> bool:
        """Whether the daemons should be stopped. A server that cannot execute does not wait for them."""
        linked_ms = self._replacement.linked_ms if self._replacement else None
        return linked_ms is not None and self._context.now_ms - linked_ms < HOLD_MS and not self._why_needed()

    @property
    def needed_slot(self) -> int | None:
        """The slot after which the log must be kept for a domain that loads a snapshot, or catches up from one."""
        if self.transfer is None:
            return None if self._replayed_slot is None else self._reached_slot
        return self.transfer.slot if self._backlog(self.transfer.slot) <= BACKLOG_MAX else None

    @property
    def _reached_slot(self) -> int:
        """The serving domain's last slot. After an urgent promotion, the old domain's results reach further."""
        return min(self._execution.slot, self._context.journal.slot_through(self._domains.serving.confirmed))

    def _backlog(self, slot: int) -> float:
        return self._context.backlog(slot, BACKLOG_SLOTS_MIN)

    # -- beginning -------------------------------------------------------------------------------------------------

    def begin(self, reason: str, image: str = "") -> str:
        """Begin a replacement, or give another image to one that is needed. Return why not, or an empty string."""
        context, serving = self._context, self._domains.serving
        if context.own not in context.agreement.membership.weights:
            return f"server {context.own} is not a member in epoch {context.agreement.epoch}"
        if self._replacement is not None and not (image and self._why_needed()):
            return f"server {context.own} is replacing its domain already, because {self._replacement.reason}"
        self._end_attempt()
        self._replayed_slot = None
        # A donor may still offer an old snapshot, such as one from before the operation that stops the domain.
        first_slot = context.journal.end.slot if serving.has_state or serving.is_held else 0
        self._replacement = _Replacement(reason, image or self._domains.disks.image, first_slot, 0, context.now_ms)
        context.report("replacement_began", domain=serving.domain, reason=reason, image=self._replacement.image)
        return ""

    def _why_needed(self) -> str:
        """Return why the server cannot execute without another domain, or an empty string."""
        context, domains, feed = self._context, self._domains, self._domains.serving
        if not domains.disks.serving:
            return "the server has no state"
        if feed.hello is not None and feed.sent < context.journal.base.sequence:
            return "the log does not reach back to its state"
        if domains.failures >= BOOT_FAILURES_MAX and not feed.deaths:
            return "it does not keep running"
        held_ms = self._skipping.held_ms
        if feed.is_held and held_ms is not None and context.now_ms - held_ms >= context.election_ms:
            slot = context.journal.slot_through(feed.deadly - 1)
            beyond = [server for server, status in context.replica.statuses.items() if status.executed_slot > slot]
            if context.agreement.membership.is_weak_certificate(beyond):
                return f"operation {feed.deadly} stops it, but not the domains of other servers"
        return ""

    def _place(self) -> tuple[int, int]:
        """Return this server's place in the order of turns, and the number of servers."""
        servers = sorted({*self._context.agreement.membership.weights, self._context.own})
        return servers.index(self._context.own), len(servers)

    def _is_dissent_turn(self) -> bool:
        """Return whether this server may begin to replace an outvoted domain (rule `X9`).

        This holds for a span of time and not for an instant, or the rate limit would cost every second turn.
        """
        context, interval_ms = self._context, self._context.settings.dissent_interval_ms
        place, count = self._place()
        elapsed_ms = (context.agreement.wall_us() // 1000 - place * interval_ms // count) % interval_ms
        return elapsed_ms < max(interval_ms // count // TURN_DIVISOR, 2 * context.heartbeat_ms)

    def restart_schedule(self) -> None:
        """Reset the turn count. Otherwise a changed period would look like a new turn on all servers at once."""
        self._turns = self._due_turns()

    def _due_turns(self) -> tuple[int, ...]:
        """Count this server's turns for each trigger. The servers' turns divide each period evenly."""
        context, settings = self._context, self._context.settings
        triggers = (
            (context.agreement.wall_us() // 1000, settings.recovery_interval_ms),
            (self._execution.update_count, settings.recovery_updates),
        )
        place, count = self._place()
        return tuple((value * count // period - place) // count if period else 0 for value, period in triggers)

    def on_heartbeat(self) -> None:
        """Begin, retry or abandon a replacement."""
        context, agreement, need = self._context, self._context.agreement, self._why_needed()
        earlier_turns, self._turns = self._turns, self._due_turns()
        self._watch_replay()
        if context.own not in agreement.membership.weights:
            self._end_attempt()
            self._replacement = None
            return
        self._check_cursor()
        if self._replacement is None:
            self._maybe_begin(need, earlier_turns)
        if (replacement := self._replacement) is None:
            return
        if self._domains.fresh is None and context.now_ms >= replacement.attempt_ms:
            self._domains.boot_fresh(replacement.image)
        if (transfer := self.transfer) is not None:
            transfer.on_heartbeat()
            is_overdue = context.now_ms - replacement.attempt_ms > OFFER_TIMEOUT_FACTOR * context.settings.state_ms
            if not need and transfer.manifest is None and (is_overdue or transfer.is_hopeless):
                replacement.attempts = ATTEMPTS_MAX
                self._fail("too few servers have offered equal snapshots")

    def _check_cursor(self) -> None:
        """Suspect a domain that stays ahead of the log.

        After a restart, a correct domain may be ahead by the slots that were in flight, which is at most one window.
        """
        context, feed, end = self._context, self._domains.serving, self._context.journal.end
        window = 2 * context.agreement.membership.rules.checkpoint_slots
        if feed.sent > end.sequence and context.restart_slot + window < context.agreement.stable_slot <= end.slot:
            feed.suspicion = "it claims a position that the cell has not reached"

    def _maybe_begin(self, need: str, earlier_turns: tuple[int, ...]) -> None:
        """Begin for the most urgent reason. Those that a client may be able to cause have a rate limit."""
        context, serving = self._context, self._domains.serving
        dissent = serving.suspicion or (OUTVOTED if serving.is_outvoted and self._is_dissent_turn() else "")
        if need:
            self.begin(need)
        elif dissent and context.now_ms >= self._dissent_ms:
            self._dissent_ms = context.now_ms + context.settings.dissent_interval_ms
            self.begin(dissent)
        elif not self.is_schedule_held and any(
            now > before for now, before in zip(self._turns, earlier_turns, strict=True)
        ):
            self.begin("its proactive recovery is due")

    def _watch_replay(self) -> None:
        """Stop keeping the log for a new serving domain once it has caught up, or has fallen too far behind."""
        if self._replayed_slot is None:
            return
        if self._backlog(self._reached_slot) > BACKLOG_MAX:
            self._last_failure, self._replayed_slot = OUTRUN.format(self._replayed_slot), None
            self._context.report("replacement_failed", reason=self._last_failure)
        elif self._context.backlog(self._reached_slot) <= 0.5:
            self._replayed_slot = None

    # -- the fresh domain ------------------------------------------------------------------------------------------

    def pump(self, *, is_donating: bool, may_daemons_run: bool = False) -> None:
        """Fill and feed the fresh domain, and let it serve once it has caught up.

        While `may_daemons_run`, no snapshot is requested: its donors would undo their tentative runs, and so lose the
        daemons.
        """
        replacement, old, fresh = self._replacement, self._domains.serving, self._domains.fresh
        if replacement is None or fresh is None or fresh.power is Power.STARTING:
            return
        if fresh.hello is None or fresh.power is Power.GONE:
            self._fail("the fresh domain has stopped")
            return
        if replacement.linked_ms is None:
            replacement.linked_ms = self._context.now_ms
        if self.transfer is None:
            if may_daemons_run and self.wants_hold:
                return
            state_format = min(fresh.hello.state_format, (old.hello or fresh.hello).state_format)
            # In a split, the old domain's vote would bring back the state that the operator has decided against.
            trusts_self = not old.suspicion and not self.is_schedule_held
            donors: tuple[int, ...] = ()
            if not replacement.attempts and not fresh.hello.is_snapshot_concurrent:
                donors = choose_donors(self._context, has_state=old.has_state and not old.is_held and trusts_self)
            self.transfer = Transfer(
                self._context, fresh, state_format, replacement.first_slot, trusts_self=trusts_self, donors=donors
            )
        if self.transfer.failure or (fresh.is_filled and not fresh.has_state):
            self._fail(self.transfer.failure or OUTRUN.format(self.transfer.slot))
        elif fresh.is_filled:
            self._catch_up(replacement, self.transfer, is_donating=is_donating)

    def _catch_up(self, replacement: _Replacement, transfer: Transfer, *, is_donating: bool) -> None:
        """Feed the filled domain from the log, and let it serve once it has synced and reached the old one."""
        context, old, fresh = self._context, self._domains.serving, self._domains.fresh
        assert fresh is not None
        assert transfer.manifest is not None
        if fresh.sync_wanted is not None:  # It has just loaded the snapshot, and needs a full CPU share from now on.
            context.output.power.append((fresh.domain, PowerAction.SERVE))
        # It never passes the old domain, so that exactly one of the two supplies the result of each operation.
        target = min(old.confirmed, context.journal.end.sequence) if old.has_state else 0
        fresh.answers.clear()
        fresh.pump(target if fresh.durable >= 0 else 0, is_lazy=False)
        # Once half of the allowed backlog is used, the fresh domain serves although it is behind.
        is_urgent = self._backlog(transfer.slot) > BACKLOG_MAX / 2
        if fresh.durable >= 0 and (is_urgent or (fresh.sent >= target and not is_donating)):
            self._domains.promote(replacement.image, transfer.manifest.state_format)
            self._outcomes.forget()
            self._replayed_slot = transfer.slot
            self._replacement, self.transfer, self._completed = None, None, self._completed + 1
            context.report("domain_replaced", domain=fresh.domain, replaced=old.domain, slot=transfer.slot)

    def _end_attempt(self) -> None:
        self._domains.drop_fresh()
        self.transfer = None

    def _fail(self, reason: str) -> None:
        context, replacement = self._context, self._replacement
        assert replacement is not None
        self._end_attempt()
        pause_ms = context.election_ms << min(replacement.attempts, RETRY_DOUBLINGS_MAX)
        replacement.attempt_ms, replacement.linked_ms = context.now_ms + pause_ms, None
        replacement.attempts, self._last_failure = replacement.attempts + 1, reason
        if replacement.attempts < ATTEMPTS_MAX or self._why_needed():
            context.report("replacement_retried", reason=reason, attempt=replacement.attempts)
        else:
            self._replacement, self._abandoned = None, self._abandoned + 1
            context.report("replacement_failed", reason=reason)
