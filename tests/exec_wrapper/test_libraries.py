"""The wrapper needs nothing but the standard library."""

import ast
import subprocess
import sys
from pathlib import Path

import pytest

import exec_wrapper
from images.recipe import RECIPES

FAULT_INJECTION = RECIPES / "fault_injection"
FILES = sorted(file for root in (Path(exec_wrapper.__file__).parent, FAULT_INJECTION) for file in root.rglob("*.py"))
LIBRARIES = {"mariadb": "pymysql", "postgresql": "psycopg2", "certificates": "cryptography"}
"""An image installs each with the feature that needs it. Only modules named after the feature may import it."""


def feature_of(path: Path) -> str:
    """Return the feature after which a module or its package is named; empty if there is none."""
    return next((name for name in LIBRARIES if name in (path.parent.name, path.stem.partition("_")[0])), "")


@pytest.mark.parametrize("path", FILES, ids=lambda path: path.name)
def test_it_imports_the_standard_library_alone(path: Path) -> None:
    """A guest has no package index."""
    for node in ast.walk(ast.parse(path.read_text())):
        if isinstance(node, ast.Import):
            modules = [alias.name for alias in node.names]
        elif isinstance(node, ast.ImportFrom):
            if node.level and FAULT_INJECTION in path.parents:
                continue  # the layer is a package of another name in a guest
            assert node.level == 0, "absolute imports only"
            modules = [node.module or ""]
        else:
            continue
        for module in modules:
            root = module.partition(".")[0]
            library = LIBRARIES.get(feature_of(path))
            assert root in ("exec_wrapper", library) or root in sys.stdlib_module_names, f"{path}: {module}"


@pytest.mark.parametrize(("feature", "library"), LIBRARIES.items())
@pytest.mark.slow
def test_an_image_without_a_feature_does_not_need_its_library(feature: str, library: str) -> None:
    """No other module may depend on the library, not even indirectly."""
    root = Path(exec_wrapper.__file__).parents[1]
    paths = [path for path in FILES if FAULT_INJECTION not in path.parents and feature_of(path) != feature]
    modules = [".".join(path.relative_to(root).with_suffix("").parts) for path in paths if path.stem[0] != "_"]
    program = f"import sys; sys.modules[{library!r}] = None; import {', '.join(modules)}"
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr


def test_there_is_something_to_check() -> None:
    """A moved package would pass unseen."""
    assert {"session.py", "host_link.py", "key_value.py", "service_faults.py", "channel_faults.py"} <= {
        path.name for path in FILES
    }
