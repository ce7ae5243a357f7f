"""A witness: an acceptor that votes only while a server is silent, and discards its votes as soon as that is safe.

The leader decides what a witness may discard (see `witness_release`). When every server of configuration `c + 1` has
durably left `c`, the witness drops all its records of `c`. It stores the number `c + 1` permanently, and never promises
or votes in an earlier configuration again. Without that rule the cell could split:

1. s1 and the witness decide ServerLeft(s0). The witness discards its vote.
2. The partition changes: s0 can now reach the witness, but not s1.
3. The witness promises to s0 and reports no votes. The two are a quorum of the old configuration, and decide
   ServerLeft(s1). Each server now continues alone.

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
"""The limit on unreleased configurations. Each one stands for a server that left, so there are normally few."""
INTRODUCTIONS_MAX = 10
"""How often a restarted witness announces its incarnation, at doubling intervals (about half an hour in total).

Links can take long to come up, so one announcement is not enough. Servers do not answer a witness that is already a
member, so without a limit an idle cell would never stop sending.
"""
INCARNATION_SPREAD = 1 << 20
"""An incarnation is a time in microseconds, so its remainder modulo this number differs between process runs."""


class _ConfigurationState:
    """A witness's state for one configuration."""

    def __init__(self, configuration: int, stored: StoredConfiguration | None = None) -> None:
        self.floor = -1 if stored is None else stored.floor
        """The slots up to this one have been discarded, because every server has them."""
        self.acceptor = Acceptor(configuration, stored, self.floor)
        self.leader: MemberId | None = None
        self.leader_heard_ms = 0


class Witness:
    """One witness. The caller drives it like a `Node`, but it never delivers entries."""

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
        """Start a witness. The arguments and errors are those of `Node`."""
        assert not identity.member.is_server, f"{identity} is a server; use Node"
        self._identity = identity
        self._settings = settings
        self._cell = Configuration.first(members)
        stored = check_memory(identity, self._cell, storage_content, start)
        self._outbox = Outbox(identity)
        begin_process_run(self._outbox, identity, stored, start)
        self._now_ms = now_ms
        self._lowest = self._cell if stored.lowest is None else stored.lowest
        """The witness never promises or votes in a configuration before this one."""
        self._states = {
            number: _ConfigurationState(number, kept)
            for number, kept in stored.configurations.items()
            if number >= self._lowest.number
        }
        self._announce_ms = now_ms
        self._announcement_count = 0 if start is Start.RECOVERED else INTRODUCTIONS_MAX
        """How often this process run has announced itself although its stored configuration already includes it."""
        if start is Start.RECOVERED:
            self._discard_again()

    def _discard_again(self) -> None:
        """Resume the deletions of an earlier process run. They advance only with writes, which are rare when idle."""
        for write in discard_configurations(self._lowest.number):
            self._outbox.write(write)
        for number, state in self._states.items():
            self._outbox.write(discard_slots(number, state.floor + 1))

    @classmethod
    def bootstrap(
        cls, identity: Identity, settings: AgreementSettings, members: Iterable[Identity], now_ms: int
    ) -> Witness:
        """Create a witness of a new cell."""
        return cls(identity, settings, members, (), now_ms, start=Start.BOOTSTRAP)

    @classmethod
    def recovered(
        cls,
        identity: Identity,
        settings: AgreementSettings,
        members: Iterable[Identity],
        storage_content: Iterable[tuple[bytes, bytes]],
        now_ms: int,
    ) -> Witness:
        """Create a witness that restarts with its complete persistent state.

        Raises:
            AmnesiaError: the storage does not hold the complete persistent state of `identity`.
        """
        return cls(identity, settings, members, storage_content, now_ms, start=Start.RECOVERED)

    @classmethod
    def without_state(
        cls, identity: Identity, settings: AgreementSettings, members: Iterable[Identity], now_ms: int
    ) -> Witness:
        """Create a witness without persistent state. It does not vote until a `WitnessReplaced` adds its
        incarnation.
        """
        return cls(identity, settings, members, (), now_ms, start=Start.WITHOUT_STATE)

    # --- inputs ------------------------------------------------------------------------------------------------

    def receive(self, sender: MemberId, message: Message, now_ms: int) -> None:
        """Handle a message from a server.

        Raises:
            MalformedMessage: a batch in the message cannot be decoded. No state was changed.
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
                pass  # the other messages concern only servers

    def on_persisted(self, token: int, now_ms: int) -> None:
        """Report that all writes up to the output with this token are durable."""
        self._now_ms = now_ms
        self._outbox.persisted(token)

    def on_timer(self, now_ms: int) -> None:
        """Announce this witness's incarnation to all servers, if that is due.

        A witness announces itself until a configuration includes it, and also a few times after a restart, because its
        stored configuration may be outdated. If its disk was missing at the previous start, the cell has switched to
        the incarnation that started then, and would keep addressing that one forever.
        """
        self._now_ms = now_ms
        if not self._has_to_announce or now_ms < self._announce_ms:
            return
        pause_ms = self._settings.crash_timeout_ms
        if self._is_listed:
            pause_ms <<= self._announcement_count
            self._announcement_count += 1
        self._announce_ms = now_ms + pause_ms
        announce = Announce(self._lowest.number, self._identity.incarnation)
        for server in self._cell.server_ids:
            self._outbox.send_when_durable(server, announce)

    def take_output(self) -> Output:
        """Return the pending writes, messages and events."""
        return self._outbox.take()

    def next_timer_ms(self) -> int | None:
        """Return the monotonic time at which to call `on_timer`, or None if no timer is pending."""
        return self._announce_ms if self._has_to_announce else None

    # --- observation -------------------------------------------------------------------------------------------

    @property
    def identity(self) -> Identity:
        """This witness and its incarnation."""
        return self._identity

    @property
    def configuration(self) -> Configuration:
        """The oldest configuration in which this witness may still promise or vote."""
        return self._lowest

    @property
    def votes_count(self) -> int:
        """The number of votes that this witness holds."""
        return sum(len(state.acceptor.votes) for state in self._states.values())

    # --- internals ---------------------------------------------------------------------------------------------

    @property
    def _is_listed(self) -> bool:
        """Whether the stored configuration lists this witness's current incarnation."""
        return self._lowest.latest_incarnation(self._identity.member) == self._identity.incarnation

    @property
    def _has_to_announce(self) -> bool:
        return not self._is_listed or self._announcement_count < INTRODUCTIONS_MAX

    def has_ended(self, number: int) -> bool:
        """Return whether all servers have left configuration `number`, so that this witness must not vote in it."""
        return number < self._lowest.number

    def _state_for(
        self, sender: MemberId, message: Prepare | Accept, members: Configuration | None
    ) -> _ConfigurationState | None:
        """Return the state for the message's configuration, or None if the witness must not promise or vote in it.

        If that configuration has ended, also reply with `Superseded`.
        """
        if self.has_ended(message.configuration):
            reply = Superseded(self._lowest.number, self._identity.incarnation, self._lowest)
            self._outbox.send_when_durable(sender, reply)
            return None
        if members is None or members.number != message.configuration or not members.names(self._identity):
            return None
        if not members.names(Identity(sender, message.incarnation)):
            return None
        state = self._states.get(members.number)
        if state is None and len(self._states) < CONFIGURATIONS_MAX:
            state = self._states[members.number] = _ConfigurationState(members.number)
        if state is None:
            self._outbox.report(
                LimitReached("configurations", f"the witness already stores {len(self._states)} configurations")
            )
        return state

    def _on_prepare(self, sender: MemberId, prepare: Prepare) -> None:
        state = self._state_for(sender, prepare, prepare.members)
        if state is None:
            return
        acceptor = state.acceptor
        if not acceptor.can_promise(prepare.ballot) or self._clings_to_leader(state, sender):
            self._refuse(sender, prepare, acceptor)
            return
        if acceptor.promise(prepare.ballot):
            self._outbox.write(put_promise(prepare.configuration, prepare.ballot))
        number, incarnation = prepare.configuration, self._identity.incarnation
        votes = acceptor.answer(prepare.ballot, max(prepare.first_slot, state.floor + 1), self._now_ms)
        if votes is None:
            return
        for part in promise_parts(number, incarnation, prepare, state.floor, votes, self._settings.part_bytes_max):
            self._outbox.send_when_durable(sender, part)

    def _clings_to_leader(self, state: _ConfigurationState, candidate: MemberId) -> bool:
        """Return whether to refuse `candidate` because another leader is using this witness (see `election`)."""
        if state.leader in (None, candidate):
            return False
        return self._now_ms - state.leader_heard_ms < self._settings.election_timeout_min_ms

    def _refuse(self, sender: MemberId, refused: Prepare | Accept, acceptor: Acceptor) -> None:
        incarnation = self._identity.incarnation
        self._outbox.send(sender, Nack(refused.configuration, incarnation, refused.ballot, acceptor.promised))

    def _on_accept(self, sender: MemberId, accept: Accept) -> None:
        batch = decode_batch(accept.batch)
        state = self._state_for(sender, accept, accept.members)
        if state is None:
            return
        number, acceptor = accept.configuration, state.acceptor
        if not acceptor.can_vote(accept.ballot):
            self._refuse(sender, accept, acceptor)
            return
        state.leader, state.leader_heard_ms = sender, self._now_ms
        self._forget_through(number, state, accept.released)
        if accept.slot <= state.floor:
            acceptor.begin_run(accept.ballot, accept.first)
        else:
            acceptor.vote(accept.ballot, accept.first, accept.slot, accept.batch, batch)
            self._outbox.write(put_slot(number, accept.slot, accept.ballot, state.floor, accept.batch))
        run = acceptor.run_after(state.floor)
        accepted = Accepted(number, self._identity.incarnation, accept.ballot, run.first, run.through)
        self._outbox.send_when_durable(sender, accepted)

    def _on_release(self, sender: MemberId, release: Release) -> None:
        members = release.members
        if members.number < self._lowest.number:
            return
        if members.number > self._lowest.number:
            self._release_before(members)
        state = self._states.get(members.number)
        if state is not None:
            self._forget_through(members.number, state, release.through)
        released = Released(members.number, self._identity.incarnation, release.through)
        self._outbox.send_when_durable(sender, released)

    def _on_superseded(self, members: Configuration) -> None:
        """Start over without state if the cell knows a later incarnation of this witness.

        No configuration can ever include the current incarnation then. An incarnation is the time at which the
        persistent state was created, so either the clock went backwards or an old disk was reattached.
        """
        member, incarnation = self._identity
        latest = members.latest_incarnation(member)
        if latest <= incarnation:
            return
        self._outbox.report(Removed(members.number, latest))
        # Do not simply take `latest + 1`. An earlier process run may have received the same `latest`, from a lagging
        # server, and used that incarnation already.
        self._identity = Identity(member, latest + 1 + incarnation % INCARNATION_SPREAD)
        begin_process_run(self._outbox, self._identity, StoredState(), Start.WITHOUT_STATE)
        self._states.clear()
        self._lowest = self._cell
        self._announce_ms = self._now_ms

    def _release_before(self, members: Configuration) -> None:
        """Discard all configurations before `members`, and store permanently that they have ended."""
        self._lowest = members
        self._outbox.write(put_lowest(members))
        for write in discard_configurations(members.number):
            self._outbox.write(write)
        self._states = {number: kept for number, kept in self._states.items() if number >= members.number}

    def _forget_through(self, number: int, state: _ConfigurationState, slot: int) -> None:
        """Discard the votes up to `slot`. Every server has stored those slots as decided, so no candidate needs
        them.
        """
        if slot <= state.floor:
            return
        state.acceptor.forget_through([known for known in state.acceptor.votes if known <= slot])
        state.floor = slot
        # The promised ballot may be stored only in the record of a vote, which is about to be discarded.
        self._outbox.write(put_promise(number, state.acceptor.promised))
        self._outbox.write(put_floor(number, slot))
        self._outbox.write(discard_slots(number, slot + 1))
