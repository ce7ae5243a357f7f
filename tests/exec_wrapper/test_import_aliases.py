"""Threads may import former paths at the same time. tests/upgrade checks the paths themselves."""

import importlib
import sys

import pytest

FILES = {
    "__init__": "from exec_wrapper.import_aliases import install_on_demand; install_on_demand(__name__)",
    "moved_names": "MODULES, NAMES = {'.former': '.current.*'}, {}",
    "current/__init__": "import _imp; HELD_GLOBAL_LOCK = _imp.lock_held()",
    "current/part": "import sys; PLACEHOLDER = sys.modules['moving.former.part']; VALUE = 7",
}


@pytest.fixture
def package(tmp_path, monkeypatch):
    (tmp_path / "moving/current").mkdir(parents=True)
    for name, source in FILES.items():
        (tmp_path / f"moving/{name}.py").write_text(source)
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr(sys, "meta_path", list(sys.meta_path))
    yield importlib.import_module("moving")
    for name in [name for name in sys.modules if name.partition(".")[0] == "moving"]:
        del sys.modules[name]


def test_a_thread_that_has_waited_with_the_placeholder_finds_the_names_in_it(package):
    assert importlib.import_module("moving.former.part").PLACEHOLDER.VALUE == 7


def test_a_thread_that_has_waited_with_the_finder_can_still_use_it(package):
    finder = sys.meta_path[0]
    importlib.import_module("moving.former")

    assert finder.find_spec("moving.former.part", [])
    assert not finder.find_spec("moving.former.absent", [])


def test_no_package_is_imported_under_the_global_lock_which_could_deadlock(package):
    importlib.import_module("moving.former.part")

    assert not package.current.HELD_GLOBAL_LOCK
