"""A host works with the images of this release and of the previous one."""

import shutil
import subprocess
import sys
import sysconfig

import pytest

from exec_wrapper.protocol import image_interface
from tests.docs.pages import ROOT
from tests.upgrade.recordings import RELEASES

pytestmark = pytest.mark.slow
PREVIOUS = max(RELEASES)


@pytest.fixture
def guest(tmp_path):
    """The wrapper as an image has it: without the other packages."""
    shutil.copytree(ROOT / "exec_wrapper", tmp_path / "exec_wrapper")
    return tmp_path


def python(root, *arguments):
    """Run Python with the packages in `root` and the database drivers. `-S` hides the installed checkout."""
    environment = {"PYTHONPATH": sysconfig.get_path("platlib")}
    return subprocess.run([sys.executable, "-S", *arguments], cwd=root, env=environment, capture_output=True, text=True)


@pytest.mark.parametrize(
    "arguments",
    [
        (*image_interface.DESCRIBE_COMMAND[1:], "update"),
        (*image_interface.ADAPTER_COMMAND[1:], "setup"),
        ("-m", "exec_wrapper", "--link", "unix:link", "exec_wrapper.adapters.factory"),
    ],
)
def test_a_command_starts_in_an_image_of_the_previous_release_and_in_a_new_one(programs, guest, arguments):
    """Outside an image, it gets as far as reading the description."""
    for root in (programs[PREVIOUS], guest):
        assert "cannot read the service description" in python(root, *arguments).stderr


def test_a_service_sees_the_hooks_at_the_same_paths(programs, guest):
    program = """
from os.path import relpath
from exec_wrapper.adapters import shim
print(relpath(shim.PYTHON_HOOK), relpath(shim._HOOKS))
"""
    paths = python(guest, "-c", program).stdout
    assert paths == python(programs[PREVIOUS], "-c", program).stdout
    assert [(guest / path).is_dir() for path in paths.split()] == [True, True]
