"""The root file system of a fresh Debian host, and an apt repository for it. Both are built once and cached."""

import hashlib
import subprocess
from collections.abc import Callable
from pathlib import Path

from images.apt_sources import proxy_options, sources_for
from replica_manager.system.directories import data_directory
from tests.needs import need
from tests.scratch import fill_once

RELEASE = "bookworm"
INSTALLED = ("systemd-sysv", "dbus", "openssh-server", "python3", "iproute2", "procps")
"""What a minimal server image has. None of SPARE's own dependencies belongs here."""
OFFERED = (
    *("python3-libvirt", "e2fsprogs", "ansible-core", "python3-apt", "rsync", "sudo"),
    *("qemu-system-x86", "qemu-utils", "libvirt-daemon-system", "libvirt-daemon-driver-lxc"),
    *("keepalived", "haproxy", "lego", "pebble", "restic", "curl", "ca-certificates"),
)
"""What apt can install in a guest, with all dependencies."""
REPOSITORY = "/srv/debian"

_CUSTOMIZE = f"""
set -e
APT_CONFIG=$MMDEBSTRAP_APT_CONFIG apt-get install --yes --download-only {" ".join(OFFERED)}
mkdir "$1{REPOSITORY}"
mv "$1"/var/cache/apt/archives/*.deb "$1{REPOSITORY}"
(cd "$1{REPOSITORY}" && dpkg-scanpackages . > Packages)
chroot "$1" systemctl enable systemd-networkd
chroot "$1" systemctl mask apt-daily.timer apt-daily-upgrade.timer fstrim.timer e2scrub_all.timer console-getty.service
"""


def guest_root(release: str = RELEASE) -> Path:
    """Return the cached root file system, after building it if necessary. Guests must not write to it."""
    return cached_root(release, INSTALLED, _CUSTOMIZE)


def cached_root(release: str, packages: tuple[str, ...], customize: str) -> Path:
    """Return a root file system with `packages`, which the shell script `customize` has then changed below `$1`."""
    name = hashlib.sha256(repr((release, packages, customize)).encode()).hexdigest()[:12]
    return cached(name, lambda root: _build(root, release, packages, customize))


def cache_directory() -> Path:
    return (data_directory() / "hosts").resolve()


def cached(name: str, fill: Callable[[Path], object]) -> Path:
    return fill_once(cache_directory() / name, fill)


def _build(root: Path, release: str, packages: tuple[str, ...], customize: str) -> None:
    need("mounts", "mmdebstrap", "dpkg-scanpackages")
    command = [
        *("unshare", "--mount", "mmdebstrap", "--variant=apt", f"--include={','.join(packages)}"),
        "--dpkgopt=force-unsafe-io",
        f"--customize-hook={customize}",
        *(f"--aptopt={option}" for option in proxy_options()),
        *(release, str(root), *(source.as_line() for source in sources_for(release))),
    ]
    built = subprocess.run(command, capture_output=True, text=True, check=False)
    assert built.returncode == 0, built.stderr[-4000:]
    for pattern in ("machine-id", "resolv.conf", "ssh/ssh_host_*", "apt/apt.conf.d/99mmdebstrap"):
        for path in (root / "etc").glob(pattern):
            path.unlink()
    (root / "etc/apt/sources.list").write_text(f"deb [trusted=yes] file:{REPOSITORY} ./\n")
