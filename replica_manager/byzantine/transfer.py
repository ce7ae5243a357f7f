"""Fills one fresh domain with a state that `f + 1` servers vouch for.

Their offers name the digest of a manifest, and the manifest has the digest of every part, so each answer is checked on
its own. Only a few parts are in memory at a time.

A service with blocking snapshots executes nothing while it gives its state. If `f + 1` other servers can go on
answering, the first attempt therefore asks only `f + 1` donors. This is rule B5 of `docs/byzantine-protocol.md`.
"""

from agreement.pbft.messages import Request
from exec_wrapper.protocol.wire import FromWrapper, Pong, StateSet
from replica_manager.byzantine.context import Context
from replica_manager.byzantine.feed import Feed
from replica_manager.byzantine.messages import (
    FetchState,
    Manifest,
    StateFetched,
    StateOffer,
    StateWanted,
    StateWantedFrom,
)
from replica_manager.core.transfer.filling import Filling
from replica_manager.protocol.identifiers import domain_id, server_of

SESSION = 0
PAUSE_FACTOR_MAX = 16
"""The pause between two requests for the state doubles up to this multiple of `state_ms`. It must be able to outgrow
the donors' rest, or they might never accept the same request."""
OUTRUN = "writes outran the snapshot of slot {}; raise log_bytes_max and log_entries_max on all servers"


def choose_donors(context: Context, *, has_state: bool) -> tuple[int, ...]:
    """Return `f + 1` servers without which the cell still answers; nothing if too few have the state.

    `has_state` says whether this server can be one of them. Passive servers come next, because no client needs them.
    """
    agreement, journal, count = context.agreement, context.journal, context.agreement.membership.weak_count
    passive = journal[journal.end.slot].delivery.head.passive if journal.end.slot > journal.base.slot else ()
    peers = [
        peer
        for peer, status in agreement.statuses.items()
        if peer in agreement.peers and _is_heard(context, peer) and status.executed_slot >= agreement.stable_slot
    ]
    able = [context.own] * has_state + sorted(peers, key=lambda peer: (peer not in passive, peer == agreement.leader))
    return tuple(sorted(able[:count])) if len(able) >= 2 * count else ()


def _is_heard(context: Context, server: int) -> bool:
    heard_ms = context.agreement.heard_ms.get(server)
    return server == context.own or (heard_ms is not None and context.now_ms - heard_ms <= context.election_ms)


class Transfer:
    """One attempt. It ends when the feed is filled, or with `failure`."""

    def __init__(
        self,
        context: Context,
        feed: Feed,
        state_format: int,
        first_slot: int,
        *,
        trusts_self: bool,
        donors: tuple[int, ...] = (),
    ) -> None:
        """Ask for a snapshot at `first_slot` or later. `trusts_self` says whether this server's own offer counts.

        All servers are asked, unless `donors` names those to try first.
        """
        self._context, self._feed, self._format = context, feed, state_format
        self._first_slot, self._trusts_self = first_slot, trusts_self
        self.slot = context.journal.end.slot
        """The log after this slot is needed."""
        self._missed_slot, self._missed_count = self.slot, 0
        """Of the snapshots that were offered after the log had passed them."""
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
        self._donors, self._began = donors, (self.slot, context.now_ms)
        self._widen_ms = context.now_ms + context.settings.state_ms
        """When all servers are asked instead of `_donors`."""
        self._want()

    def _want(self) -> None:
        """Ask for a snapshot. The pause before the next request begins when this one is delivered."""
        context, donors = self._context, self._donors
        if donors and (context.now_ms >= self._widen_ms or not all(_is_heard(context, one) for one in donors)):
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
        """Count an offer, and begin to fetch when one has a weak certificate."""
        context, journal = self._context, self._context.journal
        if sender == context.own and not self._trusts_self:
            return
        self.offers[sender] = offer
        began_slot, began_ms = self._began
        if sender in self._donors and offer.slot > began_slot:  # The others get as long again as the first has taken.
            self._widen_ms = min(self._widen_ms, 2 * context.now_ms - began_ms + 2 * context.election_ms)
        if self._chosen is not None:
            if offer == self._chosen and sender not in self._sources and sender not in self._dropped:
                self._sources.append(sender)
            return
        equal = [server for server, one in self.offers.items() if one == offer]
        is_vouched = context.agreement.membership.is_weak_certificate(equal)
        if not is_vouched or not self._first_slot <= offer.slot <= journal.end.slot:
            return
        if offer.slot >= journal.base.slot:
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
        feed = self._feed
        assert feed.hello is not None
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
            self._want()
        elif self.slot < context.journal.base.slot:
            self.failure = OUTRUN.format(self.slot)
        elif context.now_ms - self._moved_ms > context.settings.state_ms:
            self.failure = f"the snapshot of slot {self.slot} has made no progress for {context.settings.state_ms} ms"
        elif context.now_ms - self._asked_ms >= context.election_ms or self._is_turn_over:
            self._sources.append(self._sources.pop(0))
            self._ask_again()
