"""Whose the directories of a one-machine cell are: nothing is started in, or deleted from, those of somebody else.

`state_dir` and `runtime_dir` each have a mark that names the cell.  A directory without one becomes the cell's if there
is nothing in it that others may have made.
"""

import re
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import TypeVar

import msgspec

from replica_manager.config.marks import OWNER_MARK, is_marked
from replica_manager.config.paths import HYPERVISOR_DIRECTORY, CellPaths
from replica_manager.config.schema import Config
from replica_manager.lab.cleanup import find_marked
from replica_manager.protocol.control_errors import ForeignDirectory, ProcessError
from replica_manager.system.durable_files import make_mark, replace_file

ContentT = TypeVar("ContentT")
KNOWN_STATE = ("keys", "log")
"""What `spare keys` and a server in the foreground make in a state directory before the cell's first start."""


class Owner(msgspec.Struct, frozen=True):
    """The content of a mark: which cell a directory belongs to."""

    name: str
    state_dir: str
    """Where the cell ran last; like the next one empty if that is not known."""
    runtime_dir: str


class _StoredConfig(msgspec.Struct):
    """What matters here of the configuration that `cell up` leaves in `runtime_dir`, whichever release wrote it."""

    cell: Owner


def require_own(config: Config) -> None:
    """Refuse directories that are not this cell's, before anything in them is touched.

    Raises:
        ForeignDirectory: one belongs to another cell, or runtime_dir has files that no cell made.
    """
    paths, name = CellPaths.of(config), config.cell.name
    in_state, in_runtime = _owner_of_state(paths), _owner_of_runtime(paths)
    for key, directory, found in (
        ("state_dir", paths.state_dir, in_state),
        ("runtime_dir", paths.runtime_dir, in_runtime),
    ):
        if found is not None and found.name != name:
            message = f"{key} {directory} belongs to the cell {found.name}"
            raise ForeignDirectory(message, f"give the cell {name} a {key} of its own")
    if in_runtime is None:
        _require_no_strangers("runtime_dir", paths.runtime_dir, _strangers_in_runtime(paths.runtime_dir))


def require_unmoved(config: Config) -> None:
    """Refuse a file that was changed, or copied, and names other directories than those with which the cell runs.

    It would be started a second time over its state, or be ended by whoever tries a copy out.

    Raises:
        ForeignDirectory: so it is; the hint says how to end the cell.
    """
    paths, own = CellPaths.of(config), _owner(config)
    for found in (_owner_of_state(paths), _owner_of_runtime(paths)):
        if found is None or found == own or not found.runtime_dir:
            continue
        if find_marked(CellPaths(Path(found.state_dir), Path(found.runtime_dir))):
            raise ForeignDirectory(
                f"a cell {found.name} runs with state_dir {found.state_dir} and runtime_dir {found.runtime_dir}",
                f"if it is this one, end it first: spare cell down --runtime-dir {found.runtime_dir}",
            )


def require_usable_directory(config: Config) -> None:
    """Refuse a state_dir with other people's files: `--purge` and `--fresh` will delete in it.

    Raises:
        ForeignDirectory: it has files that no cell made.
        ProcessError: its mark cannot be read.
    """
    directory = CellPaths.of(config).state_dir
    if not is_marked(directory) and directory.exists():
        strangers = sorted(path.name for path in directory.iterdir() if path.name not in KNOWN_STATE)
        _require_no_strangers("state_dir", directory, strangers)


def claim(config: Config) -> None:
    """Make the directories of a cell that may have them, mark them as its own, and leave its configuration there.

    Raises:
        ProcessError: they cannot be made.
    """
    paths, own = CellPaths.of(config), _owner(config)
    try:
        for directory in (paths.state_dir, paths.runtime_dir):
            directory.mkdir(parents=True, exist_ok=True, mode=0o700)
            mark = directory / OWNER_MARK
            if _read(mark, Owner) != own:
                # The name first: what a power cut leaves of the content would be a stranger in a directory without it.
                make_mark(mark)
                replace_file(mark, msgspec.json.encode(own))
        # For `spare cell down`, whatever the file says by then.
        (paths.runtime_dir / "cell.json").write_bytes(msgspec.json.encode(config, enc_hook=str))
    except OSError as error:
        raise ProcessError(
            f"{error.filename or directory} cannot be made: {error.strerror}", "see state_dir, runtime_dir"
        ) from error


def _owner(config: Config) -> Owner:
    return Owner(config.cell.name, config.cell.state_dir, config.cell.runtime_dir)


def _owner_of_state(paths: CellPaths) -> Owner | None:
    if owner := _read(paths.state_dir / OWNER_MARK, Owner):
        return owner
    from replica_manager.admin.pki.keys import cell_of  # loads a large library

    # Marks of release 0.1 are empty, and `spare keys init` may come before the first mark.
    name = cell_of(paths.keys)
    return Owner(name, "", "") if name else None


def _owner_of_runtime(paths: CellPaths) -> Owner | None:
    if owner := _read(paths.runtime_dir / OWNER_MARK, Owner):
        return owner
    # Release 0.1 made no mark there.
    stored = _read(paths.runtime_dir / "cell.json", _StoredConfig)
    return stored.cell if stored else None


def _require_no_strangers(key: str, directory: Path, strangers: Sequence[str]) -> None:
    if strangers:
        message = f"{key} {directory} has files that no cell made: {', '.join(strangers[:3])}"
        raise ForeignDirectory(message, "name a directory that is empty or does not exist")


def _strangers_in_runtime(directory: Path) -> Sequence[str]:
    if not directory.exists() or (directory / OWNER_MARK).exists():
        return []
    return sorted(path.name for path in directory.iterdir() if not _is_of_members(path))


def _is_of_members(path: Path) -> bool:
    """Say whether members that were started by hand made `path`: they leave no mark."""
    if not path.is_dir():
        return False
    if path.name == "processes":
        return all(re.fullmatch(r"(server|witness)-\d+\.\w+", entry.name) for entry in path.iterdir())
    is_member = re.fullmatch(r"[sw]\d+", path.name) is not None
    return is_member and all(entry.is_socket() or entry.name == HYPERVISOR_DIRECTORY for entry in path.iterdir())


def _read(path: Path, kind: type[ContentT]) -> ContentT | None:
    """Return what a file says; `None` if it is not there, says nothing or cannot be read.

    A cell whose disk has failed has to be ended all the same.  Who deletes or starts something asks `is_marked` too.
    """
    with suppress(OSError, msgspec.DecodeError, UnicodeDecodeError):
        return msgspec.json.decode(path.read_bytes(), type=kind)
    return None
