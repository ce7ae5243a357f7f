"""The root file system of containers: an image's archive, unpacked once, kept in the catalog's `.containers`.

It is read by every container of the image and written by none: each has an overlay of its own.
"""

import fcntl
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

FIRST_USER: Final = 0x7000_0000
"""The host's user and group that are root in a container, the next 65535 are its others; none of them owns anything
else.  Behind the range that systemd-nspawn takes for its containers (524288 to 1879048191)."""
USER_COUNT: Final = 65536
_ROOT: Final = "root"
_FINGERPRINT: Final = "fingerprint"
_UNPACK_TIMEOUT_S: Final = 1800.0


def container_root(catalog: Catalog, image: Image) -> Path:
    """Return the unpacked root file system of `image`; the first call takes seconds.

    The archive's digest is compared before it is unpacked.  Later calls compare what the file system knows of every
    file (inode, size, owner, mode, times of change): whatever writes to a file changes that.  It is no protection from
    whoever may write the catalog, and so what is compared with.

    Where that differs, the files are compared with the archive, in seconds again.  What is there is never replaced:
    containers may stand on it, and their disks name its path.

    Raises:
        ImageCorrupt: the archive is damaged, or what was unpacked is not what the archive holds any more.
        BuildFailed: it cannot be unpacked.
    """
    return _root(catalog, image, catalog.directory / CONTAINERS_DIRECTORY / image.image_id, FIRST_USER)


def sandbox_root(catalog: Catalog, image: Image) -> Path:
    """Return the same as `container_root` with the archive's own users, for processes without a user namespace."""
    return _root(catalog, image, catalog.directory / SANDBOXES_DIRECTORY / image.image_id, 0)


def _root(catalog: Catalog, image: Image, place: Path, first_user: int) -> Path:
    root = place / _ROOT
    place.parent.mkdir(mode=0o755, parents=True, exist_ok=True)
    with (place.parent / f"{image.image_id}.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not place.exists():
            catalog.verify_archive(image)
            _unpack(image, place, first_user)
            return root
        found = fingerprint(root)
        if found != (place / _FINGERPRINT).read_text():
            # Not always damage: a copy of the whole catalog brings the fingerprint of another machine's files along.
            _compare_with_archive(catalog, image, place, first_user)
            (place / _FINGERPRINT).write_text(found)
    return root


def fingerprint(root: Path) -> str:
    """Return a digest over what the file system knows of every file below `root`; 0.1 s for ten thousand."""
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
            f"The unpacked root file system {place} was changed after it was made.",
            f"End the cells that use {image.image_id} and remove {place}; it is unpacked again.",
        )


def _contents(root: Path) -> list[tuple[object, ...]]:
    """Return all that a container can tell of every file below `root`, but for what differs between equal copies."""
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
    """Unpack into another name, have it on the disk, and rename: a crash leaves nothing that looks complete."""
    with _unpacked(image, place, first_user) as unfinished:
        (unfinished / _FINGERPRINT).write_text(fingerprint(unfinished / _ROOT))
        _run("sync", "--file-system", str(unfinished))
        unfinished.rename(place)


@contextmanager
def _unpacked(image: Image, place: Path, first_user: int) -> Iterator[Path]:
    """Unpack beside `place`; what the body does not rename is removed behind it."""
    unfinished = place.with_name(f"{place.name}.new")
    shutil.rmtree(unfinished, ignore_errors=True)
    root, archive = unfinished / _ROOT, image.rootfs_tar
    # Other users must reach neither a site's secrets nor programs that are set-user-ID root.
    is_private = image.manifest.has_generic_adapter or first_user == 0
    try:
        unfinished.mkdir(mode=0o700 if is_private else 0o777)
        root.mkdir()
        _run("tar", "--extract", "--file", str(archive), "--directory", str(root), "--numeric-owner", "--same-owner")
        if first_user:
            _shift_owners(root)
        yield unfinished
    except OSError as error:
        hint = "Containers need root." if os.geteuid() else ""
        raise BuildFailed(f"{archive} cannot be unpacked: {error.strerror}: {error.filename}.", hint) from error
    finally:
        shutil.rmtree(unfinished, ignore_errors=True)


def _shift_owners(root: Path) -> None:
    done: set[int] = set()
    for name, status in _walk(root):
        if status.st_ino in done:
            continue  # another name of a file
        done.add(status.st_ino)
        if status.st_uid >= USER_COUNT or status.st_gid >= USER_COUNT:
            raise BuildFailed(f"{name} belongs to user {status.st_uid}:{status.st_gid}; containers know {USER_COUNT}.")
        path = root / name
        os.chown(path, FIRST_USER + status.st_uid, FIRST_USER + status.st_gid, follow_symlinks=False)
        if not stat.S_ISLNK(status.st_mode):
            path.chmod(stat.S_IMODE(status.st_mode))  # the change of owner takes set-user-ID away


def _walk(root: Path) -> Iterator[tuple[str, os.stat_result]]:
    """Yield every file below `root` and itself, by its path from there, in an order of names."""
    yield ".", root.lstat()
    for directory, directories, files in os.walk(root):
        directories.sort()
        for name in sorted((*directories, *files)):
            path = os.path.join(directory, name)
            yield os.path.relpath(path, root), os.lstat(path)


def _run(*command: str) -> None:
    try:
        done = subprocess.run(command, capture_output=True, check=False, timeout=_UNPACK_TIMEOUT_S)
    except subprocess.TimeoutExpired as error:
        raise BuildFailed(f"{command[0]} has not finished in {_UNPACK_TIMEOUT_S:.0f} s.") from error
    if done.returncode:
        words = done.stderr.decode(errors="replace").strip().splitlines()
        raise BuildFailed(f"{' '.join(command)} failed: {words[-1] if words else done.returncode}.")
