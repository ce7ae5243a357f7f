"""Remembers outside a cell's disks whether it has a state: in `cell.state.json`, beside its `cell.toml` (rule D5).

The record is set before the members start, so it exists before any write is acknowledged. Only a command that discards
the state clears it. A cell without a record is new, unless an earlier release has left other traces of it.
"""

import contextlib
import os
from pathlib import Path

import msgspec

from replica_manager.config.schema import Config
from replica_manager.protocol.control_errors import ControlError, ProcessError
from replica_manager.records.processes import Reporter
from replica_manager.records.standby_pair import cut_record, primary_record, records_of, standby_record
from replica_manager.state.starting import Disks, Start, StartFacts, decide_start
from replica_manager.system.directories import user_record
from replica_manager.system.durable_files import remove_mark, replace_file
lazy from replica_manager.state.backups.directory import list_backups
lazy from replica_manager.state.backups.repository import Repository
lazy from replica_manager.state.backups.restic import Restic, keys_directory


class _Record(msgspec.Struct, frozen=True):
    cell: str
    has_state: bool


def record_file(config: Config) -> Path:
    """Return the file of the record."""
    return config.path.with_suffix(".state.json")


def _user_mark(config: Config) -> Path:
    """Return the file that says that the cell has a state, if the record cannot be written."""
    return user_record(config.cell.name, config.path)


def recorded_presence(config: Config) -> bool | None:
    """Return whether the cell should have a state; None without a record. An unreadable record says that it should."""
    if os.path.exists(_user_mark(config)):
        return True
    try:
        record = msgspec.json.decode(record_file(config).read_bytes(), type=_Record)
    except FileNotFoundError, NotADirectoryError:
        return None
    except OSError, msgspec.DecodeError, UnicodeDecodeError:
        return True
    return record.has_state if record.cell == config.cell.name else None  # A copied directory has another cell's.


def record_presence(config: Config, report: Reporter, *, has_state: bool) -> None:
    """Store the record durably. For a read-only directory, store a mark in the user's home, or else warn.

    Raises:
        ProcessError: the record says that the state was discarded, and cannot be changed.
    """
    file, former = record_file(config), recorded_presence(config)
    if former == has_state or not config.path.is_file():
        return
    mark = _user_mark(config)
    try:
        if os.path.exists(mark):
            remove_mark(mark)
        replace_file(file, msgspec.json.encode(_Record(config.cell.name, has_state)) + b"\n")
        file.chmod(0o644)  # It may have been written under sudo.
    except OSError as error:
        message = f"{file} cannot be written: {error.strerror}"
        if former is False:
            raise ProcessError(message, "make its directory writable") from error
        if not has_state:
            return
        try:
            mark.parent.mkdir(parents=True, exist_ok=True)
            replace_file(mark, bytes(config.path) + b"\n")
        except OSError:
            report(f"warning: {message}; after a loss of all its disks, the cell would start empty")


def remove_needless_record(config: Config) -> None:
    """After a purge on one machine, delete the record, unless backups or a pair would then suggest a state."""
    was_paired = any(map(os.path.exists, (standby_record(config), primary_record(config))))
    if recorded_presence(config) is False and not (was_paired or config.backup.directory or config.backup.repository):
        with contextlib.suppress(OSError):  # The record is still true.
            remove_mark(record_file(config))


def forget_promotion(config: Config) -> None:
    """Delete the evidence that the cell's state stems from a promotion. Call this when it gets another state."""
    remove_mark(cut_record(config))


def checked_start(config: Config, disks: Disks, *, fresh: bool, imports: bool, report: Reporter | None = None) -> Start:
    """Apply `decide_start` to a cell file. Raises `StartRefused`, and `StandbyError` for a damaged record of a pair."""
    evidence = evidence_of_state(config, report) if disks is Disks.NOTHING and not (fresh or imports) else ""
    pairs = records_of(config)
    facts = StartFacts(config.cell.name, disks, evidence, *pairs)
    start = decide_start(facts, fresh=fresh, imports=imports)
    if report and start is Start.EMPTY and not fresh:
        advice = "if it should have data, stop it and check state_dir"
        report(f"note: cell {facts.name} starts empty, because no state of it was found; {advice}")
    return start


def evidence_of_state(config: Config, report: Reporter | None) -> str:
    """See `StartFacts.evidence`."""
    if (has_state := recorded_presence(config)) is not None:
        file = mark if os.path.exists(mark := _user_mark(config)) else record_file(config)
        return f"{file} records it" if has_state else ""
    if pair := next(filter(None, records_of(config)), None):
        return f"{pair.standby} has been the standby of {pair.primary}"
    # Only a deployment writes this file. `spare keys init` may come before the first one.
    if config.cell.kind == "hosts" and os.path.exists((keys := config.path.parent / "keys") / ".gitignore"):
        return f"an earlier deployment has created {keys}"
    return f"{place} has backups of it" if (place := _place_of_backups(config, report)) else ""


def _place_of_backups(config: Config, report: Reporter | None) -> str:
    """Return where the cell has backups, if anywhere. Errors only warn: a new cell's repository may not exist yet."""
    rules, name = config.backup, config.cell.name

    def in_repository() -> object:
        return rules.repository and Repository(Restic(rules.repository, keys_directory(config)), name).catalog().bases

    def in_directory() -> object:
        return rules.directory and list_backups(Path(rules.directory), name)

    for place, has_backups in ((str(rules.directory), in_directory), ("its repository", in_repository)):
        try:
            if has_backups():
                return place
        except (ControlError, OSError) as error:
            if report:
                report(f"warning: cell {name} looks new, but {place} was not checked for backups: {error}")
    return ""
