"""A witness: an acceptor that is asked only while a server is silent, and forgets as soon as it may.

It holds votes of configurations that have not been released yet.  What it may forget is decided by the servers
(`releasing`): when every server of configuration `c + 1` has durably left `c`, it drops `c`, and keeps for ever the
number `c + 1`, because an empty memory must not promise anything about `c` again:
1. s1 and w choose ServerLeft(s0); w forgets.  2. The partition turns: s0 reaches w, not s1.  3. w promises with an
empty memory, and s0 and w, a quorum of the old configuration, choose ServerLeft(s1).  Both servers go on alone.

Source: Lamport and Massa, "Cheap Paxos" (2004), section 3.
"""

from collections.abc import Iterable

from agreement.changes import decode_batch
from agreement.identifiers import Identity, MemberId
from agreement.output import LimitReached, Outbox, Output, Removed
from agreement.paxos.acceptor import Acceptor
from agreement.paxos.configuration import Configuration
from agreement.paxos.messages import Accept, Accepted, Announce, Message, Nack, Prepare, Release, Released, Superseded
from agreement.paxos.records import (
    StoredConfiguration,
    StoredState,
    discard_configurations,
    discard_slots,
    put_floor,
    put_lowest,
    put_promise,
    put_slot,
)
from agreement.paxos.settings import AgreementSettings
from agreement.paxos.startup import Start, begin_process_run, check_memory
from agreement.paxos.voting import promise_parts

CONFIGURATIONS_MAX = 64
"""Configurations that are not released yet; each takes a server that left, so few are ever open."""
INTRODUCTIONS_MAX = 10
"""So often a witness that starts with a memory says who it is, at pauses that double: half an hour in all.  Links may
take long to come up, and nobody answers a witness that is named: an idle cell has to fall silent."""
INCARNATION_SPREAD = 1 << 20
"""An incarnation is a time in microseconds: what is left of dividing it by this differs from life to life."""


class _Memory:
    """What a witness knows about one configuration."""

    def __init__(self, configuration: int, stored: StoredConfiguration | None = None) -> None:
        self.floor = -1 if stored is None else stored.floor
        """Slots up to this one are forgotten: every server has them."""
        self.acceptor = Acceptor(configuration, stored, self.floor)
        self.leader: MemberId | None = None
        self.leader_heard_ms = 0


class Witness:
    """One witness; driven like a `Node`, but it never delivers."""

    def __init__(
        self,
        identity: Identity,
        settings: AgreementSettings,
        members: Iterable[Identity],
        storage_content: Iterable[tuple[bytes, bytes]],
        now_ms: int,
        *,
        start: Start,
    ) -> None:
        """Start a witness; arguments and errors as for `Node`."""
        assert not identity.member.is_server, f"{identity} is a server: use Node"
        self._identity = identity
        self._settings = settings
        self._cell = Configuration.first(members)
        stored = check_memory(identity, self._cell, storage_content, start)
        self._outbox = Outbox(identity)
        begin_process_run(self._outbox, identity, stored, start)
        self._now_ms = now_ms
        self._lowest = self._cell if stored.lowest is None else stored.lowest
        """Nothing is answered about configurations before this one."""
        self._memories = {
            number: _Memory(number, kept)
            for number, kept in stored.configurations.items()
            if number >= self._lowest.number
        }
        self._announce_ms = now_ms
        self._introduction_count = 0 if start is Start.RECOVERED else INTRODUCTIONS_MAX
        """How often this life has said who it is although its memory names it."""
        if start is Start.RECOVERED:
            self._discard_again()

    def _discard_again(self) -> None:
        """Go on deleting what a former life had begun to: a little goes with each write, and few come in idle times."""
        for write in discard_configurations(self._lowest.number):
            self._outbox.write(write)
        for number, memory in self._memories.items():
            self._outbox.write(discard_slots(number, memory.floor + 1))

    @classmethod
    def bootstrap(
        cls, identity: Identity, settings: AgreementSettings, members: Iterable[Identity], now_ms: int
    ) -> "Witness":
        """A witness of a cell that starts for the first time."""
        return cls(identity, settings, members, (), now_ms, start=Start.BOOTSTRAP)

    @classmethod
    def recovered(
        cls,
        identity: Identity,
        settings: AgreementSettings,
        members: Iterable[Identity],
        storage_content: Iterable[tuple[bytes, bytes]],
        now_ms: int,
    ) -> "Witness":
        """A witness that restarts with its complete memory.

        Raises:
            AmnesiaError: the storage is not the complete memory of `identity`.
        """
        return cls(identity, settings, members, storage_content, now_ms, start=Start.RECOVERED)

    @classmethod
    def without_state(
        cls, identity: Identity, settings: AgreementSettings, members: Iterable[Identity], now_ms: int
    ) -> "Witness":
        """A witness without memory: it votes in no configuration, until a `WitnessReplaced` names its incarnation."""
        return cls(identity, settings, members, (), now_ms, start=Start.WITHOUT_STATE)

    # --- inputs ------------------------------------------------------------------------------------------------

    def receive(self, sender: MemberId, message: Message, now_ms: int) -> None:
        """A message of a server arrived.

        Raises:
            MalformedMessage: a batch in the message cannot be read; nothing was changed.
        """
        self._now_ms = now_ms
        match message:
            case Prepare():
                self._on_prepare(sender, message)
            case Accept():
                self._on_accept(sender, message)
            case Release():
                self._on_release(sender, message)
            case Superseded():
                self._on_superseded(message.members)
            case _:
                pass  # servers say more to each other, and a witness takes no part in it

    def on_persisted(self, token: int, now_ms: int) -> None:
        """All writes up to the output with this token are durable."""
        self._now_ms = now_ms
        self._outbox.persisted(token)

    def on_timer(self, now_ms: int) -> None:
        """The time `next_timer_ms` has come, or may have: say who this is, until a configuration names it.

        After a start the own memory is no proof of that: its disk may have been missing at the start before.  Then the
        cell has named the memory that began without it, and asks that one for ever.
        """
        self._now_ms = now_ms
        if not self._has_to_announce or now_ms < self._announce_ms:
            return
        pause_ms = self._settings.crash_timeout_ms
        if self._is_named:
            pause_ms <<= self._introduction_count
            self._introduction_count += 1
        self._announce_ms = now_ms + pause_ms
        announce = Announce(self._lowest.number, self._identity.incarnation)
        for server in self._cell.server_ids:
            self._outbox.send_when_durable(server, announce)

    def take_output(self) -> Output:
        """What is to be done now."""
        return self._outbox.take()

    def next_timer_ms(self) -> int | None:
        """When `on_timer` wants to be called, as monotonic time; None for never."""
        return self._announce_ms if self._has_to_announce else None

    # --- observation -------------------------------------------------------------------------------------------

    @property
    def identity(self) -> Identity:
        """This witness and its incarnation."""
        return self._identity

    @property
    def configuration(self) -> Configuration:
        """The oldest configuration that this witness still answers about."""
        return self._lowest

    @property
    def votes_count(self) -> int:
        """Votes in memory."""
        return sum(len(memory.acceptor.votes) for memory in self._memories.values())

    # --- inside ------------------------------------------------------------------------------------------------

    @property
    def _is_named(self) -> bool:
        """Whether the newest configuration that this memory knows of names it."""
        return self._lowest.latest_incarnation(self._identity.member) == self._identity.incarnation

    @property
    def _has_to_announce(self) -> bool:
        return not self._is_named or self._introduction_count < INTRODUCTIONS_MAX

    def has_ended(self, number: int) -> bool:
        """Whether every server has left this configuration, so that nothing may be answered about it any more."""
        return number < self._lowest.number

    def _memory_for(self, sender: MemberId, message: Prepare | Accept, members: Configuration | None) -> _Memory | None:
        """The memory that `message` is about; None if it must not be answered, or `Superseded` was the answer."""
        if self.has_ended(message.configuration):
            reply = Superseded(self._lowest.number, self._identity.incarnation, self._lowest)
            self._outbox.send_when_durable(sender, reply)
            return None
        if members is None or members.number != message.configuration or not members.names(self._identity):
            return None
        if not members.names(Identity(sender, message.incarnation)):
            return None
        memory = self._memories.get(members.number)
        if memory is None and len(self._memories) < CONFIGURATIONS_MAX:
            memory = self._memories[members.number] = _Memory(members.number)
        if memory is None:
            self._outbox.report(LimitReached("configurations", f"{len(self._memories)} are not released"))
        return memory

    def _on_prepare(self, sender: MemberId, prepare: Prepare) -> None:
        memory = self._memory_for(sender, prepare, prepare.members)
        if memory is None:
            return
        acceptor = memory.acceptor
        if not acceptor.can_promise(prepare.ballot) or self._clings_to_leader(memory, sender):
            self._refuse(sender, prepare, acceptor)
            return
        if acceptor.promise(prepare.ballot):
            self._outbox.write(put_promise(prepare.configuration, prepare.ballot))
        number, incarnation = prepare.configuration, self._identity.incarnation
        votes = acceptor.answer(prepare.ballot, max(prepare.first_slot, memory.floor + 1), self._now_ms)
        if votes is None:
            return
        for part in promise_parts(number, incarnation, prepare, memory.floor, votes, self._settings.part_bytes_max):
            self._outbox.send_when_durable(sender, part)

    def _clings_to_leader(self, memory: _Memory, candidate: MemberId) -> bool:
        """As servers do (see `electing`): while a leader uses this witness, others must not disturb it."""
        if memory.leader in (None, candidate):
            return False
        return self._now_ms - memory.leader_heard_ms < self._settings.election_timeout_min_ms

    def _refuse(self, sender: MemberId, refused: Prepare | Accept, acceptor: Acceptor) -> None:
        incarnation = self._identity.incarnation
        self._outbox.send(sender, Nack(refused.configuration, incarnation, refused.ballot, acceptor.promised))

    def _on_accept(self, sender: MemberId, accept: Accept) -> None:
        batch = decode_batch(accept.batch)
        memory = self._memory_for(sender, accept, accept.members)
        if memory is None:
            return
        number, acceptor = accept.configuration, memory.acceptor
        if not acceptor.can_vote(accept.ballot):
            self._refuse(sender, accept, acceptor)
            return
        memory.leader, memory.leader_heard_ms = sender, self._now_ms
        self._forget_through(number, memory, accept.released)
        if accept.slot <= memory.floor:
            acceptor.begin_run(accept.ballot, accept.first)
        else:
            acceptor.vote(accept.ballot, accept.first, accept.slot, accept.batch, batch)
            self._outbox.write(put_slot(number, accept.slot, accept.ballot, memory.floor, accept.batch))
        run = acceptor.run_after(memory.floor)
        accepted = Accepted(number, self._identity.incarnation, accept.ballot, run.first, run.through)
        self._outbox.send_when_durable(sender, accepted)

    def _on_release(self, sender: MemberId, release: Release) -> None:
        members = release.members
        if members.number < self._lowest.number:
            return
        if members.number > self._lowest.number:
            self._release_before(members)
        memory = self._memories.get(members.number)
        if memory is not None:
            self._forget_through(members.number, memory, release.through)
        released = Released(members.number, self._identity.incarnation, release.through)
        self._outbox.send_when_durable(sender, released)

    def _on_superseded(self, members: Configuration) -> None:
        """Begin anew above the newest incarnation if that is another one: no configuration will ever name this one.

        An incarnation is the time at which a memory began, so the clock has gone back, or an old disk was put in again.
        """
        member, incarnation = self._identity
        latest = members.latest_incarnation(member)
        if latest <= incarnation:
            return
        self._outbox.report(Removed(members.number, latest))
        # Not just the next one: a life that was told the same, by a server that lags, may have used that already.
        self._identity = Identity(member, latest + 1 + incarnation % INCARNATION_SPREAD)
        begin_process_run(self._outbox, self._identity, StoredState(), Start.WITHOUT_STATE)
        self._memories.clear()
        self._lowest = self._cell
        self._announce_ms = self._now_ms

    def _release_before(self, members: Configuration) -> None:
        """Forget everything before `members`, but for ever keep that there is nothing to be said about it."""
        self._lowest = members
        self._outbox.write(put_lowest(members))
        for write in discard_configurations(members.number):
            self._outbox.write(write)
        self._memories = {number: kept for number, kept in self._memories.items() if number >= members.number}

    def _forget_through(self, number: int, memory: _Memory, slot: int) -> None:
        """Forget slots that every server has durably: no candidate will ever ask for them."""
        if slot <= memory.floor:
            return
        memory.acceptor.forget_through([known for known in memory.acceptor.votes if known <= slot])
        memory.floor = slot
        # The promise may be known from a vote alone that is forgotten now.
        self._outbox.write(put_promise(number, memory.acceptor.promised))
        self._outbox.write(put_floor(number, slot))
        self._outbox.write(discard_slots(number, slot + 1))

    # Aliases for release 0.1.0.
    born = bootstrap
    amnesiac = without_state
