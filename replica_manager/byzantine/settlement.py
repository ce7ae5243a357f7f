"""Best-effort determinism, the deterministic half: which operations the log has settled, and with what result.

Correct domains may compute different results for one operation, so execution is only tentative. An operation takes
effect through a later `Settle` command in the log, which carries the servers' signed votes and the update itself. The
first valid one wins. The service state is therefore a function of the log alone: a server that restarts, catches up
or is passive only applies logged updates.

1. `f + 1` equal votes settle an update and a reply. One of them comes from a correct server.
2. An operation is `DISPUTED` (executed, no reply) or `VOID` (not executed) only if a quorum's votes contain no `f + 1`
   equal ones. If the cell tolerates `f` silent servers, a quorum includes `f + 1` correct ones. A faulty server
   therefore cannot void or dispute a result that all correct servers have computed.
3. A vote begins at the oldest unsettled operation, and so names the history on which it was computed. Its later
   entries count only as long as its earlier updates are the settled ones.
4. No rule assumes that a server votes only once. Votes need not be durable, and a repeated execution may differ.

Reads are settled like writes. A quorum's votes for an empty update would not exclude `f + 1` votes for a write.

See `docs/internals/rules.md`, X8.
"""

import itertools
from collections import Counter, deque
from collections.abc import Callable, Container, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from hashlib import sha256
from typing import Annotated, NamedTuple

import msgspec
from msgspec import Meta

from agreement.pbft.certificates import Signatures, statement
from agreement.pbft.membership import SERVERS_MAX, Digest, Membership, Number, ServerNumber, Value, digest_of
from agreement.pbft.messages import Command, Request, Signature
from agreement.pbft.state import Accepted, Delivery
from replica_manager.protocol.requests import Outcome

RESULT_VOTE = 65
"""The kind of signature in a `ResultVote`."""
SETTLE_SESSION = 1
"""The session in which a server submits settlements."""
VERDICTS_MAX = 64
VERDICT_BYTES = 72
VOTE_BYTES = 96
"""Upper bounds of the encoded size of a verdict, and of the rest of a vote."""
OPERATION_COST_BYTES = 128 * 1024
CLIENT_BACKLOG_BYTES_MAX = 64 * 1024 * 1024
"""An operation is refused if its client's unsettled ones would cost more. That allows about 500 small operations."""
BACKLOG_MAX = 24_000
"""The limit for all clients together. Their operations then fit into a manifest."""
EMPTY = sha256(b"").digest()


class Verdict(Value, frozen=True):
    """The digests of one execution's update and reply."""

    update: Digest
    reply: Digest


class ResultVote(Value, frozen=True, tag=130):
    """A server's results for consecutive unsettled operations, beginning with the oldest."""

    epoch: Number
    first: Number
    verdicts: Annotated[tuple[Verdict | None, ...], Meta(min_length=1, max_length=VERDICTS_MAX)]
    """None abstains: the server has no usable result, and agrees with no other."""
    signature: Signature = b""

    def statement(self, membership: Membership) -> bytes:
        """Return the bytes to sign. They are valid only in the epoch of this membership."""
        return statement(membership, RESULT_VOTE, 0, self.first, digest_of(self.verdicts))


class Settle(Value, frozen=True, tag=131):
    """The command that settles `count` operations. Its attachments are the encoded votes, and then the updates."""

    first: Number
    count: Annotated[int, Meta(ge=1, le=VERDICTS_MAX)]


class Operation(Value, frozen=True):
    """An unsettled operation, without its payload."""

    sequence: int
    client: str
    request: bytes
    index: int
    cost_bytes: int


class Snapshot(Value, frozen=True):
    """Everything on which the validity of later settlements depends, after `slot`."""

    slot: int = 0
    sequence: int = 0
    time_us: int = 0
    """The last delivered sequence number, and its agreed time."""
    unsettled: tuple[Operation, ...] = ()

    @property
    def settled(self) -> int:
        """The service state after this slot includes exactly the operations up to this sequence number."""
        return self.unsettled[0].sequence - 1 if self.unsettled else self.sequence


class Decision(NamedTuple):
    """The result of one operation."""

    outcome: Outcome
    update: bytes = EMPTY
    reply: bytes = EMPTY
    """Both are digests."""
    is_premature: bool = False
    """Whether a missing vote or update could still give the client a better outcome."""


@dataclass(slots=True)
class Effects:
    """What one slot has changed."""

    admitted: list[tuple[Operation, Accepted]] = field(default_factory=list)
    decided: list[tuple[Operation, Decision, bytes]] = field(default_factory=list)
    """With the update. Refused operations are among them, and all others are in ascending order."""
    submitter: str = ""
    """The client name of the server whose settlement took effect."""
    used_bytes: dict[bytes, int] = field(default_factory=dict)
    """For each settlement that took effect, by its digest: how many bytes of attachments it can have needed."""


_settle_decoder = msgspec.msgpack.Decoder(Settle)
_votes_decoder = msgspec.msgpack.Decoder(
    Annotated[tuple[tuple[ServerNumber, ResultVote], ...], Meta(max_length=SERVERS_MAX)]
)


class Backlog:
    """The operations that are delivered and not settled. Every correct server has the same backlog after each slot."""

    def __init__(
        self, snapshot: Snapshot, signatures: Signatures, is_well_formed: Callable[[str, bytes], bool]
    ) -> None:
        self._signatures, self._is_well_formed = signatures, is_well_formed
        self.slot, self._sequence, self.unsettled = snapshot.slot, snapshot.sequence, deque(snapshot.unsettled)
        self._costs: Counter[str] = Counter()
        for operation in self.unsettled:
            self._costs[operation.client] += operation.cost_bytes

    def snapshot(self, time_us: int) -> Snapshot:
        """Return the current state."""
        return Snapshot(self.slot, self._sequence, time_us, tuple(self.unsettled))

    @property
    def settled(self) -> int:
        """See `Snapshot`."""
        return self.unsettled[0].sequence - 1 if self.unsettled else self._sequence

    def deliver(self, delivery: Delivery) -> Effects:
        """Advance by one slot, which must have been delivered with its batch. An invalid settlement is ignored."""
        assert delivery.slot == self.slot + 1, f"slot {delivery.slot} does not follow slot {self.slot}"
        self.slot, self._sequence, effects = delivery.slot, delivery.sequence, Effects()
        for accepted in delivery.accepted:
            request = accepted.request
            assert request is not None, "no slot is adopted under best-effort determinism"
            if request.command is None:
                self._admit(accepted, request, effects)
            elif decided := self._check(request, delivery.membership):
                effects.submitter, membership = request.client, delivery.membership
                vote_bytes = membership.rules.request_bytes_max - update_bytes_max(membership)
                effects.used_bytes[request.digest] = vote_bytes + sum([len(update) for _, update in decided])
                for decision, update in decided:
                    operation = self.unsettled.popleft()
                    self._costs[operation.client] -= operation.cost_bytes
                    effects.decided.append((operation, decision, update))
        return effects

    def _admit(self, accepted: Accepted, request: Request, effects: Effects) -> None:
        for index, payload in enumerate(request.operations):
            cost_bytes = OPERATION_COST_BYTES + len(payload)
            operation = Operation(accepted.sequence + index, request.client, request.digest, index, cost_bytes)
            if not self._is_well_formed(request.client, payload):
                effects.decided.append((operation, Decision(Outcome.MALFORMED), b""))
            elif (
                self._costs[request.client] + cost_bytes > CLIENT_BACKLOG_BYTES_MAX
                or len(self.unsettled) >= BACKLOG_MAX
            ):
                effects.decided.append((operation, Decision(Outcome.UNAVAILABLE), b""))
            else:
                self._costs[request.client] += cost_bytes
                self.unsettled.append(operation)
                effects.admitted.append((operation, accepted))

    def _check(self, request: Request, membership: Membership) -> list[tuple[Decision, bytes]]:
        """Return the decisions and updates that a command proves for the oldest unsettled operations."""
        if not isinstance(request.command, Command) or not request.operations or not self.unsettled:
            return []
        try:
            settle = _settle_decoder.decode(request.command.data)
            votes = dict(_votes_decoder.decode(request.operations[0]))
        except msgspec.DecodeError, UnicodeDecodeError:
            return []
        if {settle.first, *(vote.first for vote in votes.values())} != {self.unsettled[0].sequence}:
            return []
        if not all(is_signed(self._signatures, membership, server, vote) for server, vote in votes.items()):
            return []
        updates = {sha256(update).digest(): update for update in (b"", *request.operations[1:])}
        decisions = itertools.islice(decide(membership, votes, updates), min(settle.count, len(self.unsettled)))
        return [(decision, updates[decision.update]) for decision in decisions]


def is_signed(signatures: Signatures, membership: Membership, server: int, vote: ResultVote) -> bool:
    """Return whether a server has signed the vote in the epoch of this membership."""
    return signatures.verify(membership.server_keys.get(server), vote.statement(membership), vote.signature)


def verdicts_max(membership: Membership) -> int:
    """Return how many verdicts a vote may have, so that the votes take at most about an eighth of a settlement."""
    fitting = membership.rules.request_bytes_max // (8 * VERDICT_BYTES * len(membership.servers))
    return max(1, min(fitting, VERDICTS_MAX))


def update_bytes_max(membership: Membership) -> int:
    """Return the bytes of updates that fit one settlement. An operation with a larger update is void."""
    vote_bytes = VOTE_BYTES + VERDICT_BYTES * verdicts_max(membership)
    return membership.rules.request_bytes_max - vote_bytes * len(membership.servers)


def decide(membership: Membership, votes: Mapping[int, ResultVote], updates: Container[bytes]) -> Iterator[Decision]:
    """Yield what the votes decide for consecutive operations. Only an update whose digest is in `updates` can win."""
    for index in itertools.count():
        cast = {server: vote.verdicts[index] for server, vote in votes.items() if index < len(vote.verdicts)}
        if (decision := _decide_one(membership, cast, updates)) is None:
            return
        yield decision
        # A server's later verdicts count only if it has computed them on top of the settled update.
        votes = {
            server: votes[server]
            for server, verdict in cast.items()
            if verdict is None or verdict.update == decision.update
        }


def _decide_one(membership: Membership, cast: Mapping[int, Verdict | None], known: Container[bytes]) -> Decision | None:
    """Apply points 1 and 2 above to one operation; None if its votes decide nothing. Only `known` updates can win."""
    by_result: dict[Verdict, list[int]] = {}
    by_update: dict[bytes, list[int]] = {}
    abstaining = [server for server, verdict in cast.items() if verdict is None]
    for server, verdict in sorted(cast.items()):
        if verdict is not None:
            by_result.setdefault(verdict, []).append(server)
            by_update.setdefault(verdict.update, []).append(server)
    for result, servers in by_result.items():
        if membership.is_weak_certificate(servers) and result.update in known:
            return Decision(Outcome.ANSWERED, result.update, result.reply)
    is_incomplete = any(weight and server not in cast for server, weight in membership.weights.items())
    agreed = [update for update, servers in by_update.items() if membership.is_weak_certificate(servers)]
    for update in agreed:
        if update in known and _is_split(membership, by_result.values(), abstaining):
            return Decision(Outcome.DISPUTED, update, is_premature=is_incomplete)
    if _is_split(membership, by_update.values(), abstaining):
        return Decision(Outcome.VOID, is_premature=is_incomplete or bool(agreed))
    return None


def _is_split(membership: Membership, groups: Iterable[Sequence[int]], abstaining: Sequence[int]) -> bool:
    """Return whether some quorum has at most `f` servers in each group of equal votes.

    It is not enough to ask whether no group is larger. A faulty server could then block every server, by sending each
    a copy of a vote for an update that it lacks.
    """
    heaviest = (sorted(group, key=membership.weights.__getitem__, reverse=True)[: membership.f] for group in groups)
    return membership.is_quorum([*abstaining, *itertools.chain.from_iterable(heaviest)])
