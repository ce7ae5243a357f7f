"""Every step of a roll-out, and at each of them everything that may end then: always safe, always back to whole."""

from collections.abc import Callable
from dataclasses import replace

import pytest

from replica_manager.core.cell.recoveries import Recovery
from replica_manager.core.cell.rollouts import RollOut
from replica_manager.core.cell.state import CellState
from replica_manager.protocol.roles import Role
from tests.simulation.cell.options import Options, quiet
from tests.simulation.cell.run import Run
from tests.simulation.cell.step_faults import FAULTS, LOOK_US, cases

pytestmark = pytest.mark.slow

BEGIN_US = 300_000
IMAGE = "good-2"


def in_step(is_so: Callable[[RollOut, Recovery], bool]) -> Callable[[CellState], bool]:
    """Return whether a step is under way, and so far."""

    def look(cell: CellState) -> bool:
        roll_out, recovery = cell.roll_outs.current, cell.recoveries.current
        return roll_out is not None and recovery is not None and is_so(roll_out, recovery)

    return look


STEPS: dict[str, Callable[[CellState], bool]] = {
    "begun": lambda cell: cell.roll_outs.current is not None,
    "booting": in_step(lambda _, now: True),
    "booted": in_step(lambda _, now: now.is_booted),
    "at the point": in_step(lambda _, now: now.point > 0),
    "filled": in_step(lambda _, now: any(one.is_filled for one in now.renewals)),
    "switched": in_step(lambda roll_out, _: bool(roll_out.proving)),
    "proving": lambda cell: cell.recoveries.current is None and bool(getattr(cell.roll_outs.current, "proving", "")),
    "sleeper": in_step(lambda _, now: now.place is Role.PASSIVE),
    "second server": in_step(lambda roll_out, now: bool(roll_out.proved) and now.place is Role.ACTIVE),
}


@pytest.mark.parametrize(("step", "fault", "target", "f"), cases(STEPS, [0, 1], [1, 2]))
def test_a_fault_at_any_step_leaves_every_domain_on_the_image_of_its_server(
    step: str, fault: str, target: int, f: int
) -> None:
    """Whether it goes on, or back, or without a server; `check_images` looks at the end."""
    run = Run(11 + target, _options(f))
    done: list[bool] = []

    def begin() -> None:
        run.servers[0].core.order_roll_out({server.number: IMAGE for server in run.servers}, 5)
        run.servers[0].touch()
        look()

    def look() -> None:
        if STEPS[step](run.servers[target].core.cell) and FAULTS[fault](run, run.servers[target]):
            done.append(True)
        elif run.world.now_us < 6_000_000:
            run.world.after(LOOK_US, look)

    run.world.after(BEGIN_US, begin)
    run.go()
    assert done, "the fault never came"
    ends = ("roll_out_complete", "rolled_back", "roll_out_incomplete")
    assert sum(run.history.events[kind] for kind in ends) > 0
    assert all(server.core.cell.roll_outs.current is None for server in run.live)


def _options(f: int) -> Options:
    return replace(quiet(f), has_images=True, proving_votes=3)
