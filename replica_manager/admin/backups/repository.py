"""One cell's bases and volumes in a restic repository. Everything that is read back is checked against its tags."""

import tarfile
import tempfile
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import TypeVar

from msgspec.structs import replace

from replica_manager.admin.backups.catalog import Base, Catalog, Volume, read_catalog, tags_of
from replica_manager.admin.backups.restic import Restic, ResticFailed
from replica_manager.admin.backups.scratch import Content, note_content
from replica_manager.records.archive.segment import ArchiveError, Record, Segment, decode_segment
from replica_manager.records.state_files.errors import StateFileError
from replica_manager.records.state_files.state_disk import OpenStateFile
from replica_manager.system import scratch

STATE_FILE = "backup.state"
ContentT = TypeVar("ContentT", Base, Volume)


class UnreadableBase(ArchiveError):
    """Raised when a base cannot be fetched, or is damaged."""


class UnreadableVolume(ArchiveError):
    """Raised when a volume cannot be fetched, or is damaged."""

    def __init__(self, message: str, hint: str, point: int) -> None:
        """A replay that ends before the sequence number `point` does not need the volume."""
        super().__init__(message, hint)
        self.point = point


def segment_name(segment: Segment) -> str:
    """Return the name of a segment in a volume. The names sort in the order of the segments."""
    return f"{segment.after:020}-{segment.through:020}.updates"


class Repository:
    """Its methods raise `BackupError` if restic fails, and `ArchiveError` if the content is wrong."""

    def __init__(self, restic: Restic, cell: str) -> None:
        self.restic, self.cell = restic, cell

    def catalog(self, *, accepts_other: bool = False) -> Catalog:
        """List the snapshots; see `read_catalog`."""
        return read_catalog(self.restic.snapshots(["spare"]), self.cell, accepts_other=accepts_other)

    def store(self, directory: Path, content: ContentT) -> ContentT:
        """Store `directory`, which has `content`. If that names a snapshot, the directory has grown from it."""
        tags = tags_of(self.cell, content)
        return replace(content, snapshot=self.restic.store(directory, self.cell, tags, content.snapshot))

    def note(self, directory: Path, content: Content) -> None:
        """Record which of this cell's data a scratch directory is about to get."""
        note_content(directory, self.restic.location, self.cell, content)

    def fetch_base(self, base: Base, path: Path) -> None:
        """Write the state file of a base to `path`, and check all of it."""
        try:
            with path.open("wb") as file:
                self.restic.fetch(base.snapshot, f"/{STATE_FILE}", file)
            with OpenStateFile(path) as opened:
                state = opened.verify()
        except ResticFailed as error:
            raise UnreadableBase(f"backup {base.number} cannot be read: {error}", error.hint) from error
        except StateFileError as error:
            reason = str(error).removeprefix(f"{path}: ")
            raise UnreadableBase(f"backup {base.number} is damaged in the repository: {reason}") from error
        if (state.content_digest.hex(), state.head.point) != (base.digest, base.point):
            raise UnreadableBase(f"backup {base.number} has another state than its tags say")

    def records(self, volumes: Sequence[Volume], after: int) -> Iterator[Record]:
        """Yield each record above `after` once. The volumes must continue each other from there."""
        start = after
        for volume in volumes:
            for segment in self._readable_segments(volume, max(start, volume.after) + 1):
                if segment.after > after:
                    raise ArchiveError(f"the archive lacks the sequence numbers {after + 1} to {segment.after}")
                yield from (one for one in segment.records if one.sequence > after)
                after = max(after, segment.through)
            if after < volume.through:
                raise ArchiveError(f"the snapshot {volume.snapshot[:8]} ends at {after} instead of {volume.through}")

    def _readable_segments(self, volume: Volume, point: int) -> Iterator[Segment]:
        try:
            yield from self._segments(volume)
        except (ArchiveError, ResticFailed) as error:
            message = f"the updates from sequence {point} to {volume.through} cannot be read: {error}"
            raise UnreadableVolume(message, error.hint, point) from error

    def _segments(self, volume: Volume) -> Iterator[Segment]:
        name = f"the snapshot {volume.snapshot[:8]}"
        with tempfile.TemporaryFile(dir=scratch.PARENT) as file:
            self.restic.fetch(volume.snapshot, "/", file)
            file.seek(0)
            try:
                with tarfile.open(fileobj=file, mode="r:") as archive:
                    for member in sorted(archive, key=lambda one: one.name):
                        if member.isfile() and (content := archive.extractfile(member)):
                            yield decode_segment(content.read(), f"a segment in {name}")
            except tarfile.TarError as error:
                raise ArchiveError(f"{name} cannot be read: {error}") from error
