"""Q1 and Q2 in the simulator: nobody waits for a timeout after a planned stop, unless a part of a rule is taken out."""

from dataclasses import replace

import pytest

from agreement.paxos.election import Election
from replica_manager.core.membership.planned_stop import PlannedStop, Step
from tests.simulation.cell.options import quiet
from tests.simulation.cell.run import Run

pytestmark = pytest.mark.slow


def slowest_ms(f: int) -> float:
    """Stop the first leader while clients write, and return the longest time that one of them has waited."""
    run = Run(f, replace(quiet(f), is_upgraded=True, think_us=100_000))
    run.world.after(1_000_000, lambda: run.faults.of_servers.planned_stop_of(run.servers[0]))
    run.go()
    assert run.history.events["rejoining"]
    return max(one.replied_us - one.invoked_us for one in run.history.operations) / 1000


ELECTION_MS = quiet(1).agreement_settings().election_timeout_min_ms


@pytest.mark.parametrize("f", [1, 2])
def test_no_client_waits_for_an_election_or_a_crash_timeout(f: int) -> None:
    assert slowest_ms(f) < ELECTION_MS / 2


def test_clients_wait_if_the_server_exits_without_leaving(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(PlannedStop, "next_step", lambda *_, **__: Step.EXIT)
    assert slowest_ms(1) > ELECTION_MS


def test_clients_wait_if_the_leader_has_no_successor(monkeypatch: pytest.MonkeyPatch) -> None:
    enter = Election.enter_configuration

    def forget_the_leader(election: Election, led_before: bool) -> None:
        election._context.leader = None
        enter(election, led_before)

    monkeypatch.setattr(Election, "enter_configuration", forget_the_leader)
    assert slowest_ms(1) > ELECTION_MS / 2
