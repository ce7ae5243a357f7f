"""M9: clocks that jump on all servers, the operator who corrects them, and the rules for the alarms.

The checker knows the true offsets, which no server does.
"""

import random
from collections import Counter
from collections.abc import Hashable, Sequence
from functools import partial
from itertools import pairwise

from agreement.changes import Entry
from replica_manager.core.cell.entries import ClockAccepted, decode_entry
from replica_manager.core.health.clocks import Instant
from replica_manager.protocol.health import ClockReading, Kind
from tests.simulation.cell.checkers import SKEW_US, Model
from tests.simulation.cell.client import SimulatedClient
from tests.simulation.cell.history import History
from tests.simulation.cell.network import Network
from tests.simulation.cell.rules import RuleBroken, require
from tests.simulation.cell.server import EPOCH_US, SimulatedServer
from tests.simulation.cell.world import World

LOOK_US = 1_000_000
DELAYS_US = (200, 200, 200, 40_000, 3_000_000)
"""Of a reading. The longest would look like a wrong clock to a server that ignored it."""
WRONG_US = 5 * SKEW_US
"""A difference that no delay can hide."""
LOOKS_TO_TELL = 12
"""A fault must be reported after this many checks, and may still be for as many after its end."""
TRIES = 60


def check_timestamps(history: History, model: Model) -> None:
    """The service's time rises, except across a `ClockAccepted`, and no intake server's clock pushes it beyond the
    leaders' by more than the allowed skew.
    """
    order, stamps = history.longest_order, dict(zip(model.request_sequences, model.timestamps_us, strict=True))
    for (sequence, one), (next_sequence, next_one) in pairwise(stamps.items()):
        between = (decode_entry(entry.payload) for entry in order[sequence:next_sequence] if isinstance(entry, Entry))
        is_allowed = one < next_one or any(isinstance(entry, ClockAccepted) for entry in between)
        require(is_allowed, "timestamps rise", f"{next_one} at {next_sequence} after {one}")
    newest_us, limit_us = max(stamps.values(), default=0), history.leader_clock_us + SKEW_US + len(stamps)
    require(newest_us <= limit_us, "timestamps keep to the leader's clock", (newest_us, limit_us))


def instant(server: SimulatedServer) -> Instant:
    """Return both clocks of a server's host."""
    return Instant(server.world.now_us, server.wall_us)


class Clocks:
    """Lets the servers watch their clocks, makes all clocks jump once, and checks what the servers say."""

    def __init__(self, world: World, network: Network, servers: Sequence[SimulatedServer], jump_us: int) -> None:
        """Schedule the jump, its correction, and an operator who accepts the clocks in the midst of other faults."""
        self._world, self._network, self._servers = world, network, servers
        self._draw = draw = random.Random(world.random.random())
        self._look_count = 0
        self._lasting: Counter[Hashable] = Counter()
        """Per process and true fault: the consecutive checks at which it was beyond doubt."""
        self._seen_at: dict[tuple[int, Kind], int] = {}
        """Per server and kind: the last check at which there was any reason for that condition."""
        self._first_offsets = [server.clock_offset_us for server in servers]
        self._has_stepped: set[int] = set()
        at_us, lasts_us = draw.randrange(200_000, 3_000_000), draw.choice((100_000, 1_500_000, None))
        for server in servers:
            world.after(at_us + draw.randrange(50_000), partial(self._step, server, jump_us))
            if lasts_us is not None:
                world.after(at_us + lasts_us + draw.randrange(50_000), partial(self._step, server, -jump_us))
        if lasts_us is not None and draw.random() < 0.5:
            world.after(at_us + lasts_us + draw.randrange(50_000, 1_500_000), self._release)
        world.after(LOOK_US, self._look)

    def _step(self, server: SimulatedServer, step_us: int) -> None:
        server.clock_offset_us += step_us
        self._note_reasons()

    def _release(self) -> None:
        for server in self._servers:
            if server.is_serving:
                server.core.propose(ClockAccepted(server.wall_us))
                server.touch()
                return

    # -- the servers' checks -----------------------------------------------------------------------------------

    def _look(self) -> None:
        self._world.after(LOOK_US, self._look)
        self._look_count += 1
        self._note_reasons()
        running = [server for server in self._servers if server.is_up]
        for server in running:
            for kind, data in server.clock_watch.look(instant(server), server.core.cell.newest_clock_us):
                server.history.event(server.number, data.get("condition", kind))
            for peer in (one for one in running if self._can_compare(server, one)):
                reading = server.clock_watch.reading_for(peer.own, instant(server))
                peer.later(self._draw.choice(DELAYS_US), partial(self._arrive, server, peer, reading))
        self._check(running)

    def _can_compare(self, one: SimulatedServer, other: SimulatedServer) -> bool:
        return one is not other and not self._network.is_cut(one.own, other.own)

    def _arrive(self, sender: SimulatedServer, receiver: SimulatedServer, reading: ClockReading) -> None:
        receiver.clock_watch.on_reading(sender.own, reading, instant(receiver))

    # -- the checker -------------------------------------------------------------------------------------------

    def _note_reasons(self) -> None:
        offsets = [server.clock_offset_us for server in self._servers]
        for server in self._servers:
            if server.clock_offset_us != self._first_offsets[server.number]:
                self._has_stepped.add(server.number)
            reasons = {
                Kind.CLOCK_SKEW: max(offsets) - min(offsets) > SKEW_US,
                Kind.CLOCK_JUMPED: server.number in self._has_stepped,
                Kind.SERVICE_TIME_AHEAD: server.core.cell.last_timestamp_us > server.wall_us,
            }
            self._seen_at |= {(server.number, kind): self._look_count for kind, is_so in reasons.items() if is_so}

    def _check(self, running: Sequence[SimulatedServer]) -> None:
        faults: dict[Hashable, tuple[SimulatedServer, Kind]] = {}
        moved = [one.clock_offset_us - first for one, first in zip(self._servers, self._first_offsets, strict=True)]
        for server in running:
            process = (server.number, server.life)
            if server.core.cell.last_timestamp_us > server.wall_us + WRONG_US:
                faults[process, "ahead"] = (server, Kind.SERVICE_TIME_AHEAD)
            if min(map(abs, moved)) > WRONG_US:
                faults[process, "jumped"] = (server, Kind.CLOCK_JUMPED)
            for peer in (one for one in running if self._can_compare(server, one)):
                if abs(peer.wall_us - server.wall_us) > WRONG_US:
                    # A step of either clock outdates the readings that are on their way, so the count starts anew.
                    clocks = (server.clock_offset_us, peer.clock_offset_us)
                    faults[process, peer.number, peer.life, clocks] = (server, Kind.CLOCK_SKEW)
            for told in server.clock_watch.conditions:
                seen_at = self._seen_at.get((server.number, told.kind), -2 * LOOKS_TO_TELL)
                require(self._look_count - seen_at <= LOOKS_TO_TELL, "no right clock is called wrong", told.text)
        self._lasting = Counter({key: self._lasting[key] + 1 for key in faults})
        for key, (server, kind) in faults.items():
            is_told = kind in {one.kind for one in server.clock_watch.conditions}
            require(is_told or self._lasting[key] < LOOKS_TO_TELL, "a wrong clock is named", f"{kind} at {key}")

    # -- the way back ------------------------------------------------------------------------------------------

    def recover(self, client: SimulatedClient) -> None:
        """Leave the clocks as they are for a while, then follow the runbook until the service's time is right."""
        self._wait(LOOKS_TO_TELL + 1)
        for server, first_us in zip(self._servers, self._first_offsets, strict=True):
            self._step(server, first_us - server.clock_offset_us)
        self._wait(4)  # until the last readings of the wrong clocks have arrived
        for server in self._servers:
            server.clock_watch.accept(instant(server))
        self._has_stepped.clear()
        for _ in range(TRIES):
            began_us = EPOCH_US + self._world.now_us
            self._release()
            client.send_one_more()
            self._wait(1)
            serving = [server for server in self._servers if server.is_serving]
            if serving and all(self._has_recovered(server, began_us) for server in serving):
                return
        raise RuleBroken(f"the service's time runs again: {[one.clock_watch.conditions for one in self._servers]}")

    def _has_recovered(self, server: SimulatedServer, began_us: int) -> bool:
        cell, kinds = server.core.cell, {one.kind for one in server.clock_watch.conditions}
        return not kinds and began_us - WRONG_US < cell.last_timestamp_us < server.wall_us + SKEW_US

    def _wait(self, looks: int) -> None:
        self._world.run_until(self._world.now_us + looks * LOOK_US, lambda: False)
