"""Tells a one-machine cell from a copy of its directory.

A copy has the name, the keys and the marks of its original. It may run only if it has nothing else in common with it:
on shared disks, backups or standbys, the two histories would destroy each other. Each start therefore records the
cell's *home* in `state_dir`. A cell that is found elsewhere has been copied if its home is still in use, and otherwise
moved.
"""

import os
from collections.abc import Mapping
from contextlib import suppress
from enum import Enum, auto
from pathlib import Path
from typing import NamedTuple

import msgspec

from replica_manager.config.loader import examine, read_text
from replica_manager.config.paths import OWNER_MARK, CellPaths, is_marked, marks_directories
from replica_manager.config.schema import Config
from replica_manager.protocol.control_errors import ControlError, ForeignDirectory, ProcessError
from replica_manager.system.durable_files import replace_file
lazy from replica_manager.records.processes import ProcessRecords
lazy from replica_manager.records.standby_pair import records_of

HOME_FILE = ".spare-home"


class Home(msgspec.Struct, frozen=True):
    """Where a cell was last started."""

    file: str
    """The cell file."""
    device: int = 0
    inode: int = 0
    """Of `state_dir`. Both are 0 if an earlier release has started the cell."""


class Origin(Enum):
    """How a cell has come to be away from its home."""

    MOVED = auto()
    COPIED = auto()
    """The original is still at the home."""
    ORPHANED = auto()
    """Copied, because a move within a file system keeps the inode. The original may have moved."""
    TRANSFERRED = auto()
    """Moved or copied from another file system, which may merely be unmounted."""


def origin_of(home: Home, here: Home, *, is_home_in_use: bool) -> Origin:
    """Return how the cell that is `here` has left its `home`. Pure."""
    if is_home_in_use:
        return Origin.COPIED
    if not home.inode or (home.device, home.inode) == (here.device, here.inode):
        return Origin.MOVED
    return Origin.ORPHANED if home.device == here.device else Origin.TRANSFERRED


def may_share(origin: Origin, *, deletes: bool) -> bool:
    """Return whether a cell may use, or delete, places that its original would use too. Pure."""
    return origin is Origin.MOVED or (origin is Origin.TRANSFERRED and not deletes)


def record_home(config: Config) -> None:
    """Record that the cell is at home here. Raises `OSError`."""
    if recorded_home(config) != (here := _here(config)):
        replace_file(_home_file(config), msgspec.json.encode(here))


def recorded_home(config: Config) -> Home | None:
    """Return where the cell was last started; None on hosts, if that is unknown, or if `state_dir` is unreadable."""
    with suppress(OSError, ValueError, msgspec.DecodeError):
        return msgspec.json.decode(_home_file(config).read_bytes(), type=Home)
    # Earlier releases recorded only `state_dir`. In a copy, the cell file has the same place relative to it.
    if former := _mark_in(Path(config.cell.state_dir)).state_dir:
        return Home(os.path.normpath(Path(former, os.path.relpath(config.path, config.cell.state_dir))))
    return None


def original_of(config: Config) -> Config | None:
    """Return the cell of which this one is a copy, if that is still at its home."""
    home = recorded_home(config)
    if home is None or Path(home.file).resolve() == config.path or not os.path.isfile(home.file):
        return None
    original, report = examine(Path(home.file))  # A mistake in that file must not end its protection.
    if not report.positions:  # It cannot be read, so assume that it says the same as its copy.
        original, _ = examine(Path(home.file), read_text(config.path))
    has_state = os.path.lexists(Path(original.cell.state_dir, OWNER_MARK))
    return original if has_state and original.cell.name in (config.cell.name, "") else None


def require_no_copy(config: Config, *, changes_state: bool = False, deletes: bool = False) -> None:
    """Refuse a copy of a cell that has a place in common with its original.

    Args:
        changes_state: the command starts the cell or deletes its state. Other commands may name the same `state_dir`
            from a second cell file.
        deletes: the command gives up the state.

    Raises:
        ForeignDirectory: it is such a copy, or may be one.
    """
    home = recorded_home(config)
    if home is None or Path(home.file).resolve() == config.path:
        return
    original, places = original_of(config), _places(config)
    if original is None:
        shared = [place for key, place in places.items() if not key.is_relative_to(config.path.parent)]
        shared = [place for place in shared if place.key != "state_dir"]
    elif _is_same_cell(config, original) and not (changes_state and config.path.parent != original.path.parent):
        return
    else:
        theirs = _places(original)
        shared = [place for key, place in places.items() if key in theirs]
    origin = origin_of(home, _here(config), is_home_in_use=original is not None)
    if shared and not may_share(origin, deletes=deletes):
        raise _refusal(config, home, origin, shared[0])


def require_own_members(config: Config) -> None:
    """Refuse to command the members in `runtime_dir` if they run on another `state_dir` than this cell has.

    A copy has the same name as its original, and so by default the same `runtime_dir`. So has a copy of the cell file
    alone, as in a second checkout.

    Raises:
        ForeignDirectory: they do.
    """
    paths = CellPaths.of(config)
    owner = _mark_in(paths.runtime_dir) if marks_directories(config) else _Mark()
    if not owner.state_dir or Path(owner.state_dir).resolve() == paths.state_dir.resolve():
        return
    if any(record.is_alive for record in ProcessRecords(paths.processes).read()):
        raise ForeignDirectory(
            f"runtime_dir {paths.runtime_dir} belongs to the cell {owner.name}, which is running with state_dir "
            f"{owner.state_dir}, not with {paths.state_dir}",
            f"set another runtime_dir, or stop that cell first: spare cell down --runtime-dir {paths.runtime_dir}",
        )


def require_present(paths: CellPaths) -> None:
    """Refuse to go on with a running cell whose `state_dir` is gone. A new directory would split its state.

    Raises:
        ProcessError: it was moved, deleted or unmounted.
    """
    if not is_marked(paths.state_dir):
        hint = f"put it back; or stop the cell with `spare cell down --runtime-dir {paths.runtime_dir}`"
        raise ProcessError(f"state_dir {paths.state_dir} was moved, deleted or unmounted while the cell ran", hint)


class _Place(NamedTuple):
    key: str
    """What the operator calls it."""
    value: str


def _places(config: Config) -> Mapping[Path, _Place]:
    """Return the places that a cell changes, by their real path."""
    paths = CellPaths.of(config)
    places = [_Place("state_dir", config.cell.state_dir)]
    places += [_Place("the directory", str(paths.state("server", server.id))) for server in config.server]
    places += [_Place("the directory", str(paths.state("witness", witness.id))) for witness in config.witness]
    # Those inside `state_dir` go wherever it goes, unless they are links.
    places[1:] = [place for place in places[1:] if os.path.islink(place.value)]
    for directory in (directory for server in config.server for directory in server.storage):
        if not Path(directory).resolve().is_relative_to(paths.state_dir.resolve()):
            places.append(_Place("the storage directory", directory))
    places += [_Place("the backup directory", config.backup.directory)]
    places += [_Place("the repository", config.backup.repository), _Place("the recording", config.service.record)]
    with suppress(ControlError, OSError):
        for pair in filter(None, records_of(config).following):
            other = pair.standby_file if pair.primary == config.cell.name else pair.primary_file
            places.append(_Place("the paired cell", os.path.normpath(config.path.parent / other)))
    return {Path("/", place.value).resolve(): place for place in places if place.value}


def _is_same_cell(config: Config, other: Config) -> bool:
    return Path(config.cell.state_dir).resolve() == Path(other.cell.state_dir).resolve()


def _refusal(config: Config, home: Home, origin: Origin, place: _Place) -> ForeignDirectory:
    what, hint = f"{place.key} {place.value}", "change that in the copy's cell file, or delete the copy with rm"
    if origin is Origin.COPIED:
        message = f"{config.path} is a copy of {home.file}, and both use {what}"
        return ForeignDirectory(message, f"{hint}; to move a cell, stop it and use mv")
    message = f"{config.path} may be a copy of the cell that was at {home.file}, and would share {what} with it"
    return ForeignDirectory(message, f"if that cell no longer exists, delete {_home_file(config)}; otherwise {hint}")


class _Mark(msgspec.Struct):
    name: str = ""
    state_dir: str = ""


def _mark_in(directory: Path) -> _Mark:
    """Return the owner's mark in `directory`; an empty one if there is none."""
    with suppress(OSError, ValueError, msgspec.DecodeError):
        return msgspec.json.decode((directory / OWNER_MARK).read_bytes(), type=_Mark)
    return _Mark()


def _here(config: Config) -> Home:
    found = os.stat(config.cell.state_dir)
    return Home(str(config.path), found.st_dev, found.st_ino)


def _home_file(config: Config) -> Path:
    return Path(config.cell.state_dir, HOME_FILE)
