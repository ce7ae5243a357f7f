"""Code for guests, hosts' Ansible and applications works on the oldest Python that it may find there."""

import re
import subprocess
import sys
import sysconfig
import tomllib
from collections.abc import Iterator
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[1]
PYTHON = "/usr/bin/python3.11"
ROLE = "replica_manager/deploy/hosts/ansible/roles/spare"
HOOK = "exec_wrapper/adapters/python_hook"
PATTERNS = tomllib.loads((ROOT / "pyproject.toml").read_text())["tool"]["ruff"]["per-file-target-version"]
PRODUCT = ("exec_wrapper", "rubis_adapter", "replica_manager", "images/fabric", "images/recipes", "images/services/job")
"""The other files are sites and programs for tests, which need their images."""
STARTING = (HOOK, "rubis_adapter/auction/wsgi.py")
"""To import these is to run them."""

# Libraries come from Debian or from our environment. Stand-ins replace those that are compiled for our Python.
IMPORT = f"""
import importlib, importlib.machinery, sys, unittest.mock
import ansible.module_utils

COMPILED = ("cryptography", "fabric_protos", "google", "psycopg", "psycopg2")

class StandIns:
    def find_spec(self, name, path, target=None):
        if name.partition(".")[0] in COMPILED:
            return importlib.machinery.ModuleSpec(name, self, is_package=True)
    def create_module(self, spec):
        return None
    def exec_module(self, module):
        module.__getattr__ = lambda name: unittest.mock.MagicMock()

sys.path.append("{sysconfig.get_path("purelib")}")
sys.meta_path.insert(0, StandIns())
ansible.module_utils.__path__.append("{ROLE}/module_utils")
for name in sys.argv[1:]:
    importlib.import_module(name)
"""


def expanded(pattern: str) -> Iterator[str]:
    """Yield a pattern for each choice in braces."""
    if choices := re.search(r"\{(.*?)\}", pattern):
        for choice in choices[1].split(","):
            yield from expanded(pattern.replace(choices[0], choice, 1))
    else:
        yield pattern


def matches(pattern: str) -> list[str]:
    return [str(path.relative_to(ROOT)) for path in ROOT.glob(pattern) if path.suffix == ".py"]


GLOBS = [pattern for patterns in PATTERNS for pattern in expanded(patterns)]
FILES = sorted(file for pattern in GLOBS for file in matches(pattern))


def module_name(file: str) -> str:
    """Ansible puts a role's utilities into a package of its own."""
    path = file.replace(f"{ROLE}/module_utils", "ansible/module_utils")
    return path.removesuffix(".py").removesuffix("/__init__").replace("/", ".")


@pytest.fixture
def guest(tmp_path: Path) -> Path:
    """A tree with the listed files and their data, in which no other code of the project can be imported."""
    for file in (path for pattern in GLOBS for path in ROOT.glob(pattern) if path.is_file() and path.suffix != ".pyc"):
        link = tmp_path / file.relative_to(ROOT)
        link.parent.mkdir(parents=True, exist_ok=True)
        link.symlink_to(file)
    return tmp_path


def test_each_pattern_names_files_of_its_own() -> None:
    assert [pattern for pattern in GLOBS if not matches(pattern)] == []
    assert len(FILES) == len(set(FILES))
    assert set(PATTERNS.values()) == {"py311"}


@pytest.mark.slow
@pytest.mark.needs(PYTHON, "ansible-playbook", "rq", "/usr/lib/python3/dist-packages/celery")
def test_python_3_11_imports_it(guest: Path) -> None:
    files = [file for file in FILES if file.startswith(PRODUCT) and not file.startswith(STARTING)]
    done = subprocess.run([PYTHON, "-c", IMPORT, *map(module_name, files)], cwd=guest, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr


@pytest.mark.long
def test_it_calls_nothing_that_python_3_11_lacks() -> None:
    files = [file for file in FILES if file.startswith(PRODUCT) and not (ROOT / file).is_symlink()]
    command = [sys.executable, "-m", "mypy", "--python-version=3.11", "--follow-imports=silent", *files]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout


def test_the_hook_is_written_for_python_3_8() -> None:
    """Ruff reports newer syntax, and with FA102 the annotations that 3.8 cannot evaluate."""
    command = [sys.executable, "-m", "ruff", "check", "--isolated", "--target-version=py38", "--select=FA102", HOOK]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout
