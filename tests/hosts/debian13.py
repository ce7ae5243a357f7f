"""Runs this checkout's code on Debian 13, with that release's Python, compiler and database servers.

`python -m tests.hosts.debian13 python3 -m pytest FILE` runs a command there, in a container without a network. The
Python libraries have the same versions as here. The checkout is read-only, and nothing else is kept.
"""

import hashlib
import os
import shlex
import subprocess
import sys
import tempfile
import tomllib
from importlib import metadata
from pathlib import Path

from images.wheels import GUEST_PYTHON
from replica_manager.system.directories import data_directory
from tests.hosts.guest_root import cached_root

RELEASE = "trixie"
CHECKOUT = Path(__file__).parents[2]
PACKAGES = (
    *("python3-libvirt", "binutils", "gcc", "libc6-dev", "python3-dev", "procps", "iproute2", "e2fsprogs", "mount"),
    *("mariadb-server", "postgresql", "python3-pymysql", "python3-psycopg2"),
)
_LIBRARIES = (
    *("pytest", "pytest-timeout", "pytest-xdist", "hypothesis", "hatchling", "packaging", "mypy", "setuptools"),
    *("redis", "psycopg[binary]"),
)
"""What the tests of stores and the build of the package need, besides SPARE's dependencies."""


def libraries() -> Path:
    """Return a cached directory with the Python libraries, for the Python of Debian 13."""
    project = tomllib.loads((CHECKOUT / "pyproject.toml").read_text())["project"]
    wanted = [*project["dependencies"], *project["optional-dependencies"]["fast"], *_LIBRARIES]
    versions = "".join(sorted({f"{one.name}=={one.version}\n" for one in metadata.distributions()}))
    name = hashlib.sha256(repr((wanted, versions)).encode()).hexdigest()[:12]
    target = (data_directory() / "hosts" / f"libraries-{name}").resolve()
    if not target.exists():
        with tempfile.TemporaryDirectory(dir=target.parent) as scratch:
            Path(scratch, "versions").write_text(versions)
            pip = [sys.executable, "-m", "pip", "install", "--quiet", "--no-compile", "--only-binary=:all:"]
            options = [f"--python-version={GUEST_PYTHON[RELEASE]}", "--constraint=versions", "--target=libraries"]
            subprocess.run([*pip, *options, *wanted], cwd=scratch, check=True)
            Path(scratch, "libraries").rename(target)
    return target


def run(*command: str, output: Path | None = None) -> int:
    """Run a command in the checkout, and return its exit code. It may write to the directory `output`, as /mnt."""
    root = cached_root(RELEASE, PACKAGES, "true")
    with tempfile.TemporaryDirectory(prefix="spare-debian13-") as scratch:
        script = [
            "ip link set lo up; mkdir upper work root tmp; chmod 1777 tmp",
            f"mount -t overlay overlay -o lowerdir={root},upperdir=upper,workdir=work,volatile root",
            "mount -t proc proc root/proc; mount --rbind /dev root/dev; mount --bind tmp root/tmp",
            f"mount --mkdir --bind -o ro {shlex.quote(str(CHECKOUT))} root/src",
            f"mount --mkdir --bind -o ro {libraries()} root/usr/local/lib/python{GUEST_PYTHON[RELEASE]}/dist-packages",
            *([f"mount --bind {shlex.quote(str(output))} root/mnt"] if output else []),
            # The command is not process 1, which would have to reap orphans.
            f"chroot root env --chdir=/src PYTHONPATH=/src {shlex.join(command)}; exit",
        ]
        unshare = ("unshare", "--mount", "--net", "--ipc", "--pid", "--kill-child", "bash", "-ec", "\n".join(script))
        environment = {"PATH": "/usr/sbin:/usr/bin", "LANG": "C.UTF-8", "PYTHONPYCACHEPREFIX": "/var/cache/python"}
        environment |= {"PYTEST_ADDOPTS": "-p no:cacheprovider", "HYPOTHESIS_STORAGE_DIRECTORY": "/tmp/hypothesis"}
        environment["CFLAGS"] = os.environ.get("CFLAGS", "")
        return subprocess.run(unshare, cwd=scratch, env=environment, check=False).returncode


def build_package(directory: Path, version: str) -> Path:
    """Build this checkout as `version` for Debian 13, and return the package's path in `directory`."""
    # The checkout is read-only there, and the compiler writes to it.
    copy = "mkdir /tmp/src; tar -c --exclude=./var --exclude=./.venv --exclude=./.git . | tar -xC /tmp/src; cd /tmp/src"
    build = f"PYTHONPATH=/tmp/src python3 packaging/build_deb.py --version {shlex.quote(version)} --output /mnt"
    assert run("sh", "-ec", f"{copy}; {build}", output=directory) == 0
    (package,) = directory.glob("*.deb")
    return package


if __name__ == "__main__":
    sys.exit(run(*sys.argv[1:]))
