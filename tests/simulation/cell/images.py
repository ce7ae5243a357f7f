"""Images of a simulated cell: what the domains that boot them do, and an operator who rolls them out.

A good image says the same as all others, and gives its states in a format of its own besides all former ones.  A bad
one is wrong from its first domain's first vote on, or never gets there: it is one fault, for as long as it is rolled
out, since no more than one domain may run it.

Source: docs/internals/rules.md, M5.
"""

import re
from collections.abc import Sequence
from itertools import chain
from typing import TYPE_CHECKING

from exec_wrapper.protocol.wire import Execute, Executed, FromWrapper, Read, ReadDone, StatePart, ToWrapper
from replica_manager.core.cell.copies import copies
from replica_manager.core.cell.entries.images import RejectImage
from replica_manager.core.cell.transitions.images import is_heard
from replica_manager.protocol.identifiers import DomainId, server_of
from replica_manager.protocol.image_sets import image_set, images_in
from replica_manager.protocol.roles import Role
from tests.simulation.cell.misbehaviour import (
    DiesOf,
    Garbage,
    GivesUp,
    HangsInSetState,
    Misbehaviour,
    NeverHello,
    Silence,
    WrongReply,
    WrongStateSet,
)
from tests.simulation.cell.options import Options
from tests.simulation.cell.rules import require
from tests.simulation.cell.world import World

if TYPE_CHECKING:
    from replica_manager.core.cell.state import CellState
    from tests.simulation.cell.budget import Budget
    from tests.simulation.cell.history import History
    from tests.simulation.cell.server import SimulatedServer

FIRST_IMAGE = "good-1"
BAD_KINDS: tuple[type[Misbehaviour], ...] = (
    *(WrongReply, WrongReply, Silence, GivesUp, Garbage, DiesOf),
    *(NeverHello, HangsInSetState, WrongStateSet),
)
CHANGE_OF_MIND = 0.15
"""How often the operator halts a good one."""
DEFECTIVE_IMAGE = "x-1"
DEFECTS = ("reply", "update", "snapshot")
DEFECT_UNTIL = 150
"""The position from which nothing triggers the defect any more, so that the cell can come to rest."""
ARBITER_US = 700_000


class ImageDefect(Misbehaviour):
    """Is wrong about one key, exactly like every other domain on its image."""

    def __init__(self, server: SimulatedServer, domain: DomainId) -> None:
        """The domain counts as correct until the defect shows."""
        super().__init__(server.world.random)
        self._server, self._domain = server, domain

    def say(self, frame: ToWrapper, right: FromWrapper) -> list[FromWrapper]:
        """Change the reply, the update or the snapshot."""
        defect, said = self._server.options.image_defect, right
        if isinstance(frame, Execute | Read) and b" k1" in frame.payload and frame.sequence < DEFECT_UNTIL:
            if defect == "reply" and isinstance(right, Executed | ReadDone):
                said = right._replace(reply=b"wrong")
            elif defect == "update" and isinstance(right, Executed) and right.update:
                said = right._replace(update=right.update + b"~")
        elif defect == "snapshot" and isinstance(right, StatePart) and right.point < DEFECT_UNTIL:
            said = right._replace(data=right.data + b"\nkx y")
        if said is not right:
            self._server.history.faulty[self._domain] = type(self).__name__
        return [said]


class Arbiter:
    """The operator who ends a tie between images, by finding out which one is wrong."""

    def __init__(self, world: World, history: History, servers: Sequence[SimulatedServer]) -> None:
        """Watch the alarms."""
        self._world, self._history, self._servers = world, history, servers
        self._read_count = 0
        self._wrong: set[DomainId] = set()
        world.after(ARBITER_US, self._look)

    def _look(self) -> None:
        history = self._history
        for _, kind, data in history.core_events[self._read_count :]:
            if kind == "images_differ" and data["subject"] in ("update", "snapshot"):
                sides = [set(re.findall(r"s\d+\.g\d+", side)) for side in data["votes"].split(" against ")]
                self._wrong.update(*(side for side in sides if side <= history.faulty.keys()))
        self._read_count = len(history.core_events)
        for server in [one for one in self._servers if one.is_serving][:1]:
            records = filter(None, map(server.core.cell.domains.get, sorted(self._wrong)))
            for image in [record.image for record in records if is_heard(record)][:1]:
                history.event(server.number, "image rejected")
                server.core.propose(RejectImage(image))
                server.touch()
        self._world.after(ARBITER_US, self._look)


def has_tie(history: History) -> bool:
    """Whether the operator was told that images differ."""
    return any(kind == "images_differ" or data.get("cause") == "images" for _, kind, data in history.core_events)


def check_ties(history: History, options: Options) -> None:
    """A tie needs a fault. Three images mask a defect, and a layout of images masks a single faulty domain."""
    failed = [operation for operation in history.operations if operation.failure is not None]
    require(not failed or options.is_best_effort or has_tie(history), "an error comes with an alarm", failed[:1])
    if has_tie(history) and not options.nondeterministic_shares:
        require(bool(history.faulty or history.lied_until), "a tie needs a fault", options.layout)
        if options.image_defect:
            require(len({*chain(*options.layout)}) < 3, "three images mask a defect", options.layout)
        elif options.f == 1 and not options.roll_outs + options.bad_roll_outs and not history.is_bound_exceeded:
            has_left = any(kind == "membership_changed" for _, kind, _ in history.core_events)
            require(has_left, "several images mask a faulty domain", options.layout)


def is_bad(image: str) -> bool:
    """Whether domains on it are faulty."""
    return image.startswith("bad-")


def newest_format(image: str) -> int:
    """Return the newest format in which domains on it give their states."""
    return int(image.rpartition("-")[2]) if image else 1


class ImageOperator:
    """Rolls images out, each newer than all before."""

    def __init__(self, world: World, budget: Budget, servers: Sequence[SimulatedServer]) -> None:
        """Nothing but the first image is there."""
        self._world = world
        self._budget = budget
        self._servers = servers
        self._newest = newest_format(FIRST_IMAGE)

    def roll_well(self) -> bool:
        """Roll out a good image on some servers; now and then the operator thinks better of it."""
        return self._roll("good")

    def roll_badly(self) -> bool:
        """Roll out a bad image, when the bound has room for it."""
        return self._budget.free > 0 and self._roll("bad")

    def _roll(self, quality: str) -> bool:
        draw = self._world.random
        able = [server for server in self._servers if server.is_serving]
        if not able or any(server.core.cell.roll_outs.current is not None for server in able):
            return False
        self._newest += 1
        image, token = f"{quality}-{self._newest}", draw.randrange(1, 1 << 40)
        server = draw.choice(able)
        chosen = draw.sample(self._servers, draw.choice((1, len(self._servers), len(self._servers))))
        server.core.parts.roll_out.asked[token] = None
        targets = {one.number: image for one in chosen}
        if server.options.layout and draw.random() < 0.8:  # each keeps one of its images
            settled = server.core.cell.roll_outs.settled
            targets = {one: image_set((image, draw.choice(images_in(settled.get(one, image))))) for one in targets}
        server.core.order_roll_out(targets, token)
        server.touch()
        if is_bad(image):
            self._budget.note_bad_image(token, image, server)
        elif draw.random() < CHANGE_OF_MIND:
            self._world.after(draw.randrange(1, 2_000_000), lambda: self._halt(server))
        return True

    @staticmethod
    def _halt(server: SimulatedServer) -> None:
        if server.is_serving:
            server.core.halt_roll_out("the operator has doubts")
            server.touch()


def check_alone(booting: SimulatedServer) -> None:
    """One domain alone runs an image that has proven nothing: `f+1` equal bugs would be a majority.

    Whoever boots one has read of every server that left before.  One of these may run on, unfenced, without knowing it;
    but on what is ordered behind its departure its domains do not vote, and on what is before it the new one does not.
    The same holds if the booting server is the one that has left without knowing it.
    """
    own = booting.core.cell

    def has_read_departure(cell: CellState) -> bool:
        return cell.sequence > own.sequence and own.is_live(booting.number) and not cell.is_live(booting.number)

    others = [one for one in booting.peers if own.is_live(one.number) and not has_read_departure(one.core.cell)]
    present = dict.fromkeys((booting, *others))
    bad = [name for server in present for name in server.hosted.serving_on_bad_images()]
    require(len(bad) <= 1, "an unproven image runs once", bad)


def check_images(servers: Sequence[SimulatedServer], history: History) -> None:
    """In the end every domain is on the image of its server, and none on a bad one."""
    for server in servers:
        cell = server.core.cell
        require(not any(map(is_bad, images_in(*cell.roll_outs.settled.values()))), "images", cell.roll_outs.settled)
        for record in (*cell.domains_in(Role.ACTIVE), *cell.domains_in(Role.PASSIVE)):
            wanted = cell.roll_outs.settled.get(record.server, "")
            is_undecided = cell.roll_outs.current is not None  # it waits for a server that is away
            is_allowed = record.image in (images_in(wanted) or [""]) or is_undecided
            require(is_allowed, "images", f"{record}, settled is {wanted}")
        own = {record.image for record in copies(cell) if record.server == server.number}
        pair = images_in(cell.roll_outs.settled.get(server.number, ""))
        require(len(pair) < 2 or cell.roll_outs.current is not None or own == set(pair), "diversity is kept", own)


def runs_bad_image(servers: Sequence[SimulatedServer], image: str) -> bool:
    """Whether a domain that is not retired runs it, as far as anybody knows."""
    return any(
        record.image == image and record.role is not Role.RETIRED
        for server in servers
        for record in server.core.cell.domains.values()
    )


def first_images(domains: Sequence[DomainId], options: Options) -> dict[DomainId, str]:
    """Return what the first domains of a server boot; nothing in runs without images."""
    if options.layout:
        return dict(zip(domains, options.layout[server_of(domains[0])], strict=True))
    return dict.fromkeys(domains, FIRST_IMAGE) if options.has_images else {}


def configured_image(server: SimulatedServer) -> str:
    """Return what a fresh domain boots while the cell has recorded no image: that of the free storage directory."""
    running = [server.hosted.images[domain] for domain in server.hosted.running]
    return min(server.options.layout[server.number], key=running.count) if server.options.layout else ""
