"""The properties that every schedule must have, checked from the deliveries alone."""

import hashlib
from collections.abc import Iterable

import msgspec

from agreement.changes import Change, Entry
from agreement.identifiers import Identity, number_follows
from agreement.output import Delivery
from agreement.paxos.configuration import Configuration

_encode = msgspec.msgpack.Encoder().encode


class Violation(AssertionError):
    """Raised by a checker: the schedule has violated a guarantee of agreement."""


class TwoHistories(Violation):
    """Raised when the cell has split: two servers have delivered different entries under one sequence number."""


def chained(digest: bytes, entry: Entry | Change) -> bytes:
    """Return the next state of an application that hashes everything: a digest of the former state and the entry."""
    kind = type(entry).__name__.encode()
    return hashlib.blake2b(digest + kind + _encode(entry), digest_size=16).digest()


class OrderChecker:
    """A1, A4: one gap-free history, the same wherever and whenever it is delivered."""

    def __init__(self) -> None:
        self.history: list[Entry | Change] = []
        self.digests = [b""]
        """The state after 0, 1, … entries."""

    def record(self, identity: Identity, expected: int, delivery: Delivery) -> bool:
        """Check a delivery, which must have the sequence number `expected`. Return whether it is the first of these."""
        if delivery.sequence != expected:
            raise Violation(f"{identity} delivers {delivery.sequence} after {expected - 1}")
        index = delivery.sequence - 1
        if index == len(self.history):
            self.history.append(delivery.entry)
            self.digests.append(chained(self.digests[-1], delivery.entry))
            return True
        if self.history[index] != delivery.entry:
            raise TwoHistories(
                f"{identity} delivers {delivery.entry} as {delivery.sequence}, "
                f"another server has delivered {self.history[index]}"
            )
        return False

    def check_snapshot(self, identity: Identity, sequence: int, digest: bytes) -> None:
        """Check the application state that `identity` was given for the first `sequence` entries."""
        if sequence >= len(self.digests) or self.digests[sequence] != digest:
            raise Violation(f"{identity} was given a state that is not that after {sequence}")


class OriginChecker:
    """A2: only proposed entries are delivered, at most once, and without gaps within one process of their origin."""

    def __init__(self) -> None:
        self._proposed: dict[tuple[int, int, int], set[bytes]] = {}
        self._last: dict[tuple[int, int], int] = {}

    def record_proposal(self, identity: Identity, number: int, payload: bytes) -> None:
        """Record that `identity` has assigned `number` to `payload`.

        If a process crashes before it has sent anything, the next one assigns the same number again.
        """
        self._proposed.setdefault((identity.member.number, identity.incarnation, number), set()).add(payload)

    def record_first_delivery(self, entry: Entry) -> None:
        """Check an entry that no server has delivered before."""
        origin = (entry.server, entry.incarnation)
        if entry.payload not in self._proposed.get((*origin, entry.number), ()):
            raise Violation(f"{entry} was never proposed")
        last = self._last.get(origin, 0)
        if not number_follows(entry.number, last):
            raise Violation(f"{entry} is delivered after number {last}")
        self._last[origin] = entry.number


class MembershipChecker:
    """A3: every server is in the configuration that the delivered changes produce."""

    def __init__(self, cell: Configuration) -> None:
        self.configurations = [cell]
        self._starts = [0]

    def record_first_delivery(self, sequence: int, change: Change) -> None:
        """Check a change that no server has delivered before."""
        objection = self.latest.objection(change)
        if objection is not None:
            raise Violation(f"{change} at {sequence}: {objection}")
        self.configurations.append(self.latest.after(change))
        self._starts.append(sequence)

    @property
    def latest(self) -> Configuration:
        """The newest configuration that any server has reached."""
        return self.configurations[-1]

    def check(self, identity: Identity, configuration: Configuration) -> None:
        """Check the configuration that `identity` believes to be in."""
        if configuration.number > len(self.configurations):
            raise Violation(f"{identity} is in {configuration}, which nobody has delivered")
        if self.configurations[configuration.number - 1] != configuration:
            raise TwoHistories(f"{identity} is in {configuration}, another server in one of the same number")


class Checkers:
    """All checkers. Every server reports to them."""

    def __init__(self, cell: Configuration) -> None:
        self.order = OrderChecker()
        self.origins = OriginChecker()
        self.membership = MembershipChecker(cell)

    def record(self, identity: Identity, delivered: int, deliveries: Iterable[Delivery]) -> int:
        """Check the deliveries that follow the sequence number `delivered`. Return the last sequence number."""
        for delivery in deliveries:
            delivered += 1
            if not self.order.record(identity, delivered, delivery):
                continue
            if isinstance(delivery.entry, Entry):
                self.origins.record_first_delivery(delivery.entry)
            else:
                self.membership.record_first_delivery(delivery.sequence, delivery.entry)
        return delivered
