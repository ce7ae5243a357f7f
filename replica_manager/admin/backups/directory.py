"""Names, lists and locks the backups in a directory.

A backup is called `CELL-NUMBER-TIME.state`. The numbers give the order, so a clock that jumps cannot make an old backup
look like the newest one. Several cells can share a directory.
"""

import fcntl
import os
import re
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from datetime import UTC, datetime
from pathlib import Path

from replica_manager.protocol.control_errors import ControlError
from replica_manager.records.state_files.errors import StateFileError
from replica_manager.records.state_files.state_disk import OpenStateFile
from replica_manager.records.state_files.state_file import read_summary

_TIME_FORMAT = "%Y%m%dT%H%M%SZ"
_NAME = re.compile(r"(?P<cell>[a-z0-9-]+)-(?P<number>[0-9]{6,18})-(?P<time>[0-9]{8}T[0-9]{6}Z)\.state")


class BackupError(ControlError):
    """Raised when a backup cannot be written or found. No existing backup was changed."""


class BackupRunning(BackupError):
    """Raised when another process is writing a backup of the same cell to the same directory."""


@dataclass(frozen=True, slots=True)
class Backup:
    """A file that is named like a backup."""

    path: Path
    cell: str
    number: int
    taken: datetime
    """When the backup began, in UTC, by the clock of the machine that wrote it."""
    size_bytes: int = 0
    point: int = 0
    """The state includes all sequence numbers below this one."""
    digest: str = ""
    problem: str = ""
    """Why the file is unusable or not a backup of `cell`. If it is empty, the parts may still be damaged."""


def backup_name(cell: str, number: int, taken: datetime) -> str:
    """Return the file name of a backup."""
    return f"{cell}-{number:06}-{taken.astimezone(UTC):{_TIME_FORMAT}}.state"


def list_backups(directory: Path, cell: str | None = None) -> list[Backup]:
    """Return the backups of `cell`, or of all cells, oldest first. Only the two ends of each file are read.

    Raises:
        OSError: the directory exists but cannot be read.
    """
    if not os.path.lexists(directory):
        return []
    found = []
    for path in directory.iterdir():
        named = _NAME.fullmatch(path.name)
        if named and cell in (None, named["cell"]) and (taken := _parse_time(named["time"])):
            found.append(_read(path, named["cell"], int(named["number"]), taken))
    return sorted(found, key=lambda one: (one.number, one.taken))


def _parse_time(text: str) -> datetime | None:
    try:
        return datetime.strptime(text, _TIME_FORMAT).replace(tzinfo=UTC)
    except ValueError:
        return None


def _read(path: Path, cell: str, number: int, taken: datetime) -> Backup:
    if path.is_symlink() or not path.is_file():
        return Backup(path, cell, number, taken, problem="it is not a regular file")
    try:
        with OpenStateFile(path) as file:
            head, digest = read_summary(file, "it")
    except (OSError, StateFileError) as error:
        return Backup(path, cell, number, taken, problem=_problem_text(error))
    problem = "" if head.cell == cell else "it holds the state of another cell"
    return Backup(path, cell, number, taken, file.size, head.point, digest.hex(), problem)


def find_damage(backup: Backup) -> str:
    """Read the whole file, and return what is wrong with it; empty if it is intact."""
    if backup.problem:
        return backup.problem
    try:
        with OpenStateFile(backup.path) as file:
            file.verify()
    except (OSError, StateFileError) as error:
        return _problem_text(error).removeprefix(f"{backup.path}: ")
    return ""


def _problem_text(error: OSError | StateFileError) -> str:
    return str(error.strerror) if isinstance(error, OSError) else str(error).removeprefix("it: ")


def newest_backup(directory: Path, cell: str) -> Backup:
    """Return the newest backup of `cell`, or of the only cell that has backups here, after verifying it.

    Raises:
        BackupError: there is none, or it is damaged. An older one lacks writes, so the operator must choose it.
    """
    backups = list_backups(directory, cell) or list_backups(directory)
    cells = sorted({one.cell for one in backups})
    if not cells:
        raise BackupError(f"{directory} has no backups", "name a directory that `spare backup` wrote, or a state file")
    if len(cells) > 1:
        raise BackupError(f"{directory} has backups of {', '.join(cells)}, but none of {cell}", "name one file")
    *older, newest = backups
    if damage := find_damage(newest):
        intact = next((one for one in reversed(older) if not find_damage(one)), None)
        hint = f"to go back further, restore {intact.path}" if intact else "no older backup here is intact"
        raise BackupError(f"the newest backup, {newest.path}, is unusable: {damage}", hint)
    return newest


@contextmanager
def locked(directory: Path, cell: str) -> Iterator[None]:
    """Create `directory` if necessary, and keep other backups of `cell` out of it. The lock ends with the process.

    Raises:
        BackupRunning: another process holds the lock.
        BackupError: the directory cannot be created or written.
    """
    try:
        directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        # NFS grants an exclusive lock only on a file that is open for writing.
        flags = os.O_WRONLY | os.O_CREAT | os.O_NOFOLLOW | os.O_CLOEXEC
        descriptor = os.open(directory / f".{cell}.lock", flags, 0o600)
    except OSError as error:
        message = f"backups cannot be written to {directory}: {error.strerror}"
        raise BackupError(message, "name a directory that this user can write") from error
    try:
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            raise BackupRunning(f"another backup to {directory} is running", "wait until it has finished") from None
        yield
    finally:
        os.close(descriptor)
