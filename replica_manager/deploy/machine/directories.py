"""Ownership checks that keep a one-machine cell from using or deleting directories that are not its own.

`state_dir` and `runtime_dir` each contain a marker that names the cell. A cell may claim an unmarked directory only if
it contains no unknown files.
"""

import re
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

import msgspec

from replica_manager.config.applied import store_applied
from replica_manager.config.paths import HYPERVISOR_DIRECTORY, OWNER_MARK, CellPaths, is_marked
from replica_manager.config.schema import Config
from replica_manager.deploy.catalog_users import note_user
from replica_manager.deploy.machine.cleanup import find_marked
from replica_manager.deploy.machine.storage_record import record_storage
from replica_manager.protocol.control_errors import ForeignDirectory, ProcessError
from replica_manager.records.home import record_home, require_no_copy
from replica_manager.system.durable_files import make_mark, replace_file
lazy from replica_manager.admin.pki.keys import cell_of

LOST_AND_FOUND = "lost+found"
"""The root of an empty file system has this entry."""
KNOWN_STATE = ("keys", "log", LOST_AND_FOUND)
"""Entries that `state_dir` may have before the first `spare deploy`, for example from `spare keys`."""


class Owner(msgspec.Struct, frozen=True):
    """The content of a marker: the cell that owns the directory."""

    name: str
    state_dir: str
    """The `state_dir` of the cell's last run. This and `runtime_dir` are empty if unknown."""
    runtime_dir: str


class _StoredConfig(msgspec.Struct):
    """The part of `cell.json` that identifies the owner. It can be decoded whichever release wrote the file."""

    cell: Owner


def require_own(config: Config) -> None:
    """Refuse directories that do not belong to this cell. Call it before changing anything in them.

    Raises:
        ForeignDirectory: a directory belongs to another cell, or `runtime_dir` contains unknown files.
    """
    paths, name = CellPaths.of(config), config.cell.name
    in_state, in_runtime = _owner_of_state(paths), _owner_of_runtime(paths)
    for key, directory, found in (
        ("state_dir", paths.state_dir, in_state),
        ("runtime_dir", paths.runtime_dir, in_runtime),
    ):
        if found is not None and found.name != name:
            message = f"{key} {directory} belongs to the cell {found.name}"
            raise ForeignDirectory(message, f"set a different {key} for the cell {name}")
    if in_runtime is None:
        _require_no_unknown_files("runtime_dir", paths.runtime_dir, _unknown_runtime_files(paths.runtime_dir))


def require_unmoved(config: Config) -> None:
    """Refuse an edited or copied configuration whose directories differ from those of the running cell.

    Otherwise the cell could be started twice on the same state, or be stopped by an operator who is trying out a copy.

    Raises:
        ForeignDirectory: the directories differ. The hint explains how to stop the running cell.
    """
    paths, own = CellPaths.of(config), _owner(config)
    for found in (_owner_of_state(paths), _owner_of_runtime(paths)):
        if found is None or found == own or not found.runtime_dir:
            continue
        if find_marked(CellPaths(Path(found.state_dir), Path(found.runtime_dir))):
            raise ForeignDirectory(
                f"a cell {found.name} is running with state_dir {found.state_dir} and runtime_dir {found.runtime_dir}",
                f"if that is this cell, stop it first: spare cell down --runtime-dir {found.runtime_dir}",
            )


def require_usable_directory(config: Config) -> None:
    """Refuse an unmarked `state_dir` that contains unknown files, because `--purge` and `--fresh` delete from it.

    Raises:
        ForeignDirectory: it contains files that no cell created, or is a copy that shares a place with its original.
        ProcessError: its marker cannot be read.
    """
    require_no_copy(config, changes_state=True)
    directory = CellPaths.of(config).state_dir
    if not is_marked(directory) and directory.exists():
        unknown = sorted(path.name for path in directory.iterdir() if path.name not in KNOWN_STATE)
        _require_no_unknown_files("state_dir", directory, unknown)


def claim(config: Config) -> None:
    """Create and mark the cell's directories, and store its configuration. The caller must check ownership first.

    Raises:
        ProcessError: the directories cannot be created.
    """
    paths, own = CellPaths.of(config), _owner(config)
    try:
        for directory in (paths.state_dir, paths.runtime_dir):
            directory.mkdir(parents=True, exist_ok=True, mode=0o700)
            mark = directory / OWNER_MARK
            if _read(mark, Owner) != own:
                # Create the empty marker first. Otherwise a power cut could leave the temporary file of `replace_file`
                # in an unmarked directory, and the next start would refuse it as an unknown file.
                make_mark(mark)
                replace_file(mark, msgspec.json.encode(own))
        note_user(config)
        record_home(config)
        record_storage(config)
        store_applied(config)
    except OSError as error:
        raise ProcessError(
            f"{error.filename or directory} cannot be created: {error.strerror}", "check state_dir and runtime_dir"
        ) from error


def _owner(config: Config) -> Owner:
    return Owner(config.cell.name, config.cell.state_dir, config.cell.runtime_dir)


def _owner_of_state(paths: CellPaths) -> Owner | None:
    if owner := _read(paths.state_dir / OWNER_MARK, Owner):
        return owner
    # Use the certificates: release 0.1.0 wrote empty markers, and `spare keys init` may run before any is written.
    name = cell_of(paths.keys)
    return Owner(name, "", "") if name else None


def _owner_of_runtime(paths: CellPaths) -> Owner | None:
    if owner := _read(paths.runtime_dir / OWNER_MARK, Owner):
        return owner
    # Release 0.1.0 wrote no marker in `runtime_dir`.
    stored = _read(paths.runtime_dir / "cell.json", _StoredConfig)
    return stored.cell if stored else None


def _require_no_unknown_files(key: str, directory: Path, unknown: Sequence[str]) -> None:
    if unknown:
        message = f"{key} {directory} contains files that no cell created: {', '.join(unknown[:3])}"
        raise ForeignDirectory(message, "use a directory that is empty or does not exist")


def _unknown_runtime_files(directory: Path) -> Sequence[str]:
    if not directory.exists() or (directory / OWNER_MARK).exists():
        return []
    return sorted(path.name for path in directory.iterdir() if path.name != LOST_AND_FOUND and not _is_of_members(path))


def _is_of_members(path: Path) -> bool:
    """Return whether `path` was created by a manually started member. Such members write no marker."""
    if not path.is_dir():
        return False
    if path.name == "processes":
        return all(re.fullmatch(r"\.?(server|witness)-\d+\.[\w.]+", entry.name) for entry in path.iterdir())
    is_member = re.fullmatch(r"[sw]\d+", path.name) is not None
    return is_member and all(entry.is_socket() or entry.name == HYPERVISOR_DIRECTORY for entry in path.iterdir())


def _read[ContentT](path: Path, kind: type[ContentT]) -> ContentT | None:
    """Return the decoded file, or `None` if it is missing, invalid or unreadable.

    Errors are ignored because it must be possible to stop a cell whose disk has failed. Code that deletes or starts
    something also calls `is_marked`, which does raise them.
    """
    with suppress(OSError, msgspec.DecodeError, UnicodeDecodeError):
        return msgspec.json.decode(path.read_bytes(), type=kind)
    return None
