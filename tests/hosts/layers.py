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
from tests.hosts.guest_root import RELEASE, cache_directory, cached, guest_root
from tests.hosts.package import build_package

CHECKOUT = Path(__file__).parents[2]
CURRENT, NEXT = "1.0", "1.1"
"""The two versions under which this checkout is packaged."""
RELEASED = {"0.4.0": "7314de44", "0.5.0": "38d9f8c7"}
"""The commits of other versions."""
_SOURCES = ("agreement", "exec_wrapper", "images", "packaging", "replica_manager", "pyproject.toml")
"""What can change the behaviour of a guest."""
_DEPENDENCIES = f"""
apt-get update
apt-get install --yes --no-install-recommends libvirt0 ca-certificates haproxy keepalived curl ansible-core
apt-get install --yes --no-install-recommends python3-libvirt  # for former releases
systemctl disable haproxy
cat > /etc/pythonX.Y/sitecustomize.py << 'END'
{Path(__file__).with_name("guest_sitecustomize.py").read_text()}
END
"""


def package_of(version: str) -> Path:
    """Return the package file of `CURRENT`, `NEXT` or one of `RELEASED`. The latter need Debian 12."""
    if version in RELEASED:
        built = cached(f"package-{RELEASED[version]}", lambda directory: _build_release(directory, version))
    else:
        built = cached(f"{_generation()}/package-{version}", lambda directory: build_package(directory, version))
    (file,) = built.glob("*.deb")
    return file


def with_dependencies(release: str = RELEASE) -> list[Path]:
    """Return the layers of a host with Debian's packages for SPARE, a front and a workstation, the uppermost first."""
    root, script = guest_root(release), _DEPENDENCIES.replace("X.Y", GUEST_PYTHON[release])
    name = f"dependencies-{hashlib.sha256((root.name + script).encode()).hexdigest()[:12]}"
    return [cached(name, lambda layer: _record(layer, [root], script))]


def installed(version: str, release: str = RELEASE) -> list[Path]:
    """Return the layers of a host on which this version is installed."""
    below, packages = with_dependencies(release), package_of(version).parent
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
    """Build a former release as its users did: with Debian's Python and its own locks. It is not compiled."""
    with tempfile.TemporaryDirectory() as tree:
        environment = {**os.environ, "PYTHONPATH": tree, "SPARE_PURE_PYTHON": "1"}
        run = functools.partial(subprocess.run, cwd=tree, env=environment, check=True)
        run(["git", "clone", "--quiet", "--no-checkout", "--shared", CHECKOUT, tree])
        run(["git", "checkout", "--quiet", RELEASED[version]])
        run(["/usr/bin/python3", "-m", "venv", "--without-pip", ".venv"])
        python = f"{tree}/.venv/bin/python"
        install = [sys.executable, "-Im", "pip", f"--python={python}", "install", "--quiet", "--no-compile"]
        run([*install, "--requirement=packaging/locks/run.txt", "--requirement=packaging/locks/build.txt"])
        run([*install, "--no-deps", "--no-build-isolation", "--editable", "."])
        run([python, "packaging/build_deb.py", "--version", version, "--output", directory])


@functools.cache
def _generation() -> str:
    """Return the name of the cache's directory for the present source. Delete the others, unless they may be in use."""
    libraries = sorted({(library.name, library.version) for library in metadata.distributions()})
    digest = hashlib.sha256(repr((sys.version, libraries, os.environ.get("SPARE_PURE_PYTHON"))).encode())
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
