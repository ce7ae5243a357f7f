"""Builds the shim once in each process."""

import atexit
import functools
import shutil
import subprocess
import tempfile
from pathlib import Path

import pytest

from exec_wrapper.adapters.shim import compile_command
from tests.needs import need

pytest.register_assert_rewrite("tests.exec_wrapper.stores.contract")


@pytest.fixture(scope="session")
def shim_library() -> str:
    return compiled_shim()


@functools.cache  # pytest runs a session's fixture again for each module that imports it.
def compiled_shim() -> str:
    """Return the path of the shim, which is readable by the users that databases run as."""
    need("gcc")
    directory = tempfile.mkdtemp(prefix="spare-shim-")
    atexit.register(shutil.rmtree, directory)
    Path(directory).chmod(0o755)
    subprocess.run([*compile_command(f"{directory}/shim.so"), "-Wall", "-Werror"], check=True)
    return f"{directory}/shim.so"
