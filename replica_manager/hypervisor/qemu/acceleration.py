"""Decides whether this host runs guests with hardware virtualisation (KVM) or with emulation (TCG).

The presence of `/dev/kvm` is not enough. In some nested environments it opens and creates virtual machines, but no
guest ever runs. KVM is therefore used only if the CPU has the flag and a small probe guest runs to completion.
"""

import asyncio
import json
import os
import shutil
import struct
import subprocess
import tempfile
import time
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final, Literal

from replica_manager.hypervisor.interface import DomainRefused
from replica_manager.system.durable_files import replace_file
from replica_manager.system.processes import boot_id
from replica_manager.system.processor import CPU_INFO, MODEL_FLAGS, QEMU_CPU, flags_in

Acceleration = Literal["kvm", "qemu"]
"""libvirt's names: `kvm` for hardware virtualisation, `qemu` for QEMU's emulation (TCG)."""

PROBE_TIMEOUT_S: Final = 20.0
"""The probe guest takes about 1 s with KVM and 3 s with TCG. The rest is a margin for a busy host."""
RETRY_S: Final = (0, 60, 600, 3600)
"""How long a failed probe stays cached, by the number of consecutive failures.

A failure may only mean that the host was busy, so the probe is retried, but each attempt delays a boot.
"""
_CONFIGURED: Final = "set in the configuration"
_CPU_INFO: Final = CPU_INFO
_KVM_FLAGS: Final = frozenset({"svm", "vmx"})
_KVM_DEVICE: Final = Path("/dev/kvm")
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
    """Probes KVM until it has worked once since the host booted. Processes share the result through a file."""

    def __init__(
        self,
        wanted: Literal["auto", "kvm", "tcg"],
        cache_file: Path,
        emulator: str = DEFAULT_EMULATOR,
        *,
        on_choice: OnChoice | None = None,
    ) -> None:
        """Create the chooser. Nothing is probed until `choose` is called.

        Args:
            wanted: The configured acceleration. Only `auto` probes.
            cache_file: Caches a success until the host reboots, and a failure for `RETRY_S`.
            emulator: The QEMU executable.
            on_choice: Called with the first choice, and whenever the choice changes.
        """
        self._wanted = wanted
        self._cache_file = cache_file
        self._emulator = emulator
        self._choice: AccelerationChoice | None = None
        self._choosing = asyncio.Lock()
        self._on_choice = on_choice

    async def choose(self, kernel: Path) -> Acceleration:
        """Return the acceleration for a guest with `kernel`. A call that probes may take up to `PROBE_TIMEOUT_S`."""
        return (await self.explain(kernel)).acceleration

    async def explain(self, kernel: Path) -> AccelerationChoice:
        """Return the choice with its reason; see `choose`."""
        async with self._choosing:
            choice = former = self._choice
            if choice is None or choice.is_fallback:
                choice = self._choice = await asyncio.to_thread(self._decide, kernel)
            if choice != former and self._on_choice is not None:
                self._on_choice(choice)
        return choice

    def _decide(self, kernel: Path) -> AccelerationChoice:
        if self._wanted == "kvm" and (obstacle := _model_obstacle()):
            raise DomainRefused(f"KVM cannot be used, because {obstacle}; set acceleration to auto.")
        if self._wanted != "auto":
            return AccelerationChoice("kvm" if self._wanted == "kvm" else "qemu", _CONFIGURED)
        if obstacle := kvm_obstacle():
            return AccelerationChoice("qemu", obstacle)
        remembered = read_choice(self._cache_file, boot_id())
        if remembered is not None:
            return remembered
        if failure := boot_probe(kernel, "kvm", self._emulator):
            choice = AccelerationChoice("qemu", f"with KVM {failure}")
        else:
            choice = AccelerationChoice("kvm", "the probe guest ran successfully")
        write_choice(self._cache_file, boot_id(), choice)
        return choice


def kvm_obstacle() -> str:
    """Return why this host cannot use KVM, as far as that is known without the probe; empty if nothing is known."""
    if not has_virtualisation(_CPU_INFO.read_text()):
        return "the CPU has neither the svm nor the vmx flag"
    if not os.access(_KVM_DEVICE, os.R_OK | os.W_OK):
        return f"{_KVM_DEVICE} is missing or not accessible to this user"
    return _model_obstacle()


def _model_obstacle() -> str:
    """QEMU would start a guest without the features that its host lacks."""
    missing = sorted(MODEL_FLAGS - flags_in(_CPU_INFO.read_text()))
    return f"the CPU lacks {', '.join(missing)}, which every guest must have" if missing else ""


def has_virtualisation(cpu_info: str) -> bool:
    """Return whether `/proc/cpuinfo` shows a CPU with hardware virtualisation."""
    return not _KVM_FLAGS.isdisjoint(flags_in(cpu_info))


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
    replace_file(cache_file, json.dumps(document).encode(), 0o644)


def _read(cache_file: Path, boot: str) -> dict[str, Any]:
    try:
        document = json.loads(cache_file.read_text())
    except FileNotFoundError, ValueError:
        return {}
    return document if isinstance(document, dict) and document.get("boot") == boot else {}


def _probe_command(kernel: Path, initrd: Path, accelerator: str, emulator: str) -> list[str]:
    return [
        emulator,
        *("-accel", accelerator),
        *("-machine", "q35"),
        *("-cpu", QEMU_CPU),
        *("-m", "128"),
        *("-kernel", str(kernel)),
        *("-initrd", str(initrd)),
        *("-append", "console=ttyS0 quiet panic=-1 no_timer_check"),
        *("-no-reboot", "-nodefaults", "-no-user-config"),
        *("-display", "none"),
        *("-serial", "stdio"),
    ]


# -- the guest of the probe ------------------------------------------------------------------------------------
# A minimal guest for the KVM probe: an initramfs with one program, built without a compiler.
#
# It needs only a kernel, so the probe can test whether this host runs guests without using an image's root file system.
# The program is x86-64 machine code in a static ELF file of less than 300 bytes.

PROBE_MARK: Final = b"spare-guest-ran"
"""The guest prints this on its console as soon as its program runs."""

_LOAD_ADDRESS: Final = 0x400000
_ELF_HEADER_BYTES: Final = 64
_PROGRAM_HEADER_BYTES: Final = 56
_CODE_ADDRESS: Final = _LOAD_ADDRESS + _ELF_HEADER_BYTES + _PROGRAM_HEADER_BYTES

_SYS_WRITE: Final = 1
_SYS_NANOSLEEP: Final = 35
_SYS_REBOOT: Final = 169
_REBOOT_MAGIC: Final = (0xFEE1DEAD, 0x28121969, 0x01234567)
"""`LINUX_REBOOT_MAGIC1`, `LINUX_REBOOT_MAGIC2`, `LINUX_REBOOT_CMD_RESTART`. Source: reboot(2)."""


def stopping_guest() -> bytes:
    """Return an initramfs that prints `PROBE_MARK` and reboots, which makes a QEMU with `-no-reboot` exit."""
    magic1, magic2, command = _REBOOT_MAGIC
    code = (
        _print_mark()
        + b"\xbf"
        + struct.pack("<I", magic1)  # mov edi, magic1
        + b"\xbe"
        + struct.pack("<I", magic2)  # mov esi, magic2
        + b"\xba"
        + struct.pack("<I", command)  # mov edx, command
        + _system_call(_SYS_REBOOT)
        + b"\xeb\xfe"  # jmp here
    )
    return initial_file_system(_elf(_with_mark(code)))


def busy_guest() -> bytes:
    """Return an initramfs that prints `PROBE_MARK` and then alternates a busy loop with 5 ms of sleep forever."""
    work = b"\xb9" + struct.pack("<I", 200_000) + b"\xff\xc9\x75\xfc"  # mov ecx, n; dec ecx; jnz -4
    rest = (
        b"\x6a\x00"  # push 0, which becomes nanoseconds
        b"\x48\xc7\x04\x24" + struct.pack("<I", 5_000_000) + b"\x6a\x00"  # mov [rsp], 5 ms; push 0 s
        b"\x48\x89\xe7"  # mov rdi, rsp
        b"\x31\xf6"  # xor esi, esi
         + _system_call(_SYS_NANOSLEEP) + b"\x48\x83\xc4\x10"  # add rsp, 16
    )
    body = work + rest
    code = _print_mark() + body + b"\xe9" + struct.pack("<i", -len(body) - 5)  # jmp to `work`
    return initial_file_system(_elf(_with_mark(code)))


def initial_file_system(init: bytes) -> bytes:
    """Return a cpio archive (`newc`) with `/init` and `/dev/console`.

    Source: Linux, Documentation/driver-api/early-userspace/buffer-format.rst.
    """
    return b"".join(
        (
            _entry(1, "dev", 0o040755, b""),
            _entry(2, "dev/console", 0o020600, b"", device=(5, 1)),
            _entry(3, "init", 0o100755, init),
            _entry(0, "TRAILER!!!", 0, b""),
        )
    )


def _entry(inode: int, name: str, mode: int, content: bytes, device: tuple[int, int] = (0, 0)) -> bytes:
    fields = (inode, mode, 0, 0, 1, 0, len(content), 0, 0, *device, len(name) + 1, 0)
    header = b"070701" + b"".join(b"%08X" % value for value in fields)
    return _padded(header + name.encode() + b"\0") + _padded(content)


def _padded(block: bytes) -> bytes:
    return block + bytes(-len(block) % 4)


def _system_call(number: int) -> bytes:
    return b"\xb8" + struct.pack("<I", number) + b"\x0f\x05"  # mov eax, number; syscall


def _print_mark() -> bytes:
    """Return code that writes the mark to standard output. `_with_mark` puts the mark's address into rbx."""
    length = len(PROBE_MARK) + 1
    return (
        b"\xbf\x01\x00\x00\x00"  # mov edi, 1
        b"\x48\x89\xde"  # mov rsi, rbx
        b"\xba"
        + struct.pack("<I", length)  # mov edx, length
        + _system_call(_SYS_WRITE)
    )


def _with_mark(code: bytes) -> bytes:
    """Append the mark to `code`, and prepend an instruction that loads its address into rbx."""
    address = _CODE_ADDRESS + 5 + len(code)
    return b"\xbb" + struct.pack("<I", address) + code + PROBE_MARK + b"\n"  # mov ebx, address


def _elf(code: bytes) -> bytes:
    """Return a static ELF executable whose one segment is the file itself."""
    size = _ELF_HEADER_BYTES + _PROGRAM_HEADER_BYTES + len(code)
    identification = b"\x7fELF" + bytes((2, 1, 1)) + bytes(9)
    header = identification + struct.pack(
        "<HHIQQQIHHHHHH",
        *(2, 0x3E, 1, _CODE_ADDRESS, _ELF_HEADER_BYTES, 0, 0, _ELF_HEADER_BYTES, _PROGRAM_HEADER_BYTES, 1, 0, 0, 0),
    )
    read_execute = 5
    segment = struct.pack("<IIQQQQQQ", 1, read_execute, 0, _LOAD_ADDRESS, _LOAD_ADDRESS, size, size, 0x1000)
    return header + segment + code
