"""M9 in the simulator: all clocks jump, and each part of the rule is missed when it is taken out."""

from dataclasses import replace

import pytest

from agreement.identifiers import MemberId
from replica_manager.core.cell.entries import CellEntry, ClockAccepted
from replica_manager.core.health.clocks import ClockWatch, Instant
from replica_manager.core.manager import ManagerCore
from replica_manager.protocol.health import ClockReading
from tests.simulation.cell.canary import Canary, Plant
from tests.simulation.cell.options import Options, quiet
from tests.simulation.cell.rules import RuleBroken
from tests.simulation.cell.run import Run
from tests.simulation.cell.server import SimulatedServer
from tests.tiers import sample

pytestmark = pytest.mark.slow
DAY_US = 86_400_000_000


def jumping(jump_us: int = DAY_US, clock_steps: int = 0) -> Options:
    return replace(quiet(1), is_upgraded=True, requests_per_client=25, clock_jump_us=jump_us, clock_steps=clock_steps)


@pytest.mark.parametrize("jump_us", [-DAY_US, DAY_US])
def test_a_jump_of_all_clocks_is_reported_and_the_cell_recovers(jump_us: int) -> None:
    for seed in range(20):
        run = Run(seed, jumping(jump_us))
        run.go()
        events = run.history.events
        if events["service_time_ahead"] and (jump_us < 0 or events["service_time_released"]):
            return
    raise AssertionError("in no run did the service's time stand still")


class IgnoresTheService(ClockWatch):
    def look(self, now: Instant, service_us: int) -> list[tuple[str, dict[str, str]]]:
        return super().look(now, 0)


class IgnoresJumps(ClockWatch):
    def _jump_us(self, now: Instant) -> int:
        return 0


class IgnoresPeers(ClockWatch):
    def on_reading(self, member: MemberId, reading: ClockReading, now: Instant) -> None:
        pass


class IgnoresDelays(ClockWatch):
    """Takes the age of the slowest reading for a difference."""

    slowest_us = 0

    def on_reading(self, member: MemberId, reading: ClockReading, now: Instant) -> None:
        self.slowest_us = max(-5_000_000, min(self.slowest_us, reading.wall_us - now.wall_us))
        super().on_reading(member, ClockReading(now.wall_us + self.slowest_us, -self.slowest_us, is_steady=False), now)


class NeverReleases(ManagerCore):
    def propose(self, entry: CellEntry) -> None:
        if not isinstance(entry, ClockAccepted):
            super().propose(entry)


def watching(planted: type[ClockWatch]) -> Plant:
    def plant(server: SimulatedServer) -> None:
        server.clock_watch.__class__ = planted

    return plant


def never_release(server: SimulatedServer) -> None:
    server.core.__class__ = NeverReleases


CANARIES = {
    "freezes-silently": Canary(watching(IgnoresTheService), "^a wrong clock is named: service_time_ahead"),
    "ignores-jumps": Canary(watching(IgnoresJumps), "^a wrong clock is named: clock_jumped"),
    "ignores-peers": Canary(watching(IgnoresPeers), "^a wrong clock is named: clock_skew"),
    "ignores-delays": Canary(watching(IgnoresDelays), "^no right clock is called wrong"),
    "never-releases": Canary(never_release, "^the service's time runs again"),
}


@pytest.mark.parametrize("name", sample(CANARIES, keep=["ignores-jumps"]))
def test_a_rule_that_is_taken_out_is_missed(name: str) -> None:
    canary = CANARIES[name]
    with pytest.raises(RuleBroken, match=canary.rule):  # noqa: PT012
        for seed in range(20):
            Run(seed, jumping(clock_steps=2 if name == "ignores-peers" else 0), canary.plant).go()
