"""The shape of the source tree. The layers are import contracts in `pyproject.toml`."""

import graphlib
from pathlib import Path

import grimp

ROOT = Path(__file__).parents[1]
PACKAGES = ("agreement", "benchmarks", "exec_wrapper", "images", "replica_manager", "rubis_adapter")


def test_the_replica_manager_has_few_loose_files() -> None:
    assert len(list((ROOT / "replica_manager").glob("*.py"))) <= 5


def test_there_is_no_import_cycle_between_files() -> None:
    """Imports inside functions and under `TYPE_CHECKING` count too."""
    graph = grimp.build_graph(*PACKAGES, cache_dir=None)
    imports = {module: graph.find_modules_directly_imported_by(module) for module in graph.modules}
    assert len(list(graphlib.TopologicalSorter(imports).static_order())) == len(imports)


def test_a_former_path_gives_the_same_objects() -> None:
    from replica_manager.cell import cell_state
    from replica_manager.standing import Standing

    from replica_manager.core.cell.state import CellState
    from replica_manager.protocol.member_state import MemberState

    assert (cell_state.CellState, Standing) == (CellState, MemberState)
