"""The public interface of a Paxos server.

Each input method takes the monotonic time, updates the state and returns without blocking. `take_output` returns the
resulting work. Call it after one input or after several that arrived together; more inputs per call make larger
batches. `agreement.output` describes the order in which the caller must process an output.
"""

import random
from collections.abc import Callable, Iterable
from typing import ClassVar

from agreement.changes import Change
from agreement.identifiers import Ballot, Identity, MemberId
from agreement.output import Output
from agreement.paxos.configuration import Configuration
from agreement.paxos.context import Context, Role
from agreement.paxos.log import Log, LogState
from agreement.paxos.messages import Message
from agreement.paxos.routing import Router
from agreement.paxos.settings import AgreementSettings
from agreement.paxos.startup import Start, begin_process_run, check_memory


class Node:
    """One server. Create it with `bootstrap`, `recovered` or `without_state`."""

    configuration_type: ClassVar[type[Configuration]] = Configuration
    router_type: ClassVar[type[Router]] = Router
    """Overridden only by tests that plant a bug to check that it is detected."""

    def __init__(
        self,
        identity: Identity,
        settings: AgreementSettings,
        members: Iterable[Identity],
        storage_content: Iterable[tuple[bytes, bytes]],
        rng: random.Random,
        now_ms: int,
        admit: Callable[[bytes], bytes] | None = None,
        *,
        start: Start,
        vouched: Iterable[int] = (),
    ) -> None:
        """Start a server.

        Args:
            identity: this server and its incarnation.
            settings: timeouts and limits.
            members: the members at bootstrap, in their first incarnations: `f + 1` servers, and `f` witnesses or none.
                This must be the same on every member and must never change.
            storage_content: the result of `StableStorage.scan(PREFIX, PREFIX_END)`.
            rng: the source of election timeouts and of random ids.
            now_ms: monotonic time.
            admit: applied by the leader to the payload of each entry just before it is proposed.
            start: whether the server bootstraps, recovers its persistent state, or starts without state.
            vouched: on a restart, the servers that the operator has declared permanently stopped. They are removed from
                the configuration. If no majority remains, whatever only they and the witnesses decided is lost.

        Raises:
            AmnesiaError: `storage_content` does not match `identity` and `start`.
        """
        assert identity.member.is_server, f"{identity} is not a server; use Witness"
        cell = self.configuration_type.first(members)
        stored = check_memory(identity, cell, storage_content, start)
        base = LogState(cell, 0, 0, {}) if stored.base is None else LogState.of_record(stored.base)
        log = Log(base, settings.history_bytes_max)
        self._context = context = Context(identity, settings, cell, log, rng, now_ms)
        restart_count = begin_process_run(context.outbox, identity, stored, start)
        self._router = self.router_type(
            context, admit, stored, restart_count, frozenset(MemberId.server(number) for number in vouched), start
        )
        self._router.settle()

    @classmethod
    def bootstrap(
        cls,
        identity: Identity,
        settings: AgreementSettings,
        members: Iterable[Identity],
        rng: random.Random,
        now_ms: int,
        admit: Callable[[bytes], bytes] | None = None,
    ) -> Node:
        """Create a server of a new cell. Its first write is the identity record.

        The caller must know that the cell is new. Empty storage does not prove that; see `without_state`.
        """
        return cls(identity, settings, members, (), rng, now_ms, admit, start=Start.BOOTSTRAP)

    @classmethod
    def recovered(
        cls,
        identity: Identity,
        settings: AgreementSettings,
        members: Iterable[Identity],
        storage_content: Iterable[tuple[bytes, bytes]],
        rng: random.Random,
        now_ms: int,
        admit: Callable[[bytes], bytes] | None = None,
        vouched: Iterable[int] = (),
    ) -> Node:
        """Create a server that restarts with its complete persistent state.

        It redelivers every entry above its base (the last `compact`) that it knows to be decided. In a cell without
        witnesses, its `role` stays `STARTING` until all servers of its configuration, except the `vouched` ones, have
        started. If they continued without it, it reports `RejoinNeeded` or `Removed` instead.

        Raises:
            AmnesiaError: the storage does not hold the complete persistent state of `identity`.
        """
        return cls(
            identity, settings, members, storage_content, rng, now_ms, admit, start=Start.RECOVERED, vouched=vouched
        )

    @classmethod
    def without_state(
        cls,
        identity: Identity,
        settings: AgreementSettings,
        members: Iterable[Identity],
        rng: random.Random,
        now_ms: int,
        admit: Callable[[bytes], bytes] | None = None,
    ) -> Node:
        """Create a server that has no persistent state. It is a learner until a `ServerJoined` adds its incarnation.

        The incarnation must be one that this server has never used, such as the wall clock in microseconds. The first
        write erases all agreement records in the storage.
        """
        return cls(identity, settings, members, (), rng, now_ms, admit, start=Start.WITHOUT_STATE)

    # --- inputs ------------------------------------------------------------------------------------------------

    def propose(self, payload: bytes, now_ms: int) -> int:
        """Submit `payload` for ordering and return its entry number.

        This server will deliver the entry unless it is removed from the configuration first.

        Raises:
            EntryTooLarge, NotAMember, ProposalQueueFull: the entry was not submitted and will not be ordered.
        """
        self._context.now_ms = now_ms
        return self._router.origin.propose(payload)

    def propose_change(self, change: Change, now_ms: int) -> None:
        """Request a configuration change, which the leader proposes as soon as it finds it justified.

        With `ServerLeft(fenced=True)`, the caller guarantees that the server has stopped permanently. A `ServerJoined`
        waits until the joining server has almost caught up with the leader. An impossible change produces the event
        `ChangeRefused`. A request to remove another server that is not fenced applies only to the current
        configuration; repeat it in the next one if it is still wanted.
        """
        self._context.now_ms = now_ms
        self._router.changing.want(change)
        self._router.settle()

    def keep_needed_servers(self, are_needed: Callable[[frozenset[int]], bool]) -> None:
        """Remove no server for its silence while `are_needed` is true for the servers that do not answer.

        The witnesses keep voting in their place. A removal that is requested with `propose_change` is not affected.
        """
        self._context.are_needed = are_needed

    def receive(self, sender: MemberId, message: Message, now_ms: int) -> None:
        """Handle a message from another member. The transport must have authenticated `sender`.

        Raises:
            MalformedMessage: a batch in the message cannot be decoded. No state was changed.
        """
        self._context.now_ms = now_ms
        self._router.receive(sender, message)

    def on_timer(self, now_ms: int) -> None:
        """Run the timers that are due. Calling this before `next_timer_ms` is harmless."""
        context = self._context
        due_ms = self._router.next_timer_ms
        context.now_ms = now_ms
        is_late = due_ms is not None and now_ms - due_ms > context.settings.election_timeout_min_ms // 2
        self._router.on_timer(is_late)

    def on_persisted(self, token: int, now_ms: int) -> None:
        """Report that all writes up to the output with this token are durable."""
        self._context.now_ms = now_ms
        self._context.outbox.persisted(token)
        self._router.settle()

    def compact(self, sequence: int) -> None:
        """Discard the stored log up to `sequence`, which the application's durable state must cover.

        After a restart, redelivery starts at `sequence + 1` or earlier.
        """
        self._router.serving.compact(sequence)

    def provide_snapshot(self, member: MemberId, sequence: int, application: bytes, now_ms: int) -> None:
        """Answer `SnapshotWanted` with the application's state after all entries up to `sequence`.

        After a restart, `sequence` may be above `delivered_sequence`. If the state is already too old, `SnapshotWanted`
        is reported again.
        """
        self._context.now_ms = now_ms
        self._router.serving.provide(member, sequence, application)

    def take_output(self) -> Output:
        """Return the pending writes, messages, deliveries and events. A second call without new input returns
        nothing.
        """
        self._router.flush()
        return self._context.outbox.take()

    def next_timer_ms(self) -> int | None:
        """Return the monotonic time at which to call `on_timer`, or None if no timer is pending."""
        return self._router.next_timer_ms

    # --- observation -------------------------------------------------------------------------------------------

    @property
    def identity(self) -> Identity:
        """This server and its incarnation."""
        return self._context.identity

    @property
    def role(self) -> Role:
        """The current Paxos role of this server."""
        return self._context.role

    @property
    def is_leader(self) -> bool:
        """Whether this server believes that it is the leader."""
        return self._context.role is Role.LEADER

    @property
    def leader(self) -> MemberId | None:
        """The leader that this server follows, itself if it is the leader, or None."""
        return self._context.leader

    @property
    def is_cut_off(self) -> bool:
        """Whether this server has had no quorum (as leader) or no leader (otherwise) for twice `crash_timeout_ms`.

        By then the silent servers would have been removed if that were possible. `leader` does not show this condition:
        a leader without a quorum keeps trying, and its followers keep following it.
        """
        return self._router.is_cut_off

    @property
    def leader_ballot(self) -> Ballot | None:
        """The ballot of `leader`."""
        return self._context.leader_ballot

    @property
    def is_member(self) -> bool:
        """Whether this incarnation is in the current configuration."""
        return self._context.is_member

    @property
    def is_removed(self) -> bool:
        """Whether a later configuration has removed this incarnation."""
        return self._context.is_removed

    @property
    def configuration(self) -> Configuration:
        """The configuration that this server's log has reached."""
        return self._context.configuration

    @property
    def history_bytes(self) -> int:
        """The memory used by the decided batches that are kept for lagging servers."""
        return self._context.log.history_bytes

    @property
    def decided_bytes(self) -> int:
        """Total size of the batches that this process has learned or replayed from storage. Never decreases."""
        return self._context.log.decided_bytes

    @property
    def delivered_sequence(self) -> int:
        """The last sequence number delivered here (or covered by an installed snapshot)."""
        return self._context.log.delivered

    @property
    def accepted_sequence(self) -> int:
        """See `AgreementNode`."""
        log, votes = self._context.log, self._context.acceptor.votes
        if not votes:
            return log.delivered
        return log.delivered + sum(len(vote.batch.entries) for slot, vote in votes.items() if slot > log.decided)

    @property
    def undelivered_count(self) -> int:
        """The number of entries submitted here that have not been delivered yet."""
        return self._router.origin.waiting_count
