"""Builds the shim once in each test run."""

import subprocess
from pathlib import Path

import pytest

from exec_wrapper.adapters.shim import compile_command
from tests.needs import need
from tests.scratch import fill_once, run_directory

pytest.register_assert_rewrite("tests.exec_wrapper.stores.contract")


@pytest.fixture(scope="session")
def shim_library() -> str:
    return compiled_shim()


def compiled_shim() -> str:
    """Return the path of the shim, which is readable by the users that databases run as."""
    need("gcc")
    return str(fill_once(run_directory() / "shim", _compile) / "shim.so")


def _compile(directory: Path) -> None:
    directory.chmod(0o755)
    subprocess.run([*compile_command(f"{directory}/shim.so"), "-Wall", "-Werror"], check=True)
