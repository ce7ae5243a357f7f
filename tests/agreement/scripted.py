"""One real member of a cell. The test plays all the others, so it controls every message and every millisecond.

The timeouts are fixed, so tests can state exact times. All recorded times count from the start or the last `clear`.
"""

import random
from dataclasses import replace
from typing import Any

import msgspec

from agreement.changes import Batch, Change, Entry, decode_batch, encode_batch
from agreement.identifiers import Ballot, Identity, MemberId
from agreement.output import Delivery, Event
from agreement.paxos.configuration import Configuration
from agreement.paxos.messages import (
    Accept,
    Accepted,
    Heartbeat,
    HeartbeatAck,
    LogPart,
    Message,
    Prepare,
    Promise,
    SnapshotPart,
    VoteReport,
)
from agreement.paxos.node import Node
from agreement.paxos.records import PREFIX, PREFIX_END, BaseRecord, StoredState, read_storage
from agreement.paxos.settings import AgreementSettings
from agreement.paxos.startup import Start
from agreement.paxos.witness import Witness
from agreement.storage import Write
from tests.simulation.fake_storage import FakeStableStorage

S0, S1, S2 = (MemberId.server(number) for number in range(3))
W0, W1 = (MemberId.witness(number) for number in range(2))
FIRST = Ballot(1, S0)
"""The ballot in which the first server leads a new cell."""

SETTINGS = AgreementSettings(
    heartbeat_ms=50,
    resend_ms=250,
    witness_timeout_ms=500,
    startup_grace_ms=1_000,
    crash_timeout_ms=2_000,
    slots_in_flight_max=4,
)


def entry(number: int, origin: MemberId = S0, payload: bytes = b"x") -> Entry:
    """Return an entry of a server's first incarnation."""
    return Entry(origin.number, 1, number, payload)


def batch(*numbers: int, origin: MemberId = S0, payload: bytes = b"x") -> bytes:
    """Return an encoded batch with these entries of one origin."""
    return encode_batch(Batch(tuple(entry(number, origin, payload) for number in numbers)))


def ending(change: Change) -> bytes:
    """Return an encoded batch that ends its configuration."""
    return encode_batch(Batch((), change))


class Scripted[Core: (Node, Witness)]:
    """A member with its storage and its clock, and a record of its output."""

    def __init__(self, own: MemberId, servers: int, has_witnesses: bool, settings: dict[str, Any]) -> None:
        """`settings` overrides `SETTINGS`. Its key `election_ms` fixes the election timeout, by default at 600."""
        election_ms = settings.pop("election_ms", 600)
        timeouts: dict[str, Any] = {
            "election_timeout_min_ms": election_ms,
            "election_timeout_max_ms": election_ms,
            "election_timeout_ceiling_ms": max(election_ms, 2_000),
        }
        self.settings = replace(SETTINGS, **(timeouts | settings))
        self.members = [Identity(MemberId.server(number), 1) for number in range(servers)]
        self.members += [Identity(MemberId.witness(number), 1) for number in range(servers - 1) if has_witnesses]
        self.cell = Configuration.first(self.members)
        self.storage = FakeStableStorage()
        self.rng = random.Random(0)
        self.now_ms = self._zero_ms = 1_000_000
        self.is_disk_hung = False
        self.writes: list[Write] = []
        self.deliveries: list[Delivery] = []
        self._unsynced: list[tuple[int, tuple[Write, ...]]] = []
        self._sent: list[tuple[int, MemberId, Message]] = []
        self._events: list[tuple[int, Event]] = []
        self.core: Core = self._create(Identity(own, 1), Start.BOOTSTRAP, ())
        self.pump()

    def _create(self, identity: Identity, start: Start, vouched: tuple[int, ...]) -> Core:
        raise NotImplementedError

    def _answer(self, to: MemberId, message: Message) -> None:
        """Play the receiver of a message. By default it is silent."""

    # --- inputs ------------------------------------------------------------------------------------------------

    def restart(self, incarnation: int | None = None, vouched: tuple[int, ...] = ()) -> None:
        """Lose the writes that are not durable and start again: without state if `incarnation` is given."""
        self._unsynced.clear()
        self.clear()
        if incarnation is None:
            self.core = self._create(self.core.identity, Start.RECOVERED, vouched)
        else:
            self.core = self._create(Identity(self.core.identity.member, incarnation), Start.WITHOUT_STATE, vouched)
        self.pump()

    def receive(self, sender: MemberId, message: Message) -> None:
        """Hand the member a message."""
        self.core.receive(sender, message, self.now_ms)
        self.pump()

    def pump(self) -> None:
        """Record the member's output, and make its writes durable unless the disk hangs."""
        output = self.core.take_output()
        at_ms = self.now_ms - self._zero_ms
        self._sent += [(at_ms, to, message) for to, message in output.sends]
        self._events += [(at_ms, event) for event in output.events]
        self.deliveries += output.deliveries
        self.writes += output.writes
        if output.token is not None:
            self._unsynced.append((output.token, output.writes))
        if not self.is_disk_hung:
            self.sync()
        for to, message in output.sends:
            self._answer(to, message)

    def sync(self) -> None:
        """Make the writes so far durable, even if the disk hangs."""
        unsynced, self._unsynced = self._unsynced, []
        for _, writes in unsynced:
            self.storage.write(writes)
        if unsynced:
            self.core.on_persisted(unsynced[-1][0], self.now_ms)
            self.pump()

    def advance(self, duration_ms: int) -> None:
        """Let time pass. Each timer runs when it is due, and also a millisecond before, which must be harmless."""
        end_ms = self.now_ms + duration_ms
        repeats = 0
        while (due_ms := self.core.next_timer_ms()) is not None and due_ms <= end_ms:
            repeats = repeats + 1 if due_ms <= self.now_ms else 0
            assert repeats < 4, "a timer stays due although it has run"
            if due_ms - 1 > self.now_ms:
                self.wake_after(due_ms - 1 - self.now_ms)
            self.wake_after(max(0, due_ms - self.now_ms))
        self.now_ms = end_ms

    def wake_after(self, duration_ms: int) -> None:
        """Let time pass without running any timer, as in a paused process, and then run the timers once."""
        self.now_ms += duration_ms
        self.core.on_timer(self.now_ms)
        self.pump()

    # --- the record --------------------------------------------------------------------------------------------

    def clear(self) -> None:
        """Forget the output so far, and count time from now."""
        self._zero_ms = self.now_ms
        for record in (self._sent, self._events, self.deliveries, self.writes):
            record.clear()

    def sent[Kind](self, kind: type[Kind], to: MemberId | None = None) -> list[Kind]:
        """Return the messages of one kind, to one member or to all."""
        return [one for _, receiver, one in self._sent if isinstance(one, kind) and to in (None, receiver)]

    def sent_ms(self, kind: type[Message], to: MemberId | None = None) -> list[int]:
        """Return when those messages were sent."""
        return [at_ms for at_ms, receiver, one in self._sent if isinstance(one, kind) and to in (None, receiver)]

    def receivers(self, kind: type[Message]) -> list[MemberId]:
        """Return the receiver of each message of one kind."""
        return [receiver for _, receiver, one in self._sent if isinstance(one, kind)]

    def reported[Kind](self, kind: type[Kind]) -> list[Kind]:
        """Return the events of one kind."""
        return [event for _, event in self._events if isinstance(event, kind)]

    def reported_ms(self, kind: type[Event]) -> list[int]:
        """Return when those events were reported."""
        return [at_ms for at_ms, event in self._events if isinstance(event, kind)]

    @property
    def stored(self) -> StoredState:
        """What a restart would find."""
        return read_storage(self.storage.scan(PREFIX, PREFIX_END))


class ScriptedWitness(Scripted[Witness]):
    """The first witness."""

    def __init__(self, servers: int = 2, **settings: Any) -> None:
        super().__init__(W0, servers, True, settings)

    def _create(self, identity: Identity, start: Start, vouched: tuple[int, ...]) -> Witness:
        if start is Start.RECOVERED:
            content = self.storage.scan(PREFIX, PREFIX_END)
            return Witness.recovered(identity, self.settings, self.members, content, self.now_ms)
        create = Witness.bootstrap if start is Start.BOOTSTRAP else Witness.without_state
        return create(identity, self.settings, self.members, self.now_ms)


class ScriptedServer(Scripted[Node]):
    """A server. The methods that play another member use this server's current configuration."""

    def __init__(self, own: MemberId, servers: int = 2, has_witnesses: bool = True, **settings: Any) -> None:
        self.answering: set[MemberId] = set()
        """The servers that acknowledge each heartbeat at once."""
        self.peers_durable = (1, -1)
        """The configuration and the decided slot that those servers report as durable."""
        super().__init__(own, servers, has_witnesses, settings)

    def _create(self, identity: Identity, start: Start, vouched: tuple[int, ...]) -> Node:
        settings, members = self.settings, self.members
        if start is Start.RECOVERED:
            content = self.storage.scan(PREFIX, PREFIX_END)
            return Node.recovered(identity, settings, members, content, self.rng, self.now_ms, vouched=vouched)
        create = Node.bootstrap if start is Start.BOOTSTRAP else Node.without_state
        return create(identity, settings, members, self.rng, self.now_ms)

    def _answer(self, to: MemberId, message: Message) -> None:
        if isinstance(message, Heartbeat) and to in self.answering:
            number, slot = self.peers_durable
            self.receive(to, HeartbeatAck(*self._header(to), message.ballot, message.beat, 0, -1, slot, number))

    def _header(self, sender: MemberId) -> tuple[int, int]:
        return self.core.configuration.number, self.core.configuration.latest_incarnation(sender)

    # --- the caller --------------------------------------------------------------------------------------------

    def propose(self, *payloads: bytes) -> None:
        """Propose entries together."""
        for payload in payloads:
            self.core.propose(payload, self.now_ms)
        self.pump()

    def want(self, change: Change) -> None:
        """Request a change."""
        self.core.propose_change(change, self.now_ms)
        self.pump()

    def compact(self, sequence: int) -> None:
        """Report that the application's durable state covers `sequence`."""
        self.core.compact(sequence)
        self.pump()

    def provide(self, member: MemberId, sequence: int, application: bytes) -> None:
        """Provide a snapshot for `member`."""
        self.core.provide_snapshot(member, sequence, application, self.now_ms)
        self.pump()

    # --- the other members -------------------------------------------------------------------------------------

    def prepare(self, ballot: Ballot, first_slot: int = 0) -> None:
        """Play the candidate of `ballot`."""
        self.receive(ballot.member, Prepare(*self._header(ballot.member), ballot, first_slot, self.core.configuration))

    def heartbeat(self, ballot: Ballot = FIRST, decided: int = -1) -> None:
        """Play the leader of `ballot`, which sends a heartbeat."""
        self.receive(ballot.member, Heartbeat(*self._header(ballot.member), ballot, decided, 1))

    def accept(self, slot: int, raw: bytes, ballot: Ballot = FIRST, decided: int = -1, first: int = 0) -> None:
        """Play the leader of `ballot`, which proposes a batch."""
        self.receive(ballot.member, Accept(*self._header(ballot.member), ballot, first, slot, decided, raw))

    def promise(self, sender: MemberId, *votes: VoteReport, decided: int = -1) -> None:
        """Play a member that answers the latest `Prepare`."""
        self.receive(sender, Promise(*self._header(sender), self.sent(Prepare)[-1].ballot, decided, 0, 1, votes))

    def vote(self, sender: MemberId, through: int, first: int = 0, ballot: Ballot | None = None) -> None:
        """Play a member that has voted, by default in the ballot of this server's leader."""
        ballot = ballot or self.core.leader_ballot
        assert ballot is not None
        self.receive(sender, Accepted(*self._header(sender), ballot, first, through))

    def learn(self, *raws: bytes, first_slot: int = 0, is_last: bool = True) -> None:
        """Play the first other server, which sends decided batches."""
        sender = S1 if self.core.identity.member == S0 else S0
        self.receive(sender, LogPart(*self._header(sender), first_slot, raws, is_last, None))

    def lead(self, *votes: VoteReport) -> ScriptedServer:
        """Wait for a campaign, let the other servers promise and report `votes`, and clear the record."""
        self.clear()
        while not self.sent(Prepare):
            due_ms = self.core.next_timer_ms()
            assert due_ms is not None
            assert due_ms - self._zero_ms <= self.settings.election_timeout_ceiling_ms, "it does not campaign"
            self.advance(max(0, due_ms - self.now_ms))
        for peer in self.core.configuration.server_ids:
            if peer != self.core.identity.member:
                self.promise(peer, *votes)
        assert self.core.is_leader
        self.clear()
        return self

    def offer_snapshot(self, state: BaseRecord, parts: int = 1, sequence: int | None = None) -> None:
        """Play S0, which sends the first part of its snapshot 7."""
        covered = state.sequence if sequence is None else sequence
        self.receive(S0, SnapshotPart(1, 1, 7, covered, 0, parts, msgspec.msgpack.encode(state)))

    def ask_in_vain(self, decided: int, ballot: Ballot = FIRST) -> None:
        """Tell a follower in a cell of two servers that it lags, and ignore it until it would take a snapshot."""
        self.heartbeat(ballot, decided)
        self.advance(self.settings.heartbeat_ms + self.settings.resend_ms)

    # --- the record --------------------------------------------------------------------------------------------

    @property
    def delivered(self) -> list[Entry | Change]:
        """The delivered entries and changes."""
        return [delivery.entry for delivery in self.deliveries]

    def changes_proposed(self) -> list[Change]:
        """Return the changes that this server has proposed as leader, each once."""
        changes = (decode_batch(accept.batch).change for accept in self.sent(Accept))
        return list(dict.fromkeys(change for change in changes if change is not None))

    def campaigns_ms(self) -> list[int]:
        """Return when each ballot was first sent to another server."""
        began: dict[tuple[int, Ballot], int] = {}
        for at_ms, prepare in zip(self.sent_ms(Prepare), self.sent(Prepare), strict=True):
            began.setdefault((prepare.configuration, prepare.ballot), at_ms)
        return list(began.values())


def follower(servers: int = 2, has_witnesses: bool = True, **settings: Any) -> ScriptedServer:
    """Return S1, which follows S0 and would not campaign for a minute."""
    server = ScriptedServer(S1, servers, has_witnesses, election_ms=60_000, **settings)
    server.heartbeat()
    server.clear()
    return server


def leader(servers: int = 2, has_witnesses: bool = True, **settings: Any) -> ScriptedServer:
    """Return S0, which has just become the leader of a new cell."""
    return ScriptedServer(S0, servers, has_witnesses, **settings).lead()
