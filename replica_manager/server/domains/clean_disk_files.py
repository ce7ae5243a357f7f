"""Where a server's clean disks are, and the notes from which its next process knows them."""

import asyncio
import contextlib
import os
import re
import shutil
import time
from collections.abc import Collection, Iterable
from hashlib import sha256
from pathlib import Path
from typing import Self

import msgspec

from replica_manager.config.paths import CellPaths
from replica_manager.config.schema import Config
from replica_manager.core.clean_disk_records import CleanDisk
from replica_manager.server.domains.disks import DomainStorage, bytes_of, delete_disks, disk_name
from replica_manager.server.storage.archive_files import reserve_of
from replica_manager.system.clock import monotonic_ms
from replica_manager.system.durable_files import replace_file, sync_directory

DIRECTORY, _NOTES = "clean-disks", "notes.json"
_OF_A_DISK = re.compile(r"s\d+\.clean-\d+-\d+(?:\.qcow2)?(?:\.new)?")


class CleanDiskError(Exception):
    """Raised when a clean disk cannot be built, updated or copied."""


class _Noted(msgspec.Struct, frozen=True):
    """A `CleanDisk` with a time that means something to another process."""

    directory: int
    image: str
    point: int
    cursor: int
    limit: int
    rebuilt_s: float
    cost_ms: int


class _Notes(msgspec.Struct, frozen=True):
    history: str
    """Names the directory with the updates. The agreement log of the same history has this name too (D10)."""
    disks: list[_Noted]
    digest: str
    """Of the other fields. A damaged number could keep a disk from ever being used, updated or rebuilt."""

    @classmethod
    def of(cls, history: str, disks: list[_Noted]) -> Self:
        return cls(history, disks, sha256(msgspec.json.encode((history, disks))).hexdigest())


class CleanDiskFiles:
    """The files of one server. The methods block."""

    def __init__(self, config: Config, server: int) -> None:
        self._config, self._prefix = config, f"s{server}.clean-"
        self.storage = DomainStorage(config, server).directories
        self.directory = CellPaths.of(config).state("server", server) / DIRECTORY

    def storage_index(self, disk: CleanDisk) -> int:
        """A server with one storage directory has both disks in it."""
        return disk.directory % len(self.storage)

    def path_of(self, disk: CleanDisk) -> Path:
        """Every rebuild makes a disk with a new name, so the former one can be used until that is complete."""
        name = disk_name(self._config, f"{self._prefix}{disk.directory}-{disk.point}")
        return self.storage[self.storage_index(disk)] / name

    def load(self) -> tuple[str, list[CleanDisk]]:
        """Return what `save` has stored. Without intact notes, there are no disks."""
        try:
            notes = msgspec.json.decode((self.directory / _NOTES).read_bytes(), type=_Notes)
        except OSError, ValueError, msgspec.DecodeError:
            return "", []
        if notes != _Notes.of(notes.history, notes.disks):
            return "", []
        now_ms, now_s = monotonic_ms(), time.time()
        # A clock that was set back must not postpone a rebuild.
        ages_ms = [round(1000 * abs(now_s - one.rebuilt_s)) for one in notes.disks]
        return notes.history, [
            CleanDisk(one.directory, one.image, one.point, one.cursor, one.limit, now_ms - age_ms, one.cost_ms)
            for one, age_ms in zip(notes.disks, ages_ms, strict=True)
        ]

    def save(self, history: str, disks: Iterable[CleanDisk]) -> None:
        """Replace the notes durably. Raises `OSError`."""
        start_s = time.time() - monotonic_ms() / 1000
        noted = [_Noted(*disk[:5], start_s + disk.rebuilt_ms / 1000, disk.cost_ms) for disk in disks]
        self.directory.mkdir(mode=0o700, exist_ok=True)
        replace_file(self.directory / _NOTES, msgspec.json.encode(_Notes.of(history, noted)))

    def forget(self) -> None:
        """Delete the notes durably. This needs no space. Raises `OSError`."""
        with contextlib.suppress(FileNotFoundError):
            (self.directory / _NOTES).unlink()
            sync_directory(self.directory)

    def disks_in(self, directory: Path) -> list[Path]:
        """Return this server's clean disks, finished or not. An operator's copy under a longer name is none."""
        return [path for path in directory.glob(f"{self._prefix}*") if _OF_A_DISK.fullmatch(path.name)]

    def unused(self, kept: Collection[Path]) -> list[Path]:
        """Return the disks and the directories of updates that are not `kept`."""
        found: list[Path] = []
        for directory in (self.directory, *self.storage):
            with contextlib.suppress(OSError):  # Nothing can be deleted from a failed disk.
                found += directory.glob("*") if directory is self.directory else self.disks_in(directory)
        return [
            path
            for path in found
            if _NOTES not in path.name and path.with_name(path.name.removesuffix(".new")) not in kept
        ]


def require_room(directory: Path, byte_count: int) -> None:
    """Clean disks must not take the space that the replicas and the log need. Raises `CleanDiskError` and `OSError`."""
    usage = shutil.disk_usage(directory)
    needed = byte_count + reserve_of(usage.total)
    if usage.free < needed:
        raise CleanDiskError(f"{directory} has {usage.free >> 20} MiB free, and {needed >> 20} MiB are needed")


def _resolve(disk: Path) -> Path:
    """Return what is to be copied. Through the copy of a symbolic link, a clone would write to the clean disk (D8)."""
    real = disk.resolve()
    for link in (Path(top, name) for top, _, names in real.walk() for name in names):
        if link.is_symlink() and any(map(Path(os.path.normpath(link.readlink())).is_relative_to, (disk, real))):
            raise CleanDiskError(f"{link} is an absolute symbolic link into its own disk")
    return real


async def clone(source: Path, target: Path) -> None:
    """Copy a disk durably. With reflinks, the two share their blocks. Raises `CleanDiskError` and `OSError`."""
    source, shortage = await asyncio.to_thread(_resolve, source), None
    try:
        await asyncio.to_thread(lambda: require_room(target.parent, bytes_of(source)))
    except CleanDiskError as error:
        shortage = error  # A full copy would take the space of the replicas and the log before it fails.
    reflink = "--reflink=auto" if shortage is None else "--reflink=always"
    # `--archive` alone ignores an attribute that it cannot write. With one, an overlay hides the image's deleted files.
    options = ("--archive", "--preserve=xattr", reflink, "--no-target-directory")
    try:
        await _run("cp", *options, str(source), str(target))
        await make_durable(target)
    except CleanDiskError as error:
        await asyncio.to_thread(delete_disks, [target])
        raise shortage or error from None


async def make_durable(disk: Path) -> None:
    """Flush a disk, even if the host ignores its domain's syncs. Raises as `clone` does."""
    await _run("sync", *(["--file-system"] if disk.is_dir() else []), str(disk), str(disk.parent))


async def _run(*command: str) -> None:
    """Run a program that ends with this process. The next process may use the target's name for another copy."""
    launcher = ("setpriv", "--pdeathsig", "KILL", "--")
    process = await asyncio.create_subprocess_exec(*launcher, *command, stderr=asyncio.subprocess.PIPE)
    try:
        _, errors = await process.communicate()
    finally:
        if process.returncode is None:
            process.kill()
    if process.returncode:
        raise CleanDiskError(errors.decode(errors="replace").partition("\n")[0] or f"{command[0]} was killed")
