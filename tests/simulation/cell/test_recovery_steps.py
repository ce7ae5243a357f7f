"""Every step of a recovery, and at each of them everything that may end then: always safe, always back to whole."""

from collections.abc import Callable

import pytest

from replica_manager.core.cell.recoveries import LIGHTWEIGHT, RESILIENT, Recovery
from tests.simulation.cell.options import quiet
from tests.simulation.cell.run import Run
from tests.simulation.cell.step_faults import FAULTS, LOOK_US, cases, spoil_boots

pytestmark = pytest.mark.slow

BEGIN_US = 300_000

STEPS: dict[str, Callable[[Recovery], bool]] = {
    "begun": lambda _: True,
    "first one booted": lambda now: any(one.fresh for one in now.renewals),
    "all booted": lambda now: now.is_booted,
    "at the point": lambda now: now.point > 0,
    "first one filled": lambda now: any(one.is_filled for one in now.renewals),
    "first switch": lambda now: any(one.switched_at for one in now.renewals),
    "first one through": lambda now: bool(now.renewed),
}
IMPOSSIBLE = {("begun", "next generation ends")}
"""There is none then."""


@pytest.mark.parametrize(
    ("step", "fault", "kind", "target", "f"), cases(STEPS, [LIGHTWEIGHT, RESILIENT], [0, 1], [1, 2])
)
def test_a_fault_at_any_step_leaves_a_cell_that_is_whole_in_the_end(
    kind: str, step: str, fault: str, target: int, f: int
) -> None:
    run = Run(7 + target, quiet(f))
    done: list[bool] = []

    def begin() -> None:
        run.servers[0].core.order_recovery(kind, 5)
        run.servers[0].touch()
        look()

    def look() -> None:
        now = run.servers[target].core.cell.recoveries.current
        is_time = now is not None and STEPS[step](now) and (step, fault) not in IMPOSSIBLE
        if is_time and FAULTS[fault](run, run.servers[target]):
            done.append(True)
            return
        if run.world.now_us < 3_000_000:
            run.world.after(LOOK_US, look)

    run.world.after(BEGIN_US, begin)
    run.go()
    assert run.history.events["recovery_complete"] > 0
    assert done or (step, fault) in IMPOSSIBLE, "the fault never came"
    assert (run.history.events["boot spoiled"] > 0) == (FAULTS[fault] is spoil_boots)
