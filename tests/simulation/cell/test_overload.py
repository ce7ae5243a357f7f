"""Overloaded hosts delay suspicion; every rule of the simulator must hold nevertheless."""

import pytest

from tests.simulation.cell.options import draw_options
from tests.simulation.cell.run import SAFETY_PHASE_US, Run
from tests.simulation.seeds import tiered


@pytest.mark.parametrize("seed", tiered(test=2, long=10, release=40))
@pytest.mark.slow
def test_faults_are_handled_while_hosts_are_overloaded(seed: int) -> None:
    run = Run(seed, draw_options(seed))

    def measure() -> None:
        for server in run.live:
            if server.number == 0 or seed % 2:
                cpu_s = dict.fromkeys(server.domains, run.world.now_us / 1e7)
                server.core.on_host_load(4.0, cpu_s, run.world.now_ms)
                server.touch()

    for time_us in range(100_000, SAFETY_PHASE_US // 2, 1_000_000):
        run.world.after(time_us, measure)
    run.go()
    assert run.history.events["host_overloaded"] > 0
