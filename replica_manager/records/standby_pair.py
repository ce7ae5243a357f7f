"""The workstation's record of a primary and its standby (rule Y9).

Each of the two cell files has a copy beside it: `cell.standby.json` for the primary's `cell.toml`, and
`cell.primary.json` for the standby's. A follower needs only the latter.

Further copies outlast these directories and the cells' disks (rule Y12): one in the user's home, and on hosts, one
beside each server's cell file.
"""

import contextlib
import fcntl
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Literal, NamedTuple, get_args

import msgspec

from replica_manager.config.findings import ConfigError
from replica_manager.config.loader import load
from replica_manager.config.paths import SERVED_MARK, CellPaths, key_directory
from replica_manager.config.schema import Config
from replica_manager.protocol.archiving import Digest, Position
from replica_manager.protocol.control_errors import ControlError
from replica_manager.records.archive.chain import Link
from replica_manager.system.directories import user_record
from replica_manager.system.durable_files import replace_file

if TYPE_CHECKING:
    from agreement.pbft.membership import Pairing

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


class Records(NamedTuple):
    """The last pairs in which a cell was the primary, and the standby. No method does I/O."""

    own: Pair | None = None
    followed: Pair | None = None

    def updated(self, name: str, other: "Records") -> "Records":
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
    def following(self) -> "Records":
        """Only the pairs whose standby follows."""
        return Records(*(one if one and one.phase == "following" else None for one in self))

    def loss_warning(self, name: str, kept: Pair | None) -> str:
        """Return a warning if the copy in the user's home gives the cell a role that these records lack."""
        if kept is None or not (kept.phase == "following" or (kept.is_promoted and kept.primary == name)):
            return ""
        if any(one and _progress(one) >= _progress(kept) for one in self):
            return ""
        role = f"primary of {kept.standby}" if kept.primary == name else f"standby of {kept.primary}"
        return (
            f"warning: the records of cell {name} are lost or outdated: it was the {'former ' * kept.is_promoted}{role}"
            "; with a new or an earlier state, it is a separate cell that serves clients and waits for no standby"
        )

    def require_current(self, kept: Pair | None, choice: Literal["promoting", "detaching"], hint: str) -> None:
        """Raise `StandbyError` if the copy in the user's home has a later pair, or the opposite choice."""
        own = self.own
        if not (own and kept and kept.primary == own.primary and _progress(kept) > _progress(own)):
            return
        if kept.history != own.history or (kept.is_chosen and kept.is_promoted != (choice == "promoting")):
            step = "promoted" if kept.is_promoted else "detached" if kept.is_chosen else "created again"
            raise StandbyError(f"the records are outdated: the standby {kept.standby} has been {step}", hint)

    def require_may_start(
        self, *, fresh: bool, waits: bool | None = None, is_standby: bool | None = None, digest: str = ""
    ) -> None:
        """Raise `StandbyError` if a start would give the cell a role that it no longer has, or break up its pair.

        `waits` and `is_standby` say whether the cell's state waits for a standby, and whether it began as the standby
        in `followed`. They are None if that is unknown. `digest` is that of the state which the cell must import.
        """
        own, followed = self
        if fresh:
            if not (followed and followed.phase == "creating" and digest and digest == followed.state_digest):
                self.require_unpaired()
        elif own and own.is_promoted:
            hint = f"make it a standby with `spare standby create` in the directory of {own.standby}"
            hint = hint if own.phase == "promoted" else "finish the promotion with `spare standby promote`"
            message = f"cell {own.primary} must not serve, because its standby {own.standby} has been promoted"
            raise StandbyError(message, hint)
        elif own and own.phase == "following" and own.is_lossless and waits is False:
            message = f"cell {own.primary} must wait for its standby {own.standby}, but its files are of another time"
            raise StandbyError(message, "run `spare standby promote`, or `spare standby detach` to keep this state")
        elif followed and followed.phase == "following" and is_standby is False:
            message = f"cell {followed.standby} is the standby of {followed.primary}, but its files are not"
            hint = f"run `spare standby detach` in the directory of {followed.primary}, and create the standby again"
            raise StandbyError(message, hint)

    def require_unpaired(self) -> None:
        """Raise `StandbyError` if the cell must not begin a new history, as in a restore, an import or an upgrade."""
        own, followed = self
        if own and own.phase == "promoting":
            message = f"the promotion of {own.standby}, the standby of cell {own.primary}, has not finished"
            raise StandbyError(message, "repeat `spare standby promote`")
        if own and own.is_promoted:
            hint = "to use it as a separate cell, delete *.standby.json and *.primary.json beside its cell file"
            raise StandbyError(f"cell {own.primary} has been replaced by its standby {own.standby}", hint)
        if own and not own.is_chosen:
            hint = "run `spare standby detach` first, and `spare standby create` afterwards"
            raise StandbyError(f"the standby {own.standby} could not follow cell {own.primary} to another state", hint)
        if followed and followed.phase == "following":
            hint = f"run `spare standby promote` or `spare standby detach` in the directory of {followed.primary} first"
            raise StandbyError(f"cell {followed.standby} is the standby of {followed.primary}", hint)
        if followed and followed.phase == "creating" and followed.primary_id:
            # Its next membership would certify whatever state it gets as the primary's.
            hint = f"run `spare standby detach` or `spare standby create` in the directory of {followed.primary}"
            raise StandbyError(f"the creation of the standby {followed.standby} has not finished", hint)


def _progress(pair: Pair) -> tuple[str, int, bool, bool]:
    is_further = pair.has_stopped if pair.is_chosen else pair.is_lossless
    return pair.history, get_args(Phase).index(pair.phase), pair.waits, is_further


def _newer(one: Pair | None, other: Pair | None) -> Pair | None:
    if one is None or other is None:
        return one or other
    found = max(one, other, key=_progress)
    if one.history == other.history and one.is_chosen and other.is_chosen and one.is_promoted != other.is_promoted:
        return msgspec.structs.replace(found, is_lossless=False)
    return found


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
    for file in filter(
        None, (standby_record(primary) if primary else None, primary_record(standby) if standby else None)
    ):
        replace_file(file, msgspec.json.format(msgspec.json.encode(pair)) + b"\n")
    for config in filter(None, (primary, standby)):
        _keep(config, pair)
    return pair


def _kept_file(config: Config) -> Path:
    return user_record(config.cell.name, config.path.resolve(), ".pair.json")


def _kept(config: Config) -> Pair | None:
    """Return the user's copy. It can refuse nothing by itself, because a new cell may have the same name and path."""
    with contextlib.suppress(StandbyError):
        return _read(_kept_file(config))
    return None


def _keep(config: Config, pair: Pair) -> None:
    if pair.phase != "creating" and (kept := _kept(config)) != pair and _newer(pair, kept) != kept:
        with contextlib.suppress(OSError):  # A user need not have a home.
            _kept_file(config).parent.mkdir(parents=True, exist_ok=True)
            replace_file(_kept_file(config), msgspec.json.encode(pair))


def warn_of_lost_records(config: Config, report: Callable[[str], object]) -> None:
    """Before a start, compare the cell's records with the user's copy, and bring that up to date."""
    records, kept = records_of(config), _kept(config)
    if kept and (warning := records.loss_warning(config.cell.name, kept)):
        own = standby_record(config) if kept.primary == config.cell.name else primary_record(config)
        report(f"{warning}. If you intend that, delete {_kept_file(config)}; otherwise copy that file to {own}")
    for pair in filter(None, records):
        _keep(config, pair)


def require_current(config: Config, choice: Literal["promoting", "detaching"]) -> None:
    """See `Records.require_current`."""
    hint = f"copy {_kept_file(config)} to {standby_record(config)}, or delete it if both cells were put back too"
    records_of(config).require_current(_kept(config), choice, hint)


def role_file(cell: str, cell_file: Path) -> Path:
    """Return where a server's host has the records of its cell."""
    return cell_file.with_name(f"{cell}.role.json")


def deployed_records(config: Config) -> Records:
    """Return the records on a server's host. Raises `StandbyError` if they are damaged."""
    file = role_file(config.cell.name, config.path)
    try:
        return msgspec.json.decode(file.read_bytes(), type=Records)
    except (FileNotFoundError, NotADirectoryError):
        return Records()
    except (OSError, msgspec.DecodeError, UnicodeDecodeError) as error:
        raise StandbyError(f"{file} cannot be read: {error}", "run `spare deploy`, which writes it again") from error


def records_of(config: Config) -> Records:
    """Return a cell's records, brought up to date with the other cells' copies if those can be read."""
    name, found = config.cell.name, Records(as_primary(config), as_standby(config))
    is_lost = not any(found)  # The operator deletes the records of a former primary to make it a separate cell.
    for pair in filter(None, (_kept(config),) if is_lost else found):
        with contextlib.suppress(ConfigError, StandbyError, OSError):
            other = other_cell(config, pair)
            found = found.updated(name, Records(as_primary(other), as_standby(other)))
    return found.following if is_lost else found.updated(name, Records())


def trusted_pairing(config: Config) -> "Pairing | None":
    """Return the pairing of the newest membership in the cell's key directory, if there is one."""
    from replica_manager.config.signing_files import read_membership, read_trust

    try:
        first = read_membership(directory := key_directory(config))
        handovers = read_trust(directory, first).handovers
    except ControlError:
        return None
    return (handovers[-1].state.membership if handovers else first).pairing


def require_may_start(config: Config, *, fresh: bool, notes: Sequence[str] = (), digest: str = "") -> None:
    """See `Records.require_may_start`. On hosts, `notes` are the `standby_notes` of each server that has a state."""
    own, followed = records = records_of(config)
    pairing = trusted_pairing(config) if any(one and one.primary_id for one in (own, followed)) else None
    paths, waits, is_standby = CellPaths.of(config), None, None
    if config.cell.kind == "one-machine" and any(records) and (paths.state_dir / SERVED_MARK).exists():
        waits = pairing.awaits is not None if pairing else None
        if followed and pairing:
            is_standby = pairing.source is not None and pairing.source.start.chain.hex() == followed.history
        elif followed:
            notes = [_text_of(paths.standby_notes(one.id)) for one in config.server]
    if notes and followed and not followed.primary_id:
        is_standby = any(followed.history in one for one in (_text_of(cut_record(config)), *notes))
    records.require_may_start(fresh=fresh, waits=waits, is_standby=is_standby, digest=digest)


def require_unpaired(config: Config) -> None:
    """See `Records.require_unpaired`."""
    records_of(config).require_unpaired()


def _text_of(file: Path) -> str:
    return file.read_text("utf-8", "replace") if file.exists() else ""


def _read(file: Path) -> Pair | None:
    try:
        return msgspec.json.decode(file.read_bytes(), type=Pair)
    except (FileNotFoundError, NotADirectoryError):
        return None
    except (OSError, msgspec.DecodeError, UnicodeDecodeError) as error:
        copy = "*.primary.json" if file.name.endswith(".standby.json") else "*.standby.json"
        hint = f"replace it with a copy of {copy} from the other cell's directory"
        raise StandbyError(f"{file} cannot be read: {error}", hint) from error
