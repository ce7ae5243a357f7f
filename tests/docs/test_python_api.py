"""Every name that `docs/reference/python-api.md` offers can be imported."""

import importlib
import importlib.util
import re
from pathlib import Path

import pytest

DOCUMENT = (Path(__file__).parents[2] / "docs" / "reference" / "python-api.md").read_text()
ROWS = re.findall(r"^\| `([\w.]+)` \| (.*?) \|", DOCUMENT, re.MULTILINE)
PROGRAMS = re.findall(r"`([\w.]+)`", DOCUMENT.partition("`python -m` runs")[2].partition("\n")[0])


@pytest.mark.parametrize(("module", "cell"), ROWS, ids=[module for module, _ in ROWS])
def test_the_names_of_a_row_import(module: str, cell: str) -> None:
    names = re.findall(r"`(\w+)`", cell)
    imported = __import__(module, fromlist=names)  # like `from module import ...`, which also finds submodules
    assert names
    assert [name for name in names if not hasattr(imported, name)] == []


def test_no_row_is_overlooked() -> None:
    assert len(ROWS) == DOCUMENT.count("\n| `") > 0


def test_the_programs_have_an_entry_point() -> None:
    programs = [name for name in PROGRAMS if name != "spare"]
    assert programs
    for name in programs:
        spec = importlib.util.find_spec(name)
        assert spec is not None, name
        if spec.submodule_search_locations is None:
            assert 'if __name__ == "__main__":' in Path(str(spec.origin)).read_text(), name
        else:
            assert importlib.util.find_spec(f"{name}.__main__") is not None, name
