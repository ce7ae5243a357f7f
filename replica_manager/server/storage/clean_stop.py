"""What a member's state directory says of whether its log is complete.

With `durability = "sync"` a log is complete after any end.  With `async` and `none` it is after one in good order only:
then a mark says so.  Another one says that a log has been written without syncs: the configuration may have changed
since, and would make an incomplete log count as complete.

A server does not go on with an incomplete log, but comes back as somebody new.  If all do, as when each is started by
itself after a loss of power, nobody is left to learn from; so the log is kept until a peer serves, for an operator who
accepts the loss of its end.  So is a log that is damaged, an older copy, or that of a server which has left the cell.

Source: design "Agreement stage", Identity and A4 (`S4` of its list of traps).
"""

import os
from datetime import UTC, datetime
from pathlib import Path

from replica_manager.protocol.peer_messages import NOT_SYNCED
from replica_manager.system.durable_files import make_mark, remove_mark, replace_file, sync_directory

CLEAN = "clean-stop"
"""The last process has ended in good order, and everything that it wrote is on the disk."""
UNSYNCED = "written-unsynced"
"""The log was written without syncs since it was complete."""
FORMER = "former-log"
"""Directory with an incomplete log that somebody new has put aside."""
IMPORTING = "import-unfinished"
"""The cell is to begin with an imported state, and the first domains of this server do not hold it yet."""
LOG = "agreement.db"
REASON = "reason"
"""File beside a log that was put aside: why."""
DAMAGED = "the log is damaged"
CUT_SHORT = "the end of the log is lost"
OLDER_COPY = "the log is an older copy"
"""How some reasons begin."""
EMPTY = "the log is empty"
ASIDE, FORMER_CELL, DAMAGED_LOG = "aside", "former-cell", "damaged"
"""Labels in the names of logs and disks that are set aside; see `domains.set_aside`."""


def label_for(reason: str) -> str:
    """Return under which label a log is set aside for this reason."""
    return DAMAGED_LOG if reason.startswith((DAMAGED, CUT_SHORT)) else ASIDE


class LogMarks:
    """The marks beside one member's log."""

    def __init__(self, directory: Path, durability: str) -> None:
        """Look at `directory`, of a member that is to write with this `durability`; nothing is changed."""
        self._directory = directory
        self._is_synced = durability == "sync"
        self._has_begun = False

    @property
    def is_log_whole(self) -> bool:
        """Whether nothing of what was relied on can be missing."""
        return not self.has_former and (self._has(CLEAN) or (self._is_synced and not self._has(UNSYNCED)))

    @property
    def has_former(self) -> bool:
        """Whether an incomplete log was put aside."""
        return self._has(f"{FORMER}/{LOG}")

    @property
    def former_reason(self) -> str:
        """Why a log was put aside; empty: none was.  Release 0.1.0 knew one reason, and did not write it down."""
        if not self.has_former:
            return ""
        file = self._directory / FORMER / REASON
        return file.read_text(errors="replace") if file.exists() else NOT_SYNCED

    @property
    def is_unsynced(self) -> bool:
        """Whether there is a log whose only flaw is that it was not synced before an unclean end."""
        return self.former_reason == NOT_SYNCED if self.has_former else self._has(LOG) and not self.is_log_whole

    def _has(self, mark: str) -> bool:
        return (self._directory / mark).exists()

    @property
    def is_importing(self) -> bool:
        """Whether a first start with an import was not finished: log and disks are those of an empty service."""
        return self._has(IMPORTING)

    def begin_import(self) -> None:
        """The log is about to begin, and the state to go into the first domains.

        Raises:
            OSError: the disk does not take it.
        """
        make_mark(self._directory / IMPORTING)

    def end_import(self) -> None:
        """The first domains hold it, or the cell has gone on without this server.

        Raises:
            OSError: the disk does not take it.
        """
        remove_mark(self._directory / IMPORTING)

    def put_aside(self, reason: str = NOT_SYNCED) -> None:
        """Put the log aside, which is closed; if there is a former one, what is here since is nobody's: it stays.

        Raises:
            OSError: the disk does not take it.
        """
        if not self.has_former:
            (self._directory / FORMER).mkdir(mode=0o700, exist_ok=True)
            replace_file(self._directory / FORMER / REASON, reason.encode())
            self._move_log(self._directory, self._directory / FORMER)

    def take_up_former(self) -> None:
        """Take up again what was put aside, instead of what is here since; it is as incomplete as ever.

        Raises:
            OSError: the disk does not take it.
        """
        if self.has_former:
            make_mark(self._directory / UNSYNCED)
            remove_mark(self._directory / CLEAN)
            for file in self._directory.glob(f"{LOG}*"):
                file.unlink()
            self._move_log(self._directory / FORMER, self._directory)

    def _move_log(self, source: Path, target: Path) -> None:
        # The database comes last: with it the log is there.
        for file in sorted(source.glob(f"{LOG}*"), reverse=True):
            file.rename(target / file.name)
        sync_directory(target)
        sync_directory(source)

    def drop_former(self) -> None:
        """The cell went on without the incomplete log, if there is one: it is set aside until it may be deleted.

        Raises:
            OSError: the disk does not take it.
        """
        if self.has_former:
            (self._directory / FORMER).rename(aside_path(self._directory / FORMER, label_for(self.former_reason)))
            sync_directory(self._directory)

    def set_log_aside(self, label: str = ASIDE) -> None:
        """Move the log, which is closed, to where no start takes it up again.

        Raises:
            OSError: the disk does not take it.
        """
        target = aside_path(self._directory / "log", label)
        target.mkdir(mode=0o700)
        self._move_log(self._directory, target)

    def begin(self) -> None:
        """The log is about to be written: not before it is certain that this process may.

        Raises:
            OSError: the disk does not take it: an end that is not clean would count as a clean one.
        """
        if not self._is_synced:
            make_mark(self._directory / UNSYNCED)
        elif self._has(CLEAN):
            remove_mark(self._directory / UNSYNCED)
        remove_mark(self._directory / CLEAN)
        self._has_begun = True

    def trust(self) -> None:
        """What is in the log now is what counts, whatever was lost: with syncs it is complete from here on.

        Raises:
            OSError: the disk does not take it.
        """
        if self._is_synced and self._has(UNSYNCED):
            os.sync()
            remove_mark(self._directory / UNSYNCED)

    def end(self) -> None:
        """The process has closed its log in good order: bring everything to the disk, then say so.

        Raises:
            OSError: the log cannot be synced, or the mark not written; without it the log counts as incomplete.
        """
        if self._has_begun:
            for file in self._directory.glob(f"{LOG}*"):
                with file.open("rb") as opened:
                    os.fsync(opened.fileno())  # `os.sync` reports no error
            # The disks of domains count too, and nobody knows all files that are theirs.
            os.sync()
            make_mark(self._directory / CLEAN)


def aside_path(path: Path, label: str = ASIDE) -> Path:
    """Return a name beside `path` under which no domain or server will look for it."""
    return path.with_name(f"{path.name}.{label}-{datetime.now(UTC):%Y%m%dT%H%M%S%f}")
