"""Opens the agreement log of a server or a witness, and checks that the member can use it."""

from pathlib import Path

import msgspec

from agreement.storage import Put, StableStorage, Write
from replica_manager.protocol.control_errors import AlreadyRuns
from replica_manager.protocol.member_state import NOT_SYNCED
from replica_manager.protocol.version import require_known
from replica_manager.server.storage.clean_stop import CUT_SHORT, DAMAGED, LOG, LogMarks
from replica_manager.server.storage.stable_log import Durability, LogCutShort, LogDamaged, LogInUse, SqliteStableStorage


def open_log(directory: Path, durability: Durability, *, accepts_loss: bool = False) -> SqliteStableStorage | str:
    """Return the log in `directory`, or the reason why it is unusable. In that case the caller must set it aside.

    Raises:
        AlreadyRuns: another process has the log open.
        StorageError: the disk has failed.
    """
    try:
        return SqliteStableStorage(directory / LOG, durability, accepts_loss=accepts_loss)
    except LogInUse as error:
        message = f"this member is already running: another process has {directory / LOG} open"
        raise AlreadyRuns(message, "stop that process first, or check --id") from error
    except LogCutShort as error:
        # Without syncs, a power failure truncates the log even on a healthy disk.
        return f"{CUT_SHORT}: {error.finding}" if LogMarks(directory, durability).is_log_whole else NOT_SYNCED
    except LogDamaged as error:
        return f"{DAMAGED}: {error.finding}"


_VERSION_KEY = b"m/version"
_VERSION_KEY_END = b"m/version\0"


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
