"""Packages of SPARE, and overlay layers that save a guest the work of installing them.

All are cached until the product's source changes. `python -m tests.hosts.layers` builds those that `make test` uses.
"""

import contextlib
import fcntl
import functools
import hashlib
import os
import shlex
import shutil
import subprocess
import sys
import tempfile
from importlib import metadata
from pathlib import Path

from images.wheels import GUEST_PYTHON
from tests.hosts import debian13
from tests.hosts.guest_root import RELEASE, cache_directory, cached, guest_root
from tests.hosts.package import build_package

CHECKOUT = Path(__file__).parents[2]
CURRENT, NEXT = "1.0", "1.1"
"""The two versions under which this checkout is packaged."""
RELEASED = {"0.2.0": "80131387", "0.3.0": "2e26e652"}
"""The commits of other versions."""
_FORMER_LIBRARIES = ("msgspec<0.23",)
"""What those versions require, and this checkout's environment does not have."""
_SOURCES = ("agreement", "exec_wrapper", "images", "packaging", "replica_manager", "pyproject.toml")
"""What can change the behaviour of a guest."""
_DEPENDENCIES = f"""
apt-get update
apt-get install --yes --no-install-recommends python3-libvirt haproxy keepalived curl ansible-core
systemctl disable haproxy
cat > /etc/pythonX.Y/sitecustomize.py << 'END'
{Path(__file__).with_name("guest_sitecustomize.py").read_text()}
END
"""


def package_of(version: str, release: str = RELEASE) -> Path:
    """Return the package file of `CURRENT`, `NEXT` or one of `RELEASED`."""
    build = debian13.build_package if release == debian13.RELEASE else build_package
    make = _build_release if version in RELEASED else build
    name = f"{_generation()}/package-{version}-{release}"
    (file,) = cached(name, lambda directory: make(directory, version)).glob("*.deb")
    return file


def with_dependencies(release: str = RELEASE) -> list[Path]:
    """Return the layers of a host with Debian's packages for SPARE, a front and a workstation, the uppermost first."""
    root, script = guest_root(release), _DEPENDENCIES.replace("X.Y", GUEST_PYTHON[release])
    name = f"dependencies-{hashlib.sha256((root.name + script).encode()).hexdigest()[:12]}"
    return [cached(name, lambda layer: _record(layer, [root], script))]


def installed(version: str, release: str = RELEASE) -> list[Path]:
    """Return the layers of a host on which this version is installed."""
    below, packages = with_dependencies(release), package_of(version, release).parent
    name = f"{_generation()}/installed-{version}-{below[0].name}"
    lower = [*below, guest_root(release)]
    return [cached(name, lambda layer: _record(layer, lower, "dpkg --install /mnt/*.deb", packages)), *below]


def precompiled(version: str, release: str = RELEASE) -> list[Path]:
    """Return a layer with only the byte-compiled release. Installing this version then skips its slowest step."""

    def link(layer: Path) -> None:
        subprocess.run(
            ["cp", "-al", "--parents", "usr/lib/spare/releases", layer], cwd=installed(version, release)[0], check=True
        )

    return [cached(f"{_generation()}/precompiled-{version}-{release}", link)]


def _record(layer: Path, below: list[Path], script: str, shared: Path | None = None) -> None:
    """Run `script` in a guest's file system, with `shared` as /mnt, and leave what it changes in `layer`."""
    lower = ":".join(map(str, below))
    commands = [
        ["mkdir", "work", "root"],
        ["mount", "-t", "overlay", "-o", f"lowerdir={lower},upperdir={layer},workdir=work,volatile", "overlay", "root"],
        ["mount", "-t", "proc", "proc", "root/proc"],
        ["mount", "--rbind", "/dev", "root/dev"],
        *([["mount", "--bind", str(shared), "root/mnt"]] if shared else []),
        ["chroot", "root", "sh", "-ec", script],
    ]
    unshare = (
        "unshare",
        "--mount",
        "--net",
        "--pid",
        "--kill-child",
        "sh",
        "-ec",
        "\n".join(map(shlex.join, commands)),
    )
    environment = {"PATH": "/usr/sbin:/usr/bin:/sbin:/bin", "DEBIAN_FRONTEND": "noninteractive"}
    with tempfile.TemporaryDirectory(dir=layer.parent) as scratch:
        done = subprocess.run(unshare, cwd=scratch, env=environment, capture_output=True, text=True, check=False)
    assert done.returncode == 0, (done.stdout + done.stderr)[-4000:]


def _build_release(directory: Path, version: str) -> None:
    with tempfile.TemporaryDirectory() as tree, tempfile.TemporaryDirectory() as libraries:
        install = [sys.executable, "-m", "pip", "install", "--quiet", "--disable-pip-version-check"]
        subprocess.run([*install, "--target", libraries, *_FORMER_LIBRARIES], check=True)
        subprocess.run(["git", "clone", "--quiet", "--no-checkout", "--shared", CHECKOUT, tree], check=True)
        subprocess.run(["git", "checkout", "--quiet", RELEASED[version]], cwd=tree, check=True)
        command = [sys.executable, "packaging/build_deb.py", "--version", version, "--output", directory]
        subprocess.run(command, cwd=tree, env={**os.environ, "PYTHONPATH": f"{tree}:{libraries}"}, check=True)


@functools.cache
def _generation() -> str:
    """Return the name of the cache's directory for the present source. Delete the others, unless they may be in use."""
    libraries = sorted({(library.name, library.version) for library in metadata.distributions()})
    digest = hashlib.sha256(repr((libraries, os.environ.get("SPARE_PURE_PYTHON"))).encode())
    listing = ["git", "ls-files", "-z", "--cached", "--others", "--exclude-standard", *_SOURCES]
    for name in sorted(subprocess.check_output(listing, cwd=CHECKOUT, text=True).split("\0")):
        if (file := CHECKOUT / name).is_file():
            digest.update(f"\0{name}\0{file.stat().st_mode}\0".encode() + file.read_bytes())
    own = cache_directory() / f"source-{digest.hexdigest()[:12]}"
    own.parent.mkdir(parents=True, exist_ok=True)
    lock = os.open(own.parent, os.O_RDONLY)  # held until this process exits
    with contextlib.suppress(BlockingIOError):
        fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        for stale in set(own.parent.glob("source-*")) - {own}:
            shutil.rmtree(stale)
    fcntl.flock(lock, fcntl.LOCK_SH)
    return own.name


if __name__ == "__main__":
    installed(CURRENT)
