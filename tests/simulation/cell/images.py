"""Images of a simulated cell: what the domains that boot them do, and an operator who rolls them out.

A good image says the same as all others, and gives its states in a format of its own besides all former ones.  A bad
one is wrong from its first domain's first vote on, or never gets there: it is one fault, for as long as it is rolled
out, since no more than one domain may run it.

Source: docs/protocol.md, M5.
"""

from collections.abc import Sequence
from typing import TYPE_CHECKING

from replica_manager.protocol.identifiers import DomainId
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
from tests.simulation.cell.version_1 import has_missed_a_roll_out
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


def is_bad(image: str) -> bool:
    """Whether domains on it are faulty."""
    return image.startswith("bad-")


def newest_format(image: str) -> int:
    """Return the newest format in which domains on it give their states."""
    return int(image.rpartition("-")[2]) if image else 1


class ImageOperator:
    """Rolls images out, each newer than all before."""

    def __init__(self, world: World, budget: "Budget", servers: "Sequence[SimulatedServer]") -> None:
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
        server.core.order_roll_out({one.number: image for one in chosen}, token)
        server.touch()
        if is_bad(image):
            self._budget.note_bad_image(token, image, server)
        elif draw.random() < CHANGE_OF_MIND:
            self._world.after(draw.randrange(1, 2_000_000), lambda: self._halt(server))
        return True

    @staticmethod
    def _halt(server: "SimulatedServer") -> None:
        if server.is_serving:
            server.core.halt_roll_out("the operator has doubts")
            server.touch()


def check_alone(booting: "SimulatedServer") -> None:
    """One domain alone runs an image that has proven nothing: `f+1` equal bugs would be a majority.

    Whoever boots one has read of every server that left before.  One of these may run on, unfenced, without knowing it;
    but on what is ordered behind its departure its domains do not vote, and on what is before it the new one does not.
    The same holds if the booting server is the one that has left without knowing it.
    """
    own = booting.core.cell

    def has_read_departure(cell: "CellState") -> bool:
        return cell.sequence > own.sequence and own.is_live(booting.number) and not cell.is_live(booting.number)

    others = [one for one in booting.peers if own.is_live(one.number) and not has_read_departure(one.core.cell)]
    present = dict.fromkeys((booting, *others))
    bad = [name for server in present for name in server.hosted.serving_on_bad_images()]
    require(len(bad) <= 1, "an unproven image runs once", bad)


def check_images(servers: "Sequence[SimulatedServer]", history: "History") -> None:
    """In the end every domain is on the image of its server, and none on a bad one."""
    for server in servers:
        cell = server.core.cell
        require(not any(map(is_bad, cell.roll_outs.settled.values())), "images", cell.roll_outs.settled)
        for record in (*cell.domains_in(Role.ACTIVE), *cell.domains_in(Role.PASSIVE)):
            wanted = cell.roll_outs.settled.get(record.server, "")
            is_undecided = cell.roll_outs.current is not None  # it waits for a server that is away
            is_allowed = (
                record.image == wanted or is_undecided or has_missed_a_roll_out(server.core, history, record.domain)
            )
            require(is_allowed, "images", f"{record}, settled is {wanted}")


def runs_bad_image(servers: "Sequence[SimulatedServer]", image: str) -> bool:
    """Whether a domain that is not retired runs it, as far as anybody knows."""
    return any(
        record.image == image and record.role is not Role.RETIRED
        for server in servers
        for record in server.core.cell.domains.values()
    )


def first_images(domains: Sequence[DomainId], options: Options) -> dict[DomainId, str]:
    """Return what the first domains of a server boot; nothing in runs without images."""
    return dict.fromkeys(domains, FIRST_IMAGE) if options.has_images else {}
