"""Builds the shim once."""

import subprocess
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from exec_wrapper.adapters.shim import compile_command

pytest.register_assert_rewrite("tests.exec_wrapper.stores.contract")


@pytest.fixture(scope="session")
def shim_library() -> Iterator[str]:
    """The compiled shim, readable by the users that databases run as."""
    with tempfile.TemporaryDirectory(prefix="spare-shim-") as directory:
        Path(directory).chmod(0o755)
        subprocess.run([*compile_command(f"{directory}/shim.so"), "-Wall", "-Werror"], check=True)
        yield f"{directory}/shim.so"
