"""Lists this machine's processes, networks, mounts, loop devices and control groups, to find what a cell leaves."""

from benchmarks.harness.machine_traces import left_behind, machine_traces
from tests.vm.vm_cell import OperatedCell
from tests.waiting import until

Traces = dict[str, list[str]]


def traces_of(cell: OperatedCell) -> Traces:
    """Return the current resources of this machine, including the processes of `cell`."""
    return machine_traces(str(cell.file.parent), cell.config.cell.name)


def require_nothing_left(cell: OperatedCell, before: Traces) -> None:
    """Wait until the machine has its earlier resources, and the cell's runtime directory is empty."""
    until(lambda: not left_behind(before, traces_of(cell)), "nothing is left behind", timeout_s=30.0)
    assert not cell.machines()
    assert not cell.paths.runtime_dir.exists()
