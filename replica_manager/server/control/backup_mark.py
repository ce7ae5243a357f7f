"""What a server knows about backups, and the control methods through which archiver and follower read its archive."""

import asyncio
from collections.abc import AsyncIterator, Callable

from replica_manager.config.paths import CellPaths
from replica_manager.config.schema import Config
from replica_manager.protocol.control_errors import RequestRefused
from replica_manager.protocol.control_methods import Control, Handler
from replica_manager.protocol.control_results import Document
from replica_manager.protocol.status import NO_STATUS, Status
from replica_manager.server.control.standby_watch import LOOK_S, StandbyWatch
from replica_manager.server.lifecycle import Lifecycle
from replica_manager.server.storage.standby_source import StandbySource
from replica_manager.server.storage.update_archive import UpdateArchive
from replica_manager.system.durable_files import replace_file

PIECE_BYTES = 256 * 1024


def archive_handlers(archive: UpdateArchive, is_serving: Callable[[], bool]) -> dict[str, Handler]:
    """Return the methods by name."""

    def require_same_run(run: str | None) -> None:
        if run not in (None, archive.run):
            raise RequestRefused("not_ready", "this server has restarted since the archiver compared its history")

    async def read(timeline: int, after: int, through: int, run: str | None = None) -> AsyncIterator[bytes]:
        require_same_run(run)
        data = await archive.read(timeline, after, through)
        for start in range(0, len(data), PIECE_BYTES):
            yield data[start : start + PIECE_BYTES]

    async def begin(timeline: int, former: int) -> Document:
        await archive.begin(timeline, former)
        return {}

    async def pushed(
        timeline: int, through: int, age_s: float, has_gap: bool, chain: str = "", run: str | None = None
    ) -> Document:
        require_same_run(run)
        await archive.note_pushed(timeline, through, age_s, has_gap=has_gap, chain=chain)
        return {}

    return (
        Control.archive.served_by(lambda: archive.holdings(is_serving=is_serving()))
        | Control.archive_read.served_by(read)
        | Control.archive_begin.served_by(begin)
        | Control.archive_pushed.served_by(pushed)
    )


def follow_handlers(source: StandbySource, is_serving: Callable[[], bool]) -> dict[str, Handler]:
    """Return the methods through which the follower and `spare standby` reach a primary's server."""
    return (
        Control.follow_attach.served_by(lambda *, history, name="": source.attach(history, name))
        | Control.follow_creating.served_by(lambda *, history, is_creating=False: source.note_creating(is_creating))
        | Control.follow_detach.served_by(lambda *, history, name="": source.detach(history))
        | Control.follow_retire.served_by(
            lambda *, history, drains=False, name="": source.retire(history, is_retired=True, drains=drains, name=name)
        )
        | Control.follow_resume.served_by(lambda *, history, name="": source.retire(history, is_retired=False))
        | Control.follow_assure.served_by(source.assure)
        | Control.follow_check.served_by(lambda question: source.check(question, is_serving()))
        | Control.follow_poll.served_by(source.poll)
        | Control.follow_report.served_by(source.report)
    )


class BackupMark:
    """What a server knows about backups.

    Two empty files in its state directory have the times of the last good backup and of the last test restore.
    """

    def __init__(
        self, config: Config, server: int, archive: UpdateArchive | None = None, standby: StandbySource | None = None
    ) -> None:
        self.standby = standby
        self._watch: StandbyWatch | None = None
        self._directory, self._archive = CellPaths.of(config).state("server", server), archive
        self.configure(config)

    def configure(self, config: Config) -> None:
        """Apply a reloaded cell file."""
        self._lag_alarm_s = config.standby.lag_alarm_s
        self._interval_s = config.backup.interval_s if config.backup.directory or config.backup.repository else 0
        self._archive_interval_s = config.backup.archive_interval_s if config.backup.is_archiving else 0

    def watch_standby(self, lifecycle: Lifecycle, record: Callable[..., object]) -> None:
        """Begin to raise the alarms about the cell's standby."""
        if self.standby is not None:
            self._watch = StandbyWatch(self.standby.status, lambda: self._lag_alarm_s, record)
            lifecycle.repeat(LOOK_S, self._watch.look)

    def handlers(self, is_serving: Callable[[], bool]) -> dict[str, Handler]:
        """Return the control methods for backups and for the archive."""
        handlers = Control.note_backup.served_by(lambda: self._note("last-backup"))
        handlers |= Control.note_restore_test.served_by(lambda: self._note("last-restore-test"))
        handlers |= {} if self.standby is None else follow_handlers(self.standby, is_serving)
        return handlers | ({} if self._archive is None else archive_handlers(self._archive, is_serving))

    def report(self) -> Status:
        """Return the fields about backups, the archive and the standby."""
        status = Status.of(
            last_backup_s=self._time_s("last-backup"),
            last_restore_test_s=self._time_s("last-restore-test"),
            backup_interval_s=self._interval_s,
            archive_interval_s=self._archive_interval_s,
        )
        status |= NO_STATUS if self._archive is None else self._archive.report()
        status |= NO_STATUS if self._watch is None else self._watch.report()
        standby = self.standby and self.standby.status()
        return status | Status.of(standby=standby) if standby else status

    def _time_s(self, name: str) -> float | None:
        try:
            return round((self._directory / name).stat().st_mtime, 3)
        except OSError:
            return None

    async def _note(self, name: str) -> Document:
        try:
            await asyncio.to_thread(replace_file, self._directory / name, b"")
        except OSError as error:
            raise RequestRefused(
                "not_ready", f"{self._directory / name} cannot be written: {error.strerror}"
            ) from error
        return {"last_backup_s": self._time_s("last-backup")}
