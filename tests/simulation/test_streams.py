"""The simulation of streams passes, and fails without each of their rules."""

from pathlib import Path

import pytest

from exec_wrapper.adapters.daemons.streams.leases import Leases
from replica_manager.intake.stream_visits import StreamVisits
from tests.scratch import scratch_directory
from tests.simulation.streams import Simulation


def simulate(seeds: range) -> list[Simulation]:
    with scratch_directory() as directory:
        simulations = [Simulation(seed, Path(directory)) for seed in seeds]
        for simulation in simulations:
            simulation.run()
    return simulations


@pytest.mark.parametrize("seeds", [range(3), pytest.param(range(3, 500), marks=pytest.mark.long)])
def test_each_side_gets_a_prefix_and_an_open_stream_lacks_nothing(seeds: range) -> None:
    links = [link for simulation in simulate(seeds) for link in simulation.links]
    assert any(link.is_open and link.client_sent and link.server_sent for link in links)
    assert any(link.is_complete for link in links)
    assert any(link.has_read_end and link.client_sent for link in links)


def test_a_seed_decides_everything() -> None:
    first, second = ([(one.name, one.client_got) for one in simulate(range(1))[0].links] for _ in range(2))
    assert first == second


@pytest.mark.parametrize(
    ("owner", "name", "replacement"),
    [
        (StreamVisits, "_start_over", lambda self: setattr(self, "_visit", None)),
        (StreamVisits, "_report_end", lambda self, name, kind: None),
        (StreamVisits, "shut", lambda self, name: None),
        (StreamVisits, "_cut", lambda self, is_dead: None),
        (Leases, "contradicts", lambda self, listener, receipt: False),
        (Leases, "end", lambda self, listener: None),
    ],
)
def test_it_fails_without_a_rule(monkeypatch: pytest.MonkeyPatch, owner: type, name: str, replacement) -> None:
    monkeypatch.setattr(owner, name, replacement)
    with pytest.raises(AssertionError, match=r"H4|H5|missing"):
        simulate(range(200))
