"""Runs a private libvirtd for one server's containers, with its own directories and mounts and only the LXC driver.

The daemon exits with the server process. Its containers keep running, and the next daemon adopts them. The containers'
file systems are mounted in the daemon's mount namespace, so no mounts remain on the host after `kill -9`.

Source: libvirt, "LXC container driver"; mount_namespaces(7).
"""

import asyncio
import contextlib
import os
import shlex
import shutil
import signal
import subprocess
import time
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import IO, Any, Final

from replica_manager.config.paths import SOCKET_PATH_BYTES_MAX
from replica_manager.hypervisor.channel import is_listening
from replica_manager.hypervisor.console import last_words
from replica_manager.hypervisor.domain_process import find_process
from replica_manager.hypervisor.interface import DomainRefused, HypervisorError, HypervisorUnavailable
from replica_manager.hypervisor.lxc.cgroup_hierarchies import read_hierarchies, unused_hierarchies
from replica_manager.hypervisor.lxc.container_disk import COPY, copy_instead, overlay_options
from replica_manager.hypervisor.lxc.control_groups import Partition
from replica_manager.system.mounts import mount_table, unescaped

START_TIMEOUT_S: Final = 60.0
STOP_TIMEOUT_S: Final = 10.0
_MOUNT_TIMEOUT_S: Final = 30.0
_POLL_INTERVAL_S: Final = 0.01

ROOTS: Final = Path("/var/lib/libvirt/roots")
"""Where root file systems are mounted in the daemon's namespace.

Every parent directory must be accessible to all users, because a container opens its root as a user that owns nothing
on the host.
"""
_PLACES: Final = {
    "run": "/run/libvirt",
    "etc": "/etc/libvirt",
    "lib": "/var/lib/libvirt",
    "log": "/var/log/libvirt",
    "cache": "/var/cache/libvirt",
}
"""The subdirectories of the daemon's directory, and the system paths that they are bind-mounted on."""
_DRIVER: Final = "libvirt_driver_lxc.so"
_DRIVER_DIRECTORIES: Final = ("/usr/lib/*/libvirt/connection-driver", "/usr/lib*/libvirt/connection-driver")
_LAUNCHER: Final = ("setpriv", "--pdeathsig", "KILL", "--", "unshare", "--mount", "--propagation", "slave", "--", "sh")
"""Each of these programs execs the next, so the process that is started here becomes the daemon."""


class ContainerDaemon:
    """One private libvirtd and its directory."""

    def __init__(self, root: Path, used: Iterable[Path] = ()) -> None:
        """Create the object. It has no effect on the host until `start` is called.

        Args:
            root: The daemon's directory. A later process must use the same one to find the same containers.
            used: The other directories that the daemon needs: those with images and disks.
        """
        self.root = root
        self._used = (root, *used)
        self.partition = Partition(root)
        self._process: subprocess.Popen[bytes] | None = None

    @property
    def uri(self) -> str:
        """The libvirt URI of this daemon."""
        return f"lxc+unix:///system?socket={self._socket}"

    @property
    def _socket(self) -> Path:
        return self.root / "sock/libvirt-sock"

    async def start(self) -> None:
        """Start the daemon unless it is running, and wait until it accepts connections.

        Call this from a thread that lives as long as the server, because the daemon is killed when that thread exits.

        Raises:
            DomainRefused: the path of its socket is too long.
            HypervisorUnavailable: the daemon cannot be started.
        """
        if self._process is not None and self._process.poll() is None:
            return
        self._prepare()
        await self._end_former()
        self.partition.make()
        log = self.root / "libvirtd.log"
        with log.open("wb") as output:
            self._process = self._launch(output)
        deadline_s = time.monotonic() + START_TIMEOUT_S
        while not is_listening(self._socket):
            if self._process.poll() is not None:
                raise HypervisorUnavailable(f"libvirtd for containers exited during startup: {last_words(log)}.")
            if time.monotonic() > deadline_s:
                raise HypervisorUnavailable(
                    f"libvirtd for containers did not listen within {START_TIMEOUT_S:.0f} s; see {log}."
                )
            await asyncio.sleep(_POLL_INTERVAL_S)

    async def stop(self) -> None:
        """Stop the daemon. Remaining containers keep running."""
        process, self._process = self._process, None
        if process is not None:
            process.terminate()
            deadline_s = time.monotonic() + STOP_TIMEOUT_S
            while process.poll() is None and time.monotonic() < deadline_s:
                await asyncio.sleep(_POLL_INTERVAL_S)
            process.kill()
            process.wait()
        await asyncio.to_thread(self.partition.remove)

    def mount(self, disk: Path, name: str) -> Path:
        """Mount a container's disk unless it is mounted, and return the mount point in the daemon's namespace. Blocks.

        Raises:
            HypervisorError: the disk cannot be mounted.
        """
        point = ROOTS / name
        (self.root / "lib/roots" / name).mkdir(exist_ok=True)
        if self._is_mounted(point):
            return point
        if not (disk / COPY).exists():
            refusal = self._inside("mount", "-t", "overlay", "-o", overlay_options(disk), f"spare-{name}", str(point))
            if not refusal:
                return point
            copy_instead(disk, refusal)
        refusal = self._inside("mount", "--bind", str(disk / COPY), str(point))
        if refusal:
            raise HypervisorError(f"The root file system {disk} cannot be mounted: {refusal}.")
        return point

    def unmount(self, name: str) -> None:
        """Unmount a container's root file system if it is mounted. Blocks."""
        point = ROOTS / name
        if self._is_mounted(point):
            self._inside("umount", "--lazy", str(point))
        with contextlib.suppress(OSError):  # already gone, or still mounted by an earlier daemon
            (self.root / "lib/roots" / name).rmdir()

    def _is_mounted(self, point: Path) -> bool:
        if self._process is None:
            return False
        with contextlib.suppress(OSError):
            table = mount_table(self._process.pid)
            return any(line.split(" ")[4] == str(point) for line in table.splitlines())
        return False

    def _inside(self, *command: str) -> str:
        """Run a command in the daemon's mount namespace. Return its error message, or an empty string on success.

        Raises:
            HypervisorUnavailable: the daemon is not running.
        """
        if self._process is None:
            raise HypervisorUnavailable("libvirtd for containers is not running.")
        enter = ("nsenter", f"--mount=/proc/{self._process.pid}/ns/mnt", "--")
        try:
            done = subprocess.run(
                [*enter, *command], capture_output=True, text=True, check=False, timeout=_MOUNT_TIMEOUT_S
            )
        except subprocess.TimeoutExpired:
            return f"{command[0]} did not finish within {_MOUNT_TIMEOUT_S:.0f} s"
        if done.returncode == 0:
            return ""
        return done.stderr.strip().removesuffix(".") or f"status {done.returncode}"

    def _prepare(self) -> None:
        length = len(bytes(self._socket))
        if length > SOCKET_PATH_BYTES_MAX:
            raise DomainRefused(
                f"The hypervisor socket {self._socket} has {length} bytes, but a socket path may have at most "
                f"{SOCKET_PATH_BYTES_MAX}; choose a shorter runtime_dir."
            )
        for program, package in (("libvirtd", "libvirt-daemon"), ("nsenter", "util-linux")):
            if shutil.which(program, path=_search_path()) is None:
                raise HypervisorUnavailable(f"{program} is not installed; install the package {package}.")
        self.root.mkdir(mode=0o700, parents=True, exist_ok=True)
        for name in (*_PLACES, "sock", "drivers", "lib/roots"):
            (self.root / name).mkdir(mode=0o755, exist_ok=True)
        driver = self.root / "drivers" / _DRIVER
        driver.unlink(missing_ok=True)
        driver.symlink_to(find_driver())
        (self.root / "libvirtd.conf").write_text(
            f'unix_sock_dir = "{self.root}/sock"\nunix_sock_rw_perms = "0700"\nunix_sock_ro_perms = "0700"\n'
            'auth_unix_rw = "none"\nauth_unix_ro = "none"\n'
        )

    async def _end_former(self) -> None:
        """Kill the daemon of an earlier server process. It is about to exit anyway, but still holds the lock."""
        deadline_s = time.monotonic() + STOP_TIMEOUT_S
        while (pid := find_process(str(self.root / "libvirtd.conf"))) is not None:
            if time.monotonic() > deadline_s:
                raise HypervisorUnavailable(
                    f"The libvirtd of an earlier server process (process {pid}) did not exit after SIGKILL."
                )
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
            await asyncio.sleep(_POLL_INTERVAL_S)

    def _launch(self, output: IO[Any]) -> subprocess.Popen[bytes]:
        table = mount_table()
        dropped = [*unused_hierarchies(read_hierarchies(table)), *foreign_mounts(table, self._used)]
        script = daemon_script(self.root, dropped, self.partition.pids_group)
        environment = {
            **os.environ,
            "PATH": _search_path(),
            "LIBVIRT_DRIVER_DIR": str(self.root / "drivers"),
            "LIBVIRT_LOG_OUTPUTS": "3:stderr",
            # For a bus at another address than the one that `daemon_script` hides.
            "DBUS_SYSTEM_BUS_ADDRESS": f"unix:path={self.root}/no-bus",
        }
        return subprocess.Popen(
            [*_LAUNCHER, "-c", script],
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=output,
            env=environment,
            start_new_session=True,
        )


def find_driver() -> Path:
    """Return the path of libvirt's LXC driver.

    Raises:
        HypervisorUnavailable: the driver is not installed.
    """
    for pattern in _DRIVER_DIRECTORIES:
        for directory in Path("/").glob(pattern.removeprefix("/")):
            if (directory / _DRIVER).exists():
                return directory / _DRIVER
    raise HypervisorUnavailable("libvirt's driver for containers is missing; install libvirt-daemon-driver-lxc.")


def foreign_mounts(mount_table: str, used: Iterable[Path]) -> list[Path]:
    """Return the mounts that the daemon's namespace must drop, because it would keep their owners from releasing them.

    These are namespace mounts and loop devices that contain none of the `used` directories.
    """
    wanted = [*used]
    found = []
    for line in filter(None, mount_table.split("\n")):
        place, _, kind = line.partition(" - ")
        point = unescaped(os.fsencode(place.split(" ")[4]))
        file_system, device, _ = kind.split(" ", 2)
        is_used = any(path.is_relative_to(point) for path in wanted)
        if not is_used and (file_system == "nsfs" or device.startswith("/dev/loop")):
            found.append(point)
    return found


def daemon_script(root: Path, dropped: Sequence[Path], pids_group: Path | None) -> str:
    """Return the shell script that sets up a new mount namespace and then execs the daemon."""
    lines = [
        "set -e",
        # Each container's controller process copies these mounts. Sharing propagates later unmounts to its copy.
        "mount --make-rshared /",
    ]
    for name, place in _PLACES.items():
        lines.append(f"mkdir -p {place}")
        lines.append(f"mount --bind {shlex.quote(str(root / name))} {place}")
    # Hide D-Bus, so that libvirt uses SPARE's cgroups instead of asking systemd-machined for new ones. A variable does
    # not suffice: the cgroups are created by libvirt_lxc, which does not inherit the daemon's environment.
    lines.append("[ ! -d /run/dbus ] || mount -t tmpfs -o ro no-bus /run/dbus")
    # Unmount before the daemon starts, because it reads the cgroup hierarchies only once. Another process may have
    # removed one of these mounts in the meantime.
    for place in (shlex.quote(str(mount)) for mount in dropped):
        lines.append(f"umount --lazy {place} || ! mountpoint --quiet {place}")
    if pids_group is not None:
        lines.append(f"echo $$ > {shlex.quote(str(pids_group / 'cgroup.procs'))}")
    arguments = f"-f {shlex.quote(str(root / 'libvirtd.conf'))} -p {shlex.quote(str(root / 'libvirtd.pid'))}"
    return "\n".join([*lines, f"exec libvirtd {arguments}"])


def _search_path() -> str:
    return f"{os.environ.get('PATH', '')}:/usr/sbin:/sbin:/usr/bin:/bin"
