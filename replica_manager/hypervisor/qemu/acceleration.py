"""Decides whether this host runs guests in hardware (KVM) or by translation (TCG).

`/dev/kvm` alone proves nothing: in some nested environments it opens, creates machines, and then no guest ever runs.
So a host must have the processor flag and must have run a small guest to its end.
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
"""libvirt's words: hardware, or QEMU's own translation (TCG)."""

PROBE_TIMEOUT_S: Final = 20.0
"""The guest takes about a second in hardware and 3 s translated; the rest is for a busy host."""
RETRY_S: Final = (0, 60, 600, 3600)
"""How long a failed probe is believed, by failures in a row: the host may have been busy, but each probe delays a boot.
"""
_CONFIGURED: Final = "the configuration says so"
_CPU_INFO: Final = Path("/proc/cpuinfo")
_KVM_FLAGS: Final = frozenset({"svm", "vmx"})
_KVM_DEVICE: Final = Path("/dev/kvm")
_BOOT_ID: Final = Path("/proc/sys/kernel/random/boot_id")
DEFAULT_EMULATOR: Final = next(
    filter(None, map(shutil.which, ("qemu-system-x86_64", "/usr/libexec/qemu-kvm"))), "qemu-system-x86_64"
)
"""For the probe, which runs without libvirt: where libvirt looks."""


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
    """Probes until KVM has worked once in this boot of the host; the outcome is shared in a file."""

    def __init__(
        self, wanted: Literal["auto", "kvm", "tcg"], cache_file: Path, emulator: str = DEFAULT_EMULATOR
    ) -> None:
        """Prepare; nothing is probed before `choose`.

        Args:
            wanted: The configuration's word; only `auto` probes.
            cache_file: Remembers a success until the host boots again, and a failure for `RETRY_S`.
            emulator: QEMU's program.
        """
        self._wanted = wanted
        self._cache_file = cache_file
        self._emulator = emulator
        self._choice: AccelerationChoice | None = None
        self._choosing = asyncio.Lock()
        self.on_choice: OnChoice | None = None
        """Told the first choice, and each one that differs from the one before."""

    async def choose(self, kernel: Path) -> Acceleration:
        """Return how a guest with `kernel` is to be run; a call that probes may take `PROBE_TIMEOUT_S`."""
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
            return AccelerationChoice("qemu", "the processor offers neither svm nor vmx")
        if not os.access(_KVM_DEVICE, os.R_OK | os.W_OK):
            return AccelerationChoice("qemu", f"{_KVM_DEVICE} is missing or not permitted")
        remembered = read_choice(self._cache_file, boot_id())
        if remembered is not None:
            return remembered
        choice = _choice_after(boot_probe(kernel, "kvm", self._emulator))
        write_choice(self._cache_file, boot_id(), choice)
        return choice


def has_virtualisation(cpu_info: str) -> bool:
    """Return whether `/proc/cpuinfo` shows a processor that can run guests."""
    flags = (line.partition(":")[2].split() for line in cpu_info.splitlines() if line.startswith("flags"))
    return any(_KVM_FLAGS.intersection(words) for words in flags)


def boot_id() -> str:
    """Return the name of the host's present boot."""
    return _BOOT_ID.read_text().strip()


def boot_probe(
    kernel: Path,
    accelerator: Literal["kvm", "tcg"],
    emulator: str = DEFAULT_EMULATOR,
    timeout_s: float = PROBE_TIMEOUT_S,
) -> str:
    """Boot a small guest and wait until a program in it has run and ended it.  Blocks for up to `timeout_s`.

    Returns:
        An empty string if it did, else why not, in one sentence without its full stop.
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
            return f"a small guest did not run to its end in {timeout_s:.0f} s"
        except OSError as error:
            return f"{emulator} cannot be started: {error.strerror}"
    if PROBE_MARK in done.stdout:
        return ""
    words = done.stderr.decode(errors="replace").strip().splitlines()
    return f"a small guest did not run: {words[-1] if words else f'exit status {done.returncode}'}"


def read_choice(cache_file: Path, boot: str) -> AccelerationChoice | None:
    """Return what was remembered in this boot and still holds, or `None`."""
    document = _read(cache_file, boot)
    acceleration, reason = document.get("acceleration"), document.get("reason")
    if acceleration not in ("kvm", "qemu") or not isinstance(reason, str):
        return None
    until_s = document.get("until_s")
    if acceleration == "qemu" and not (isinstance(until_s, int | float) and time.monotonic() < until_s):
        return None
    return AccelerationChoice(acceleration, reason)


def write_choice(cache_file: Path, boot: str, choice: AccelerationChoice) -> None:
    """Remember KVM for the rest of this boot, and emulation for `RETRY_S`."""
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
    return AccelerationChoice("kvm", "a small guest ran to its end")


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
