"""Decides whether this host runs guests with hardware virtualisation (KVM) or with emulation (TCG).

The presence of `/dev/kvm` is not enough. In some nested environments it opens and creates virtual machines, but no
guest ever runs. KVM is therefore used only if the CPU has the flag and a small probe guest runs to completion.
"""

import asyncio
import json
import os
import shutil
import subprocess
import tempfile
import time
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final, Literal

from replica_manager.hypervisor.qemu.probe_guest import PROBE_MARK, stopping_guest

Acceleration = Literal["kvm", "qemu"]
"""libvirt's names: `kvm` for hardware virtualisation, `qemu` for QEMU's emulation (TCG)."""

PROBE_TIMEOUT_S: Final = 20.0
"""The probe guest takes about 1 s with KVM and 3 s with TCG. The rest is a margin for a busy host."""
RETRY_S: Final = (0, 60, 600, 3600)
"""How long a failed probe stays cached, by the number of consecutive failures.

A failure may only mean that the host was busy, so the probe is retried, but each attempt delays a boot.
"""
_CONFIGURED: Final = "set in the configuration"
_CPU_INFO: Final = Path("/proc/cpuinfo")
_KVM_FLAGS: Final = frozenset({"svm", "vmx"})
_KVM_DEVICE: Final = Path("/dev/kvm")
_BOOT_ID: Final = Path("/proc/sys/kernel/random/boot_id")
DEFAULT_EMULATOR: Final = next(
    filter(None, map(shutil.which, ("qemu-system-x86_64", "/usr/libexec/qemu-kvm"))), "qemu-system-x86_64"
)
"""The QEMU executable for the probe, which runs without libvirt. It is searched for where libvirt would look."""


@dataclass(frozen=True, slots=True)
class AccelerationChoice:
    """What was chosen, and why."""

    acceleration: Acceleration
    reason: str

    @property
    def is_fallback(self) -> bool:
        """Whether guests are emulated although the configuration prefers KVM."""
        return self.acceleration == "qemu" and self.reason != _CONFIGURED


OnChoice = Callable[[AccelerationChoice], None]


class AccelerationChooser:
    """Probes KVM until it has worked once since the host booted, and shares the result with other processes in
    a file.
    """

    def __init__(
        self, wanted: Literal["auto", "kvm", "tcg"], cache_file: Path, emulator: str = DEFAULT_EMULATOR
    ) -> None:
        """Create the chooser. Nothing is probed until `choose` is called.

        Args:
            wanted: The configured acceleration. Only `auto` probes.
            cache_file: Caches a success until the host reboots, and a failure for `RETRY_S`.
            emulator: The QEMU executable.
        """
        self._wanted = wanted
        self._cache_file = cache_file
        self._emulator = emulator
        self._choice: AccelerationChoice | None = None
        self._choosing = asyncio.Lock()
        self.on_choice: OnChoice | None = None
        """Called with the first choice, and whenever the choice changes."""

    async def choose(self, kernel: Path) -> Acceleration:
        """Return the acceleration for a guest with `kernel`. A call that probes may take up to `PROBE_TIMEOUT_S`."""
        return (await self.explain(kernel)).acceleration

    async def explain(self, kernel: Path) -> AccelerationChoice:
        """Return the choice with its reason; see `choose`."""
        async with self._choosing:
            choice = former = self._choice
            if choice is None or choice.is_fallback:
                choice = self._choice = await asyncio.to_thread(self._decide, kernel)
            if choice != former and self.on_choice is not None:
                self.on_choice(choice)
        return choice

    def _decide(self, kernel: Path) -> AccelerationChoice:
        if self._wanted != "auto":
            return AccelerationChoice("kvm" if self._wanted == "kvm" else "qemu", _CONFIGURED)
        if not has_virtualisation(_CPU_INFO.read_text()):
            return AccelerationChoice("qemu", "the CPU has neither the svm nor the vmx flag")
        if not os.access(_KVM_DEVICE, os.R_OK | os.W_OK):
            return AccelerationChoice("qemu", f"{_KVM_DEVICE} is missing or not accessible to this user")
        remembered = read_choice(self._cache_file, boot_id())
        if remembered is not None:
            return remembered
        choice = _choice_after(boot_probe(kernel, "kvm", self._emulator))
        write_choice(self._cache_file, boot_id(), choice)
        return choice


def has_virtualisation(cpu_info: str) -> bool:
    """Return whether `/proc/cpuinfo` shows a CPU with hardware virtualisation."""
    flags = (line.partition(":")[2].split() for line in cpu_info.splitlines() if line.startswith("flags"))
    return any(_KVM_FLAGS.intersection(words) for words in flags)


def boot_id() -> str:
    """Return the kernel's random id for the host's current boot."""
    return _BOOT_ID.read_text().strip()


def boot_probe(
    kernel: Path,
    accelerator: Literal["kvm", "tcg"],
    emulator: str = DEFAULT_EMULATOR,
    timeout_s: float = PROBE_TIMEOUT_S,
) -> str:
    """Boot the probe guest and wait until its program has run and stopped it. Blocks for up to `timeout_s`.

    Returns:
        An empty string on success, or else the reason for the failure, without a final full stop.
    """
    with tempfile.NamedTemporaryFile(suffix=".cpio") as initrd:
        initrd.write(stopping_guest())
        initrd.flush()
        command = _probe_command(kernel, Path(initrd.name), accelerator, emulator)
        try:
            done = subprocess.run(
                command, capture_output=True, stdin=subprocess.DEVNULL, check=False, timeout=timeout_s
            )
        except subprocess.TimeoutExpired:
            return f"the probe guest did not finish within {timeout_s:.0f} s"
        except OSError as error:
            return f"{emulator} cannot be started: {error.strerror}"
    if PROBE_MARK in done.stdout:
        return ""
    words = done.stderr.decode(errors="replace").strip().splitlines()
    return f"the probe guest did not run: {words[-1] if words else f'exit status {done.returncode}'}"


def read_choice(cache_file: Path, boot: str) -> AccelerationChoice | None:
    """Return the cached choice if it is from this boot of the host and has not expired, or else None."""
    document = _read(cache_file, boot)
    acceleration, reason = document.get("acceleration"), document.get("reason")
    if acceleration not in ("kvm", "qemu") or not isinstance(reason, str):
        return None
    until_s = document.get("until_s")
    if acceleration == "qemu" and not (isinstance(until_s, int | float) and time.monotonic() < until_s):
        return None
    return AccelerationChoice(acceleration, reason)


def write_choice(cache_file: Path, boot: str, choice: AccelerationChoice) -> None:
    """Cache a choice: KVM until the host reboots, emulation for `RETRY_S`."""
    document: dict[str, Any] = {"boot": boot, "acceleration": choice.acceleration, "reason": choice.reason}
    if choice.acceleration == "qemu":
        former = _read(cache_file, boot).get("failures")
        count = former if isinstance(former, int) and former > 0 else 0
        document |= {"failures": count + 1, "until_s": time.monotonic() + RETRY_S[min(count, len(RETRY_S) - 1)]}
    cache_file.parent.mkdir(parents=True, exist_ok=True)
    unfinished = cache_file.with_name(f".{cache_file.name}.{os.getpid()}")
    unfinished.write_text(json.dumps(document))
    unfinished.rename(cache_file)


def _read(cache_file: Path, boot: str) -> dict[str, Any]:
    try:
        document = json.loads(cache_file.read_text())
    except (FileNotFoundError, ValueError):
        return {}
    return document if isinstance(document, dict) and document.get("boot") == boot else {}


def _choice_after(failure: str) -> AccelerationChoice:
    if failure:
        return AccelerationChoice("qemu", f"with KVM {failure}")
    return AccelerationChoice("kvm", "the probe guest ran successfully")


def _probe_command(kernel: Path, initrd: Path, accelerator: str, emulator: str) -> list[str]:
    machine = [
        "-accel",
        accelerator,
        "-machine",
        "q35",
        "-cpu",
        "host" if accelerator == "kvm" else "qemu64",
        "-m",
        "128",
    ]
    boot = [
        "-kernel",
        str(kernel),
        "-initrd",
        str(initrd),
        "-append",
        "console=ttyS0 quiet panic=-1 no_timer_check",
        "-no-reboot",
    ]
    return [emulator, *machine, *boot, "-nodefaults", "-no-user-config", "-display", "none", "-serial", "stdio"]
