"""Scrubs under the simulator's faults and lies: rule X10. The seeds are chosen as for mode `spare`."""

import pytest

from tests.simulation.byzantine.options import draw_options
from tests.simulation.byzantine.run import Run
from tests.simulation.seeds import SCRUB_SEEDS

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("seed", SCRUB_SEEDS)
def test_every_rule_holds_while_servers_scrub(seed: int) -> None:
    options = draw_options(seed)
    run = Run(seed, options)
    cell, draw = run.cell, run.cell.world.random

    def compare() -> None:
        if (server := draw.choice(list(cell.servers.values()))).is_up:
            server.core.scrub.compare(0)
            server.touch()

    for _ in range(8):
        cell.world.after(draw.randrange(options.faults_ms * 1000), compare)
    run.go()
