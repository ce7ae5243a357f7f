"""One real replica, for which the test plays all peers and clients.

The test holds every key, so it can bring the replica into any state with a few messages, and check exactly what the
replica sends and when. `lockstep` is for tests of what several replicas do together.
"""

import itertools
from collections.abc import Iterable
from typing import Any, NamedTuple

from msgspec.structs import replace

from agreement.pbft import records
from agreement.pbft.certificates import Signatures, statement
from agreement.pbft.context import Context, Settings
from agreement.pbft.membership import OPERATOR, Membership
from agreement.pbft.messages import (
    Batch,
    Certificate,
    Commit,
    Decided,
    Handover,
    Kind,
    LastVotes,
    NewView,
    Prepare,
    PrePrepare,
    Request,
    Stable,
    Status,
    ViewChange,
    Vote,
)
from agreement.pbft.output import Event, Misbehaved
from agreement.pbft.replica import Replica
from tests.agreement.pbft.fake_signer import FakeSigner, handover_of, key_of, membership_of
from tests.simulation.fake_storage import FakeStableStorage

SETTINGS = Settings(heartbeat_ms=100, election_ms=1000, stall_ms=250, calm_slots=4, timely_bytes=6400)
"""A request of 100 bytes is large."""
START_US = 1_700_000_000_000_000
DIGEST, OTHER_DIGEST = b"d" * 32, b"o" * 32


def payload_for(extra_ms: int) -> bytes:
    """Return an operation that is so large that it earns this much extra time."""
    return bytes(extra_ms * SETTINGS.timely_bytes // SETTINGS.election_ms)


class Sent(NamedTuple):
    at_ms: int
    receiver: int
    message: Any


class Solo:
    """The replica, its disk and its clock. By default it is a backup of views 0 and 1, and leads view 2."""

    def __init__(
        self, own: int = 2, first: Membership | None = None, settings: Settings = SETTINGS, **options: Any
    ) -> None:
        self.own, self.first, self.settings = own, first or membership_of(), settings
        self.signer, self.storage = FakeSigner(key_of(own)), FakeStableStorage()
        self.now_ms, self.is_syncing = 0, True
        self.sent: list[Sent] = []
        self.events: list[Event] = []
        self._numbers = itertools.count(1)
        self.restart(**options)

    def restart(self, *, is_answered: bool = True, **options: Any) -> None:
        """Start a new process from the log. With `is_answered`, all peers confirm that the log lacks no vote."""
        self._token: int | None = None
        self.replica = Replica(
            *(self.own, self.first, Signatures(self.signer), self.settings),
            self.storage.scan(records.PREFIX, records.PREFIX_END),
            wall_us=lambda: self.wall_us,
            random=bytes,
            now_ms=self.now_ms,
            **options,
        )
        self.flush()
        if is_answered:
            self.receive(self.context.peers, LastVotes(self.context.epoch))

    @property
    def context(self) -> Context:
        return self.replica.context

    @property
    def wall_us(self) -> int:
        return START_US + 1000 * self.now_ms

    # -- inputs ----------------------------------------------------------------------------------------------------

    def flush(self) -> None:
        """Carry out the output. Writes are confirmed only while `is_syncing`."""
        while True:
            output = self.replica.take_output()
            if output.writes:
                self.storage.write(output.writes)
                self._token = output.token
            self.sent += [Sent(self.now_ms, *send) for send in output.sends]
            self.events += output.events
            if self._token is None or not self.is_syncing:
                return
            token, self._token = self._token, None
            self.replica.on_persisted(token, self.now_ms)

    def receive(self, senders: int | Iterable[int], message: Any) -> None:
        for sender in [senders] if isinstance(senders, int) else senders:
            self.replica.receive(sender, message, self.now_ms)
            self.flush()

    def submit(self, request: Request | None = None) -> Request:
        request = request or self.request()
        assert self.replica.submit(request, self.now_ms) == ""
        self.flush()
        return request

    def run(self, duration_ms: int, tick_ms: int = 10) -> None:
        """Let time pass, with a tick at its start, at its end, and every `tick_ms` between them."""
        for now_ms in range(self.now_ms, self.now_ms + duration_ms + 1, tick_ms):
            self.now_ms = now_ms
            self.replica.on_timer(now_ms)
            self.flush()

    def hear(self, senders: int | Iterable[int], **fields: Any) -> None:
        """Receive the heartbeat of peers that are in this replica's view, and by default have delivered nothing."""
        self.receive(senders, replace(Status(self.context.epoch, self.context.view, True, 0, 0, 0, 0), **fields))

    def prompt(self, peer: int, duration_ms: int, **fields: Any) -> None:
        """Let time pass, and hear the same heartbeat of a peer now and just after each of the replica's own."""
        self.hear(peer, **fields)
        for _ in range(duration_ms // self.settings.heartbeat_ms):
            self.run(self.settings.heartbeat_ms, self.settings.heartbeat_ms)
            self.hear(peer, **fields)

    def propose(self, batch: Batch | None = None, slot: int = 1) -> Batch:
        """Receive the leader's proposal."""
        context, batch = self.context, batch or self.batch(self.request())
        signature = self.sign(context.leader, Kind.PREPARE, context.view, slot, batch.digest)
        self.receive(context.leader, PrePrepare(context.epoch, context.view, slot, batch, signature))
        return batch

    def votes(self, kind: type[Vote], senders: Iterable[int], digest: bytes, slot: int = 1, view: int = -1) -> None:
        """Receive the votes of peers, by default for the current view."""
        view = self.context.view if view < 0 else view
        for sender in senders:
            signature = self.sign(sender, kind.kind, view, slot, digest)
            self.receive(sender, kind(self.context.epoch, view, slot, digest, signature))

    def complete(self, digest: bytes, slot: int = 1) -> None:
        """Receive both votes of all peers."""
        for kind in (Prepare, Commit):
            self.votes(kind, self.context.peers, digest, slot)

    def learn(self, *batches: Batch, count: int = 0) -> None:
        """Deliver these batches, and then `count` empty ones, from their proofs."""
        for batch in (*batches, *[self.batch()] * count):
            self.receive(self.context.peers[0], self.decided(self.context.delivered_slot + 1, batch))

    def stabilize(self, slot: int, digest: bytes = DIGEST) -> None:
        """Receive the certificate of a checkpoint."""
        certificate = self.certificate(Kind.CHECKPOINT, slot, digest, view=0)
        self.receive(self.context.peers[0], Stable(self.context.epoch, certificate))

    def enter(self, view: int) -> None:
        """Hear that all peers want a view."""
        self.hear(self.context.peers, wanted_view=view)

    def begin(self, view: int, *prepared: Certificate, checkpoint: Certificate | None = None) -> None:
        """Begin a view, for which all peers report these certificates."""
        changes = [self.view_change(peer, view, *prepared, checkpoint=checkpoint) for peer in self.context.peers]
        leader = self.context.membership.leader(view)
        if leader == self.own:
            self.enter(view)
            for change in changes:
                self.receive(change.server, change)
        else:
            self.receive(leader, self.new_view(view, changes))
        assert (self.context.view, self.context.has_begun) == (view, True)

    def hand_over(self, slot: int, **changes: Any) -> Handover:
        """Receive the proof that the epoch has ended with this slot."""
        membership = self.context.membership
        signer = FakeSigner(*membership.client_keys.values())
        handover = handover_of(membership, membership.successor(**changes), signer, slot)
        self.receive(self.context.peers[0], handover)
        return handover

    # -- messages --------------------------------------------------------------------------------------------------

    def request(self, operation: bytes | None = b"x", client: str = "alice", **fields: Any) -> Request:
        """Return a signed request, by default of session 0 and with a number above all earlier ones."""
        operations = () if operation is None else (operation,)
        request = replace(Request(client, 0, next(self._numbers), 0, operations), **fields)
        membership = self.context.membership
        return Signatures(FakeSigner(membership.client_keys[client])).signed_request(membership, request)

    def order(self, command: Any) -> Request:
        """Return a command of the operator."""
        return self.request(None, OPERATOR, command=command)

    def batch(self, *requests: Request, **fields: Any) -> Batch:
        return replace(Batch(self.wall_us, b"", (), requests), **fields)

    def sign(self, server: int, kind: int, view: int, slot: int, digest: bytes) -> bytes:
        membership = self.context.membership
        key = membership.server_keys[server]
        return FakeSigner(key).sign(key, statement(membership, kind, view, slot, digest))

    def certificate(self, kind: Kind, slot: int, digest: bytes = DIGEST, view: int = -1) -> Certificate:
        """Return a certificate of all peers, by default for the current view."""
        view = self.context.view if view < 0 else view
        signatures = tuple((peer, self.sign(peer, kind, view, slot, digest)) for peer in self.context.peers)
        return Certificate(view, slot, digest, signatures)

    def decided(self, slot: int, batch: Batch | None = None, view: int = -1) -> Decided:
        batch = batch or self.batch()
        return Decided(self.context.epoch, self.certificate(Kind.COMMIT, slot, batch.digest, view), batch)

    def view_change(
        self, server: int, view: int, *prepared: Certificate, checkpoint: Certificate | None = None
    ) -> ViewChange:
        change = ViewChange(self.context.epoch, view, server, checkpoint, prepared, b"")
        return replace(change, signature=self.sign(server, Kind.VIEW_CHANGE, view, 0, change.digest))

    def new_view(self, view: int, changes: Iterable[ViewChange]) -> NewView:
        message, leader = NewView(self.context.epoch, view, tuple(changes), b""), self.context.membership.leader(view)
        return replace(message, signature=self.sign(leader, Kind.NEW_VIEW, view, 0, message.digest))

    # -- outputs ---------------------------------------------------------------------------------------------------

    def messages(self, kind: Any, to: int | None = None) -> list[Any]:
        return [one.message for one in self._sent(kind, to)]

    def receivers(self, kind: Any) -> list[int]:
        return [one.receiver for one in self._sent(kind, None)]

    def times(self, kind: Any, to: int | None = None) -> list[int]:
        return [one.at_ms for one in self._sent(kind, to)]

    def _sent(self, kind: Any, to: int | None) -> list[Sent]:
        return [one for one in self.sent if isinstance(one.message, kind) and to in (None, one.receiver)]

    def reported(self, kind: type) -> list[Any]:
        return [event for event in self.events if isinstance(event, kind)]

    @property
    def blamed(self) -> list[int]:
        return [event.server for event in self.reported(Misbehaved)]

    def asked_for_view_ms(self, view: int = 1) -> int | None:
        """Return when the replica first told its peers that it wants this view."""
        return next((one.at_ms for one in self._sent(Status, None) if one.message.wanted_view == view), None)
