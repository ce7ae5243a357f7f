"""The workstation's record of a primary and its standby (rule Y9).

Each of the two cell files has a copy beside it: `cell.standby.json` for the primary's `cell.toml`, and
`cell.primary.json` for the standby's. A follower needs only the latter.

Further copies outlast these directories and the cells' disks (rule Y12): one in the user's home, and on hosts, one
beside each server's cell file. `state.standby.roles` decides what the records allow.

Every creation of a standby begins a *history*, whose name sorts after those of all earlier ones.
"""

import contextlib
from collections.abc import Iterator
from pathlib import Path
from typing import Literal, NamedTuple, get_args

import msgspec

from replica_manager.config.findings import ConfigError
from replica_manager.config.loader import load
from replica_manager.config.paths import key_directory
from replica_manager.config.schema import Config
from replica_manager.protocol.archiving import Digest, Position
from replica_manager.protocol.control_errors import ControlError
from replica_manager.records.archive.chain import Link
from replica_manager.system import locks
from replica_manager.system.directories import user_record
from replica_manager.system.durable_files import replace_file
lazy from agreement.pbft.membership import Pairing
lazy from replica_manager.config.signing_files import trusted_membership

Phase = Literal["creating", "following", "detaching", "detached", "promoting", "promoted"]
"""Of two copies of a record, the one whose phase comes later here counts."""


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
    """Whether the primary's replies are meant to wait for the standby."""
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
    """Whether replies have begun to wait. From the promotion on: whether it was shown to lose nothing (Y11)."""
    is_fenced: bool = False
    """Whether all servers of the primary are known to refuse clients after the promotion."""
    last_position: Position = 0
    """How far the standby is known to have copied. A promotion with an earlier cut loses writes."""
    images: tuple[str, ...] = ()
    """What the standby ran when it was created."""
    has_stopped: bool = False
    """Whether a planned switch has stopped the primary's writes at `last_position`."""
    may_differ: bool = False
    """Whether the primary answered at the promotion, but could not show that it has the standby's history."""
    state_digest: str = ""
    """The content digest of the backup from which the standby begins."""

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


class Records(NamedTuple):
    """A cell's last pair as the primary (`own`), and its last as the standby (`followed`). No method does I/O."""

    own: Pair | None = None
    followed: Pair | None = None

    def updated(self, name: str, other: Records) -> Records:
        """Return what counts for the cell `name`, given another cell's records. Any of the files may be outdated."""
        own = _newer(self.own, other.followed if other.followed and other.followed.primary == name else None)
        followed = _newer(self.followed, other.own if other.own and other.own.standby == name else None)
        if own and followed:
            if followed.history > own.history and (followed.phase == "following" or followed.is_promoted):
                own = None  # The cell's state has been replaced since.
            elif own.history > followed.history and followed.phase not in ("promoted", "detached"):
                followed = None  # The cell has served since.
        return Records(own, followed)

    @property
    def following(self) -> Records:
        """Only the pairs whose standby follows."""
        return Records(*(pair if pair and pair.phase == "following" else None for pair in self))


def progress_of(pair: Pair) -> tuple[str, int, bool, bool]:
    """Return a key by which the later of two copies is the greater."""
    is_further = pair.has_stopped if pair.is_chosen else pair.is_lossless
    return pair.history, get_args(Phase).index(pair.phase), pair.waits, is_further


def _newer(one: Pair | None, other: Pair | None) -> Pair | None:
    """Return the later of two copies. If one promotes and the other detaches, the result is not lossless."""
    if one is None or other is None:
        return one or other
    found = max(one, other, key=progress_of)
    if one.history == other.history and one.is_chosen and other.is_chosen and one.is_promoted != other.is_promoted:
        return msgspec.structs.replace(found, is_lossless=False)
    return found


@contextlib.contextmanager
def locked(primary: Config) -> Iterator[None]:
    """Keep other commands from changing the record. Raises `StandbyError` if one is at work, and `OSError`."""
    message = f"another `spare standby` command is at work on cell {primary.cell.name}"
    busy = StandbyError(message, "wait for it, or interrupt it")
    with locks.locked(primary.path.with_name(f".{primary.path.stem}.standby.lock"), refusal=busy):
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


def cut_record(standby: Config) -> Path:
    """Return the file that shows the promotion of a standby in the default mode."""
    return standby.path.with_suffix(".cut.json")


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
    if file.is_file() and (other := load(file)).cell.name == name:
        return other
    hint = f"if a directory has moved, repeat `spare standby create` for {pair.primary} with the standby's current path"
    raise StandbyError(f"cell {name} is no longer at {file}", hint)


def write_pair(pair: Pair, primary: Config | None, standby: Config | None) -> Pair:
    """Store the record durably for the given cells, and return it. Raises `OSError`."""
    content = msgspec.json.format(msgspec.json.encode(pair)) + b"\n"
    if primary:
        replace_file(standby_record(primary), content)
    if standby:
        replace_file(primary_record(standby), content)
    for config in filter(None, (primary, standby)):
        update_user_copy(config, pair)
    return pair


def user_copy_file(config: Config) -> Path:
    """Return the file in the user's home that has a copy of the cell's last record."""
    return user_record(config.cell.name, config.path.resolve(), ".pair.json")


def user_copy(config: Config) -> Pair | None:
    """Return the user's copy. It can refuse nothing by itself, because a new cell may have the same name and path."""
    with contextlib.suppress(StandbyError):
        return _read(user_copy_file(config))
    return None


def update_user_copy(config: Config, pair: Pair) -> None:
    """Store the record in the user's home, unless the copy there is newer."""
    if pair.phase != "creating" and (kept := user_copy(config)) != pair and _newer(pair, kept) != kept:
        with contextlib.suppress(OSError):  # A user need not have a home.
            user_copy_file(config).parent.mkdir(parents=True, exist_ok=True)
            replace_file(user_copy_file(config), msgspec.json.encode(pair))


def role_file(cell: str, cell_file: Path) -> Path:
    """Return where a server's host has the records of its cell."""
    return cell_file.with_name(f"{cell}.role.json")


def deployed_records(config: Config) -> Records:
    """Return the records on a server's host. Raises `StandbyError` if they are damaged."""
    file = role_file(config.cell.name, config.path)
    try:
        return msgspec.json.decode(file.read_bytes(), type=Records)
    except FileNotFoundError, NotADirectoryError:
        return Records()
    except (OSError, msgspec.DecodeError, UnicodeDecodeError) as error:
        raise StandbyError(f"{file} cannot be read: {error}", "run `spare deploy`, which writes it again") from error


def records_of(config: Config) -> Records:
    """Return a cell's records, brought up to date with the other cells' copies if those can be read."""
    name, found = config.cell.name, Records(as_primary(config), as_standby(config))
    is_lost = not any(found)  # The operator deletes the records of a former primary to make it a separate cell.
    for pair in filter(None, (user_copy(config),) if is_lost else found):
        with contextlib.suppress(ConfigError, StandbyError, OSError):
            other = other_cell(config, pair)
            found = found.updated(name, Records(as_primary(other), as_standby(other)))
    return found.following if is_lost else found.updated(name, Records())


def trusted_pairing(config: Config) -> Pairing | None:
    """Return the pairing of the newest membership in the cell's key directory, if there is one."""
    try:
        return trusted_membership(key_directory(config)).pairing
    except ControlError:
        return None


def _read(file: Path) -> Pair | None:
    try:
        return msgspec.json.decode(file.read_bytes(), type=Pair)
    except FileNotFoundError, NotADirectoryError:
        return None
    except (OSError, msgspec.DecodeError, UnicodeDecodeError) as error:
        copy = "*.primary.json" if file.name.endswith(".standby.json") else "*.standby.json"
        hint = f"replace it with a copy of {copy} from the other cell's directory"
        raise StandbyError(f"{file} cannot be read: {error}", hint) from error
