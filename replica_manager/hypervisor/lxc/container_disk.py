"""The disk of one container: a directory with what its domain wrote, over an image's unpacked root file system.

    base     the unpacked root file system on which it stands
    upper    what the domain wrote, as overlayfs keeps it
    work     overlayfs's own
    copy     a whole root file system instead, where the kernel has no overlayfs for this place

Source: Linux, Documentation/filesystems/overlayfs.rst.
"""

import contextlib
import os
import shutil
import subprocess
from pathlib import Path
from typing import Final

from replica_manager.hypervisor.interface import DomainRefused, HypervisorError
from replica_manager.system.durable_files import replace_file, sync_directory

BASE_FILE: Final = "base"
UPPER: Final = "upper"
WORK: Final = "work"
COPY: Final = "copy"
UNUSABLE_CHARACTERS: Final = ',:\\"'
"""They separate or quote the options of an overlay mount."""
_COPY_TIMEOUT_S: Final = 600.0


def create_container_disk(base: Path, disk: Path, *, reuse: bool) -> None:
    """Create the directory `disk` over the unpacked root file system `base`.

    Args:
        base: Nobody writes to it while disks stand on it.
        disk: The directory to create.
        reuse: Keep the disk that is there; without, it is replaced.

    Raises:
        DomainRefused: the disk to be reused does not stand on `base`.
        HypervisorError: it cannot be made.
    """
    base = base.resolve()
    if reuse and disk.exists():
        found = base_of_container_disk(disk)
        if found != base:
            raise DomainRefused(f"{disk} exists and does not stand on {base} but on {found}.")
        return
    # A crash in the middle must not leave a directory that looks complete.
    unfinished = disk.with_name(disk.name + ".new")
    try:
        for former in (unfinished, disk):
            delete_container_disk(former)
        unfinished.mkdir(mode=0o700, parents=True)
        (unfinished / WORK).mkdir()
        # The root directory of the domain is this one, with its owner and mode.
        (unfinished / UPPER).mkdir()
        like = base.stat()
        os.chown(unfinished / UPPER, like.st_uid, like.st_gid)
        (unfinished / UPPER).chmod(like.st_mode & 0o7777)
        # The service syncs what is its own; without this file nobody could boot from it after a loss of power.
        replace_file(unfinished / BASE_FILE, os.fsencode(base))
        sync_directory(unfinished)
        unfinished.rename(disk)
        sync_directory(disk.parent)
    except OSError as error:
        raise HypervisorError(f"The disk {disk} cannot be made: {error.strerror}.") from error


def base_of_container_disk(disk: Path) -> Path | None:
    """Return the root file system that the directory `disk` stands on; `None`: it is no container's disk."""
    try:
        return Path(os.fsdecode((disk / BASE_FILE).read_bytes()))
    except OSError:
        return None


def overlay_options(disk: Path) -> str:
    """Return the options of the overlay mount that makes a root file system of `disk`."""
    return f"lowerdir={base_of_container_disk(disk)},upperdir={disk / UPPER},workdir={disk / WORK}"


def copy_instead(disk: Path, reason: str) -> Path:
    """Give `disk` a whole copy of its base, for want of an overlay; return the copy.

    Raises:
        HypervisorError: the domain has written to its overlay already, or the copy fails.
    """
    copy = disk / COPY
    if copy.exists():
        return copy
    if any((disk / UPPER).iterdir()):
        raise HypervisorError(f"The overlay {disk} cannot be mounted any more: {reason}.")
    unfinished = disk / f"{COPY}.new"
    shutil.rmtree(unfinished, ignore_errors=True)
    command = ["cp", "--archive", "--reflink=auto", str(base_of_container_disk(disk)), str(unfinished)]
    try:
        done = subprocess.run(command, capture_output=True, text=True, check=False, timeout=_COPY_TIMEOUT_S)
    except subprocess.TimeoutExpired as error:
        raise HypervisorError(f"{disk} has not been filled in {_COPY_TIMEOUT_S:.0f} s.") from error
    if done.returncode:
        raise HypervisorError(f"{disk} cannot be filled: {done.stderr.strip()}.")
    unfinished.rename(copy)
    return copy


def delete_container_disk(disk: Path) -> None:
    """Delete a disk, which may be gone already.

    Raises:
        OSError: it cannot be deleted.
    """
    with contextlib.suppress(FileNotFoundError):
        shutil.rmtree(disk)
