"""Configurations: the numbered sets of servers and witnesses that vote, and how a change produces the next one.

`f_c` is the number of further crashes that configuration `c` tolerates: its number of servers minus one.

Source: Lamport and Massa, "Cheap Paxos" (2004), section 3.
"""

from collections.abc import Iterable, Mapping
from functools import cached_property

import msgspec

from agreement.changes import Change, ServerJoined, ServerLeft, WitnessReplaced
from agreement.identifiers import Identity, MemberId, MemberKind
from agreement.paxos.quorum import QuorumRule

Seat = tuple[int, int]
"""`(number, incarnation)` of a server or a witness."""


LAST_SERVER = "the last server cannot leave"


class Configuration(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True, dict=True):
    """One configuration of the cell: a set of acceptors with its own log.

    `f_c + 1` servers and `f_c` witnesses vote. When a server leaves, the highest-numbered voting witness stops voting.
    When a server joins, that witness votes again. With `witnesses = ()`, the only quorum is all servers.
    """

    number: int
    """Starts at 1 and increases by one with each change."""
    servers: tuple[Seat, ...]
    """The `f_c + 1` servers, ascending."""
    witnesses: tuple[Seat, ...]
    """All witnesses of the cell, ascending; the first `f_c` of them vote."""
    departed: tuple[Seat, ...] = ()
    """Servers that have left and not rejoined, each with its latest incarnation."""

    @classmethod
    def first(cls, members: Iterable[Identity]) -> Configuration:
        """Return the configuration of a newly bootstrapped cell: `f + 1` servers, and either `f` witnesses or none.

        Raises:
            ValueError: there is no server, a member is listed twice, or the number of witnesses is neither 0 nor `f`.
        """
        named = sorted(members)
        servers = tuple((m.number, i) for m, i in named if m.kind is MemberKind.SERVER)
        witnesses = tuple((m.number, i) for m, i in named if m.kind is MemberKind.WITNESS)
        if not servers or len({identity.member for identity in named}) != len(named):
            raise ValueError(f"a configuration needs servers, and each member may be listed only once; got {named}")
        if len(witnesses) not in (0, len(servers) - 1):
            raise ValueError(f"{len(servers)} servers need {len(servers) - 1} witnesses or none, not {len(witnesses)}")
        return cls(number=1, servers=servers, witnesses=witnesses)

    @cached_property
    def server_ids(self) -> tuple[MemberId, ...]:
        """The servers of this configuration, ascending."""
        return tuple(MemberId.server(number) for number, _ in self.servers)

    @cached_property
    def witness_ids(self) -> tuple[MemberId, ...]:
        """The witnesses that vote in this configuration, ascending."""
        return tuple(MemberId.witness(number) for number, _ in self.voting_witnesses())

    @cached_property
    def known_witness_ids(self) -> tuple[MemberId, ...]:
        """All witnesses of the cell, including those that do not currently vote."""
        return tuple(MemberId.witness(number) for number, _ in self.witnesses)

    @cached_property
    def incarnations(self) -> Mapping[MemberId, int]:
        """The incarnation of each voting member."""
        servers = {MemberId.server(number): incarnation for number, incarnation in self.servers}
        return servers | {MemberId.witness(number): incarnation for number, incarnation in self.voting_witnesses()}

    def voting_witnesses(self) -> tuple[Seat, ...]:
        """Return the first `f_c` witnesses. With more, two quorums of `f_c + 1` members could be disjoint."""
        return self.witnesses[: len(self.servers) - 1]

    @cached_property
    def rule(self) -> QuorumRule:
        """The quorum rule: any `f_c + 1` of the voting members. Without witnesses, that is all servers."""
        assert len(self.incarnations) < 2 * len(self.servers), f"S3: two quorums of {self} could be disjoint"
        return QuorumRule(frozenset(self.incarnations), len(self.servers))

    def names(self, identity: Identity) -> bool:
        """Return whether this member, in exactly this incarnation, votes in this configuration."""
        return self.incarnations.get(identity.member) == identity.incarnation

    def server_incarnation(self, server: int) -> int | None:
        """Return the incarnation of `server`, or None if it is not in this configuration."""
        return self.incarnations.get(MemberId.server(server))

    def latest_incarnation(self, member: MemberId) -> int:
        """Return the latest incarnation of `member` in this or any earlier configuration, or 0 if it never was
        in one.
        """
        seats = self.witnesses if member.kind is MemberKind.WITNESS else self.servers + self.departed
        return dict(seats).get(member.number, 0)

    def objection(self, change: Change) -> str | None:
        """Return a message that explains why `change` is impossible in this configuration, or None if it is
        possible.
        """
        match change:
            case ServerLeft(server=server):
                if self.server_incarnation(server) is None:
                    return f"server {server} is not in configuration {self.number}"
                return LAST_SERVER if len(self.servers) == 1 else None
            case ServerJoined(server=server, incarnation=incarnation):
                if self.server_incarnation(server) is not None:
                    return f"server {server} is already in configuration {self.number}"
                if not self.latest_incarnation(MemberId.server(server)):
                    return f"server {server} is unknown"
                return self._objection_to_incarnation(MemberId.server(server), incarnation)
            case WitnessReplaced(witness=witness, incarnation=incarnation):
                if witness not in dict(self.witnesses):
                    return f"witness {witness} is unknown"
                return self._objection_to_incarnation(MemberId.witness(witness), incarnation)

    def _objection_to_incarnation(self, member: MemberId, incarnation: int) -> str | None:
        latest = self.latest_incarnation(member)
        if incarnation > latest:
            return None
        return f"incarnation {incarnation} of {member} is not newer than {latest}"

    def after(self, change: Change) -> Configuration:
        """Return the configuration that results from `change`.

        Invariant: `objection(change)` is None. The leader checked that before it proposed the change, and the members
        of a configuration never change.
        """
        assert self.objection(change) is None, self.objection(change)
        servers, departed, witnesses = dict(self.servers), dict(self.departed), dict(self.witnesses)
        match change:
            case ServerLeft(server=server):
                departed[server] = servers.pop(server)
            case ServerJoined(server=server, incarnation=incarnation):
                departed.pop(server, None)
                servers[server] = incarnation
            case WitnessReplaced(witness=witness, incarnation=incarnation):
                witnesses[witness] = incarnation
        return type(self)(
            self.number + 1,
            tuple(sorted(servers.items())),
            tuple(sorted(witnesses.items())),
            tuple(sorted(departed.items())),
        )
