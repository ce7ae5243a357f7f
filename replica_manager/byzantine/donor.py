"""Takes snapshots for servers that need the state and for the operator, and serves their parts from disk.

A server that does so is a donor, and the server or operator that has asked is the requester.

A snapshot may block the service, so a server that has asked for one is ignored for ten times as long as that one took.
A requester may name the donors, but must not block one group after the other that way. So it cannot name a server for
`state_ms` after it has left that server out. See `docs/internals/rules.md`, X5, B5 and H1.
"""

from bisect import insort
from collections import deque
from dataclasses import dataclass
from typing import Protocol

from agreement.pbft.membership import OPERATOR, client_name_of
from agreement.pbft.messages import Request, Summary
from exec_wrapper.protocol.wire import NextPart, StatePart, TakeState
from replica_manager.byzantine.context import Context
from replica_manager.byzantine.domains import Domains
from replica_manager.byzantine.journal import Position
from replica_manager.byzantine.messages import (
    FetchState,
    Manifest,
    StateFetched,
    StateOffer,
    StateWanted,
    StateWantedFrom,
)
from replica_manager.core.execution.power import Power
from replica_manager.protocol.control_results import Standing
from replica_manager.protocol.identifiers import DomainId
from replica_manager.protocol.state_digest import StateOrderError, StateReader

REST_FACTOR = 10
STATE_CREDIT = 4
"""Parts that a domain may have in flight."""
FETCHES_MAX = 16
BUDGET_BYTES = 16 * 1024 * 1024
FETCH_COST_MIN = BUDGET_BYTES // 256
"""A peer's requests wait in a queue while it has been sent more than its budget for this heartbeat."""
_OWNER = DomainId("donor")


class Spool(Protocol):
    """The methods of `server.transfer.part_spool.PartSpool` that the core calls. `point` is any positive key."""

    def keep(self, point: int, domain: DomainId, part_index: int, data: bytes) -> None:
        """Store a part, or raise `OSError`."""

    def read(self, point: int, domain: DomainId, part_index: int) -> bytes | None:
        """Return a part; None if it is missing or unreadable."""

    def drop(self, point: int) -> None:
        """Delete all parts with this key."""


@dataclass(slots=True, eq=False)
class Snapshot:
    """A snapshot that is wanted, being taken, or complete."""

    key: int
    client: str
    number: int
    """Of the request that asked for it."""
    position: Position
    wanted: StateWanted
    extra: bytes = b""
    state_format: int = 0
    began_ms: int = 0
    used_ms: int = 0
    manifest: Manifest | None = None


class Donor:
    """At most one snapshot per requester."""

    def __init__(self, context: Context, domains: Domains, spool: Spool) -> None:
        self._context, self._domains, self._spool = context, domains, spool
        self.snapshots: dict[str, Snapshot] = {}
        self._waiting: deque[Snapshot] = deque()
        """Those that the domain has not been asked for, in the order of their positions."""
        self._taking: tuple[Snapshot, StateReader, DomainId] | None = None
        """The snapshot that is being taken, the reader of its parts, and the domain that sends them."""
        self._rest_ms: dict[str, int] = {}
        """Until when each requester is ignored."""
        self._left_out_ms: dict[str, int] = {}
        """Until when each requester cannot name this server as a donor."""
        self._fetches: dict[int, deque[FetchState]] = {}
        self._spent: dict[int, int] = {}
        self._key = 0
        self._last_progress = (0, 0)
        """The executed slot, and since when it has been that."""

    # -- taking ----------------------------------------------------------------------------------------------------

    def want(self, request: Request | Summary) -> None:
        """Take a snapshot at the end of the journal, if the request is a `StateWanted` and its sender may have one."""
        context, client = self._context, request.client
        wanted = StateWanted.of(request.command) or self._wanted_from_here(request)
        earlier = self.snapshots.get(client)
        is_busy = earlier is not None and self._taking is not None and self._taking[0] is earlier
        if wanted is None or (client != OPERATOR and (is_busy or context.now_ms < self._rest_ms.get(client, 0))):
            return
        feed = self._domains.serving
        if client == client_name_of(context.own) and (not feed.has_state or feed.is_held or feed.suspicion):
            return
        if (extra := context.journal.extra) is not None:
            self._add(request, context.journal.end, wanted, extra)

    def _add(self, request: Request | Summary, position: Position, wanted: StateWanted, extra: bytes) -> None:
        if (earlier := self.snapshots.get(request.client)) is not None:
            self._drop(earlier)
        self._key += 1
        snapshot = Snapshot(self._key, request.client, request.number, position, wanted, extra)
        self.snapshots[request.client] = snapshot
        insort(self._waiting, snapshot, key=lambda waiting: waiting.position.slot)

    def _wanted_from_here(self, request: Request | Summary) -> StateWantedFrom | None:
        """Return the command if it may name this server as a donor, and does. Remember a request that omits it."""
        context, wanted = self._context, StateWantedFrom.of(request.command)
        if wanted is not None and context.own not in wanted.donors:
            self._left_out_ms[request.client] = context.now_ms + context.settings.state_ms
            return None
        return wanted if context.now_ms >= self._left_out_ms.get(request.client, 0) else None

    def _drop(self, snapshot: Snapshot) -> None:
        if self.snapshots.get(snapshot.client) is snapshot:
            del self.snapshots[snapshot.client]
        if snapshot in self._waiting:
            self._waiting.remove(snapshot)
        self._spool.drop(snapshot.key)

    @property
    def limit(self) -> int | None:
        """The sequence number at which the serving domain must pause for a snapshot, if there is one."""
        return self._waiting[0].position.sequence if self._waiting else None

    @property
    def is_busy(self) -> bool:
        """Whether the serving domain is taking a snapshot, or is on its way to one."""
        feed = self._domains.serving
        return feed.is_streaming or (bool(self._waiting) and feed.has_state and not feed.is_held)

    def pump(self) -> bool:
        """Ask the serving domain for the next snapshot if it has reached the position. Return whether `limit` moved."""
        context, feed, limit = self._context, self._domains.serving, self.limit
        if self._taking is not None and not (feed.is_streaming and feed.domain == self._taking[2]):
            self._end(self._taking[0], is_complete=False)
        if limit is None or not feed.has_state or feed.sent < limit:
            return False
        snapshot = self._waiting[0]
        # If the service could execute during another snapshot, the feed does not wait long for that one to end.
        is_late = self._taking is not None and context.now_ms - self._taking[0].began_ms > context.election_ms
        if feed.sent > limit or (is_late and feed.hello is not None and feed.hello.is_snapshot_concurrent):
            self._drop(snapshot)
            return True
        # A death during a snapshot is blamed on no operation, so all earlier ones must have been answered.
        if self._taking is not None or feed.power is not Power.RUNNING or feed.hello is None or feed.confirmed < limit:
            return False
        # Like a reply, a snapshot shows results, so its slot must be in the log (rule B1).
        if snapshot.position.slot > context.agreement.history.logged_slot or not feed.drop_tentative():
            return False
        assert feed.sent == feed.confirmed == limit, "X5: every donor takes its snapshot at the same position"
        self._waiting.popleft()
        # A format that the service does not support stops the domain, so a server's wish alone does not suffice.
        newest, wished = feed.hello.state_format, snapshot.wanted.state_format
        is_safe = snapshot.client == OPERATOR or wished == self._domains.disks.loaded_format
        snapshot.state_format = wished if is_safe and 0 < wished < newest else newest
        snapshot.began_ms, feed.is_streaming = context.now_ms, True
        self._taking = (snapshot, StateReader(limit + 1), feed.domain)
        feed.send(TakeState(limit, limit + 1, snapshot.state_format))
        feed.send(NextPart(STATE_CREDIT))
        return True

    def on_part(self, domain: DomainId, part: StatePart) -> None:
        """Store the next part. A snapshot that is no longer wanted is read to its end all the same.

        Raises:
            StateOrderError: the part was not due.
        """
        if self._taking is None or self._taking[2] != domain:
            raise StateOrderError("it sent a snapshot part that was not requested")
        context, feed, (snapshot, reader, _) = self._context, self._domains.serving, self._taking
        reader.take(part)
        if snapshot.wanted.keeps_parts and self.snapshots.get(snapshot.client) is snapshot:
            try:
                self._spool.keep(snapshot.key, _OWNER, part.index, part.data)
            except OSError as error:
                context.report("state_part_lost", point=part.point, domain=domain, part=part.index, reason=str(error))
                self._drop(snapshot)
        if not part.is_last:
            feed.send(NextPart(1))
            return
        (slot, sequence, _), time_us = snapshot.position, context.service_time_us(snapshot.position)
        digests = (reader.content_digest, b"".join(reader.part_digests))
        snapshot.manifest = Manifest(slot, sequence, time_us, snapshot.state_format, *digests, snapshot.extra)
        feed.is_streaming = False
        context.report("state_given", domain=domain, point=part.point, client=snapshot.client)
        self._end(snapshot, is_complete=True)
        self._offer()

    def _end(self, snapshot: Snapshot, *, is_complete: bool) -> None:
        self._taking, snapshot.used_ms = None, (now_ms := self._context.now_ms)
        self._rest_ms[snapshot.client] = now_ms + REST_FACTOR * max(now_ms - snapshot.began_ms, 1)
        if not is_complete:
            self._drop(snapshot)

    def on_heartbeat(self) -> None:
        """Repeat the offers, delete unused snapshots, and serve the requests that have waited."""
        context = self._context
        self._serve_at_limit()
        for snapshot in list(self.snapshots.values()):
            is_unused = snapshot.manifest is not None and context.now_ms - snapshot.used_ms > context.settings.state_ms
            if is_unused or (snapshot in self._waiting and snapshot.position.slot < context.journal.base.slot):
                self._drop(snapshot)
        self._offer()
        self._spent = {server: spent - BUDGET_BYTES for server, spent in self._spent.items() if spent > BUDGET_BYTES}
        for server in self._fetches:
            self._serve(server)

    def _serve_at_limit(self) -> None:
        """Serve the requests that cannot be ordered, because the window is full or the epoch has ended.

        The window moves only when a quorum has the state, and that may need the very server that asks for it.
        """
        context, slot = self._context, self._context.agreement.executed_slot
        if slot != self._last_progress[0]:
            self._last_progress = (slot, context.now_ms)
        elif slot == context.agreement.limit == context.journal.end.slot:
            for request in context.replica.pending:
                snapshot = self.snapshots.get(request.client)
                if request.command is None or request.client == OPERATOR:
                    continue
                if snapshot is not None and snapshot.position.slot == slot:
                    snapshot.used_ms = context.now_ms
                elif context.now_ms - self._last_progress[1] >= context.settings.agreement.stall_ms:
                    self.want(request)

    # -- in a halted cell (H1) ------------------------------------------------------------------------------------

    def standing(self) -> Standing:
        """Say where this server is, and let it catch up from now on."""
        context, agreement, feed = self._context, self._context.agreement, self._domains.serving
        context.replica.on_halted()
        # Once this epoch has ended, a quorum of the next one may have decided more without this server.
        has_ended = agreement.history.ledger.membership.epoch > agreement.epoch
        is_doubted = agreement.membership.server_keys.get(agreement.own) in context.settings.doubted_keys
        knows_votes = agreement.is_voter and not is_doubted and not has_ended
        position = self._executed_position()
        return Standing(
            agreement.epoch,
            agreement.delivered_slot,
            None if position is None else position.slot,
            context.replica.floor_slot if knows_votes else None,
            feed.is_owing or feed.power is Power.STARTING,
        )

    def _executed_position(self) -> Position | None:
        """Return None if the domain lacks that state. It may also be beyond it, if a crash has cost the log its end."""
        journal, feed, slot = self._context.journal, self._domains.serving, self._context.agreement.executed_slot
        if not feed.has_state or not journal.base.slot <= slot <= journal.end.slot:
            return None
        end = journal[slot] if slot > journal.base.slot else journal.base
        return Position(slot, end.sequence, end.time_us) if feed.sent <= end.sequence else None

    def take_unordered(self, request: Request, slot: int) -> str:
        """Take a snapshot for the operator, if `slot` is the executed one. Return why not, or an empty string."""
        agreement, wanted = self._context.agreement, StateWanted.of(request.command)
        if wanted is None or request.client != OPERATOR:
            return "only the operator's request for a snapshot needs no ordering"
        if objection := agreement.signatures.objection_to(agreement.membership, request):
            return objection
        if (position := self._executed_position()) is None or position.slot != slot:
            return f"its state is not at slot {slot}"
        self._add(request, position, wanted, b"")  # Only a server that continues this log would need `extra`.
        return ""

    # -- giving ----------------------------------------------------------------------------------------------------

    def _offer(self) -> None:
        for server in self._context.agreement.membership.weights:
            snapshot = self.snapshots.get(client_name_of(server))
            if snapshot is not None and snapshot.manifest is not None:
                self._context.send([server], StateOffer(snapshot.manifest.slot, snapshot.manifest.digest))

    def read(self, client: str, index: int) -> bytes | None:
        """Return a part of a requester's snapshot; None if it is gone."""
        snapshot = self.snapshots.get(client)
        if snapshot is None or snapshot.manifest is None:
            return None
        snapshot.used_ms = self._context.now_ms
        return self._spool.read(snapshot.key, _OWNER, index)

    def on_fetch(self, sender: int, fetch: FetchState) -> None:
        """Answer now, or at a later heartbeat."""
        self._fetches.setdefault(sender, deque(maxlen=FETCHES_MAX)).append(fetch)
        self._serve(sender)

    def _serve(self, server: int) -> None:
        fetches, client = self._fetches[server], client_name_of(server)
        while fetches and self._spent.get(server, 0) < BUDGET_BYTES:
            fetch, snapshot = fetches.popleft(), self.snapshots.get(client)
            if snapshot is None or snapshot.manifest is None or snapshot.manifest.digest != fetch.digest:
                answer = StateFetched(fetch.digest, fetch.index)
            elif fetch.index is None:
                answer = StateFetched(fetch.digest, manifest=snapshot.manifest)
            else:
                answer = StateFetched(fetch.digest, fetch.index, data=self.read(client, fetch.index))
            size = len(answer.data or b"") if answer.manifest is None else len(answer.manifest.parts)
            self._spent[server] = self._spent.get(server, 0) + max(size, FETCH_COST_MIN)
            self._context.send([server], answer)
