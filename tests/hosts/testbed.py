"""Fresh Debian guests with systemd as PID 1 and sshd, on a bridge without a route to anywhere else.

`python -m tests.hosts.testbed alpha beta gamma` keeps guests running until Ctrl-C, for work by hand. With
`--containers`, they can run domains of the driver `lxc`.

The guests are systemd-nspawn containers on overlays of one root file system. The bridge, the mounts and the processes
exist only in namespaces that belong to one test bed, so several can run at once. The kernel removes all of them when
the process that opened the test bed exits, even after `kill -9`. nspawn gives a guest its own /dev, a read-only /sys
and /proc/sys, and no right to set the clock.
"""

import contextlib
import os
import shlex
import shutil
import signal
import subprocess
import sys
import tempfile
import time
import uuid
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path

from replica_manager.deploy.machine.network import namespaces
from tests.hosts import containers
from tests.hosts.guest_root import RELEASE, guest_root
from tests.needs import need
from tests.waiting import until

SUBNET = "192.0.2"
"""Reserved for documentation by RFC 5737."""
TIMEOUT_S = 300.0
_CGROUPS = Path("/sys/fs/cgroup")
_HIERARCHIES = [path for name in ("systemd", "unified") if (path := _CGROUPS / name).is_dir()] or [_CGROUPS]
"""Where systemd tracks processes, on a machine with hybrid control groups or with version 2 only."""
_CHEAP_SSH = "KexAlgorithms curve25519-sha256\nCiphers aes128-gcm@openssh.com\n"
_SWITCH = f"""
mount -t tmpfs run /run
ip link set lo up
ip link add switch type bridge
ip address add {SUBNET}.1/24 dev switch
ip link set switch up
echo ready
exec cat
"""
"""PID 1 of the test bed. It ends when its standard input closes."""


def paced[ValueT](look: Callable[[], ValueT]) -> Callable[[], ValueT]:
    """Add a pause after each false result, for a `look` that starts processes and so competes with the guests."""

    def look_and_pause() -> ValueT:
        if not (seen := look()):
            time.sleep(1)
        return seen

    return look_and_pause


def child_of(pid: int) -> int:
    return int(Path(f"/proc/{pid}/task/{pid}/children").read_text().split()[0])


class Guest:
    """One host. Its files outlast `power_off` and `cut_power`."""

    def __init__(self, bed: Bed, name: str, address: str, layers: Sequence[Path] = ()) -> None:
        self.name = name
        self.address = address
        self._bed = bed
        self._layers = [*layers, bed.root]
        self._directory = bed.directory / name
        self.state = self._directory / "state"
        """Where this machine sees the guest's /var/lib/spare."""
        self._process: subprocess.Popen[bytes] | None = None
        self._controllers: list[Path] = []
        self._create_disk()

    def _create_disk(self) -> None:
        bed, name, address = self._bed, self.name, self.address
        for part in ("upper", "work", "root", "state"):
            (self._directory / part).mkdir(parents=True, exist_ok=True)
        network = f"[Match]\nName=host0\n[Network]\nAddress={address}/24\nLinkLocalAddressing=no\n"
        self._seed("etc/systemd/network/10-host0.network", network)
        self._seed("etc/hostname", f"{name}\n")
        self._seed("etc/hosts", f"127.0.0.1 localhost\n127.0.1.1 {name}\n")
        self._seed("etc/machine-id", f"{uuid.uuid4().hex}\n")
        self._seed("etc/ssh/ssh_host_ed25519_key", (bed.directory / "host_key").read_text(), 0o600)
        self._seed("root/.ssh/authorized_keys", (bed.directory / "key.pub").read_text())

    def _seed(self, name: str, text: str, mode: int = 0o644) -> None:
        path = self._directory / "upper" / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text)
        path.chmod(mode)

    def allow_containers(self) -> None:
        """Let the guest run domains of the driver `lxc`, from its next boot on."""
        self._seed("etc/container-mounts", containers.mount_script())
        self._seed("etc/systemd/system/container-mounts.service", containers.UNIT)
        self._seed("etc/systemd/system/sysinit.target.d/containers.conf", "[Unit]\nWants=container-mounts.service\n")
        self._controllers = [
            group / f"{self._bed.directory.name}-{self.name}" for group in containers.own_groups().values()
        ]

    def power_on(self) -> None:
        """Start booting; `wait_until_up` waits for the end."""
        assert self._process is None
        groups = [group / self.name for group in self._bed.cgroups] + self._controllers
        # A volatile overlay leaves a mark that prevents the next mount.
        shutil.rmtree(self._directory / "work/work", ignore_errors=True)
        layers = f"lowerdir={':'.join(map(str, self._layers))},upperdir=upper,workdir=work,volatile"
        nspawn = [
            *("systemd-nspawn", "--boot", "--directory=root", f"--machine={self.name}", "--network-bridge=switch"),
            *("--register=no", "--keep-unit", "--resolv-conf=off", "--timezone=off", "--console=read-only"),
            "--suppress-sync=yes",  # a guest's sync(2) would wait for the writes of the whole machine
            # The disks of domains may be overlays, whose upper layer cannot be on another overlay.
            f"--bind={self._directory}/state:/var/lib/spare",
            f"--bind-ro={self._bed.shared}:/mnt",
            *(["--bind=/dev/fuse"] if self._controllers else []),  # libvirt emulates /proc/meminfo with it
        ]
        script = [f"cd {shlex.quote(str(self._directory))}", f"mount -t overlay overlay -o {layers} root"]
        for group in groups:
            _remove_cgroup(group)
            group.mkdir()
            script.append(f"echo 0 > {group}/cgroup.procs")
        script.append(f"exec {shlex.join(nspawn)}")
        with (self._directory / "console").open("ab") as console:
            self._process = subprocess.Popen(
                [*self._bed.enter, "--mount", "--pid", "unshare", "--mount", "sh", "-ec", "\n".join(script)],
                stdin=subprocess.DEVNULL,
                stdout=console,
                stderr=console,
                env={"PATH": os.environ["PATH"], "SYSTEMD_NSPAWN_UNIFIED_HIERARCHY": "1"},
                start_new_session=True,
            )

    def wait_until_up(self) -> None:
        """Wait until sshd answers and the boot has finished."""

        def is_up() -> bool:
            assert self.is_on, (self._directory / "console").read_text()[-2000:]
            return self.attempt("systemctl is-system-running --wait").stdout.strip() in ("running", "degraded")

        until(is_up, f"{self.name} to boot")

    @property
    def is_on(self) -> bool:
        return self._process is not None and self._process.poll() is None

    def power_off(self) -> None:
        """Shut down as the power button does: systemd stops every unit in order."""
        self._end(signal.SIGRTMIN + 4)

    def cut_power(self) -> None:
        """Kill all processes at once, after the cable is pulled, so that no peer sees a connection close.

        Unlike in a real power cut, writes that were not synced survive.
        """
        self._bed.run("ip", "link", "delete", f"vb-{self.name}")
        self._end(signal.SIGKILL)

    def reinstall(self, layers: Sequence[Path] | None = None) -> None:
        """Cut the power, erase the disk, and boot a fresh system at the same address, with other `layers` if given."""
        self.cut_power()
        for part in ("upper", "state"):
            shutil.rmtree(self._directory / part)
        self._layers = self._layers if layers is None else [*layers, self._bed.root]
        self._create_disk()
        self._replace_host_key()
        if self._controllers:
            self.allow_containers()
        self._bed.power_on(self)

    def _replace_host_key(self) -> None:
        """Give the guest a key of its own, and take it out of the first entry of `known_hosts`, which all share."""
        key, known = self._directory / "upper/etc/ssh/ssh_host_ed25519_key", self._bed.directory / "known_hosts"
        key.unlink()
        subprocess.run(["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", key], check=True)
        kept = [line for line in known.read_text().splitlines(keepends=True) if line.split()[0] != self.address]
        known.write_text(f"!{self.address},{''.join(kept)}{self.address} {key.with_suffix('.pub').read_text()}")

    def destroy(self) -> None:
        """Cut the power and delete the disk."""
        self.cut_power()
        shutil.rmtree(self._directory)
        del self._bed.guests[self.name]

    def _end(self, number: int) -> None:
        assert self._process is not None
        os.kill(child_of(child_of(self._process.pid)), number)  # nsenter, nspawn, systemd
        self.reap()
        self._process = None

    def reap(self) -> None:
        """Wait for the guest's processes, which end with the test bed."""

        def has_stopped() -> bool:
            containers.thaw(self._controllers)
            # When the test bed ends, nspawn may be gone before the guest's processes are.
            lists = (file for group in self._controllers for file in group.rglob("tasks"))
            return not self.is_on and not any(file.read_text() for file in lists)

        until(has_stopped, f"{self.name} to stop")
        for group in self._controllers:
            _remove_cgroup(group)

    def ssh(self, script: str) -> list[str]:
        """Return the command line that runs a shell script in the guest as root."""
        return [*self._bed.enter, "ssh", "-F", str(self._bed.ssh_config), self.address, f"set -e; {script}"]

    def attempt(self, script: str, stdin: str = "", timeout_s: float = TIMEOUT_S) -> subprocess.CompletedProcess[str]:
        """Run a shell script, which may fail."""
        command = self.ssh(script)
        return subprocess.run(command, input=stdin, capture_output=True, text=True, timeout=timeout_s, check=False)

    def run(self, script: str, stdin: str = "", timeout_s: float = TIMEOUT_S) -> str:
        """Run a shell script, which must succeed, and return its output."""
        done = self.attempt(script, stdin, timeout_s)
        assert done.returncode == 0, f"{self.name}: {script}: exit code {done.returncode}\n{done.stdout}{done.stderr}"
        return done.stdout.strip()

    def write(self, path: str, text: str) -> None:
        self.run(f"mkdir -p {shlex.quote(os.path.dirname(path))}; cat > {shlex.quote(path)}", text)

    def install(self, *packages: str) -> None:
        """Install packages by name or by the path of a file, with their dependencies."""
        install = "DEBIAN_FRONTEND=noninteractive apt-get install --yes --no-install-recommends"
        self.run(f"apt-get update; {install} {shlex.join(packages)}", timeout_s=3 * TIMEOUT_S)

    def add_image(self, image: Path) -> None:
        """Put an image into the guest's catalog, which is much faster than a deployment's transfer."""
        (catalog := self.state / "images").mkdir(exist_ok=True)
        can_link = image.stat().st_dev == catalog.stat().st_dev
        shutil.copytree(image, catalog / image.name, copy_function=os.link if can_link else shutil.copy2)

    def make_workstation(self) -> None:
        """Let root on this guest log in to all others."""
        self.run("umask 077; cat > .ssh/id_ed25519", (self._bed.directory / "key").read_text())
        self.run("cat > .ssh/known_hosts", (self._bed.directory / "known_hosts").read_text())
        self.run("cat > .ssh/config", _CHEAP_SSH)


class Bed:
    """A bridge and its guests; see `open_bed`."""

    def __init__(self, directory: Path, holder: int, cgroups: list[Path], release: str) -> None:
        self.directory = directory
        self.cgroups = cgroups
        self.release = release
        self.root = guest_root(release)
        self.layers: Sequence[Path] = ()
        """What new guests have on top of a fresh Debian; see `tests.hosts.layers`."""
        self.guests: dict[str, Guest] = {}
        self.enter = ("nsenter", f"--target={holder}", "--net")
        """Put this before a command of this machine to run it on the bridge."""
        self.shared = directory / "shared"
        """Every guest can read this directory as /mnt."""
        self.ssh_config = directory / "ssh_config"
        self._network = f"/proc/{holder}/ns/net"
        self._next_host = 10
        self.shared.mkdir()
        for name in ("key", "host_key"):
            subprocess.run(["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", directory / name], check=True)
        (directory / "known_hosts").write_text(f"{SUBNET}.* {(directory / 'host_key.pub').read_text()}")
        self.ssh_config.write_text(
            f"User root\nIdentityFile {directory}/key\nIdentitiesOnly yes\nUserKnownHostsFile {directory}/known_hosts\n"
            f"BatchMode yes\nConnectTimeout 20\nLogLevel ERROR\n{_CHEAP_SSH}"
        )

    def start(self, *names: str, with_containers: bool = False, layers: Sequence[Path] | None = None) -> list[Guest]:
        """Boot new guests, each at an address that no guest has had before. A name has at most 12 characters."""
        for name in names:
            self.guests[name] = Guest(self, name, self.next_address(), self.layers if layers is None else layers)
            if with_containers:
                self.guests[name].allow_containers()
        guests = [self.guests[name] for name in names]
        self.power_on(*guests)
        return guests

    def next_address(self) -> str:
        """Return an address that no guest has had before."""
        self._next_host += 1
        return f"{SUBNET}.{self._next_host - 1}"

    def power_on(self, *guests: Guest) -> None:
        """Boot guests at the same time, and wait for all."""
        for guest in guests:
            guest.power_on()
        for guest in guests:
            guest.wait_until_up()

    def print_journals(self) -> None:
        for guest in self.guests.values():
            if guest.is_on:
                print(guest.attempt("journalctl --lines 40 --unit 'spare-*'").stdout)

    def share(self, path: Path) -> str:
        """Make a file or directory readable in all guests, and return its path there."""
        subprocess.run(["cp", "-a", path, self.shared], check=True)
        return f"/mnt/{path.name}"

    def call[ValueT](self, action: Callable[[], ValueT]) -> ValueT:
        """Call a function on the bridge. The sockets that it opens stay there."""
        return namespaces.call_in(self._network, action)

    def run(self, *command: str) -> None:
        """Run a command of this machine on the bridge."""
        subprocess.run([*self.enter, *command], check=True, timeout=TIMEOUT_S)


@contextlib.contextmanager
def open_bed(release: str = RELEASE) -> Iterator[Bed]:
    """Give an empty test bed, and remove it with all its guests afterwards. Needs root."""
    need("mounts", "networks", "systemd-nspawn", "ssh")
    with contextlib.ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="spare-hosts-")))
        cgroups = [hierarchy / directory.name for hierarchy in _HIERARCHIES]
        for group in cgroups:
            group.mkdir()
            stack.callback(_remove_cgroup, group)
        unshare = ("unshare", "--net", "--mount", "--pid", "--fork", "--mount-proc", "sh", "-ec", _SWITCH)
        holder = stack.enter_context(
            subprocess.Popen(unshare, stdin=subprocess.PIPE, stdout=subprocess.PIPE, start_new_session=True)
        )
        assert holder.stdout.readline() == b"ready\n", "the test bed needs root"
        bed = Bed(directory, child_of(holder.pid), cgroups, release)
        try:
            yield bed
        finally:
            holder.stdin.close()
            for guest in bed.guests.values():
                guest.reap()


def _remove_cgroup(group: Path) -> None:
    for directory, _, _ in os.walk(group, topdown=False):
        os.rmdir(directory)


def main() -> None:
    """Keep the named guests running until Ctrl-C or SIGTERM."""
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    names = [word for word in sys.argv[1:] if word != "--containers"]
    with contextlib.suppress(KeyboardInterrupt), open_bed() as bed:
        for guest in bed.start(*names, with_containers="--containers" in sys.argv):
            print(f"{guest.name}: {guest.address}")
        print(f"run a command on the bridge: {shlex.join(bed.enter)} COMMAND")
        print(f"log in: {shlex.join(bed.enter)} ssh -F {bed.ssh_config} ADDRESS")
        print(f"/mnt in the guests: {bed.shared}")
        print(f"stop: Ctrl-C, or kill {os.getpid()}", flush=True)
        signal.pause()


if __name__ == "__main__":
    main()
