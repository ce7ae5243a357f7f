"""Opens the agreement log of a server or a witness, and says why a member cannot use the log that it had."""

from pathlib import Path

import msgspec

from agreement.storage import Put, StableStorage, Write
from replica_manager.protocol.control_errors import AlreadyRuns
from replica_manager.protocol.peer_messages import NOT_SYNCED
from replica_manager.protocol.version import require_known
from replica_manager.server.storage.clean_stop import CUT_SHORT, DAMAGED, LOG, LogMarks
from replica_manager.server.storage.log_database import Durability, LogCutShort, LogDamaged, LogInUse
from replica_manager.server.storage.stable_log import SqliteStableStorage


def open_log(directory: Path, durability: Durability, *, accepts_loss: bool = False) -> SqliteStableStorage | str:
    """Return the log in `directory`, or what is wrong with it; the caller then has to move it out of the way.

    Raises:
        AlreadyRuns: another process has it open.
        StorageError: the disk refuses.
    """
    try:
        return SqliteStableStorage(directory / LOG, durability, accepts_loss=accepts_loss)
    except LogInUse as error:
        message = f"this member runs already: another process has {directory / LOG} open"
        raise AlreadyRuns(message, "stop that process first, or check --id") from error
    except LogCutShort as error:
        # Without syncs a power cut does that to an intact disk.
        return f"{CUT_SHORT}: {error.finding}" if LogMarks(directory, durability).is_log_whole else NOT_SYNCED
    except LogDamaged as error:
        return f"{DAMAGED}: {error.finding}"


_VERSION_KEY = b"m/version"
_VERSION_KEY_END = b"m/version\0"


def put_version(version: int) -> Write:
    """Say that the storage may hold forms of `version`: an older program must not interpret it."""
    return Put(_VERSION_KEY, msgspec.msgpack.encode(version))


def require_readable(storage: StableStorage, newest: int) -> None:
    """Do nothing if a program that goes up to version `newest` may read the storage.

    Raises:
        ProgramTooOld: a newer one has written it.
    """
    for _, value in storage.scan(_VERSION_KEY, _VERSION_KEY_END):
        require_known("the log on the disk", msgspec.msgpack.decode(value, type=int), newest)
