"""The image that each server's domains boot, and the state of a roll-out that changes it.

A server's image is *settled* by its first domains. Fresh domains boot that image, regardless of what has been built or
approved since. A roll-out changes it one server at a time:

1. A fresh domain on the new image replaces the server's active domain.
2. That domain *proves* the image by casting enough votes that become stable.
3. The new image is settled for the server, and its passive replica is replaced too.

So at most one domain runs an unproven image, and a passive replica on the previous image stands by on the same server.
This matters because `f+1` domains with the same bug would outvote the correct ones. Any failure halts the roll-out: the
previous images are settled again, and the same steps lead back to them.

A server may have two images, one for each domain (`protocol.image_sets`). A roll-out then brings in at most one new
image, and ends when the server's domains run both.

Source: SPARE §4.5.4; docs/internals/rules.md, M5: one unproven image at a time.
"""

from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from replica_manager.protocol.identifiers import DomainId, server_of
from replica_manager.protocol.image_sets import images_in
from replica_manager.protocol.reasons import (
    WAITS_FOR_ACTIVE,
    WAITS_FOR_FILLING,
    WAITS_FOR_JOINING,
    WAITS_FOR_PASSIVE,
    WAITS_FOR_SERVER,
)
from replica_manager.protocol.roles import DomainRecord, Role

FIRST_STATE_FORMAT = 1
"""The state format of a new cell, until all its servers have reported which formats their images support."""
HISTORY_KEPT = 8
"""How many finished roll-outs an operator can still query."""
ATTEMPTS_BACK_MAX = 3
"""How many steps back to a server's previous image may fail before the roll-out ends without that server."""
COMPLETE, ROLLED_BACK, INCOMPLETE = "complete", "rolled back", "incomplete"


class RollStep(NamedTuple):
    """Plan: replace the server's domain in the role `place` with a fresh domain on `image`."""

    server: int
    place: Role
    image: str


class Proving(NamedTuple):
    """Plan: wait while a domain on the new image casts votes, which its own server counts."""

    server: int
    domain: str


class Waiting(NamedTuple):
    """Plan: wait, for the given reason."""

    reason: str


class Done(NamedTuple):
    """Plan: end the roll-out, because every domain runs its intended image."""


RollPlan = RollStep | Proving | Waiting | Done


@dataclass(slots=True)
class RollOut:
    """One roll-out."""

    number: int
    token: int
    """Chosen by the requester."""
    began_at: int
    """Position in the agreed log."""
    targets: dict[int, str]
    """Server → its new image."""
    former: dict[int, str]
    """Server → its previous image."""
    proved: list[int] = field(default_factory=list)
    """The servers on which the new image is proven."""
    proving: str = ""
    """The active domain that is proving the new image; empty if none is."""
    halted: str = ""
    """Why the roll-out was halted and is rolling back; empty if it was not."""
    left_out: dict[int, str] = field(default_factory=dict)
    """Server → why the roll-out continues without it."""
    failures: dict[int, int] = field(default_factory=dict)
    """Server → how many rollback steps have failed on it."""
    ended_at: int = 0
    """Position at which the roll-out ended; 0 while it is in progress."""

    def wanted(self, server: int) -> str:
        """Return the image that a server's domains should run at the end."""
        return self.former[server] if self.halted else self.targets[server]

    def new_images(self, server: int) -> list[str]:
        """Return the images that the roll-out brings to a server: one, or none."""
        former = images_in(self.former.get(server, ""))
        return [image for image in images_in(self.targets.get(server, "")) if image not in former]

    def needs_proof(self, server: int) -> bool:
        """Whether the new image has yet to be proven on this server. A rollback needs no proof."""
        return not self.halted and server not in self.proved

    @property
    def servers(self) -> tuple[int, ...]:
        """The servers that take part and were not left out, ascending."""
        return tuple(server for server in sorted(self.targets) if server not in self.left_out)

    def leave_out(self, server: int, reason: str) -> None:
        """Continue the roll-out without a server."""
        if server in self.targets:
            self.left_out[server] = reason

    def turn_back(self, reason: str) -> None:
        """Start the rollback. It includes servers that were left out, which may have rejoined with the new image."""
        self.halted, self.proving = reason, ""
        self.left_out.clear()

    @property
    def outcome(self) -> str:
        """The result of a roll-out that has ended."""
        if self.left_out:
            return INCOMPLETE
        return ROLLED_BACK if self.halted else COMPLETE

    def row(self) -> list[object]:
        """Return the content in a canonical order."""
        maps = [sorted(one.items()) for one in (self.targets, self.former, self.left_out, self.failures)]
        return [self.number, self.token, self.began_at, maps, self.proved, self.proving, self.halted, self.ended_at]

    @classmethod
    def of_row(cls, row: Sequence[object]) -> RollOut:
        """Decode the result of `row`."""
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
    """The settled image of each server, and the current and recent roll-outs."""

    def __init__(self) -> None:
        self.settled: dict[int, str] = {}
        """Server → the image that its fresh domains boot."""
        self.state_format = FIRST_STATE_FORMAT
        """The format of snapshots, which all domains can write and read."""
        self.current: RollOut | None = None
        self.begun_count = 0
        self.ended: list[RollOut] = []
        """The most recently finished roll-outs, oldest first."""

    @property
    def established(self) -> list[str]:
        """The settled images of all servers, as they were before the current roll-out."""
        return images_in(*(self.settled | ({} if self.current is None else self.current.former)).values())

    @property
    def in_use(self) -> dict[int, str]:
        """The image set of each server: the settled one, or the new one while the server is proving it."""
        current = self.current
        if current is None or not current.proving:
            return self.settled
        server = int(server_of(DomainId(current.proving)))
        return self.settled | {target: images for target, images in current.targets.items() if target == server}

    @property
    def ends_with_one_image(self) -> bool:
        """Whether a roll-out is in progress after which all domains run the same image."""
        current = self.current
        if current is None:
            return False
        wanted = self.settled | {server: current.wanted(server) for server in current.servers}
        return len(images_in(*wanted.values())) == 1

    def begin(self, token: int, targets: dict[int, str], position: int) -> RollOut:
        """Start the next roll-out."""
        self.begun_count += 1
        former = {server: self.settled[server] for server in targets}
        self.current = RollOut(self.begun_count, token, position, targets, former)
        for server, images in sorted(targets.items()):
            if not self.current.new_images(server):  # it only gives up one of its two images
                self.current.proved.append(server)
                self.settled[server] = images
        return self.current

    def end(self, position: int) -> RollOut:
        """End the current roll-out and add it to the history."""
        ended = self.current
        assert ended is not None, "no roll-out is in progress"
        ended.ended_at = position
        self.ended = [*self.ended, ended][-HISTORY_KEPT:]
        self.current = None
        return ended

    def settle_back(self) -> None:
        """Make fresh domains boot the previous images again."""
        assert self.current is not None, "no roll-out is in progress"
        self.settled |= {server: self.current.former[server] for server in self.current.targets}

    # -- encoding ----------------------------------------------------------------------------------------------

    def rows(self) -> list[object]:
        """Return the content in a canonical order."""
        current = None if self.current is None else self.current.row()
        ended = [one.row() for one in self.ended]
        return [sorted(self.settled.items()), self.state_format, current, self.begun_count, ended]

    @classmethod
    def of_rows(cls, rows: Sequence[object]) -> RollOuts:
        """Decode the result of `rows`."""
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
    relies_on_active: bool = True,
) -> RollPlan:
    """Return what a roll-out needs next, given the current domains. No recovery may be in progress.

    `awaits_coming`: whether to wait for a starting domain that booted the wrong image, in order to replace it later. At
    protocol version 1 the roll-out ends instead, and that domain keeps its image.

    `relies_on_active`: whether a second active domain does instead of a passive replica, as with a kept server (J9).
    """
    joining = ""
    present = [record for record in records if record.role in (Role.ACTIVE, Role.PASSIVE)]
    for server in roll_out.servers:
        if server not in live_servers:
            # The server rejoins with the image that was settled when it began to, which may since be rolled back.
            joining = joining or _coming_on_another(roll_out, server, records)
            continue
        own = [record for record in present if record.server == server]
        if any(record.domain == roll_out.proving for record in own):
            return Proving(server, roll_out.proving)  # one at a time, even if the server has several active domains
        place = _misplaced(roll_out, server, own)
        if place is not None:
            if roll_out.needs_proof(server) and f_prime < 1:
                return Waiting(WAITS_FOR_SERVER)
            objection = _missing_passive(present, live_servers, relies_on_active=relies_on_active)
            return Waiting(objection) if objection else RollStep(server, place, _next_image(roll_out, server, own))
        if roll_out.needs_proof(server):
            return Waiting(WAITS_FOR_ACTIVE.format(server=server))
        coming = _coming_on_another(roll_out, server, records)
        if coming and awaits_coming:
            return Waiting(WAITS_FOR_FILLING.format(domain=coming))
    if joining and awaits_coming:
        return Waiting(WAITS_FOR_JOINING.format(domain=joining))
    return Done()


def _coming_on_another(roll_out: RollOut, server: int, records: Sequence[DomainRecord]) -> str:
    """Return a starting domain that booted another image than the intended one. It is replaced once it is passive."""
    own = [record for record in records if record.server == server and record.role is Role.STARTING]
    return next((record.domain for record in own if record.image not in images_in(roll_out.wanted(server))), "")


def _misplaced(roll_out: RollOut, server: int, own: Sequence[DomainRecord]) -> Role | None:
    """Return the role of the next domain to replace. The passive replica is replaced only after the image is proven."""
    is_proven = not roll_out.needs_proof(server)
    wanted = images_in(roll_out.wanted(server)) if is_proven else roll_out.new_images(server)
    for role in (Role.ACTIVE, Role.PASSIVE) if is_proven else (Role.ACTIVE,):
        if any(record.role is role and record.image not in wanted for record in own):
            return role
    return Role.PASSIVE if len(wanted) > 1 and len({record.image for record in own}) == 1 else None


def _next_image(roll_out: RollOut, server: int, own: Sequence[DomainRecord]) -> str:
    """Return the image to prove, or else the wanted one that the fewest of the server's domains run."""
    if roll_out.needs_proof(server):
        return roll_out.new_images(server)[0]
    return min(images_in(roll_out.wanted(server)), key=[record.image for record in own].count)


def _missing_passive(present: Sequence[DomainRecord], live_servers: Sequence[int], *, relies_on_active: bool) -> str:
    """Return why a step must wait for a repair, or an empty string.

    Every server needs a further replica that can replace a faulty domain.
    """
    covered = {record.server for record in present if record.is_clean_passive}
    if relies_on_active:
        sound = Counter(record.server for record in present if not record.suspicion)
        covered.update(server for server, count in sound.items() if count > 1)
    lacking = sorted(set(live_servers) - covered)
    return WAITS_FOR_PASSIVE.format(server=lacking[0]) if lacking else ""
