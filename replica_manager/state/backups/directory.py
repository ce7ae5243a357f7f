"""Names, lists and locks the backups in a directory, and decides which of them are kept.

A backup is called `CELL-NUMBER-TIME.state`. The numbers give the order, so a clock that jumps cannot make an old backup
look like the newest one. They begin at 1 in each empty directory, so a restore also compares the times. Several cells
can share a directory.

The file `.CELL.loads` records which backups a fresh instance has loaded, and which it could not.
"""

import os
import re
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, replace
from datetime import UTC, date, datetime
from itertools import pairwise
from pathlib import Path

import msgspec

from replica_manager.config.schema import BackupSection
from replica_manager.protocol.control_errors import ControlError
from replica_manager.records.state_files.errors import StateFileError
from replica_manager.records.state_files.state_disk import OpenStateFile
from replica_manager.records.state_files.state_file import read_summary
from replica_manager.system import locks
from replica_manager.system.durable_files import replace_file
from replica_manager.system.required_mounts import NotMounted, remember_mount, require_mounted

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
    is_verified: bool = False
    """Whether a fresh instance has loaded it and given the same digest."""
    load_problem: str = ""
    """Why a fresh instance could not, at the last attempt."""


class _Load(msgspec.Struct):
    """The last attempt to load one backup."""

    digest: str
    problem: str


def backup_name(cell: str, number: int, taken: datetime) -> str:
    """Return the file name of a backup."""
    return f"{cell}-{number:06}-{taken.astimezone(UTC):{_TIME_FORMAT}}.state"


def require_place(directory: Path) -> None:
    """Raise `BackupError` if the file system of a directory of backups is not mounted."""
    try:
        require_mounted(directory)
    except NotMounted as error:
        raise BackupError(str(error), error.hint) from error


def list_backups(directory: Path, cell: str | None = None) -> list[Backup]:
    """Return the backups of `cell`, or of all cells, oldest first. Only the two ends of each file are read.

    Raises:
        OSError: the directory exists but cannot be read.
        BackupError: its file system is not mounted.
    """
    require_place(directory)
    if not os.path.lexists(directory):
        return []
    found = []
    for path in directory.iterdir():
        named = _NAME.fullmatch(path.name)
        if named and cell in (None, named["cell"]) and (taken := _parse_time(named["time"])):
            found.append(_read(path, named["cell"], int(named["number"]), taken))
    loads = {name: _read_loads(directory, name) for name in {backup.cell for backup in found}}
    found = [_with_load(backup, loads[backup.cell].get(backup.path.name)) for backup in found]
    return sorted(found, key=lambda backup: (backup.number, backup.taken))


def record_load(backup: Backup, problem: str) -> None:
    """Record that `backup` has loaded, or with `problem`, that it has not. The caller holds the directory's lock.

    Raises:
        OSError: the record cannot be written.
    """
    directory = backup.path.parent
    loads = {name: load for name, load in _read_loads(directory, backup.cell).items() if (directory / name).exists()}
    loads[backup.path.name] = _Load(backup.digest, problem)
    replace_file(directory / f".{backup.cell}.loads", msgspec.json.encode(loads))


def _read_loads(directory: Path, cell: str) -> dict[str, _Load]:
    try:
        return msgspec.json.decode((directory / f".{cell}.loads").read_bytes(), type=dict[str, _Load])
    except OSError, msgspec.DecodeError:  # The backups then count as never loaded.
        return {}


def _with_load(backup: Backup, load: _Load | None) -> Backup:
    if load is None or load.digest != backup.digest:
        return backup
    return replace(backup, is_verified=not load.problem, load_problem=load.problem)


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
    """Return the newest backup of `cell`, or of the only cell that has backups here, after checking its checksums.

    Raises:
        BackupError: there is none, it is damaged or has failed to load, or another file may be newer. An older one
            lacks writes, so the operator must choose it.
    """
    backups = list_backups(directory, cell) or list_backups(directory)
    cells = sorted({backup.cell for backup in backups})
    if not cells:
        raise BackupError(f"{directory} has no backups", "name a directory that `spare backup` wrote, or a state file")
    if len(cells) > 1:
        raise BackupError(f"{directory} has backups of {', '.join(cells)}, but none of {cell}", "name one file")
    *older, newest = backups
    if damage := find_damage(newest) or newest.load_problem:
        intact = next((backup for backup in reversed(older) if not (backup.load_problem or find_damage(backup))), None)
        hint = f"to go back further, restore {intact.path}" if intact else "no older backup here is usable"
        if damage == newest.load_problem:
            hint = f"a corrected image may load it: name the file to try; {hint}"
        raise BackupError(f"the newest backup, {newest.path}, is unusable: {damage}", hint)
    if later := _later_file(newest, older):
        message = f"{newest.path} has the highest number, but {later.name} has a later time"
        raise BackupError(message, "name the file to restore; `spare state show FILE` describes each")
    return newest


def _later_file(newest: Backup, older: Sequence[Backup]) -> Path | None:
    """Return a file beside `newest` that has another state of its cell, and a later time.

    That is a backup from another directory or under a wrong clock, or an export under a name of the operator's choice.
    """
    later = [backup for backup in older if backup.taken > newest.taken and backup.digest != newest.digest]
    if later:
        return max(later, key=lambda backup: backup.taken).path
    with OpenStateFile(newest.path) as file:
        own, own_digest = read_summary(file, file.name)
    times: dict[Path, int] = {}
    for path in newest.path.parent.iterdir():
        if path.is_file() and not path.name.startswith(".") and not _NAME.fullmatch(path.name):
            with suppress(OSError, StateFileError), OpenStateFile(path) as file:
                head, digest = read_summary(file, file.name)
                if head.cell == own.cell and head.at_us > own.at_us and digest != own_digest:
                    times[path] = head.at_us
    return max(times, key=times.__getitem__, default=None)


@contextmanager
def locked(directory: Path, cell: str) -> Iterator[None]:
    """Create `directory` if necessary, and keep other backups of `cell` out of it. The lock ends with the process.

    Raises:
        BackupRunning: another process holds the lock.
        BackupError: the directory cannot be created or written, or its file system is not mounted.
    """
    require_place(directory)
    busy = BackupRunning(f"another backup to {directory} is running", "wait until it has finished")
    with ExitStack() as stack:
        try:
            directory.mkdir(mode=0o700, parents=True, exist_ok=True)
            flags = locks.LOCK_FILE | os.O_NOFOLLOW
            stack.enter_context(locks.locked(directory / f".{cell}.lock", flags, 0o600, refusal=busy))
        except OSError as error:
            message = f"backups cannot be written to {directory}: {error.strerror}"
            raise BackupError(message, "name a directory that this user can write") from error
        remember_mount(directory)
        yield


# -- which backups are kept, and when the next one is due ------------------------------------------------------
# The rules count backups and never measure their age. A clock that jumps forward, or a long pause, therefore expires no
# more than an ordinary backup does. After a jump backward, the earlier backups seem to be from the future, and are
# kept.


def reasons_to_keep(backups: Sequence[Backup], rules: BackupSection) -> dict[Backup, list[str]]:
    """Return the reasons to keep each of one cell's `backups`, given oldest first. One without a reason has expired."""
    # A backup that does not load takes no place of one that does. It is kept, because a corrected image may load it.
    reasons = {
        backup: ["unusable"] if backup.problem else ["unloadable"] if backup.load_problem else [] for backup in backups
    }
    usable = [backup for backup in backups if not reasons[backup]]
    for reason, kept in _kept(usable, rules):
        for retained in kept:
            reasons[retained].append(reason)
    for retained in [backup for backup in usable if backup.is_verified][-1:]:
        reasons[retained] = reasons[retained] or ["verified"]  # The later ones were never loaded, and may all fail.
    return reasons


def _kept(backups: Sequence[Backup], rules: BackupSection) -> Iterator[tuple[str, Sequence[Backup]]]:
    if not backups:
        return
    past = [backup for backup in backups if backup.taken <= backups[-1].taken]
    yield "last", backups[-max(1, rules.keep_last) :]
    yield "daily", _last_of_each(past, rules.keep_daily, lambda day: day.toordinal())
    yield "weekly", _last_of_each(past, rules.keep_weekly, lambda day: day.toordinal() - day.weekday())
    yield "future", [backup for backup in backups if backup.taken > backups[-1].taken]
    # A position that goes back shows that the cell was created again, perhaps empty and by mistake. The backup before
    # that may be the last copy of its data. The one after it is kept too, so that the step remains visible.
    yield "reset", list({backup for pair in pairwise(backups) if pair[1].point < pair[0].point for backup in pair})


def _last_of_each(backups: Sequence[Backup], count: int, period_of: Callable[[date], int]) -> list[Backup]:
    """Return the last backup of each of the newest `count` periods that have one."""
    last = {period_of(backup.taken.date()): backup for backup in backups}
    return [last[period] for period in sorted(last, reverse=True)[:count]]


def is_due(backups: Sequence[Backup], interval_s: int, now: datetime) -> bool:
    """Return whether the newest backup is from another interval than `now`.

    Intervals are counted from 1970 and not from the last backup, so that a late timer does not shift the schedule.
    A backup that does not load counts: the next one would probably fail too, and all of them are kept.
    """
    usable = [backup for backup in backups if not backup.problem]
    return not usable or usable[-1].taken.timestamp() // interval_s != now.timestamp() // interval_s
