"""The processor that a cell's domains see.

Libraries choose their code by the processor's features, and the choices round and hash differently. A virtual machine
therefore gets one model, with KVM and without. A container or child process sees its host's processor. There the shim
tells the known libraries to ignore the newer features, and the servers compare what remains.
"""

from collections.abc import Collection
from pathlib import Path
from typing import Final

CPU_INFO: Final = Path("/proc/cpuinfo")
BASE_MODEL: Final = "qemu64"
"""KVM runs it on the processors of any vendor, and TCG boots it fastest."""
ADDED_FEATURES: Final = ("pni", "ssse3", "sse4.1", "sse4.2", "popcnt", "cx16", "lahf_lm", "aes", "pclmuldq")
"""These make `BASE_MODEL` x86-64-v2 with AES. The names are libvirt's, which QEMU knows too."""
HIDDEN_FEATURES: Final = ("vmx", "svm", "rdrand", "rdseed")
"""Nested virtualisation exposes more of the hypervisor, and the processor's random numbers bypass the shim."""
QEMU_CPU: Final = ",".join(
    [BASE_MODEL, *(f"+{name}" for name in ADDED_FEATURES), *(f"-{name}" for name in HIDDEN_FEATURES)]
)
"""The model as the value of QEMU's option `-cpu`."""
MODEL_FLAGS: Final = frozenset(name.replace(".", "_").replace("pclmuldq", "pclmulqdq") for name in ADDED_FEATURES)
"""`ADDED_FEATURES` as `CPU_INFO` names them."""

_VECTOR_FLAGS: Final = ("avx", "fma", "f16c", "amx")
"""The beginnings of the newer flags by which libraries choose their arithmetic."""


def flags_in(cpu_info: str) -> frozenset[str]:
    """Return the flags of the first processor in the text of `CPU_INFO`."""
    return frozenset(_field(cpu_info, "flags"))


def vendor_in(cpu_info: str) -> str:
    """Return the vendor in the text of `CPU_INFO`; empty unless it has the 12 letters that libvirt can pass on."""
    vendor = "".join(_field(cpu_info, "vendor_id"))
    return vendor if len(vendor) == 12 else ""


def visible_features(driver: str, cpu_info: str) -> tuple[str, ...]:
    """Return what a domain sees of its host's processor, as far as results may depend on it.

    KVM shows the vendor in any model. A guest's kernel needs the true one, to call the hypervisor. Emulation is told to
    show it too, so that it does not matter which of the two a host uses.
    """
    flags = () if driver == "libvirt" else flags_in(cpu_info)
    relevant = sorted(flag for flag in flags if flag in MODEL_FLAGS or flag.startswith(_VECTOR_FLAGS))
    return (*_field(cpu_info, "vendor_id"), *relevant)


def differences(*processors: Collection[str]) -> list[str]:
    """Return the features that only some of `processors` have. An empty one is unknown, and is left out."""
    known = [set(features) for features in processors if features]
    return sorted(set.union(*known) - set.intersection(*known)) if known else []


def _field(cpu_info: str, name: str) -> list[str]:
    fields = (line.partition(":") for line in cpu_info.splitlines())
    return next((value.split() for key, _, value in fields if key.strip() == name), [])
