"""The shape of the source tree. The layers are import contracts in `pyproject.toml`."""

import graphlib
import re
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


def test_no_file_imports_from_a_test_file() -> None:
    """What tests share belongs in a plain module, or in a `conftest.py` if it is a fixture."""
    graph = grimp.build_graph("tests", cache_dir=None)
    test_files = [module for module in graph.modules if module.rpartition(".")[2].startswith("test_")]
    assert __name__ in test_files
    importers = {module: graph.find_modules_that_directly_import(module) for module in test_files}
    assert {module: found for module, found in importers.items() if found} == {}


def test_few_files_outside_deploy_and_the_configuration_ask_for_the_kind_of_cell() -> None:
    """A command gets what differs from `Deployment`, and other code asks for the fact that it needs."""
    question = re.compile(r'cell\.kind\b.*"(hosts|one-machine)"|\bhas_hosts\b|\bis_on_hosts\b')
    files = [file.relative_to(ROOT) for package in PACKAGES for file in (ROOT / package).rglob("*.py")]
    outside = [file for file in files if file.parts[1] not in ("deploy", "config")]
    asking = [str(file) for file in outside if question.search((ROOT / file).read_text())]
    assert 0 < len(asking) <= 10, asking
