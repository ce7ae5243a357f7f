"""Keeps the stable updates that a server's clean disks lack, in the files and the format of the archive."""

from pathlib import Path

from replica_manager.core.execution.update_buffer import Batch
from replica_manager.core.manager import ManagerCore
from replica_manager.records.archive.segment import Kind, Record, Segment
from replica_manager.server.domains.clean_disk_files import CleanDiskError
from replica_manager.server.storage.archive_feed import ArchiveFeed
from replica_manager.server.storage.update_archive import UpdateArchive


class KeptUpdates:
    """The updates of one history. If space is short, the oldest are dropped, and a disk that needs them is lost."""

    def __init__(self, directory: Path, bytes_max: int, core: ManagerCore) -> None:
        """Continue with the files in `directory`. The caller passes the stable prefix to `feed`. Raises `OSError`."""
        directory.parent.mkdir(mode=0o700, exist_ok=True)
        self.directory, self._is_followed, self._problem = directory, True, ""
        self.archive = UpdateArchive(
            directory,
            bytes_max,
            lambda _kind, _data: self._note_short(),
            lambda: core.stable if self._is_followed else 0,
            has_loss=False,
            has_archiver=False,
            copied=0,
        )
        self.feed = ArchiveFeed(self.archive, core)
        self.feed.keeps_requests = False

    def _note_short(self) -> None:
        self._problem = "; they have exceeded buffer_disk_bytes_max or the space in state_dir"

    async def add_missed(self, cursor: int, batch: Batch) -> None:
        """Add updates from `cursor` on that were stable while this server was away."""
        records = [Record(Kind.UPDATE, sequence, data=update) for sequence, update in batch.updates]
        await self.archive.fill(Segment(cursor - 1, batch.up_to, records))

    async def require(self, cursor: int, end: int) -> None:
        """Raise `CleanDiskError` unless every update from `cursor` up to `end` is here (D10)."""
        if cursor < end and not await self.archive.covers(cursor - 1, end - 1):
            raise CleanDiskError(f"this server lacks some of the updates from {cursor} on{self._problem}")

    def stop(self) -> None:
        """Note that `feed` gets nothing more."""
        self.archive.catch_up()
        self._is_followed = False
