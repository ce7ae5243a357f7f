"""The root file system of containers: an image's archive, unpacked once into the catalog's `.containers`.

All containers of an image share it read-only; each writes to its own overlay.
"""

import hashlib
import os
import shutil
import stat
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final

from images.catalog import CONTAINERS_DIRECTORY, SANDBOXES_DIRECTORY, Catalog, Image
from images.errors import BuildFailed, ImageCorrupt
from images.manifest import file_digest
from replica_manager.system.locks import locked

FIRST_USER: Final = 0x7000_0000
"""The host uid and gid that map to root in a container. The next 65535 ids map to its other users.

Each further slot of a host, and thus each further cell, has the next 65536 ids.

These ids own nothing else on the host. They start just above the range that systemd-nspawn uses for its containers
(524288 to 1879048191).
"""
USER_COUNT: Final = 65536
_ROOT: Final = "root"
_FINGERPRINT: Final = "fingerprint"
_UNPACK_TIMEOUT_S: Final = 1800.0


def container_root(catalog: Catalog, image: Image, slot: int = 0) -> Path:
    """Return the unpacked root file system of `image`. The first call unpacks it, which takes seconds.

    Its owners are the `USER_COUNT` ids of `slot`. A catalog must always be used with the same slot.

    The archive is checked against its digest before it is unpacked. Later calls compare a fingerprint of every file's
    metadata (inode, size, owner, mode, mtime and ctime), which any write changes. This does not protect against someone
    with write access to the catalog, who could also replace the stored fingerprint.

    If the fingerprint differs, the files are compared with the archive, which again takes seconds. An existing tree is
    never replaced, because containers may be using it and their disks refer to its path.

    Raises:
        ImageCorrupt: the archive is damaged, or the unpacked tree no longer matches it.
        BuildFailed: the archive cannot be unpacked.
    """
    place = catalog.directory / CONTAINERS_DIRECTORY / image.image_id
    return _root(catalog, image, place, FIRST_USER + slot * USER_COUNT)


def sandbox_root(catalog: Catalog, image: Image) -> Path:
    """Like `container_root`, but keep the archive's owners, for processes that run without a user namespace."""
    return _root(catalog, image, catalog.directory / SANDBOXES_DIRECTORY / image.image_id, 0)


def _root(catalog: Catalog, image: Image, place: Path, first_user: int) -> Path:
    root = place / _ROOT
    place.parent.mkdir(mode=0o755, parents=True, exist_ok=True)
    with locked(place.parent / f"{image.image_id}.lock"):
        if not place.exists():
            catalog.verify_archive(image)
            _unpack(image, place, first_user)
            return root
        found = fingerprint(root)
        if found != (place / _FINGERPRINT).read_text():
            # Not necessarily damage: copying the catalog to another machine also changes inodes and ctimes.
            _compare_with_archive(catalog, image, place, first_user)
            (place / _FINGERPRINT).write_text(found)
    return root


def fingerprint(root: Path) -> str:
    """Return a digest of the metadata of every file below `root`. Takes about 0.1 s per 10,000 files."""
    digest = hashlib.sha256()
    for path, status in _walk(root):
        known = (
            *(status.st_ino, status.st_size, status.st_mode, status.st_uid, status.st_gid),
            *(status.st_mtime_ns, status.st_ctime_ns),
        )
        digest.update(f"{path}\0{known}\n".encode(errors="surrogateescape"))
    return digest.hexdigest()


def _compare_with_archive(catalog: Catalog, image: Image, place: Path, first_user: int) -> None:
    catalog.verify_archive(image)
    found = _contents(place / _ROOT)
    with _unpacked(image, place, first_user) as pristine:
        is_same = found == _contents(pristine / _ROOT)
    if not is_same:
        raise ImageCorrupt(
            f"The root file system {place} was changed after it was unpacked.",
            f"Stop the cells that use {image.image_id} and remove {place}; it will be unpacked again.",
        )


def _contents(root: Path) -> list[tuple[object, ...]]:
    """Return the content and metadata of every file below `root`, except what differs between identical copies."""
    found: list[tuple[object, ...]] = []
    for name, status in _walk(root):
        path = root / name
        content = ""
        if stat.S_ISREG(status.st_mode):
            content = file_digest(path)
        elif stat.S_ISLNK(status.st_mode):
            content = os.readlink(path)
        attributes = os.listxattr(path, follow_symlinks=False)
        values = {attribute: os.getxattr(path, attribute, follow_symlinks=False) for attribute in attributes}
        owner = (status.st_uid, status.st_gid)
        found.append((name, status.st_mode, owner, status.st_rdev, status.st_mtime_ns, values, content))
    return found


def _unpack(image: Image, place: Path, first_user: int) -> None:
    """Unpack under a temporary name, sync, and rename, so that a crash leaves no partial tree that looks complete."""
    with _unpacked(image, place, first_user) as unfinished:
        (unfinished / _FINGERPRINT).write_text(fingerprint(unfinished / _ROOT))
        _run("sync", "--file-system", str(unfinished))
        unfinished.rename(place)


@contextmanager
def _unpacked(image: Image, place: Path, first_user: int) -> Iterator[Path]:
    """Unpack into a directory next to `place`. It is removed after the block, unless the block has renamed it."""
    unfinished = place.with_name(f"{place.name}.new")
    shutil.rmtree(unfinished, ignore_errors=True)
    root, archive = unfinished / _ROOT, image.rootfs_tar
    # Keep other users away from a site's secrets and from set-user-ID-root programs.
    is_private = image.manifest.has_generic_adapter or first_user == 0
    try:
        unfinished.mkdir(mode=0o700 if is_private else 0o777)
        root.mkdir()
        _run("tar", "--extract", "--file", str(archive), "--directory", str(root), "--numeric-owner", "--same-owner")
        if first_user:
            _shift_owners(root, first_user)
        yield unfinished
    except OSError as error:
        hint = "Containers need root." if os.geteuid() else ""
        raise BuildFailed(f"{archive} cannot be unpacked: {error.strerror}: {error.filename}.", hint) from error
    finally:
        shutil.rmtree(unfinished, ignore_errors=True)


def _shift_owners(root: Path, first_user: int) -> None:
    done: set[int] = set()
    for name, status in _walk(root):
        if status.st_ino in done:
            continue  # A hard link to a file that was already handled.
        done.add(status.st_ino)
        if status.st_uid >= USER_COUNT or status.st_gid >= USER_COUNT:
            raise BuildFailed(
                f"{name} belongs to {status.st_uid}:{status.st_gid}, but ids in a container must be below {USER_COUNT}."
            )
        path = root / name
        os.chown(path, first_user + status.st_uid, first_user + status.st_gid, follow_symlinks=False)
        if not stat.S_ISLNK(status.st_mode):
            path.chmod(stat.S_IMODE(status.st_mode))  # Changing the owner cleared the set-user-ID bit.


def _walk(root: Path) -> Iterator[tuple[str, os.stat_result]]:
    """Yield the relative path and the status of `root` and of everything below it, in a fixed order."""
    yield ".", root.lstat()
    for directory, directories, files in os.walk(root, onerror=_raise):
        directories.sort()
        prefix = f"{directory}/".removeprefix(f"{root}/")
        for name in sorted((*directories, *files)):
            yield prefix + name, os.lstat(f"{directory}/{name}")


def _raise(error: OSError) -> None:
    raise error


def _run(*command: str) -> None:
    try:
        done = subprocess.run(command, capture_output=True, check=False, timeout=_UNPACK_TIMEOUT_S)
    except subprocess.TimeoutExpired as error:
        raise BuildFailed(f"{command[0]} did not finish within {_UNPACK_TIMEOUT_S:.0f} s.") from error
    if done.returncode:
        words = done.stderr.decode(errors="replace").strip().splitlines()
        raise BuildFailed(f"{' '.join(command)} failed: {words[-1] if words else done.returncode}.")
