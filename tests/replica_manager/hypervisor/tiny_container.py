"""A container for tests that needs no image: a root file system with one program, busybox."""

import os
import shutil
from pathlib import Path

from replica_manager.hypervisor.interface import DomainSpec
from replica_manager.protocol.identifiers import DomainId
from tests.needs import static_busybox

FIRST_USER = 0x70000000
MARK = "tiny container at work"
CONTAINER_MEMORY_MIB = 64

_INIT = f"""#!/bin/busybox sh
# Prints a mark, runs what a test has left in /on-start, then works for ever, with small rests and 2 MB in its memory.
held=$(busybox head -c 2000000 /dev/zero | busybox tr '\\0' x)
trap 'exit 0' TERM
echo "{MARK}"
[ -r /on-start ] && . /on-start
while :; do
  count=0
  while [ $count -lt 20000 ]; do count=$((count + 1)); done
  busybox sleep 0.01
done
"""


def tiny_root(root: Path, on_start: str = "") -> Path:
    """Make a root file system that belongs to a user who owns nothing else; return it."""
    if root.exists():
        return root
    for directory in ("bin", "usr/sbin", "dev", "proc", "sys", "tmp"):
        (root / directory).mkdir(parents=True)
    shutil.copy(static_busybox(), root / "bin/busybox")
    (root / "bin/sh").symlink_to("busybox")
    for name, text, mode in (("usr/sbin/spare-init", _INIT, 0o755), ("on-start", on_start, 0o644)):
        (root / name).write_text(text)
        (root / name).chmod(mode)
    for path in (root, *root.rglob("*")):
        os.chown(path, FIRST_USER, FIRST_USER)
    return root


def container_spec(directory: Path, generation: int, on_start: str = "") -> DomainSpec:
    """Return a domain that prints the mark on its console and then works."""
    name = f"s0.g{generation}"
    return DomainSpec(
        domain_id=DomainId(name),
        image="tiny-0123abcd",
        channel_path=directory / f"{name}.sock",
        disk_path=directory / "storage" / name,
        console_path=directory / "console" / f"{name}.log",
        memory_mib=CONTAINER_MEMORY_MIB,
        disk_base=tiny_root(directory / "root", on_start),
    )
