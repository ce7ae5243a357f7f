"""Takes a wrapped service and its client through a lie, a recovery and a restart."""

from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor, wait

from replica_manager.byzantine.recovery import OUTVOTED
from replica_manager.deploy.machine.cell import LocalCell
from tests.vm.vm_cell import require_equal_states, run_spare
from tests.waiting import BOOT_TIMEOUT_S

_VISIT_INTERVAL_S = 5


def drill_lie(cell: LocalCell) -> str:
    run_spare(cell, "drill", "lie", "s1.g1", "--yes")
    return "s1.g1"


def _recover(cell: LocalCell) -> None:
    """With `pbft` and `rebft`, a server replaces an outvoted domain when the clock gives it its turn."""
    done = run_spare(cell, "recover", codes=(0, 1))
    if done.returncode:
        assert f"is replacing its domain already, because {OUTVOTED}" in done.stderr + done.stdout, done
        cell.wait_until_whole(BOOT_TIMEOUT_S)
        run_spare(cell, "recover")


def survive_disturbances(
    cell: LocalCell, visit: Callable[[], object], lie: Callable[[LocalCell], str] = drill_lie
) -> None:
    """Disturb a new cell, and require that no domain except the liar is ever outvoted.

    Args:
        visit: writes something new, and checks everything that the earlier visits have written.
        lie: makes one domain give a wrong reply, and returns its name.
    """
    visit()
    assert cell.events("request_disputed") == []
    liar = lie(cell)
    visit()
    cell.wait_until_whole(BOOT_TIMEOUT_S)
    with ThreadPoolExecutor() as pool:
        recovery = pool.submit(_recover, cell)
        while not wait([recovery], _VISIT_INTERVAL_S).done:
            visit()
        recovery.result()
    visit()
    require_equal_states(cell)
    run_spare(cell, "cell", "down", "--yes")
    cell.up()
    visit()
    require_equal_states(cell)
    disputes = [event["data"] for event in cell.events("request_disputed")]
    assert {tuple(dispute["dissenters"]) for dispute in disputes} == {(liar,)}, disputes
    assert cell.events("internal_error", "stray_change") == []
