"""A host of the test bed as Debian ships it: a virtual machine with Debian's kernel, AppArmor and only cgroup v2.

QEMU emulates the processor, so the host is more than ten times slower than a container. Everything that it needs is
therefore put on its disk before it boots. The emulated processor has AMD's virtualization extensions.
"""

import os
import shlex
import signal
import subprocess
from pathlib import Path

from replica_manager.deploy.hosts.layout import DRIVER_PACKAGES
from replica_manager.system.processor import ADDED_FEATURES
from tests.hosts.guest_root import INSTALLED, cached_root
from tests.hosts.testbed import Bed, Guest, child_of
from tests.waiting import until

PATIENCE_S = 1800
PACKAGES = (
    *INSTALLED,
    *("linux-image-cloud-amd64", "udev", "apparmor", "auditd", "systemd-container", "e2fsprogs"),
    *("libvirt0", "ca-certificates"),
    *dict.fromkeys(name for names in DRIVER_PACKAGES.values() for name in names),
)
"""`systemd-container` has systemd-machined, which libvirt recommends and uses if it is there."""
_CUSTOMIZE = """
set -e
chroot "$1" systemctl enable systemd-networkd
chroot "$1" systemctl mask apt-daily.timer apt-daily-upgrade.timer fstrim.timer e2scrub_all.timer
"""
_TIMEOUTS = "[Manager]\nDefaultTimeoutStartSec=20min\nDefaultDeviceTimeoutSec=20min\n"


class StockHost(Guest):
    """Its /mnt is a copy of the test bed's shared directory, made when the host is created."""

    def __init__(self, bed: Bed, name: str, release: str, package: Path) -> None:
        """Create the disk of a host of a Debian release, on which SPARE's `package` is installed."""
        super().__init__(bed, name, bed.next_address())
        bed.guests[name] = self
        self._root = cached_root(release, PACKAGES, _CUSTOMIZE)
        network = f"[Match]\nDriver=virtio_net\n[Network]\nAddress={self.address}/24\nLinkLocalAddressing=no\n"
        self._seed("etc/systemd/network/10-host0.network", network)
        self._seed("etc/systemd/system.conf.d/patience.conf", _TIMEOUTS)
        self._seed("etc/ssh/sshd_config.d/quick.conf", "UsePAM no\n")  # or each command starts a session of systemd
        for member in ("server", "witness"):
            self._seed(f"etc/systemd/system/spare-{member}@.service.d/patience.conf", "[Service]\nWatchdogSec=10min\n")
        self._seed("etc/fstab", "/dev/vda / ext4 defaults 0 0\n")
        script = [
            f"mount -t overlay overlay -o lowerdir={self._root},upperdir=upper,workdir=work,volatile root",
            f"cp -a {bed.shared}/. {shlex.quote(str(package))} root/mnt",
            "mount -t proc proc root/proc",
            f"chroot root dpkg --install /mnt/{package.name}",
            "umount root/proc",
            "mkfs.ext4 -q -d root disk 8G",
        ]
        subprocess.run(["unshare", "--mount", "sh", "-ec", "\n".join(script)], cwd=self._directory, check=True)

    def power_on(self) -> None:
        """Start booting; `wait_until_up` waits for the end."""
        assert self._process is None
        (kernel,), (initrd,) = self._root.glob("boot/vmlinuz-*"), self._root.glob("boot/initrd.img-*")
        cable, mac = f"vb-{self.name}", f"52:54:00:00:00:{int(self.address.rpartition('.')[2]):02x}"
        self._bed.run("sh", "-ec", f"ip tuntap add {cable} mode tap; ip link set {cable} master switch up")
        qemu = [
            *("qemu-system-x86_64", "-nodefaults", "-display", "none", "-serial", "stdio", "-machine", "q35"),
            *(
                "-accel",
                "tcg",
                "-cpu",
                ",+".join(["qemu64", "svm", "npt", *ADDED_FEATURES]),
                "-m",
                "3G",
                "-device",
                "virtio-rng",
            ),
            *("-kernel", str(kernel), "-initrd", str(initrd), "-append", "root=/dev/vda console=ttyS0 mitigations=off"),
            *("-drive", "file=disk,format=raw,if=virtio,cache=unsafe"),
            *("-nic", f"tap,ifname={cable},script=no,downscript=no,model=virtio-net-pci,mac={mac}"),
        ]
        with (self._directory / "console").open("wb") as console:
            self._process = subprocess.Popen(
                [*self._bed.enter, "--pid", *qemu],
                cwd=self._directory,
                stdin=subprocess.DEVNULL,
                stdout=console,
                stderr=console,
                start_new_session=True,
            )

    def wait_until_up(self) -> None:
        """Wait until sshd answers and the boot has finished."""
        console = self._directory / "console"
        until(lambda: not self.is_on or b" login:" in console.read_bytes(), f"{self.name} to boot", PATIENCE_S)
        super().wait_until_up()

    def attempt(self, script: str, stdin: str = "", timeout_s: float = 0) -> subprocess.CompletedProcess[str]:
        """Run a shell script, which may fail."""
        return super().attempt(script, stdin, max(timeout_s, PATIENCE_S))

    def power_off(self) -> None:
        """Shut down in order."""
        self.attempt("systemctl poweroff")
        self.reap()
        self._process = None
        self._bed.run("ip", "link", "delete", f"vb-{self.name}")

    def cut_power(self) -> None:
        """Kill QEMU. Writes that the host has not passed to its disk are lost."""
        assert self._process is not None
        os.kill(child_of(self._process.pid), signal.SIGKILL)
        self.reap()
        self._process = None
        self._bed.run("ip", "link", "delete", f"vb-{self.name}")

    def denials(self) -> list[str]:
        """Return what AppArmor has refused since the host was created, or would have refused in complain mode."""
        # The journal has what was logged before auditd started, and what D-Bus has refused.
        logs = self.run("cat /var/log/audit/audit.log*; journalctl --output=cat --grep=apparmor= || :")
        return [line for line in logs.splitlines() if 'apparmor="DENIED"' in line or 'apparmor="ALLOWED"' in line]
