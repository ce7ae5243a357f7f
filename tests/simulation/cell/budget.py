"""The bound: at most `f` faults at a time, and at most `f` of the acceptors down.

The crash of a server, with everything on it, is one fault; every misbehaving domain is one.  A fault is over when its
domain is retired, every number that it can have voted on is stable, and redundancy is whole again: then the next one
may come, and repairs of repairs happen.  A crashed server's fault is over when it serves again; the loss of power of
the whole cell is apart from the bound, as long as everybody comes back.

Source: docs/internals/rules.md, S1.
"""

from collections.abc import Sequence

from replica_manager.protocol.identifiers import DomainId
from replica_manager.protocol.roles import Role
from tests.simulation.cell.clean_disks import Content
from tests.simulation.cell.images import runs_bad_image
from tests.simulation.cell.rest import missing_redundancy
from tests.simulation.cell.server import SimulatedServer


class Budget:
    """What is wrong at present."""

    def __init__(self, f: int, servers: Sequence[SimulatedServer]) -> None:
        """Nothing is wrong."""
        self._f = f
        self._servers = servers
        self.lost: set[int] = set()
        """Servers that crashed for good."""
        self.away: set[int] = set()
        """Servers that crashed, or that the others go on without, and that come back."""
        self.unreachable: set[int] = set()
        """Those of them that run."""
        self.witnesses_down = 0
        self._bad: set[DomainId] = set()
        self._bad_images: dict[int, tuple[str, SimulatedServer]] = {}
        """Token of a roll-out → its image, and where it was ordered."""
        self._damaged: list[tuple[SimulatedServer, Content]] = []
        """Clean disks. Such a fault is over when the disk and all its clones are gone."""
        self.is_poisoned = False
        """Whether a request is under way that kills who executes it."""

    @property
    def gone(self) -> set[int]:
        """Servers that are a fault at present."""
        return self.lost | self.away

    @property
    def remaining(self) -> list[SimulatedServer]:
        """Servers that are to stay in the cell."""
        return [server for server in self._servers if server.number not in self.gone]

    @property
    def free(self) -> int:
        """How many more faults may happen now."""
        self._release()
        free = 0 if self.is_poisoned else self._f - len(self.gone) - len(self._bad) - len(self._bad_images)
        free = max(0, free - len(self._damaged)) if self._damaged else free
        return min(free, self.free_acceptors) if self._is_baseline else free

    @property
    def free_acceptors(self) -> int:
        """How many more acceptors may go down now."""
        leaving = len(self._bad) if self._is_baseline else 0
        return self._f - len(self.gone) - self.witnesses_down - leaving

    @property
    def _is_baseline(self) -> bool:
        """Whether each server has one domain. A server that loses it leaves, and is no acceptor any more."""
        return not self._servers[0].options.mode.has_passive_replicas

    def note_bad(self, domain: DomainId) -> None:
        """A domain misbehaves from now on."""
        assert self.free > 0
        self._bad.add(domain)

    def note_damaged(self, server: SimulatedServer, content: Content) -> None:
        assert self.free > 0
        self._damaged.append((server, content))

    def note_bad_image(self, token: int, image: str, server: SimulatedServer) -> None:
        """A bad image is rolled out: at most one domain runs it, whenever that is."""
        assert self.free > 0
        self._bad_images[token] = (image, server)

    def note_poison(self) -> None:
        """A request is under way that kills who executes it: that is more than the bound allows, so nothing else is
        wrong meanwhile."""
        assert self.free == self._f
        self.is_poisoned = True

    def end_poison(self) -> None:
        """It was dealt with."""
        self.is_poisoned = False

    def _release(self) -> None:
        if (self._bad or self.away or self._bad_images or self._damaged) and self.is_whole():
            self._damaged = [
                (server, content)
                for server, content in self._damaged
                if any(content is one for one in server.clean_disks.contents.values())
                or not all(map(self._is_over, content.clones))
            ]
            self.away.clear()
            over = [
                token for token, (image, server) in self._bad_images.items() if self._has_ended(token, image, server)
            ]
            for token in over:
                del self._bad_images[token]
            self._bad = {domain for domain in self._bad if not self._is_over(domain)}

    def is_whole(self) -> bool:
        """Whether everybody who did not crash for good serves, and all see redundancy restored."""
        if self.unreachable:
            return False
        present = [server for server in self._servers if server.number not in self.lost]
        expected = [server.number for server in present]
        return all(
            server.is_serving
            and list(server.core.cell.live_servers) == expected
            and missing_redundancy(server.core) is None
            for server in present
        )

    def _has_ended(self, token: int, image: str, server: SimulatedServer) -> bool:
        """Whether a roll-out was refused, or everybody has read its end and nobody runs the image any more.

        One whose order was lost with its server counts for ever.
        """
        if isinstance(server.core.parts.roll_out.asked.get(token), str):
            return True
        has_ended = all(
            any(one.token == token for one in server.core.cell.roll_outs.ended) for server in self.remaining
        )
        return has_ended and not runs_bad_image(self.remaining, image)

    def _is_over(self, domain: DomainId) -> bool:
        formers = self._servers[0].history.formers
        if not all(self._is_over(resumed) for resumed, former in formers.items() if former == domain):
            return False  # the fault has come back with its disk
        for server in self.remaining:
            record = server.core.cell.domains.get(domain)
            if record is None:
                continue
            if record.role is not Role.RETIRED or server.core.parts.buffer.prefix < record.since:
                return False
        return True
