"""Scrubs under the simulator's faults, and planted mistakes in rule D4."""

from dataclasses import replace

import pytest

from replica_manager.core.cell.copies import copies
from replica_manager.core.cell.effects import StateCompared
from replica_manager.core.cell.entries import Stopped
from replica_manager.core.recovery.scrub import Scrub
from replica_manager.protocol.identifiers import DomainId
from tests.simulation.cell.canary import Plant, in_part
from tests.simulation.cell.options import Options, draw_options, quiet
from tests.simulation.cell.rules import RuleBroken, require
from tests.simulation.cell.run import Run
from tests.simulation.seeds import SCRUB_SEEDS

pytestmark = pytest.mark.slow

SCRUBS_END_US = 4_000_000


def scrubbing(seed: int, options: Options, plant: Plant | None = None) -> Run:
    """Return a run in which servers begin scrubs at random times, even during each other's."""
    run = Run(seed, options, plant)
    draw = run.world.random

    def compare() -> None:
        run.faults.pending_count -= 1
        if (server := draw.choice(run.servers)).is_serving:
            server.core.scrub.compare(draw.choice((0, 10_000)))
            server.touch()

    for _ in range(8):
        run.faults.pending_count += 1
        run.world.after(draw.randrange(SCRUBS_END_US), compare)
    return run


def check_blame(run: Run) -> None:
    history = run.history
    for index, (_, kind, data) in enumerate(history.core_events):
        if kind == "replica_damaged":
            was_faulty = data["domain"] in history.faulty or index < history.lied_until.get(data["domain"], 0)
            require(was_faulty, "a scrub blames no correct domain", data)


@pytest.mark.parametrize("seed", SCRUB_SEEDS)
def test_every_rule_holds_while_servers_scrub(seed: int) -> None:
    run = scrubbing(seed, draw_options(seed))
    run.go()
    check_blame(run)


def run_with_rot(plant: Plant | None) -> None:
    """One passive replica gets a row that no request touches. Later another domain reports damage to its disk."""
    run = scrubbing(1, replace(quiet(1), is_upgraded=True, is_blocking=True), plant)
    rotten, reporting = DomainId("s0.g2"), DomainId("s1.g2")
    run.world.run_until(500_000, lambda: False)
    run.history.faulty[rotten] = "latent"
    run.servers[0].domains[rotten].rows[b"unused"] = b"rotten"
    run.world.run_until(SCRUBS_END_US + 2_000_000, lambda: False)
    check_blame(run)
    require(not run.servers[0].core.cell.is_present(rotten), "damage at rest is repaired", rotten)
    run.servers[1].core.scrub.on_damage(reporting, "its journal")
    run.servers[1].touch()
    run.world.run_until(run.world.now_us + 500_000, lambda: False)
    run.go()
    assert not {rotten, reporting} & {one.domain for one in copies(run.servers[0].core.cell)}


def test_d4_damage_that_no_request_touches_is_repaired() -> None:
    run_with_rot(None)


class OnlyCompares(Scrub):
    def _judge(self, effect: StateCompared) -> None:
        pass


class GuessesOnATie(Scrub):
    def _judge(self, effect: StateCompared) -> None:
        for name, digest in effect.digests:
            if digest != effect.digests[0][1]:
                self._accuse(DomainId(name), "it differs from the first")


class RetiresAtOnce(Scrub):
    def on_damage(self, domain: DomainId, text: str) -> None:
        self._propose(Stopped(domain, text, self._cell.sequence))


@pytest.mark.parametrize(
    ("mistake", "rule"),
    [
        (OnlyCompares, "damage at rest is repaired"),
        (GuessesOnATie, "a scrub blames no correct domain"),
        (RetiresAtOnce, "suspicion alone gives nobody up"),
    ],
)
def test_a_planted_mistake_in_scrubs_is_found(mistake: type[Scrub], rule: str) -> None:
    with pytest.raises(RuleBroken, match=rule):
        run_with_rot(in_part("scrub", mistake))
