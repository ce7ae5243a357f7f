"""Copies files from the disk of a domain, without booting the domain or mounting the disk.

The disk is untrusted. Symbolic links on it are never followed, and the file system of a virtual machine is parsed by an
unprivileged process. The domain may be running: a copy counts only if nothing changed while it was made, so it shows
the disk as a power cut at that moment would have left it.

Source: debugfs(8), e2fsck(8), qemu-img(1).
"""

import os
import pwd
import shutil
import stat
import subprocess
import tempfile
import time
from collections.abc import Callable, Collection, Sequence
from pathlib import Path, PurePath
from typing import Any, Final

from replica_manager.hypervisor.interface import DomainRefused, HypervisorError, HypervisorUnavailable
from replica_manager.hypervisor.lxc.container_disk import COPY, UPPER
from replica_manager.hypervisor.qemu.disk_overlay import backing_file, require_self_contained

ATTEMPTS_MAX: Final = 30
_RETRY_S: Final = 1.0
_PACKAGES: Final = {"qemu-img": "qemu-utils", "e2fsck": "e2fsprogs", "debugfs": "e2fsprogs", "cp": "coreutils"}
_REPAIRED: Final = 3
"""The highest exit code with which e2fsck reports success."""


class DiskBusy(HypervisorError):
    """Raised when a running domain keeps changing the files that are being copied. Stopping its clients helps."""


def copy_from_disk(disk: Path, paths: Sequence[PurePath], target: Path, bases: Collection[Path]) -> list[Path | None]:
    """Copy files and directories from a disk into the new directory `target`. Needs root.

    Return the copy of each path, or None if the disk lacks it. Owners are not kept. On a container's disk, only what
    the domain has written is visible, and not the image below it.

    Args:
        disk: a qcow2 overlay, or the directory of a container's disk.
        paths: absolute paths in the guest, without white space.
        target: on a file system with room for the copies, and for the whole content of a virtual machine's disk.
        bases: the images' disks on which an overlay may be based.

    Raises:
        DiskBusy: the domain kept writing.
        HypervisorError: the disk cannot be read.
    """
    try:
        if disk.is_dir():
            root = (disk / COPY if (disk / COPY).exists() else disk / UPPER).resolve()
            sources = [root / path.relative_to("/") for path in paths]
            _copy_while_unchanged(sources, target, lambda: _copy_files(sources, target))
        else:
            with tempfile.TemporaryDirectory(dir=target.parent) as name:
                scratch = Path(name, "overlay")
                copy = ("cp", "--sparse=always", "--reflink=auto", str(disk), str(scratch / "disk.qcow2"))
                _copy_while_unchanged([disk.resolve()], scratch, lambda: _run(copy))
                sources = _extract(scratch / "disk.qcow2", paths, bases)
                target.mkdir(0o700)
                _copy_files(sources, target)
    except OSError as error:
        raise HypervisorError(f"The disk {disk} cannot be read: {error.strerror or error}.") from error
    copies = [target / str(index) for index in range(len(paths))]
    return [copy if copy.exists() else None for copy in copies]


def copy_directory(source: Path, target: Path) -> Path | None:
    """Like `copy_from_disk`, for a directory of a domain that is a plain command. It may also raise `OSError`."""
    _copy_while_unchanged([source], target, lambda: _copy_files([source], target))
    return next(target.iterdir(), None)


def _copy_while_unchanged(sources: Sequence[Path], target: Path, copy: Callable[[], object]) -> None:
    """Repeat `copy`, each time into an empty `target`, until `sources` have not changed during it."""
    for _ in range(ATTEMPTS_MAX):
        shutil.rmtree(target, ignore_errors=True)
        target.mkdir(0o700)
        before = _versions(sources)
        try:
            copy()
        except OSError:
            if _versions(sources) == before:
                raise
        if _versions(sources) == before:
            return
        time.sleep(_RETRY_S)
    raise DiskBusy(f"{sources[0]} keeps changing.")


def _versions(sources: Sequence[Path]) -> list[object]:
    """Return a value that every change below these paths changes too."""
    versions: list[object] = []
    paths = [source for source in sources if source.resolve() == source]
    for path in paths:
        try:
            status = path.lstat()
            versions.append((path, status.st_ino, status.st_size, status.st_ctime_ns))
            paths += sorted(path.iterdir()) if stat.S_ISDIR(status.st_mode) else ()
        except FileNotFoundError, NotADirectoryError:
            versions.append(path)
    return versions


def _copy_files(sources: Sequence[Path], target: Path) -> None:
    for index, source in enumerate(sources):
        if source.resolve() != source:
            continue  # A symbolic link would lead to the files of this host.
        if source.is_dir():
            shutil.copytree(source, target / str(index), symlinks=True, copy_function=_copy_regular_file)
        elif source.exists():
            _copy_regular_file(source, target / str(index))


def _copy_regular_file(source: Path | str, target: Path | str) -> None:
    """Leave out sockets, pipes and devices. An overlay marks a deleted file with a device."""
    if stat.S_ISREG(os.lstat(source).st_mode):
        shutil.copy2(source, target, follow_symlinks=False)


def _extract(overlay: Path, paths: Sequence[PurePath], bases: Collection[Path]) -> list[Path]:
    """Extract the paths into the directory of `overlay`, and return where each of them is."""
    require_self_contained(overlay)
    if (base := backing_file(overlay)) not in {known.resolve() for known in bases}:
        raise DomainRefused(f"The disk is based on {base}, which is not an image in the catalog.")
    scratch, nobody = overlay.parent.resolve(), pwd.getpwnam("nobody")
    _run(("qemu-img", "convert", "-f", "qcow2", "-O", "raw", str(overlay), str(scratch / "disk.raw")))
    for index in range(len(paths)):
        (scratch / str(index)).mkdir()
    for path in (scratch, *scratch.iterdir()):
        os.chown(path, nobody.pw_uid, nobody.pw_gid)
    unprivileged: dict[str, Any] = {"cwd": scratch, "user": nobody.pw_uid, "group": nobody.pw_gid, "extra_groups": ()}
    _run(("e2fsck", "-y", "-E", "journal_only", "disk.raw"), code_max=_REPAIRED, **unprivileged)
    script = "".join(f"rdump {path} {index}\n" for index, path in enumerate(paths))
    # debugfs exits with 0 after any error. A missing path and a refused change of owner are expected.
    lines = _run(("debugfs", "-f", "-", "disk.raw"), input=script, **unprivileged).splitlines()[1:]
    for line in lines:
        if "changing ownership" not in line and "File not found" not in line:
            raise HypervisorError(f"The file system cannot be read: {line!r}.")
    return [scratch / str(index) / path.name for index, path in enumerate(paths)]


def _run(command: Sequence[str], code_max: int = 0, **options: Any) -> str:
    """Run a program, and return its standard error."""
    program = shutil.which(command[0], path=os.defpath + ":/usr/sbin:/sbin")
    if program is None:
        raise HypervisorUnavailable(f"{command[0]} is not installed; install the package {_PACKAGES[command[0]]}.")
    line = [program, *command[1:]]
    done = subprocess.run(line, capture_output=True, errors="replace", env={"LC_ALL": "C"}, check=False, **options)
    if not 0 <= done.returncode <= code_max:
        raise HypervisorError(f"{command[0]} failed: {done.stderr.strip() or done.stdout.strip()!r}.")
    return str(done.stderr)
