"""Turns an image's layers into one archive that a domain can use.

umoci resolves every path of a layer inside the tree. Nothing runs in that tree and nobody else can reach it, so a walk
that follows no link stays inside it too.
"""

import os
import stat
import struct
import subprocess
import sys
from collections.abc import Iterator
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Final

import msgspec

from exec_wrapper.protocol.image_interface import PHP_SESSIONS
from images.child_process import spare_memory_mib
from images.container_root import USER_COUNT
from images.containers.tools import Tools
from images.errors import DiskFull
from images.recipe import SOURCE_DATE_EPOCH

DEPTH_MAX: Final = 200
"""Of directories. Python's own walks, which later unpack and delete the tree, are recursive."""
_NOBODY: Final = 65534
_BLOCK_BYTES: Final = 4096
_INODE_BYTES: Final = 256
_BYTECODE_STAMP: Final = struct.Struct("<II")
"""After the magic number of a `.pyc` file: flags, which are 0 if a time follows, and the source's time (PEP 552)."""


class Flattened(msgspec.Struct, frozen=True):
    """What was found in an image."""

    size_mib: int
    """Of its files, on a disk."""
    has_php_sessions: bool


def flatten(layout: Path, tag: str, target: Path, tools: Tools) -> Flattened:
    """Write the files of an image in an OCI layout to the archive `target`.

    They are unpacked in memory if they fit. On a disk, creating and deleting 100,000 files takes minutes.

    Raises:
        BuildFailed: a layer is invalid.
        DiskFull: no space left.
    """
    place, findings = tools.directory / "unpacked", tools.directory / "findings.json"
    place.mkdir()
    command = [sys.executable, "-P", "-m", __name__, f"{layout}:{tag}", str(place / "root"), str(target), str(findings)]
    unpack = partial(tools.run, command, "unpack the container image")
    if sum(blob.stat().st_size for blob in layout.glob("blobs/*/*")) >> 20 < (memory_mib := spare_memory_mib()):
        with suppress(DiskFull):
            unpack(mount=("-t", "tmpfs", "-o", f"size={memory_mib}m,mode=700", "image", str(place)))
    if not findings.exists():
        unpack()
    return msgspec.json.decode(findings.read_bytes(), type=Flattened)


def _flatten(image: str, root: Path, target: Path, findings: Path) -> None:
    """Do the work of `flatten` in a process that has its own mounts. Its last line is the reason for a failure."""
    os.umask(0o022)  # umoci applies it to each directory that a layer uses but does not list.
    _run("umoci", "raw", "unpack", "--image", image, str(root))
    if root.is_symlink() or not root.is_dir():
        sys.exit("its root is not a directory")
    os.chown(root, 0, 0)
    root.chmod(0o755)
    print("packing the files", flush=True)  # noqa: T201
    size_bytes = sum(map(_adapt, _walk(str(root))))
    options = ("--numeric-owner", "--sort=name", "--clamp-mtime", f"--mtime=@{SOURCE_DATE_EPOCH}")
    _run("tar", "--create", *options, f"--file={target}", f"--directory={root}", ".")
    findings.write_bytes(msgspec.json.encode(Flattened((size_bytes >> 20) + 1, _has_directory(root, PHP_SESSIONS))))


def _run(*command: str) -> None:
    if code := subprocess.run(command, check=False).returncode:
        sys.exit(code)


def _has_directory(path: Path, inner: str) -> bool:
    """Return whether the tree at `path` has this directory, with no link on the way."""
    for name in inner.split("/"):
        path /= name
        if path.is_symlink() or not path.is_dir():
            return False
    return True


def _walk(directory: str, depth: int = 0) -> Iterator[str]:
    if depth > DEPTH_MAX:
        sys.exit(f"it nests more than {DEPTH_MAX} directories; remove them from it")
    for entry in list(os.scandir(directory)):
        if entry.is_dir(follow_symlinks=False):
            yield from _walk(entry.path, depth + 1)
        yield entry.path


def _adapt(path: str) -> int:
    """Make one entry fit for a domain, and return the bytes that it needs there."""
    status = os.lstat(path)
    if stat.S_IFMT(status.st_mode) not in (stat.S_IFREG, stat.S_IFDIR, stat.S_IFLNK):
        os.unlink(path)  # During the build, a device node would open this machine's device.
        return 0
    owners = (status.st_uid, status.st_gid)
    if max(owners) >= USER_COUNT:  # Left by archives from other machines, such as npm's. A domain has no such ids.
        user, group = (owner if owner < USER_COUNT else _NOBODY for owner in owners)
        os.chown(path, user, group, follow_symlinks=False)
    if stat.S_ISREG(status.st_mode) and path.endswith(".pyc"):
        _keep_bytecode_valid(Path(path))
    return -(-status.st_size // _BLOCK_BYTES) * _BLOCK_BYTES + _INODE_BYTES


def _keep_bytecode_valid(path: Path) -> None:
    """Clamp the time in a `.pyc` file like that of its source. Otherwise Python would compile it at every start."""
    source = path.parent.with_name(path.name.partition(".")[0] + ".py")
    if path.parent.name == "__pycache__" and os.path.lexists(source):
        time_s = int(source.lstat().st_mtime)
        with path.open("r+b") as file:
            if SOURCE_DATE_EPOCH < time_s < 1 << 32 and file.read(12)[4:] == _BYTECODE_STAMP.pack(0, time_s):
                file.seek(4)
                file.write(_BYTECODE_STAMP.pack(0, SOURCE_DATE_EPOCH))


if __name__ == "__main__":
    _flatten(sys.argv[1], *map(Path, sys.argv[2:]))
