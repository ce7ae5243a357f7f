"""The disk of a virtual machine: a qcow2 overlay on an image's read-only disk.

Source: QEMU, docs/interop/qcow2.txt (header); qemu-img(1).
"""

import contextlib
import os
import struct
import subprocess
from pathlib import Path
from typing import Final

from replica_manager.hypervisor.interface import DomainRefused, HypervisorError, HypervisorUnavailable
from replica_manager.system.durable_files import PRIVATE

_HEADER: Final = struct.Struct(">4sIQI")
"""Magic, version, offset and length of the backing file's name."""
_MAGIC: Final = b"QFI\xfb"
_FEATURES: Final = struct.Struct(">4xI64xQ")
"""The version and, from version 3 on, the bits for incompatible features."""
_EXTERNAL_DATA_FILE: Final = 1 << 2
_BACKING_NAME_BYTES_MAX: Final = 1023
_QEMU_IMG_TIMEOUT_S: Final = 60.0
"""Creating an overlay takes 10 ms, so a minute means that the storage hangs."""


def create_overlay(base: Path, overlay: Path, *, reuse: bool) -> None:
    """Create `overlay`, with mode 0600, on the qcow2 disk `base`. Blocks for about 10 ms.

    `base` must not be modified while overlays use it. With `reuse`, an existing overlay is kept instead of replaced.
    Missing parent directories are created.

    Raises:
        DomainRefused: the file to be reused is not an overlay on `base`.
        HypervisorError: the file cannot be created, or qemu-img failed.
        HypervisorUnavailable: qemu-img is not installed.
    """
    base = base.resolve()
    if reuse and overlay.exists():
        found = backing_file(overlay)
        if found != base and found is not None and found.parts[-2:] == base.parts[-2:]:
            # The catalog has moved. The name of an image's directory contains its digest.
            require_self_contained(overlay)
            _qemu_img("rebase", "-u", "-f", "qcow2", "-F", "qcow2", "-b", str(base), str(overlay))
        elif found != base:
            raise DomainRefused(f"{overlay} cannot be reused: it is not an overlay on {base} (found: {found}).")
        # Earlier releases created the file with the process's umask. It can belong to another user if a libvirt that
        # had chowned it to its QEMU user was killed.
        with contextlib.suppress(PermissionError):
            overlay.chmod(PRIVATE)
        return
    overlay.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    # Use a temporary name, so that a crash cannot leave a partial file that looks complete.
    unfinished = overlay.with_name(overlay.name + ".new")
    _begin_private(unfinished)
    _qemu_img("create", "-q", "-f", "qcow2", "-F", "qcow2", "-b", str(base), str(unfinished))
    unfinished.rename(overlay)


def _begin_private(path: Path) -> None:
    """Create an empty private file for qemu-img, which keeps its mode. qemu-img's own would be world-readable."""
    try:
        path.unlink(missing_ok=True)
        os.close(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, PRIVATE))
    except OSError as error:
        raise HypervisorError(f"The disk {path} cannot be created: {error.strerror}.") from error


def backing_file(overlay: Path) -> Path | None:
    """Return the backing file of `overlay`, or None if it has none or is not a qcow2 file."""
    with overlay.open("rb") as file:
        header = file.read(_HEADER.size)
        if len(header) < _HEADER.size:
            return None
        magic, _, offset, length = _HEADER.unpack(header)
        if magic != _MAGIC or not offset or length > _BACKING_NAME_BYTES_MAX:
            return None
        file.seek(offset)
        return Path(file.read(length).decode(errors="replace"))


def require_self_contained(overlay: Path) -> None:
    """Refuse an overlay whose header names an external data file.

    A guest that has compromised its QEMU can write any header. The next QEMU would open the file named there for
    writing, before it drops its privileges.

    Raises:
        DomainRefused: the header names an external data file.
        HypervisorError: the overlay cannot be read.
    """
    try:
        with overlay.open("rb") as file:
            version, features = _FEATURES.unpack(file.read(_FEATURES.size).ljust(_FEATURES.size, b"\0"))
    except OSError as error:
        raise HypervisorError(f"The disk {overlay} cannot be read: {error.strerror}.") from error
    if version >= 3 and features & _EXTERNAL_DATA_FILE:
        raise DomainRefused(
            f"The disk {overlay} names an external data file, so it has been tampered with and will not be booted."
        )


def _qemu_img(*arguments: str) -> None:
    try:
        done = subprocess.run(
            ["qemu-img", *arguments], capture_output=True, text=True, check=False, timeout=_QEMU_IMG_TIMEOUT_S
        )
    except FileNotFoundError as error:
        raise HypervisorUnavailable("qemu-img is not installed; install the package qemu-utils.") from error
    except subprocess.TimeoutExpired as error:
        raise HypervisorError(
            f"qemu-img {arguments[0]} did not finish within {_QEMU_IMG_TIMEOUT_S:.0f} s; the storage may be hanging."
        ) from error
    if done.returncode:
        raise HypervisorError(f"qemu-img {arguments[0]} {arguments[-1]} failed: {done.stderr.strip()}.")
