"""A minimal Debian in a directory, with a clone of this checkout's HEAD, and this machine's Python and Node.js.

All mounts and processes are in namespaces that end with each command, so the directory is safe to delete. The network
is this machine's, and so are the settings for apt, pip, proxies and certificates.
"""

import ast
import os
import shlex
import shutil
import ssl
import subprocess
import sys
from pathlib import Path

from images.apt_sources import proxy_options, sources_for
from tests.hosts.guest_root import RELEASE, cached_root

CHECKOUT = Path(__file__).parents[2]
PACKAGES = ("git", "make", "libsqlite3-0", "libatomic1", "ca-certificates", "mount", "passwd", "tzdata")
"""Every Debian system has the last three, but mmdebstrap omits them. The libraries are for Python and Node.js."""
CLONE = "/srv/spare"
USER_ID = 1000
_CONTAINER_CAPABILITIES = (
    "-all,+audit_write,+chown,+dac_override,+fowner,+fsetid,+kill,+mknod,+net_bind_service,+net_raw,+setfcap,+setgid,"
    "+setpcap,+setuid,+sys_chroot"
)
"""What root has in a Docker container by default. It lacks CAP_SYS_ADMIN and CAP_NET_ADMIN, among others."""
WAYS = {
    "root": (),
    "limited-root": ("setpriv", f"--bounding-set={_CONTAINER_CAPABILITIES}"),
    "user": ("setpriv", f"--reuid={USER_ID}", f"--regid={USER_ID}", "--clear-groups"),
}
_CERTIFICATES = "/etc/ssl/host-certificates.crt"
_ENTER = """
mount --bind "$1" "$1"; cd "$1"; shift
mount -t proc proc proc; mount --rbind /sys sys; mount --rbind /dev dev
mount -t tmpfs tmpfs dev/shm; mount -t tmpfs -o mode=755 tmpfs run; mkdir -m 1777 run/lock
pivot_root . mnt; hash -r; umount --lazy /mnt
"$@"; exit  # the shell stays process 1, and reaps orphans
"""


class Machine:
    """The machine in the directory `root`, as one of `WAYS` uses it."""

    def __init__(self, root: Path, way: str, release: str = RELEASE) -> None:
        self.root, self.way, self.release = root.resolve(), way, release
        self.clone = self.root / CLONE[1:]

    def prepare(self) -> None:
        """Create the machine unless it exists, and bring its clone to this checkout's HEAD."""
        if not self.root.exists():
            self._create()
        _run("chown", "-hR", "0:0", self.clone)
        _run("git", "-C", self.clone, "fetch", "--quiet", "--tags", CHECKOUT, "HEAD")
        _run("git", "-C", self.clone, "checkout", "--quiet", "-B", "main", "FETCH_HEAD")
        if self.way == "user":
            _run("chown", "-hR", f"{USER_ID}:{USER_ID}", self.clone)

    def command(self, *words: str) -> list[str]:
        """Return a command that runs `words` in the clone."""
        variables = {name: value for name, value in os.environ.items() if name.lower().endswith("_proxy")}
        variables |= {"LANG": "C.UTF-8", "TERM": os.environ.get("TERM", "dumb"), "SSL_CERT_FILE": _CERTIFICATES}
        if self.way == "user":
            variables |= {"HOME": "/home/user", "PATH": "/usr/local/bin:/usr/bin:/bin"}
        else:
            variables |= {"HOME": "/root", "PATH": "/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"}
        return [
            *("unshare", "--mount", "--propagation=private", "--ipc", "--pid", "--kill-child"),
            *("bash", "-ec", _ENTER, "enter", str(self.root), *WAYS[self.way]),
            *("env", "-i", f"--chdir={CLONE}", *(f"{name}={value}" for name, value in variables.items()), *words),
        ]

    def debian_packages(self) -> dict[str, int]:
        """Return the installed packages with their sizes in bytes."""
        query = ("dpkg-query", f"--admindir={self.root}/var/lib/dpkg", "-Wf", "${Package} ${Installed-Size}\n")
        return {name: int(kib) * 1024 for name, kib in map(str.split, _run(*query).splitlines())}

    def enabled_services(self) -> set[str]:
        """Return the units that systemctl calls enabled, and the start links of System V."""
        query = ("systemctl", f"--root={self.root}", "list-unit-files", "--no-legend")
        units = (line.split() for line in _run(*query).splitlines())
        links = (*self.root.glob("etc/rc?.d/S*"), *self.root.glob("etc/systemd/*/*.wants/*"))
        return {name for name, state, *_ in units if state == "enabled"} | {link.name for link in links}

    def _create(self) -> None:
        self.root.parent.mkdir(parents=True, exist_ok=True)
        _run("cp", "-a", cached_root(self.release, PACKAGES, f'chroot "$1" useradd -m -u {USER_ID} user'), self.root)
        sources, pip = sources_for(self.release), _pip_settings()
        for file in {"/etc/resolv.conf", "/etc/hosts", *(source.keyring for source in sources if source.keyring)}:
            _run("install", "-Dm644", file, f"{self.root}{file}")
        shutil.copyfile(pip.get("cert") or ssl.get_default_verify_paths().cafile, f"{self.root}{_CERTIFICATES}")
        pip["cert"] = _CERTIFICATES
        files = {
            "apt/sources.list": [source.as_line() for source in sources],
            "apt/apt.conf.d/99host": [*proxy_options(), f'Acquire::https::CaInfo "{_CERTIFICATES}";'],
            "pip.conf": ["[global]", *(f"{name} = {value}" for name, value in pip.items())],
        }
        for name, lines in files.items():
            (self.root / "etc" / name).write_text("".join(f"{line}\n" for line in lines))
        _run("git", "init", "--quiet", "--initial-branch=main", self.clone)
        self._add_languages()

    def _add_languages(self) -> None:
        """Python keeps its place, because not every build can be moved. It gets none of this machine's packages."""
        prefix = Path(sys.base_prefix).resolve()
        copy = self.root / prefix.relative_to("/")
        shutil.copytree(prefix, copy, symlinks=True, ignore=shutil.ignore_patterns("site-packages"), dirs_exist_ok=True)
        for parent in prefix.parents:
            _run("chmod", "o+x", f"{self.root}{parent}")
        python = Path(sys.executable).resolve()
        if not (link := self.root / "usr/local/bin" / python.name).exists():
            link.symlink_to(python)
        if node := shutil.which("node"):
            shutil.copy(node, self.root / "usr/local/bin")


def _pip_settings() -> dict[str, str]:
    """Return the settings with which this machine's pip reaches its index. The environment overrides the files."""
    listed = dict(line.split("=", 1) for line in _run(sys.executable, "-m", "pip", "config", "list").splitlines())
    return {
        name: ast.literal_eval(listed[f"{section}.{name}"])
        for section in ("global", "install", ":env:")
        for name in ("index-url", "trusted-host", "proxy", "cert")
        if f"{section}.{name}" in listed
    }


def _run(*command: str | Path) -> str:
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode == 0, f"{shlex.join(map(str, command))}: {done.stderr}"
    return done.stdout
