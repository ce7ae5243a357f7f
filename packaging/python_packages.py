"""Creates the checkout's virtual environment, and installs the lock files into it."""

import hashlib
import importlib.util
import os
import shutil
import subprocess
import sys
import sysconfig
from pathlib import Path

VENV = Path(".venv")
PYTHON = VENV / "bin/python"
LOCKS = Path("packaging/locks")
_BUILD_TOOLS = "build.txt"
_ONLY_LOCKED = ("--no-deps", "--no-build-isolation", "--use-pep517")
"""In an isolated build, pip would fetch the newest build tools."""
_INTO_VENV = ("--no-user", "--target=", f"--prefix={VENV.absolute()}", "--root=/")
"""Overrides a destination in the user's pip configuration. The rest of it, such as the index, still applies."""
_LIBRARIES = Path(sysconfig.get_path("purelib", "venv", {"base": str(VENV)}))


class Stamp:
    """Remembers in the environment that a step was completed with certain inputs."""

    def __init__(self, step: str, *inputs: object) -> None:
        self._file = _LIBRARIES.parent / f"setup-{step}.stamp"
        self._digest = hashlib.sha256(repr(inputs).encode()).hexdigest()

    def is_current(self) -> bool:
        """Return whether the step can be skipped."""
        return self._file.exists() and self._file.read_text() == self._digest

    def write(self) -> None:
        """Record that the step is complete."""
        self._file.parent.mkdir(parents=True, exist_ok=True)
        self._file.write_text(self._digest)


def remove_other_environment() -> bool:
    """Delete the environment if it is for another version of Python. Return whether it was."""
    is_other = any(VENV.glob("lib/python3*")) and not _LIBRARIES.is_dir()
    if is_other:
        shutil.rmtree(VENV)
    return is_other


def is_installed(lock: str) -> bool:
    """Return whether `install` has completed for this lock file as it is now."""
    return PYTHON.exists() and _stamp(lock).is_current()


def install(lock: str, *options: str) -> None:
    """Install the packages of a lock file, with their hashes checked. `options` are for pip."""
    _forget_partial_packages()
    _create()
    if lock != _BUILD_TOOLS and not is_installed(_BUILD_TOOLS):
        install(_BUILD_TOOLS, *options)
    _pip("install", *_INTO_VENV, *_ONLY_LOCKED, "--require-hashes", *options, f"--requirement={LOCKS / lock}")
    _stamp(lock).write()


def install_checkout() -> None:
    """Install this checkout as editable, with the locked build tools."""
    refuse_moved_environment()
    files = (Path("pyproject.toml"), Path("replica_manager/system/release.py"))
    stamp = Stamp("checkout", Path.cwd(), *map(Path.read_bytes, files))
    if not stamp.is_current():
        _forget_partial_packages()
        _pip("install", *_INTO_VENV, *_ONLY_LOCKED, "--editable", ".")
        stamp.write()


def refuse_moved_environment() -> None:
    """Exit if the environment was set up in another place. Its scripts would run the programs there."""
    record, here = VENV / "setup-place", os.fsencode(VENV.resolve())
    if not record.exists():
        record.write_bytes(here)
    elif (former := record.read_bytes()) != here:
        sys.exit(f"error: .venv was moved or copied from {os.fsdecode(former)}; delete .venv and run make again")


def _stamp(lock: str) -> Stamp:
    return Stamp(lock, (LOCKS / lock).read_bytes())


def _forget_partial_packages() -> None:
    """Make pip install a package again if it was interrupted. It writes `INSTALLER` after the package's files."""
    for metadata in _LIBRARIES.glob("*.dist-info"):
        if not (metadata / "INSTALLER").exists():
            shutil.rmtree(metadata)


def _create() -> None:
    if not PYTHON.exists():
        for dangling in VENV.glob("bin/python*"):
            dangling.unlink()
        # A link to the interpreter, such as pyenv's, may lie in a directory that other users cannot enter.
        subprocess.run([Path(sys.executable).resolve(), "-m", "venv", "--without-pip", VENV], check=True)
    if any(_LIBRARIES.glob("pip-*.dist-info/RECORD")):
        return
    if not importlib.util.find_spec("ensurepip"):
        sys.exit("error: this Python lacks ensurepip; install its package for venv, or set PYTHON to another one")
    subprocess.run([PYTHON, "-Im", "ensurepip", "--default-pip"], stdout=subprocess.DEVNULL, check=True)


def _pip(*arguments: str) -> None:
    # pip and the build tools write paths into files as UTF-8, so they must read them as UTF-8 in every locale.
    pip = (PYTHON, "-Xutf8", "-Im", "pip", "--quiet", "--disable-pip-version-check")
    subprocess.run([*pip, *arguments], env=os.environ | {"PYTHONUTF8": "1"}, check=True)
