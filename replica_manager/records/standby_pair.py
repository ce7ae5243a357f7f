"""The workstation's record of a primary and its standby (rule Y9).

Each of the two cell files has a copy beside it: `cell.standby.json` for the primary's `cell.toml`, and
`cell.primary.json` for the standby's. A follower needs only the latter.
"""

from pathlib import Path
from typing import Literal

import msgspec

from replica_manager.config.schema import Config
from replica_manager.protocol.archiving import Digest, Position
from replica_manager.protocol.control_errors import ControlError
from replica_manager.records.archive.chain import Link
from replica_manager.system.durable_files import replace_file

Phase = Literal["creating", "following", "promoting", "promoted", "detaching", "detached"]


class StandbyError(ControlError):
    """Raised when a command does not fit the roles of the cells, or their record is damaged."""


class Pair(msgspec.Struct, frozen=True):
    """One standby of one primary. Creating it again makes another pair."""

    history: Digest
    """Names the primary's history from the backup on: the time of creation, and random digits."""
    primary: str
    standby: str
    """The names of the cells."""
    standby_file: str
    """The standby's cell file, relative to the directory of the primary's."""
    phase: Phase = "creating"
    """`promoting` and `detaching` are on disk before anything is signed, and exclude each other."""
    waits: bool = False
    primary_id: Digest = ""
    """The primary's cell id with `pbft` and `rebft`."""
    service: str = ""
    position: Position = 0
    time_us: Position = 0
    """The last sequence number in the backup, and the service's time there."""
    primary_file: str = ""
    """The primary's cell file, relative to the directory of the standby's."""

    @property
    def base(self) -> Link:
        """The link at which the standby begins."""
        return Link(self.position, self.history)


def standby_record(primary: Config) -> Path:
    """Return the file that names the standby of a cell."""
    return primary.path.with_suffix(".standby.json")


def primary_record(standby: Config) -> Path:
    """Return the file that names the primary of a cell."""
    return standby.path.with_suffix(".primary.json")


def as_primary(config: Config) -> Pair | None:
    """Return the last pair in which the cell was the primary. Raises `StandbyError`."""
    pair = _read(standby_record(config))
    return pair if pair and pair.primary == config.cell.name else None  # A copied directory has another cell's record.


def as_standby(config: Config) -> Pair | None:
    """Return the last pair in which the cell was the standby. Raises `StandbyError`."""
    pair = _read(primary_record(config))
    return pair if pair and pair.standby == config.cell.name else None


def write_pair(pair: Pair, primary: Config, standby: Config | None) -> Pair:
    """Store the record durably, and return it. Raises `OSError`."""
    for file in (standby_record(primary), *([primary_record(standby)] if standby else [])):
        replace_file(file, msgspec.json.format(msgspec.json.encode(pair)) + b"\n")
    return pair


def require_may_start(config: Config, *, fresh: bool) -> None:
    """Raise `StandbyError` for a former primary, and if `fresh` would replace the state of a cell in a pair."""
    name, own, followed = config.cell.name, as_primary(config), as_standby(config)
    if followed and followed.phase == "creating":
        return
    if own and own.phase in ("promoting", "promoted") and not fresh:
        hint = f"make it a standby with `spare standby create` in the directory of {own.standby}"
        raise StandbyError(f"cell {name} must not serve, because its standby {own.standby} has been promoted", hint)
    if fresh:
        require_unpaired(config)


def require_unpaired(config: Config) -> None:
    """Raise `StandbyError` if the cell must not begin a new history, as in a restore, an import or an upgrade."""
    name, own, followed = config.cell.name, as_primary(config), as_standby(config)
    if own and own.phase in ("promoting", "promoted"):
        hint = f"to use it as a separate cell, delete {standby_record(config)}"
        raise StandbyError(f"cell {name} has been replaced by its standby {own.standby}", hint)
    if own and own.phase in ("creating", "following"):
        hint = "run `spare standby detach` first, and `spare standby create` afterwards"
        raise StandbyError(f"the standby {own.standby} could not follow cell {name} to another state", hint)
    if followed and followed.phase in ("following", "promoting"):
        hint = f"run `spare standby promote` or `spare standby detach` in the directory of {followed.primary} first"
        raise StandbyError(f"cell {name} is the standby of {followed.primary}", hint)


def _read(file: Path) -> Pair | None:
    try:
        return msgspec.json.decode(file.read_bytes(), type=Pair)
    except (FileNotFoundError, NotADirectoryError):
        return None
    except (OSError, msgspec.DecodeError, UnicodeDecodeError) as error:
        raise StandbyError(f"{file} cannot be read: {error}", "the other cell's directory has a copy") from error
