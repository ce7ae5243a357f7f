"""A new cell reaches the floor although it loses a server first (V4). `tests/upgrade/test_floor.py` has stored ones."""

from dataclasses import replace

import pytest

from agreement.changes import Entry
from replica_manager.core.cell.entries import command_name
from replica_manager.protocol.version import FLOOR_VERSION
from tests.simulation.cell.options import quiet
from tests.simulation.cell.run import Run
from tests.simulation.seeds import tiered

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("seed", tiered(test=1, long=10, release=40))
@pytest.mark.parametrize("f", [1, 2])
def test_v4_a_cell_that_loses_its_lowest_server_at_once_forces_the_floor_and_serves(seed: int, f: int) -> None:
    run = Run(seed, replace(quiet(f), is_upgraded=True, requests_per_client=10))
    run.servers[0].stop(with_domains=True)
    assert run.world.run_until(60_000_000, lambda: all(client.is_done for client in run.clients))
    run.check_safety()
    entries = [command_name(one) for one in run.history.longest_order if isinstance(one, Entry)]
    assert entries[:2] == ["VersionRaised", "VersionForced"]
    assert {server.core.cell.version for server in run.live} == {FLOOR_VERSION}
