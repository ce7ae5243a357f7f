"""Images: which one the domains of each server boot, and how far a change of it is.

A server's image is *settled* from its first domains on; fresh domains boot it whatever else has been built or approved
meanwhile.  A roll-out changes it, one domain at a time.  Of the server whose turn it is a fresh domain on the new
image takes the place of the active one, and has to give so many stable votes as agree; only then the new image is
settled there, the sleeper is replaced too, and the next server follows.  So at most one domain runs an image that has
proven nothing, and what was there before sleeps beside it.  What goes wrong halts the roll-out: the former images are
settled again, and the same steps lead back to them.

Source: SPARE §4.5.4; design "Choice and evolution" (`M5` of its list of traps: `f+1` equal bugs are a majority).
"""

from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from replica_manager.protocol.reasons import (
    WAITS_FOR_ACTIVE,
    WAITS_FOR_FILLING,
    WAITS_FOR_JOINING,
    WAITS_FOR_PASSIVE,
    WAITS_FOR_SERVER,
)
from replica_manager.protocol.roles import DomainRecord, Role

FIRST_STATE_FORMAT = 1
"""In which domains give their state until all of a new cell's servers have told what their images read."""
HISTORY_KEPT = 8
"""Roll-outs that have ended and that an operator can still ask for."""
ATTEMPTS_BACK_MAX = 3
"""Steps back to a server's former image that may fail before the roll-out ends without it."""
COMPLETE, ROLLED_BACK, INCOMPLETE = "complete", "rolled back", "incomplete"


class RollStep(NamedTuple):
    """A fresh domain on `image` takes the place of the server's domain in a role."""

    server: int
    place: Role
    image: str


class Proving(NamedTuple):
    """A domain on the new image has to give votes; its own server counts them."""

    server: int
    domain: str


class Waiting(NamedTuple):
    """Something else has to come first."""

    reason: str


class Done(NamedTuple):
    """Every domain is on the image that it should be on."""


RollPlan = RollStep | Proving | Waiting | Done


@dataclass(slots=True)
class RollOut:
    """One roll-out."""

    number: int
    token: int
    """Chosen by who ordered it."""
    began_at: int
    """Position in the order."""
    targets: dict[int, str]
    """Server → its new image."""
    former: dict[int, str]
    """Server → the image that it ran before."""
    proved: list[int] = field(default_factory=list)
    """Servers on which the new image has given its votes."""
    proving: str = ""
    """The active domain that gives them now; empty: none does."""
    halted: str = ""
    """Why it was halted, and goes back; empty: it was not."""
    left_out: dict[int, str] = field(default_factory=dict)
    """Servers of these without which it goes on, and why."""
    failures: dict[int, int] = field(default_factory=dict)
    """Server → steps back that have failed there."""
    ended_at: int = 0
    """Position at which it ended; 0: it is under way."""

    def wanted(self, server: int) -> str:
        """Return the image that the domains of a server should be on at the end."""
        return self.former[server] if self.halted else self.targets[server]

    def needs_proof(self, server: int) -> bool:
        """Whether the image that is wanted there has yet to show what it does."""
        return not self.halted and server not in self.proved

    @property
    def servers(self) -> tuple[int, ...]:
        """Servers of which it takes care, ascending."""
        return tuple(server for server in sorted(self.targets) if server not in self.left_out)

    def leave_out(self, server: int, reason: str) -> None:
        """Go on without a server."""
        if server in self.targets:
            self.left_out[server] = reason

    def turn_back(self, reason: str) -> None:
        """Go back, also where a server has been away: it may have come again with its new image."""
        self.halted, self.proving = reason, ""
        self.left_out.clear()

    @property
    def outcome(self) -> str:
        """What came of it, when it has ended."""
        if self.left_out:
            return INCOMPLETE
        return ROLLED_BACK if self.halted else COMPLETE

    def row(self) -> list[object]:
        """Return everything in a canonical order."""
        maps = [sorted(one.items()) for one in (self.targets, self.former, self.left_out, self.failures)]
        return [self.number, self.token, self.began_at, maps, self.proved, self.proving, self.halted, self.ended_at]

    @classmethod
    def of_row(cls, row: Sequence[object]) -> "RollOut":
        """Return what `row` wrote."""
        number, token, began_at, maps, proved, proving, halted, ended_at = row
        assert isinstance(number, int)
        assert isinstance(token, int)
        assert isinstance(began_at, int)
        assert isinstance(maps, list)
        assert isinstance(proved, list)
        assert isinstance(proving, str)
        assert isinstance(halted, str)
        assert isinstance(ended_at, int)
        targets, former, left_out, failures = (dict(one) for one in maps)
        return cls(
            number, token, began_at, targets, former, proved, proving, halted, left_out, failures, ended_at
        )  # fmt: skip


class RollOuts:
    """Images of the servers, and the roll-out that changes them."""

    def __init__(self) -> None:
        """Nobody has told yet what its domains have booted."""
        self.settled: dict[int, str] = {}
        """Server → the image of its fresh domains."""
        self.state_format = FIRST_STATE_FORMAT
        """In which domains give and take their state: one that all of them write and read."""
        self.current: RollOut | None = None
        self.begun_count = 0
        self.ended: list[RollOut] = []
        """The newest that have ended, oldest first."""

    def begin(self, token: int, targets: dict[int, str], position: int) -> RollOut:
        """Begin the next one."""
        self.begun_count += 1
        former = {server: self.settled[server] for server in targets}
        self.current = RollOut(self.begun_count, token, position, targets, former)
        return self.current

    def end(self, position: int) -> RollOut:
        """End the one that is under way."""
        ended = self.current
        assert ended is not None, "no roll-out is under way"
        ended.ended_at = position
        self.ended = [*self.ended, ended][-HISTORY_KEPT:]
        self.current = None
        return ended

    def settle_back(self) -> None:
        """Fresh domains boot the former images again."""
        assert self.current is not None, "no roll-out is under way"
        self.settled |= {server: self.current.former[server] for server in self.current.targets}

    # -- transferring ------------------------------------------------------------------------------------------

    def rows(self) -> list[object]:
        """Return everything in a canonical order."""
        current = None if self.current is None else self.current.row()
        ended = [one.row() for one in self.ended]
        return [sorted(self.settled.items()), self.state_format, current, self.begun_count, ended]

    @classmethod
    def of_rows(cls, rows: Sequence[object]) -> "RollOuts":
        """Return what `rows` wrote."""
        settled, state_format, current, begun_count, ended = rows
        assert isinstance(settled, list)
        assert isinstance(state_format, int)
        assert isinstance(begun_count, int)
        assert isinstance(ended, list)
        roll_outs = cls()
        roll_outs.settled, roll_outs.state_format, roll_outs.begun_count = dict(settled), state_format, begun_count
        roll_outs.current = RollOut.of_row(current) if isinstance(current, list) else None
        roll_outs.ended = [RollOut.of_row(row) for row in ended]
        return roll_outs


def plan_roll_out(
    roll_out: RollOut,
    records: Sequence[DomainRecord],
    live_servers: Sequence[int],
    f_prime: int,
    *,
    awaits_coming: bool = True,
) -> RollPlan:
    """Return what a roll-out needs next, from the domains that are there; no step of a recovery is under way.

    Args:
        roll_out: what is wanted.
        records: all domains.
        live_servers: servers that have not left.
        f_prime: `f'`.
        awaits_coming: whether it goes on while a fresh domain on what its server must not stay on is filled, or joins.
            Cells of version 1 end it, and keep that image there.
    """
    joining = ""
    present = [one for one in records if one.role in (Role.ACTIVE, Role.PASSIVE)]
    for server in roll_out.servers:
        if server not in live_servers:
            # It rejoins with the image that was settled for it when it began, which may have been rolled back since.
            joining = joining or _coming_on_another(roll_out, server, records)
            continue
        own = [one for one in present if one.server == server]
        if any(one.domain == roll_out.proving for one in own):
            return Proving(server, roll_out.proving)  # alone: a server may have more than one active domain
        place = _misplaced(roll_out, server, own)
        if place is not None:
            if roll_out.needs_proof(server) and f_prime < 1:
                return Waiting(WAITS_FOR_SERVER)
            objection = _lacking_sleeper(present, live_servers)
            return Waiting(objection) if objection else RollStep(server, place, roll_out.wanted(server))
        if roll_out.needs_proof(server):
            return Waiting(WAITS_FOR_ACTIVE.format(server=server))
        coming = _coming_on_another(roll_out, server, records)
        if coming and awaits_coming:
            return Waiting(WAITS_FOR_FILLING.format(domain=coming))
    if joining and awaits_coming:
        return Waiting(WAITS_FOR_JOINING.format(domain=joining))
    return Done()


def _coming_on_another(roll_out: RollOut, server: int, records: Sequence[DomainRecord]) -> str:
    """Return a fresh domain that booted before its server's image was settled; it is replaced when it sleeps."""
    own = [one for one in records if one.server == server and one.role is Role.STARTING]
    return next((one.domain for one in own if one.image != roll_out.wanted(server)), "")


def _misplaced(roll_out: RollOut, server: int, own: Sequence[DomainRecord]) -> Role | None:
    """Return the role of a domain that is to be replaced; the sleeper's only when the image has proven itself."""
    wanted = roll_out.wanted(server)
    places = (Role.ACTIVE,) if roll_out.needs_proof(server) else (Role.ACTIVE, Role.PASSIVE)
    return next((role for role in places if any(one.role is role and one.image != wanted for one in own)), None)


def _lacking_sleeper(present: Sequence[DomainRecord], live_servers: Sequence[int]) -> str:
    """Repair goes first: what misbehaves is replaced by what sleeps."""
    sleeping = {one.server for one in present if one.is_clean_passive}
    lacking = sorted(set(live_servers) - sleeping)
    return WAITS_FOR_PASSIVE.format(server=lacking[0]) if lacking else ""
