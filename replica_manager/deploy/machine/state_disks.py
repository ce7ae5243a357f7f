"""Gives each member of a one-machine cell its own disk, for tests of full and failing disks.

A disk is an ext4 image that is mounted on `state_dir/sN` (`state_dir/wN` for a witness). It is enabled by `[cell]
state_disk_mib` and needs `fault_injection = true` and root.

The kernel frees the loop device when the disk is unmounted, so cleanup after `kill -9` only has to find the mounts.
"""

import os
import shutil
import subprocess
import time
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

from replica_manager.config.paths import CellPaths, MemberKind
from replica_manager.config.schema import Config
from replica_manager.protocol.control_errors import ProcessError
from replica_manager.records.processes import Reporter
from replica_manager.system.mounts import mount_points

STATE_DISK_SUFFIX: Final = ".ext4"
COMMAND_TIMEOUT_S: Final = 60.0
BUSY_TIMEOUT_S: Final = 5.0
BUSY_POLL_S: Final = 0.05
_LOOP_MAJOR: Final = 7
"""Source: Linux, `Documentation/admin-guide/devices.txt`."""


def attach_state_disks(config: Config, report: Reporter) -> None:
    """Create and mount the configured disks, skipping those that are already mounted.

    Raises:
        ProcessError: a disk cannot be created or mounted, or an existing disk does not have the configured size.
    """
    paths, size_mib = CellPaths.of(config), config.cell.state_disk_mib
    members: list[tuple[MemberKind, int]] = [
        *(("server", server.id) for server in config.server),
        *(("witness", witness.id) for witness in config.witness),
    ]
    for kind, member in members:
        image, directory = paths.state_disk(kind, member), paths.state(kind, member)
        _require_same_size(image, size_mib)
        if not size_mib or directory in find_state_disks(paths):
            continue
        report(f"{kind} {member}: mounting its disk of {size_mib} MiB")
        _require_empty(directory)
        if not image.exists():
            _make(image, size_mib)
        mount_state_disk(image, directory)


def mount_state_disk(image: Path, directory: Path) -> None:
    """Mount the disk `image` on `directory`, creating the directory if necessary.

    Raises:
        ProcessError: the directory contains files that the disk would hide, or mounting fails.
    """
    _require_empty(directory)
    directory.mkdir(mode=0o700, parents=True, exist_ok=True)
    # `-o loop` ties the loop device to the mount. A device from `losetup` would outlive it.
    _run("mount", "-t", "ext4", "-o", "loop,noatime", str(image), str(directory))
    directory.chmod(0o700)


def find_state_disks(paths: CellPaths) -> Sequence[Path]:
    """Return the mount points of this cell's disks, whichever process mounted them."""
    found = []
    state_dir = paths.state_dir.resolve()  # the kernel reports resolved paths
    for device, directory in mount_points():
        if directory.parent == state_dir and _backing_file(device) == f"{directory}{STATE_DISK_SUFFIX}":
            found.append(paths.state_dir / directory.name)
    return sorted(found, reverse=True)


def detach_state_disks(paths: CellPaths, report: Reporter) -> None:
    """Unmount the disks of a cell whose processes have exited. Idempotent.

    Raises:
        ProcessError: a disk cannot be unmounted.
    """
    for directory in find_state_disks(paths):
        report(f"unmounting {directory}")
        unmount_state_disk(directory)


def unmount_state_disk(directory: Path) -> None:
    """Unmount the disk on `directory`. If it stays busy for `BUSY_TIMEOUT_S`, unmount it lazily.

    A killed process may keep the disk busy for a moment while one of its threads waits for I/O. Retrying is better than
    an immediate lazy unmount: that would keep the file system alive, and the next mount of the image would reuse it,
    even if a fault test has shut it down.

    Raises:
        ProcessError: it cannot be unmounted.
    """
    deadline_s = time.monotonic() + BUSY_TIMEOUT_S
    while True:
        try:
            _run("umount", str(directory))
        except ProcessError:
            if time.monotonic() < deadline_s:
                time.sleep(BUSY_POLL_S)
                continue
            _run("umount", "--lazy", str(directory))
        break
    # Mount namespaces that were created meanwhile have copies of the mount. Removing the mount point detaches them too.
    if not any(directory.iterdir()):
        directory.rmdir()
        directory.mkdir(mode=0o700)


def _require_empty(directory: Path) -> None:
    if directory.exists() and any(directory.iterdir()):
        raise ProcessError(
            f"{directory} contains files that its disk would hide", "discard them with `spare deploy --fresh`"
        )


def _make(image: Path, size_mib: int) -> None:
    """Create the file system under a temporary name, so that an interruption never leaves an incomplete `image`."""
    unfinished = image.with_name(f"{image.name}.new")
    try:
        with unfinished.open("wb") as file:
            os.fchmod(file.fileno(), 0o600)
            file.truncate(size_mib << 20)
        # Reserve no blocks for root. Servers run as root and must see a full disk as full.
        _run("mkfs.ext4", "-q", "-F", "-m", "0", "-E", "lazy_itable_init=0,lazy_journal_init=0", str(unfinished))
        unfinished.rename(image)
    except OSError as error:
        raise ProcessError(f"the disk {image} cannot be created: {error.strerror}", "check state_dir") from error


def _require_same_size(image: Path, size_mib: int) -> None:
    """Refuse a changed `state_disk_mib`, including 0, while the disk that holds the member's state exists."""
    with suppress(FileNotFoundError):
        present_mib = image.stat().st_size >> 20
        if present_mib != size_mib:
            message = f"the disk {image} has {present_mib} MiB, but state_disk_mib is {size_mib}"
            raise ProcessError(message, "restore the setting, or discard the state with `spare deploy --fresh`")


def _backing_file(device: str) -> str:
    """Return the backing file of the device `major:minor`, or an empty string if it is not a loop device."""
    major, _, minor = device.partition(":")
    if int(major) != _LOOP_MAJOR:
        return ""
    try:
        # Do not use `/sys/block/loopN`: the minor number differs from N if loop devices have partitions.
        name = Path(f"/sys/dev/block/{major}:{minor}/loop/backing_file").read_text().removesuffix("\n")
    except OSError:
        return ""  # freed meanwhile
    return name.removesuffix(" (deleted)")


def _run(*command: str) -> None:
    program = shutil.which(command[0], path=f"{os.environ.get('PATH', '')}:/usr/sbin:/sbin")
    if program is None:
        raise ProcessError(f"`{command[0]}` is not installed", "apt-get install e2fsprogs mount")
    try:
        done = subprocess.run([program, *command[1:]], check=False, capture_output=True, timeout=COMMAND_TIMEOUT_S)
    except subprocess.TimeoutExpired as error:
        raise ProcessError(f"`{' '.join(command)}` did not finish in {COMMAND_TIMEOUT_S:g} s") from error
    if done.returncode != 0:
        words = done.stderr.decode(errors="replace").strip().replace("\n", "; ")
        raise ProcessError(
            f"`{' '.join(command)}` failed: {words}", "state_disk_mib needs root with CAP_SYS_ADMIN, and loop devices"
        )
