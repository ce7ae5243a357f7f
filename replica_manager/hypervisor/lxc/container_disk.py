"""The disk of a container: a directory that holds the domain's changes to an image's unpacked root file system.

    base     a file with the path of the unpacked root file system
    upper    the overlayfs upper directory, with everything that the domain has written
    work     the overlayfs work directory
    copy     a full copy of the root file system, used instead if overlayfs cannot be mounted here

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
"""Paths must not contain these characters, which separate or quote the options of an overlay mount."""
_COPY_TIMEOUT_S: Final = 600.0


def create_container_disk(base: Path, disk: Path, *, reuse: bool) -> None:
    """Create the directory `disk` as an overlay on the unpacked root file system `base`.

    `base` must not be modified while disks use it. With `reuse`, an existing disk is kept instead of replaced.

    Raises:
        DomainRefused: the disk to be reused is not based on `base`.
        HypervisorError: the disk cannot be created.
    """
    base = base.resolve()
    if reuse and disk.exists():
        found = base_of_container_disk(disk)
        if found != base and found is not None and found.parts[-2:] == base.parts[-2:]:
            # The catalog has moved. The name of an image's directory contains its digest.
            replace_file(disk / BASE_FILE, os.fsencode(base))
        elif found != base:
            raise DomainRefused(f"{disk} cannot be reused: it is not based on {base} (found: {found}).")
        return
    # Use a temporary name, so that a crash cannot leave a partial directory that looks complete.
    unfinished = disk.with_name(disk.name + ".new")
    try:
        for former in (unfinished, disk):
            delete_container_disk(former)
        unfinished.mkdir(mode=0o700, parents=True)
        (unfinished / WORK).mkdir()
        # The domain's root directory takes its owner and mode from the upper directory.
        (unfinished / UPPER).mkdir()
        like = base.stat()
        os.chown(unfinished / UPPER, like.st_uid, like.st_gid)
        (unfinished / UPPER).chmod(like.st_mode & 0o7777)
        # The service syncs only its own files. Sync this one too, or the disk could not boot after a power loss.
        replace_file(unfinished / BASE_FILE, os.fsencode(base))
        sync_directory(unfinished)
        unfinished.rename(disk)
        sync_directory(disk.parent)
    except OSError as error:
        raise HypervisorError(f"The disk {disk} cannot be created: {error.strerror}.") from error


def base_of_container_disk(disk: Path) -> Path | None:
    """Return the root file system that `disk` is based on, or None if it is not a container disk."""
    try:
        return Path(os.fsdecode((disk / BASE_FILE).read_bytes()))
    except OSError:
        return None


def overlay_options(disk: Path) -> str:
    """Return the overlay mount options for `disk`.

    Some kernels keep an index by default. It names the inode of `upper`, so a copy of the disk could not be mounted.
    """
    return f"lowerdir={base_of_container_disk(disk)},upperdir={disk / UPPER},workdir={disk / WORK},index=off"


def copy_instead(disk: Path, reason: str) -> Path:
    """Copy the whole base into `disk`, because the overlay cannot be mounted. Return the path of the copy.

    Raises:
        HypervisorError: the domain has already written to its overlay, or the copy fails.
    """
    copy = disk / COPY
    if copy.exists():
        return copy
    if any((disk / UPPER).iterdir()):
        raise HypervisorError(f"The overlay {disk} holds data but can no longer be mounted: {reason}.")
    unfinished = disk / f"{COPY}.new"
    shutil.rmtree(unfinished, ignore_errors=True)
    command = ["cp", "--archive", "--reflink=auto", str(base_of_container_disk(disk)), str(unfinished)]
    try:
        done = subprocess.run(command, capture_output=True, text=True, check=False, timeout=_COPY_TIMEOUT_S)
    except subprocess.TimeoutExpired as error:
        raise HypervisorError(
            f"Copying the root file system into {disk} did not finish within {_COPY_TIMEOUT_S:.0f} s."
        ) from error
    if done.returncode:
        raise HypervisorError(f"The root file system cannot be copied into {disk}: {done.stderr.strip()}.")
    unfinished.rename(copy)
    return copy


def delete_container_disk(disk: Path) -> None:
    """Delete a disk if it exists.

    Raises:
        OSError: the disk cannot be deleted.
    """
    with contextlib.suppress(FileNotFoundError):
        shutil.rmtree(disk)
