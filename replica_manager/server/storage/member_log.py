"""Opens the agreement log of a server or a witness, and checks that this release and this configuration can use it."""

import struct
from pathlib import Path
from typing import Final

import msgspec

from agreement.storage import Put, StableStorage, Write
from replica_manager.config.schema import Config
from replica_manager.protocol.control_errors import AlreadyRuns
from replica_manager.protocol.member_state import MODE_FILE, NOT_SYNCED
from replica_manager.protocol.version import require_known
from replica_manager.server.storage.clean_stop import CUT_SHORT, DAMAGED, LOG, LogMarks
from replica_manager.server.storage.stable_log import (
    Durability,
    LogCutShort,
    LogDamaged,
    LogInUse,
    OnSyncFailure,
    SqliteStableStorage,
)
from replica_manager.system.durable_files import replace_file
from replica_manager.system.errors import OtherSettings

_VERSION_KEY = b"m/version"
_VERSION_KEY_END = b"m/version\0"
_IMPORT_KEY = b"m/imported-state"
_HISTORY_KEY = b"m/clean-disks"
_IMPORT = struct.Struct(">Q32s")
SETTINGS_FILE: Final = "agreed-settings"


def open_log(directory: Path, durability: Durability, *, accepts_loss: bool = False) -> SqliteStableStorage | str:
    """Like `open_member_log`, for a command that reads the log of a stopped member."""
    return open_member_log(directory, durability, accepts_loss=accepts_loss, on_sync_failure=None)


def open_member_log(
    directory: Path, durability: Durability, *, accepts_loss: bool, on_sync_failure: OnSyncFailure | None
) -> SqliteStableStorage | str:
    """Return the log in `directory`, or the reason why it is unusable. In that case the caller must set it aside.

    Raises:
        AlreadyRuns: another process has the log open.
        StorageError: the disk has failed.
    """
    try:
        return SqliteStableStorage(
            directory / LOG, durability, accepts_loss=accepts_loss, on_sync_failure=on_sync_failure
        )
    except LogInUse as error:
        message = f"this member is already running: another process has {directory / LOG} open"
        raise AlreadyRuns(message, "stop that process first, or check --id") from error
    except LogCutShort as error:
        # Without syncs, a power failure truncates the log even on a healthy disk.
        return f"{CUT_SHORT}: {error.finding}" if LogMarks(directory, durability).is_log_whole else NOT_SYNCED
    except LogDamaged as error:
        return f"{DAMAGED}: {error.finding}"


def put_version(version: int) -> Write:
    """Return the write that marks the log as using protocol `version`, so that an older release refuses it."""
    return Put(_VERSION_KEY, msgspec.msgpack.encode(version))


def require_readable(storage: StableStorage, newest: int) -> None:
    """Check that a release that supports versions up to `newest` can read the log.

    Raises:
        ReleaseTooOld: the log uses a newer version.
    """
    for _, value in storage.scan(_VERSION_KEY, _VERSION_KEY_END):
        require_known("the log on the disk", msgspec.msgpack.decode(value, type=int), newest)


def put_import(state_format: int, digest: bytes) -> Write:
    """Return the write that notes the state with which the cell has begun."""
    return Put(_IMPORT_KEY, _IMPORT.pack(state_format, digest))


def put_history(name: str) -> Write:
    """Return the write that ties the server's clean disks to this log."""
    return Put(_HISTORY_KEY, name.encode())


def read_history(storage: StableStorage) -> str:
    """Return the argument of `put_history`; empty if the log has no such note."""
    return "".join(value.decode() for _, value in storage.scan(_HISTORY_KEY, _HISTORY_KEY + b"0"))


def read_import(storage: StableStorage) -> tuple[int, bytes] | None:
    """Return the arguments of `put_import`; None if the log has no such note."""
    found = [_IMPORT.unpack(value) for _, value in storage.scan(_IMPORT_KEY, _IMPORT_KEY + b"0")]
    return found[0] if found else None


def keep_agreed_settings(directory: Path, config: Config, *, is_new: bool) -> None:
    """Check the configuration against the recorded settings, and record them if they are missing.

    The agreed cell state depends on these settings, so they can never change. A checkpoint contains them too, and
    overrides the configuration. A log without a checkpoint does not, so a server that replayed it with other values
    would reach a different state than its peers.

    With `is_new`, the cell is being bootstrapped, and earlier values are overwritten.

    Raises:
        OtherSettings: a setting differs from the recorded one.
    """
    begin, entries = config.service.clock_start_us, config.limits.client_table_entries_max
    determinism = ' and determinism = "best-effort"' if config.service.determinism == "best-effort" else ""
    wanted = {
        MODE_FILE: f'mode = "{config.cell.mode}" and f = {config.cell.f}{determinism}',
        SETTINGS_FILE: f"client_table_entries_max = {entries} and clock_start_us = {begin}",
    }
    if config.cell.is_byzantine:
        pair = ("minbft", "reminbft") if config.cell.has_tpms else ("pbft", "rebft")
        wanted = {MODE_FILE: 'mode = "{}" or mode = "{}"'.format(*pair)}  # the membership has the other settings
    # Earlier releases did not sync the first file, so a power failure could leave it empty. Treat that as missing.
    former = {name: _read(directory / name) for name in wanted}
    for name, values in wanted.items():
        if former[name] not in ("", values) and not is_new:
            raise OtherSettings(directory, former[name])
    for name, values in wanted.items():
        if former[name] != values:
            replace_file(directory / name, f"{values}\n".encode())


def _read(file: Path) -> str:
    return file.read_text().strip() if file.exists() else ""
