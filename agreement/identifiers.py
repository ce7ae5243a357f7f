"""The identifiers of agreement: members, incarnations, slots, ballots and entry numbers.

Source: Lamport, "Paxos Made Simple" (2001), section 2; docs/internals/rules.md, S4: no vote from an incomplete log.
"""

from enum import IntEnum
from typing import NamedTuple, NewType

ServerId = NewType("ServerId", int)
"""The configured number of a server: 0, 1, …; never an address."""

Slot = NewType("Slot", int)
"""A position in the log of one configuration, starting at 0. It holds one batch."""

Sequence = NewType("Sequence", int)
"""The position of an entry in the agreed log, across all configurations. It starts at 1 and has no gaps."""

NUMBER_BITS = 32
"""The low bits of an entry number count entries. The higher bits count the origin's restarts with intact storage."""

NUMBER_MASK = (1 << NUMBER_BITS) - 1


class MemberKind(IntEnum):
    """A server orders and delivers entries; a witness only votes."""

    SERVER = 0
    WITNESS = 1


class MemberId(NamedTuple):
    """One member of the cell; servers sort before witnesses."""

    kind: MemberKind
    number: int

    @classmethod
    def server(cls, number: int) -> MemberId:
        """The server with this configured number."""
        return cls(MemberKind.SERVER, number)

    @classmethod
    def witness(cls, number: int) -> MemberId:
        """The witness with this configured number."""
        return cls(MemberKind.WITNESS, number)

    @property
    def is_server(self) -> bool:
        """Whether this member is a server rather than a witness."""
        return self.kind is MemberKind.SERVER

    def __str__(self) -> str:
        return f"{'s' if self.is_server else 'w'}{self.number}"


class Identity(NamedTuple):
    """An acceptor: a member, and the incarnation that identifies its persistent state.

    Invariant: processes with the same identity run one after the other, and each has all the persistent state of the
    previous one. A member whose state may be incomplete takes an incarnation that it has never used.
    """

    member: MemberId
    incarnation: int

    def __str__(self) -> str:
        return f"{self.member}#{self.incarnation}"


class Ballot(NamedTuple):
    """One server's numbered attempt to lead one configuration. Ballots are totally ordered and unique per server."""

    round: int
    member: MemberId

    def __str__(self) -> str:
        return f"{self.round}.{self.member}"


NO_BALLOT = Ballot(0, MemberId.server(0))
"""Lower than every ballot in use, because rounds start at 1."""


def first_number(life: int) -> int:
    """Return the first entry number of an origin that has restarted `life` times with intact storage."""
    return (life << NUMBER_BITS) | 1


def number_follows(number: int, last: int) -> bool:
    """Return whether entry `number` may be delivered directly after entry `last` of the same origin.

    Entry numbers have no gaps within one process run of the origin. A restart with intact storage starts a new range,
    because entries of the previous run may be lost or arrive late, and must not be mistaken for new ones.
    """
    return number == last + 1 or (number > last and number & NUMBER_MASK == 1)
