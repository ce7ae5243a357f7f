"""The module paths of each release work on hosts and in guests, and hosts work with the images of other releases."""

import importlib
import pkgutil
import shutil
import subprocess
import sys
import sysconfig
from pathlib import Path

import pytest

from exec_wrapper.protocol import image_interface
from exec_wrapper.stores.dumps.errors import Notes
from images.overlay import GUEST_ROOT
from tests.upgrade.python_names import PROGRAMS, ROOT
from tests.upgrade.recordings import RELEASES, content

pytestmark = pytest.mark.slow
RELEASE_0_2_0, RELEASE_0_3_0 = 3, 4


@pytest.fixture
def guest(tmp_path):
    """The wrapper as an image has it: without the other packages, and with the marks."""
    shutil.copytree(ROOT / "exec_wrapper", tmp_path / "exec_wrapper")
    for mark in image_interface.MARKS:
        in_guest(tmp_path, mark).parent.mkdir(exist_ok=True)
        in_guest(tmp_path, mark).touch()
    return tmp_path


def in_guest(root, path):
    return root / Path(path).relative_to(GUEST_ROOT)


def python(root, *arguments):
    """Run Python with the packages in `root` and the database drivers. `-S` hides the installed checkout."""
    environment = {"PYTHONPATH": sysconfig.get_path("platlib")}
    return subprocess.run([sys.executable, "-S", *arguments], cwd=root, env=environment, capture_output=True, text=True)


def modules_below(package, name):
    yield name
    for module in pkgutil.iter_modules([str(package)]):
        if module.name not in PROGRAMS:
            yield from modules_below(package / module.name, f"{name}.{module.name}")


@pytest.mark.needs("module:libvirt")
@pytest.mark.parametrize("version", RELEASES)
def test_every_module_imports(programs, version):
    """`test_interface` checks the names in them, and so misses the modules that have none."""
    packages = [path.parent for path in programs[version].glob("*/__init__.py")]
    modules = [module for package in packages for module in modules_below(package, package.name)]
    assert len(modules) > 200
    for module in modules:
        importlib.import_module(module)


def test_the_classes_and_functions_of_the_wrapper_import_in_a_guest(guest):
    names = {
        tuple(name.split(":"))
        for version in RELEASES
        for name, parameters in content(version, "interface")["python"].items()
        if name.startswith("exec_wrapper") and parameters is not None
    }
    assert {("exec_wrapper.wire", "Execute"), ("exec_wrapper.adapters.sql.results", "Spool")} <= names
    lines = ["from importlib.util import find_spec", "assert not find_spec('agreement')"]
    lines += [f"from {module} import {name}" for module, name in sorted(names) if "." not in name]
    (guest / "program.py").write_text("\n".join(lines))
    done = python(guest, "program.py")
    assert done.returncode == 0, done.stderr


@pytest.mark.parametrize(
    "arguments",
    [
        (*image_interface.DESCRIBE_COMMAND[1:], "update"),
        (*image_interface.ADAPTER_COMMAND[1:], "setup"),
        ("-m", "exec_wrapper", "--link", "unix:link", "exec_wrapper.adapters.adapter"),
    ],
)
def test_a_command_starts_in_the_oldest_image_and_in_a_new_one(programs, guest, arguments):
    """Outside an image, it gets as far as reading the description."""
    for root in (programs[RELEASE_0_2_0], guest):
        assert "cannot read the service description" in python(root, *arguments).stderr


def test_the_relay_command_of_a_stored_description_runs_the_relay(guest):
    former = python(guest, "-m", "exec_wrapper.adapters.stores.redis.relay")
    assert "exec_wrapper/stores/redis/relay.py" in former.stderr, "it fails there for lack of arguments"
    assert former.stderr == python(guest, "-m", "exec_wrapper.stores.redis.relay").stderr


def test_the_marks_tell_the_images_of_earlier_releases_apart(programs):
    for mark in image_interface.MARKS:
        assert in_guest(programs[RELEASE_0_3_0], mark).is_file()
        assert not in_guest(programs[RELEASE_0_2_0], mark).exists()


def test_an_earlier_host_finds_its_marks_and_log_lines(programs, guest, caplog):
    Notes().add("a note")
    assert [record.name for record in caplog.records] == [image_interface.NOTES_LOGGER]
    program = f"""
from images.child_process import _ANNOUNCED
from replica_manager.admin.services import moving
assert _ANNOUNCED.match("{image_interface.SERVICE_LOGGER}: set-up step: install")
assert moving._NOTE_PREFIX == "{image_interface.NOTES_LOGGER}: "
print(moving._DUMP_READER, moving._LIVE_COPIES)
"""
    done = python(programs[RELEASE_0_3_0], "-c", program)
    assert [in_guest(guest, path).exists() for path in done.stdout.split()] == [True, True], done.stderr


def test_a_service_sees_the_hooks_at_the_same_paths(programs, guest):
    program = """
from os.path import relpath
from exec_wrapper.adapters import shim
print(relpath(shim.PYTHON_HOOK), relpath(shim._HOOKS))
"""
    paths = python(guest, "-c", program).stdout
    assert paths == python(programs[RELEASE_0_3_0], "-c", program).stdout
    assert [(guest / path).is_dir() for path in paths.split()] == [True, True]


@pytest.mark.parametrize("kind", ["mariadb", "postgresql"])
def test_the_dump_readers_import_in_an_image_of_release_0_2_0(programs, tmp_path, kind):
    shutil.copytree(programs[RELEASE_0_2_0] / "exec_wrapper", tmp_path / "exec_wrapper")
    (tmp_path / "exec_wrapper/stores").symlink_to(ROOT / "exec_wrapper/stores")
    program = f"""
from exec_wrapper.adapters.stores.store import StoreError
from exec_wrapper.stores.dumps.old_images import dump_reader
assert issubclass(dump_reader({kind!r}).DumpError, StoreError)
"""
    done = python(tmp_path, "-c", program)
    assert done.returncode == 0, done.stderr
