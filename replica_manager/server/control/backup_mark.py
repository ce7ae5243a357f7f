"""What a server knows about backups, and the control methods through which the archiver empties its archive."""

import asyncio
from collections.abc import AsyncIterator, Callable
from typing import Any

import msgspec
from msgspec.structs import astuple

from replica_manager.config.paths import CellPaths
from replica_manager.config.schema import Config
from replica_manager.protocol.archiving import Digest, Position, Timeline
from replica_manager.protocol.control_errors import RequestRefused
from replica_manager.server.control.control_socket import Handler, checked_parameters
from replica_manager.server.control.follow_methods import follow_handlers
from replica_manager.server.control.standby_watch import LOOK_S, StandbyWatch
from replica_manager.server.lifecycle import Lifecycle
from replica_manager.server.storage.standby_source import StandbySource
from replica_manager.server.storage.update_archive import UpdateArchive
from replica_manager.system.durable_files import replace_file

PIECE_BYTES = 256 * 1024


class _Read(msgspec.Struct):
    timeline: Timeline
    after: Position
    through: Position


class _Begin(msgspec.Struct):
    timeline: Timeline
    former: Timeline


class _Pushed(msgspec.Struct):
    timeline: Timeline
    through: Position
    age_s: float
    has_gap: bool
    chain: Digest = ""


def archive_handlers(archive: UpdateArchive, is_serving: Callable[[], bool]) -> dict[str, Handler]:
    """Return the methods by name."""

    def require_same_run(parameters: dict[str, Any]) -> None:
        if parameters.get("run", archive.run) != archive.run:
            raise RequestRefused("not_ready", "this server has restarted since the archiver compared its history")

    async def holdings(_parameters: dict[str, Any]) -> Any:
        return msgspec.to_builtins(await archive.holdings(is_serving=is_serving()))

    async def read(parameters: dict[str, Any]) -> AsyncIterator[bytes]:
        require_same_run(parameters)
        data = await archive.read(*astuple(checked_parameters(parameters, _Read, "archive_read")))
        for start in range(0, len(data), PIECE_BYTES):
            yield data[start : start + PIECE_BYTES]

    async def begin(parameters: dict[str, Any]) -> dict[str, Any]:
        await archive.begin(*astuple(checked_parameters(parameters, _Begin, "archive_begin")))
        return {}

    async def pushed(parameters: dict[str, Any]) -> dict[str, Any]:
        require_same_run(parameters)
        asked = checked_parameters(parameters, _Pushed, "archive_pushed")
        await archive.note_pushed(asked.timeline, asked.through, asked.age_s, has_gap=asked.has_gap, chain=asked.chain)
        return {}

    return {"archive": holdings, "archive_read": read, "archive_begin": begin, "archive_pushed": pushed}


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
        notes: dict[str, Handler] = {
            "note_backup": self.note,
            "note_restore_test": lambda _: self._note("last-restore-test"),
            **({} if self.standby is None else follow_handlers(self.standby, is_serving)),
        }
        return notes | ({} if self._archive is None else archive_handlers(self._archive, is_serving))

    def report(self) -> dict[str, Any]:
        """Return the keys of the status."""
        return {
            "last_backup_s": self._time_s("last-backup"),
            "last_restore_test_s": self._time_s("last-restore-test"),
            "backup_interval_s": self._interval_s,
            "archive_interval_s": self._archive_interval_s,
            **({} if self._archive is None else self._archive.report()),
            **({} if self._watch is None else self._watch.report()),
            **({"standby": msgspec.to_builtins(found)} if self.standby and (found := self.standby.status()) else {}),
        }

    async def note(self, _parameters: dict[str, Any]) -> dict[str, Any]:
        """Remember that a backup of the cell has just been written and has passed its checks."""
        return await self._note("last-backup")

    def _time_s(self, name: str) -> float | None:
        try:
            return round((self._directory / name).stat().st_mtime, 3)
        except OSError:
            return None

    async def _note(self, name: str) -> dict[str, Any]:
        try:
            await asyncio.to_thread(replace_file, self._directory / name, b"")
        except OSError as error:
            raise RequestRefused(
                "not_ready", f"{self._directory / name} cannot be written: {error.strerror}"
            ) from error
        return {"last_backup_s": self._time_s("last-backup")}
