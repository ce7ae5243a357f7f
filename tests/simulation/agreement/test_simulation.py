"""Schedules that the correct code survives, and planted mistakes that the checkers must find."""

import dataclasses
import random

import pytest

from agreement.paxos.reconfiguration import Reconfiguration
from tests.simulation.agreement.checkers import TwoHistories
from tests.simulation.agreement.cluster import Cluster
from tests.simulation.agreement.options import Options
from tests.simulation.agreement.planted import PLANTED, ClusterWithHastyDepartures
from tests.simulation.agreement.process import Process
from tests.simulation.agreement.run import Liveness, run_seed
from tests.simulation.marks import Mark, reaching
from tests.tiers import long, release, sample

SEEDS_MAX = 60
"""Each planted mistake is found within this many schedules."""


def options_for_hunting(tolerated_faults: int) -> Options:
    """Return options for a network that loses nothing but is often partitioned, which the classic mistakes need."""
    return dataclasses.replace(
        Options.draw(random.Random(0)),
        tolerated_faults=tolerated_faults,
        safety_ms=30_000,
        proposal_interval_ms=80,
        fault_interval_ms=1_500,
        delay_max_ms=10,
        loss=0.0,
        duplication=0.0,
        straggling=0.0,
        sync_max_ms=5,
        compaction_interval=100_000,
        history_bytes_max=10_000_000,
        goes_by_wire=False,
    )


@pytest.mark.parametrize("tolerated_faults", [1, long(2), long(3)])
@pytest.mark.parametrize("first_seed", [0, release(100)])
@pytest.mark.slow
def test_no_schedule_violates_a_guarantee(tolerated_faults: int, first_seed: int) -> None:
    """Every server delivers the same history, and after the faults everything that was proposed is delivered."""
    for seed in range(first_seed, first_seed + 12):
        options = Options.draw(random.Random(seed), tolerated_faults)
        print(f"seed {seed}: {options}")
        assert run_seed(seed, options=options).delivered > 0


@pytest.mark.parametrize("tolerated_faults", [1, 2])
@pytest.mark.slow
@pytest.mark.long
def test_no_schedule_violates_a_guarantee_without_witnesses(tolerated_faults: int) -> None:
    """Fencing replaces the witnesses, and a restarted server waits for the others."""
    for seed in range(12):
        options = Options.draw(random.Random(seed), tolerated_faults, has_witnesses=False)
        print(f"seed {seed}: {options}")
        assert run_seed(seed, options=options).recovered_after_ms < 120_000


@pytest.mark.parametrize("seeds", [range(4), long(range(4, 40))], ids=["few", "many"])
@pytest.mark.slow
def test_no_older_copy_and_no_lost_majority_violates_a_guarantee(seeds: range) -> None:
    """A restored member joins as a new one. A single survivor continues with everything that was delivered."""
    noticed = 0
    for seed in seeds:
        options = Options.draw(random.Random(seed), 1 + seed % 2, has_witnesses=seed % 4 != 3)
        options = dataclasses.replace(
            options,
            safety_ms=8_000,
            fault_interval_ms=300,
            proposal_interval_ms=80,
            restores_copies=True,
            loses_majority=True,
        )
        print(f"seed {seed}: {options}")
        noticed += run_seed(seed, options=options).older_copies
    assert noticed


@pytest.mark.slow
def test_a_slow_server_is_not_removed_while_the_next_configuration_would_lack_a_quorum() -> None:
    lacks_quorum = "following.witnesses and following.rule.outcome(answering) is not QuorumOutcome.REACHED"
    with reaching(Mark(Reconfiguration._is_dispensable, "return not following.witnesses", lacks_quorum)):
        assert run_seed(640959).delivered > 0


@pytest.mark.slow
def test_a_seed_gives_the_same_schedule_again() -> None:
    """Everything is drawn from the seed, so a failure can be reproduced."""
    assert run_seed(5) == run_seed(5)


@pytest.mark.parametrize("mistake", sample(sorted(PLANTED), keep=["lying-disk"]))
@pytest.mark.slow
def test_a_planted_mistake_splits_the_cell_within_few_schedules(mistake: str) -> None:
    """The checkers find each mistake, and the correct code passes the same schedule."""
    options = options_for_hunting(tolerated_faults=2)
    if mistake == "lying-disk":
        options = dataclasses.replace(options, tolerated_faults=1, fault_interval_ms=200, sync_max_ms=50)
    if mistake == "older-copy":
        options = dataclasses.replace(options, tolerated_faults=1, fault_interval_ms=400, restores_copies=True)
    found = next((seed for seed in range(SEEDS_MAX) if splits(PLANTED[mistake], seed, options)), None)
    assert found is not None, f"{mistake} was not found in {SEEDS_MAX} schedules"
    assert not splits(Cluster, found, options)


@pytest.mark.slow
def test_a_server_that_leaves_before_another_knows_it_stalls_the_cell_within_few_schedules() -> None:
    options = dataclasses.replace(options_for_hunting(tolerated_faults=1), safety_ms=0, loss=0.2)
    stalls = []
    for seed in range(20):
        run_seed(seed, options=options)
        try:
            run_seed(seed, ClusterWithHastyDepartures, options, liveness_ms=10_000)
        except Liveness as error:
            stalls.append(str(error))
    assert stalls
    assert all(stall.startswith("no progress without") for stall in stalls)


def splits(cluster_type: type[Cluster], seed: int, options: Options) -> bool:
    """Return whether two servers deliver different histories. Other violations do not count here."""
    try:
        run_seed(seed, cluster_type, options, liveness_ms=10_000)
    except TwoHistories:
        return True
    except AssertionError:
        return False
    return False


@pytest.mark.slow
def test_a_timer_that_expires_during_a_pause_runs_afterwards() -> None:
    """In this schedule, a new witness gets no message after its pause, and must still announce itself."""
    has_expired = "isinstance(self.node, Witness) and self._timer_ms is None and self.node.next_timer_ms() is not None"
    with reaching(Mark(Process.resume, "self._arm_timer()", has_expired)):
        assert run_seed(9858).witness_replacements == 1
