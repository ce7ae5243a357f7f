"""The workstation's record of a primary and its standby (rule Y9).

Each of the two cell files has a copy beside it: `cell.standby.json` for the primary's `cell.toml`, and
`cell.primary.json` for the standby's. A follower needs only the latter.
"""

import contextlib
import fcntl
from collections.abc import Iterator
from pathlib import Path
from typing import Literal

import msgspec

from replica_manager.config.loader import load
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
    clients: tuple[str, ...] = ()
    """The names under which the standby admits the primary's proxies."""
    is_lossless: bool = False
    """Whether the standby has every acknowledged write, because replies wait or a planned switch has copied all."""
    is_fenced: bool = False
    """Whether all servers of the primary are known to refuse clients after the promotion."""
    last_position: Position = 0
    """How far the standby is known to have copied. A promotion with an earlier cut loses writes."""
    images: tuple[str, ...] = ()
    """What the standby ran when it was created."""

    @property
    def is_chosen(self) -> bool:
        """Whether the operator has chosen the promotion or the detachment."""
        return self.phase not in ("creating", "following")

    @property
    def is_promoted(self) -> bool:
        """Whether the operator has chosen the promotion."""
        return self.phase in ("promoting", "promoted")

    @property
    def base(self) -> Link:
        """The link at which the standby begins."""
        return Link(self.position, self.history)


def choose(pair: Pair, choice: Literal["promoting", "detaching"]) -> Pair:
    """Return the record to store before that step is signed. Raises `StandbyError` if the other one was chosen."""
    if not pair.is_chosen:
        return msgspec.structs.replace(pair, phase=choice)
    if pair.is_promoted and choice == "detaching":
        hint = "`spare standby promote` finishes the promotion; if that cell is lost, restore it from a backup"
        raise StandbyError(f"cell {pair.standby} may have been promoted, so {pair.primary} must not go on alone", hint)
    if not pair.is_promoted and choice == "promoting":
        raise StandbyError(f"cell {pair.standby} has been detached", "run `spare standby create` again")
    return pair


@contextlib.contextmanager
def locked(primary: Config) -> Iterator[None]:
    """Keep other commands from changing the record. Raises `StandbyError` if one is at work, and `OSError`."""
    with primary.path.with_name(f".{primary.path.stem}.standby.lock").open("a") as file:
        try:
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            message = f"another `spare standby` command is at work on cell {primary.cell.name}"
            raise StandbyError(message, "wait for it, or interrupt it") from None
        yield


def clients_of(config: Config) -> tuple[str, ...]:
    """Return the clients in the cell file, and the proxies of the cell whose standby this one is or was."""
    pair = as_standby(config)
    return tuple(dict.fromkeys((*config.byzantine.clients, *(pair.clients if pair else ()))))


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


def other_cell(config: Config, pair: Pair) -> Config:
    """Load the other cell of a pair. Raises `StandbyError` if it is not at the recorded place, and `ConfigError`."""
    is_primary = config.cell.name == pair.primary
    name, relative = (pair.standby, pair.standby_file) if is_primary else (pair.primary, pair.primary_file)
    file = config.path.resolve().parent / relative
    if file.exists() and (other := load(file)).cell.name == name:
        return other
    hint = f"if a directory has moved, repeat `spare standby create` for {pair.primary} with the standby's current path"
    raise StandbyError(f"cell {name} is no longer at {file}", hint)


def write_pair(pair: Pair, primary: Config, standby: Config | None) -> Pair:
    """Store the record durably, and return it. Raises `OSError`."""
    for file in (standby_record(primary), *([primary_record(standby)] if standby else [])):
        replace_file(file, msgspec.json.format(msgspec.json.encode(pair)) + b"\n")
    return pair


def require_may_start(config: Config, *, fresh: bool) -> None:
    """Raise `StandbyError` for a former primary, and if `fresh` would replace the state of a cell in a pair."""
    name, own, followed = config.cell.name, as_primary(config), as_standby(config)
    if fresh and followed and followed.phase == "creating":
        return
    if own and own.is_promoted and not fresh:
        hint = f"make it a standby with `spare standby create` in the directory of {own.standby}"
        raise StandbyError(f"cell {name} must not serve, because its standby {own.standby} has been promoted", hint)
    if fresh:
        require_unpaired(config)


def require_unpaired(config: Config) -> None:
    """Raise `StandbyError` if the cell must not begin a new history, as in a restore, an import or an upgrade."""
    name, own, followed = config.cell.name, as_primary(config), as_standby(config)
    if own and own.is_promoted:
        hint = f"to use it as a separate cell, delete {standby_record(config)}"
        raise StandbyError(f"cell {name} has been replaced by its standby {own.standby}", hint)
    if own and not own.is_chosen:
        hint = "run `spare standby detach` first, and `spare standby create` afterwards"
        raise StandbyError(f"the standby {own.standby} could not follow cell {name} to another state", hint)
    if followed and followed.phase == "following":
        hint = f"run `spare standby promote` or `spare standby detach` in the directory of {followed.primary} first"
        raise StandbyError(f"cell {name} is the standby of {followed.primary}", hint)


def _read(file: Path) -> Pair | None:
    try:
        return msgspec.json.decode(file.read_bytes(), type=Pair)
    except (FileNotFoundError, NotADirectoryError):
        return None
    except (OSError, msgspec.DecodeError, UnicodeDecodeError) as error:
        copy = "*.primary.json" if file.name.endswith(".standby.json") else "*.standby.json"
        hint = f"replace it with a copy of {copy} from the other cell's directory"
        raise StandbyError(f"{file} cannot be read: {error}", hint) from error
