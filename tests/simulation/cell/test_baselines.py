"""The baselines under the same random faults as SPARE, as far as they tolerate them, and under fixed ones."""

from dataclasses import replace

import pytest

from replica_manager.protocol.identifiers import DomainId
from replica_manager.protocol.modes import BASELINES, ModeName
from tests.simulation.cell.misbehaviour import WrongReply
from tests.simulation.cell.options import Options, draw_options, quiet
from tests.simulation.cell.rules import RuleBroken
from tests.simulation.cell.run import Run, run_seed
from tests.simulation.seeds import tiered

SEEDS = tiered(test=2, long=10, release=20)
CRASH_US = 600_000
KEPT = ("f", "clients", "crashes", "returns", "power_losses", "loss", "isolation", "domain_kills", "exports")
"""Some of what is drawn."""


def options_of(mode: ModeName, seed: int) -> Options:
    """Nothing goes wrong but what the test does."""
    return replace(quiet(1 + seed % 2), requests_per_client=20, mode_name=mode)


def crash_one(mode: ModeName, seed: int) -> Run:
    """One server crashes, for good, after a while; the run is checked."""
    run = Run(seed, options_of(mode, seed))
    victim = run.world.random.choice(run.servers)

    def crash() -> None:
        run.faults.budget.lost.add(victim.number)
        victim.stop(with_domains=True)

    run.world.after(CRASH_US, crash)
    run.go()
    return run


@pytest.mark.slow
@pytest.mark.parametrize("mode", BASELINES)
@pytest.mark.parametrize("seed", SEEDS)
def test_a_server_crashes_and_every_rule_holds(mode: ModeName, seed: int) -> None:
    """Everybody is answered, once and rightly, and nothing is kept at the end."""
    run = crash_one(mode, seed)
    assert len(run.history.operations) >= 60
    assert len(run.live) == len(run.servers) - 1
    assert not run.history.faulty


def lie_once(mode: ModeName, seed: int) -> Run:
    """A domain gives wrong replies from the start; the run is checked."""
    run = Run(seed, options_of(mode, seed))
    server = run.world.random.choice(run.servers)
    name = DomainId(f"s{server.number}.g1")
    run.faults.budget.note_bad(name)
    server.misbehave(name, WrongReply(run.world.random))
    run.go()
    return run


@pytest.mark.slow
@pytest.mark.parametrize("seed", SEEDS)
def test_a_domain_lies_in_appbft_and_every_rule_holds(seed: int) -> None:
    """It is convicted, its server comes back with a fresh domain, and no client has seen a lie."""
    run = lie_once("appbft", seed)
    (liar,) = run.history.faulty
    record = run.servers[0].core.cell.domains[DomainId(liar)]
    assert record.reason.startswith(("convicted", "server")), record
    assert not record.is_counted


def test_a_domain_that_lies_in_crash_is_believed_and_the_checkers_find_it() -> None:
    """What they find in appbft's place: they can fail."""
    with pytest.raises(RuleBroken):
        lie_once("crash", 0)


@pytest.mark.slow
@pytest.mark.parametrize("mode", BASELINES)
@pytest.mark.parametrize("seed", tiered(test=2, long=16, release=68))
def test_a_seed_with_everything_that_a_baseline_tolerates(mode: ModeName, seed: int) -> None:
    """Losses, crashes and returns, losses of power, and in appbft misbehaving domains."""
    run_seed(seed, mode_name=mode)


@pytest.mark.slow
def test_the_mode_changes_nothing_of_what_a_seed_draws_for_spare() -> None:
    """Seeds of SPARE stay what they were, and baselines keep what does not concern them."""
    for seed in range(200):
        drawn = draw_options(seed)
        assert drawn.mode_name == "spare"
        for mode in BASELINES:
            baseline = draw_options(seed, mode)
            assert [getattr(baseline, name) for name in KEPT] == [getattr(drawn, name) for name in KEPT]
            assert baseline.recoveries == baseline.recovery_updates == 0
