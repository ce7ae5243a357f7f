"""The parts of the status that members of all kinds share: links, disks, log latency, alarms, usage and backups."""

import asyncio
import os
import resource
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import Any

from agreement.identifiers import MemberId
from replica_manager.config.member_addresses import private_addresses
from replica_manager.config.paths import CellPaths
from replica_manager.config.schema import Config
from replica_manager.protocol.control_errors import RequestRefused
from replica_manager.records.events.file import alarm_ages_s
from replica_manager.server.control.archive_requests import archive_handlers
from replica_manager.server.control.control_socket import Handler
from replica_manager.server.storage.update_archive import UpdateArchive
from replica_manager.system.durable_files import replace_file
from replica_manager.system.histogram import DurationHistogram

IsUp = Callable[[MemberId], bool]


class BackupMark:
    """What a server knows about backups.

    Two empty files in its state directory have the times of the last good backup and of the last test restore.
    """

    def __init__(self, config: Config, server: int, archive: UpdateArchive | None) -> None:
        self._directory, self._archive = CellPaths.of(config).state("server", server), archive
        self.configure(config)

    def configure(self, config: Config) -> None:
        """Apply a reloaded cell file."""
        self._interval_s = config.backup.interval_s if config.backup.directory or config.backup.repository else 0
        self._archive_interval_s = config.backup.archive_interval_s if config.backup.is_archiving else 0

    def handlers(self, is_serving: Callable[[], bool]) -> dict[str, Handler]:
        """Return the control methods for backups and for the archive."""
        notes: dict[str, Handler] = {
            "note_backup": self.note,
            "note_restore_test": lambda _: self._note("last-restore-test"),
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


def usage_report() -> dict[str, Any]:
    """Return the CPU time and the memory of this process."""
    usage, pages = resource.getrusage(resource.RUSAGE_SELF), int(Path("/proc/self/statm").read_text().split()[1])
    return {"cpu_seconds": round(usage.ru_utime + usage.ru_stime, 3), "rss_bytes": pages * os.sysconf("SC_PAGE_SIZE")}


def member_report(config: Config, own: MemberId, is_up: IsUp, write_ms: DurationHistogram) -> dict[str, Any]:
    """Return these keys of the status of member `own`. `write_ms` holds the durations of its log writes."""
    paths = CellPaths.of(config)
    directories = {"state_dir": str(paths.state("server" if own.is_server else "witness", own.number))}
    storage = next((one.storage for one in config.server if own == MemberId.server(one.id)), [])
    directories |= {f"storage_{index}": path for index, path in enumerate(storage)}
    others = sorted(private_addresses(config).keys() - {own})
    return {
        "links": [{"member": str(member), "up": is_up(member)} for member in others],
        "disks": list(_disks(directories)),
        "log_write_latency": write_ms.report(),
        # The supervisor of a one-machine cell serves no metrics, so every member reports its alarms.
        "alarm_ages_s": alarm_ages_s((paths.member_event_file(own), paths.supervisor_event_file)),
    }


def _disks(directories: Mapping[str, str]) -> Iterator[dict[str, Any]]:
    for use, path in directories.items():
        try:
            found = os.statvfs(path)
        except OSError:
            continue  # a storage directory does not exist until its first domain boots
        free_bytes, size_bytes = found.f_bavail * found.f_frsize, found.f_blocks * found.f_frsize
        yield {"use": use, "path": path, "free_bytes": free_bytes, "size_bytes": size_bytes}
