"""Replicas that run in lockstep: a test decides which messages arrive, which writes are synced, and when time passes.

Every run checks that all servers deliver the same batch in a slot, and that no correct server contradicts its own vote.
"""

import itertools
from collections import deque
from collections.abc import Callable, Iterable
from typing import Any, NamedTuple

import msgspec
from msgspec.structs import replace

from agreement.pbft import records
from agreement.pbft.certificates import Signatures
from agreement.pbft.context import Context, Settings
from agreement.pbft.membership import OPERATOR, Membership
from agreement.pbft.messages import Head, Message, Prepare, PrePrepare, Reconfigure, Request, Vote
from agreement.pbft.output import Event, Misbehaved, SlotsSkipped, UseTpm
from agreement.pbft.replica import Replica
from agreement.pbft.state import Delivery
from tests.agreement.pbft.fake_signer import RULES, FakeSigner, key_of, membership_of
from tests.agreement.pbft.fake_tpm import FakeTpm
from tests.simulation.fake_storage import FakeStableStorage

SETTINGS = Settings(heartbeat_ms=100, election_ms=600, stall_ms=150, calm_slots=4)
TICK_MS = 50
START_US = 1_700_000_000_000_000
REBFT = membership_of(rules=replace(RULES, has_passive_servers=True))
DECODER = msgspec.msgpack.Decoder(Message)


class Executed(NamedTuple):
    """Stands for the application's update, from which a passive server adopts a slot."""

    slot: int
    head: Head


class Packet(NamedTuple):
    sender: int
    receiver: int
    message: Any


def vote_in(message: object) -> Vote | None:
    """Return the vote that a message is or contains."""
    if isinstance(message, PrePrepare):
        return Prepare(message.epoch, message.view, message.slot, message.batch.digest, message.signature)
    return message if isinstance(message, Vote) else None


class Node:
    """One correct server: a replica, its disk, and an application that executes every slot at once."""

    def __init__(self, cell: Cell, own: int, signer: FakeSigner) -> None:
        self.cell, self.own, self.signer, self.tpm = cell, own, signer, FakeTpm(own)
        self.storage = FakeStableStorage(is_synced=False)
        self.is_syncing = self.is_executing = self.is_quoting = True
        self.deliveries: dict[int, Delivery] = {}
        self.events: list[Event] = []
        self.start()

    def start(self, *, accepts_loss: bool = False) -> None:
        """Start a new process from what is durable, as after a power cut."""
        durable = list(self.storage.scan_durable(records.PREFIX, records.PREFIX_END))
        self.storage = FakeStableStorage(is_synced=False)
        self.storage.write([records.Put(*record) for record in durable])
        self.storage.sync(1)
        cell, self._token, self._updates, self.work = self.cell, None, {}, None
        self.replica = Replica(
            *(self.own, cell.first, Signatures(self.signer), cell.settings, durable),
            wall_us=lambda: cell.wall_us,
            random=lambda: next(cell.counter).to_bytes(16),
            now_ms=cell.now_ms,
            accepts_loss=accepts_loss,
        )

    @property
    def context(self) -> Context:
        return self.replica.context

    @property
    def operations(self) -> list[bytes]:
        """The operations that were delivered with their batch, in order."""
        requests = (one.request for _, delivery in sorted(self.deliveries.items()) for one in delivery.accepted)
        return [operation for request in requests if request for operation in request.operations]

    def reported(self, kind: type) -> list[Any]:
        return [event for event in self.events if isinstance(event, kind)]

    def receive(self, sender: int, message: Any) -> None:
        if isinstance(message, Executed):
            self._updates.setdefault(message, set()).add(sender)
        else:
            self.replica.receive(sender, DECODER.decode(msgspec.msgpack.encode(message)), self.cell.now_ms)

    def execute(self) -> None:
        """Report all delivered slots as executed."""
        self.replica.on_executed(self.context.delivered_slot)

    def flush(self) -> bool:
        """Carry out one output. Return whether anything has happened."""
        for update, senders in list(self._updates.items()):
            if self.context.membership.is_weak_certificate(senders) and self.replica.adopt(*update, b"update"):
                del self._updates[update]
        output = self.replica.take_output()
        if output.writes:
            self.storage.write(output.writes)
            self._token = output.token
        for receiver, message in output.sends:
            self.cell.send(self.own, [receiver], message)
        for event in output.events:
            self._handle(event)
        if output.events and self.is_executing:
            self.execute()
        if self.is_quoting and self.work is not None:
            work, self.work = self.work, None
            self.replica.on_tpm(self.tpm.run(work), self.cell.now_ms)
            return True
        if self.is_syncing and self._token is not None:
            self.storage.sync(self.storage.unsynced_count)
            token, self._token = self._token, None
            self.replica.on_persisted(token, self.cell.now_ms)
            return True
        return bool(output.events)

    def _handle(self, event: Event) -> None:
        self.events.append(event)
        if isinstance(event, Delivery):
            self.deliveries[event.slot] = event
            agreed = self.cell.order.setdefault(event.slot, event.head.digest)
            assert agreed == event.head.digest, f"two batches were delivered in slot {event.slot}"
            if event.body is None and self.is_executing:
                self.cell.send(self.own, set(event.head.passive) - {self.own}, Executed(event.slot, event.head))
        elif isinstance(event, SlotsSkipped):
            self.is_executing = False
            self.replica.on_executed(0)
        elif isinstance(event, UseTpm):
            self.work = event
        elif isinstance(event, Misbehaved):
            assert event.server not in self.cell.nodes, f"a correct server is blamed: {event}"


class Cell:
    """The servers and the network. `cell[2]` is server 2."""

    def __init__(self, first: Membership | None = None, settings: Settings = SETTINGS) -> None:
        self.first, self.settings = first or membership_of(), settings
        self.now_ms, self.clock_offset_us, self.counter = 0, 0, itertools.count(1)
        self.order: dict[int, bytes] = {}
        self.sent: list[Packet] = []
        self.lost: list[Packet] = []
        self.loses: Callable[[Packet], bool] = lambda packet: False
        self.isolated: set[int] = set()
        self.listeners: dict[int, Callable[[int, Any], None]] = {}
        """The receivers of the messages to faulty servers."""
        self._queue: deque[Packet] = deque()
        self._votes: dict[tuple[int, ...], bytes] = {}
        self.nodes: dict[int, Node] = {}
        for server in self.first.servers:
            self.add(server.id, server.key)
        self.settle()

    def __getitem__(self, server: int) -> Node:
        return self.nodes[server]

    @property
    def wall_us(self) -> int:
        return START_US + 1000 * self.now_ms + self.clock_offset_us

    @property
    def membership(self) -> Membership:
        """The newest membership that a correct server knows."""
        return max((node.context.membership for node in self.nodes.values()), key=lambda one: one.epoch)

    def add(self, server: int, *keys: bytes) -> None:
        """Start a server with an empty disk and these keys."""
        self.nodes[server] = Node(self, server, FakeSigner(*keys))

    def each(self, name: str) -> list[Any]:
        """Return an attribute of every correct server's context."""
        return [getattr(node.context, name) for node in self.nodes.values()]

    # -- requests --------------------------------------------------------------------------------------------------

    def request(self, *operations: bytes, client: str = "alice", **fields: Any) -> Request:
        """Return a signed request, by default of session 0 and with a number above all earlier ones."""
        request = replace(Request(client, 0, next(self.counter), 0, operations), **fields)
        return Signatures(FakeSigner(key_of(client))).signed_request(self.first, request)

    def submit(self, request: Request | bytes, to: Iterable[int] | None = None) -> None:
        """Give a request or an operation to these servers, by default to all that can be reached, and settle."""
        request = self.request(request) if isinstance(request, bytes) else request
        for server in self.nodes.keys() - self.isolated if to is None else to:
            assert self[server].replica.submit(request, self.now_ms) == ""
        self.settle()

    def fill(self, count: int, to: Iterable[int] | None = None) -> None:
        """Submit `count` requests, one after the other."""
        for _ in range(count):
            self.submit(self.request(b"filler", client="bob"), to)

    def reconfiguration(self, **changes: Any) -> Request:
        """Return the operator's request for the next membership."""
        return self.request(client=OPERATOR, command=Reconfigure(self.membership.successor(**changes)))

    # -- the network and the clock ---------------------------------------------------------------------------------

    def send(self, sender: int, receivers: Iterable[int], message: Any) -> None:
        if sender in self.nodes and (vote := vote_in(message)):
            first = self._votes.setdefault((sender, vote.kind, vote.epoch, vote.view, vote.slot), vote.digest)
            assert first == vote.digest, f"server {sender} has sent two conflicting votes for slot {vote.slot}"
        packets = [Packet(sender, receiver, message) for receiver in receivers]
        self.sent += packets
        self._queue += packets

    def messages(self, kind: type, sender: int | None = None, receiver: int | None = None) -> list[Any]:
        """Return what was sent so far, whether or not it has arrived."""
        packets = (one for one in self.sent if sender in (None, one.sender) and receiver in (None, one.receiver))
        return [packet.message for packet in packets if isinstance(packet.message, kind)]

    def lose(self, *kinds: type, unless_to: int | None = None) -> None:
        """From now on, lose messages of these kinds and no others."""
        self.loses = lambda packet: isinstance(packet.message, kinds) and packet.receiver != unless_to

    def release(self) -> None:
        """Let the lost messages arrive late, unless they are lost again."""
        self._queue += self.lost
        self.lost = []
        self.settle()

    def settle(self) -> None:
        """Deliver messages in order until none is left. No time passes."""
        while sum(node.flush() for node in self.nodes.values()) or self._queue:
            for _ in range(len(self._queue)):
                packet = self._queue.popleft()
                if self.isolated.intersection(packet[:2]) or self.loses(packet):
                    self.lost.append(packet)
                elif packet.receiver in self.nodes:
                    self[packet.receiver].receive(packet.sender, packet.message)
                elif packet.receiver in self.listeners:
                    self.listeners[packet.receiver](packet.sender, packet.message)

    def run(self, duration_ms: int, until: Callable[[], object] = lambda: False) -> bool:
        """Let time pass. Return whether `until` has become true."""
        self.settle()
        for _ in range(duration_ms // TICK_MS):
            if until():
                break
            self.now_ms += TICK_MS
            for node in self.nodes.values():
                node.replica.on_timer(self.now_ms)
            self.settle()
        return bool(until())

    def delivers(self, operation: bytes, within_ms: int = 3000) -> bool:
        """Run until all servers that can be reached have delivered an operation. Return whether they have."""
        nodes = [self[server] for server in self.nodes.keys() - self.isolated]
        return self.run(within_ms, lambda: all(operation in node.operations for node in nodes))

    def restart(self, *servers: int, accepts_loss: bool = False) -> None:
        """Cut the power of these servers, by default of all, and start them again with working disks.

        With `accepts_loss`, they vote at once. That tests a rule without the help of the check for forgotten votes.
        """
        for server in servers or self.nodes:
            self[server].is_syncing = self[server].is_quoting = True
            self[server].start(accepts_loss=accepts_loss)
        self.settle()
