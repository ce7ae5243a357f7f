"""Opens the agreement log of a server or a witness, and says why a member cannot use the log that it had."""

from pathlib import Path

from replica_manager.core.health.outage import NOT_SYNCED
from replica_manager.protocol.control_errors import AlreadyRuns
from replica_manager.server.storage.clean_stop import CUT_SHORT, DAMAGED, LOG, LogMarks
from replica_manager.server.storage.stable_log import Durability, LogCutShort, LogDamaged, LogInUse, SqliteStableStorage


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
