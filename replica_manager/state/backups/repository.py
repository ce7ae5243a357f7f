"""One cell's bases and volumes in a restic repository. Everything that is read back is checked against its tags."""

import contextlib
import hashlib
import secrets
import tarfile
import tempfile
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import IO

from msgspec.structs import replace

from replica_manager.records.archive.chain import Link
from replica_manager.records.archive.segment import ArchiveError, Record, Segment, decode_segment
from replica_manager.records.processes import Reporter
from replica_manager.records.state_files.errors import StateFileError
from replica_manager.records.state_files.state_disk import OpenStateFile
from replica_manager.state.backups.catalog import Base, Catalog, Volume, read_catalog, tags_of
from replica_manager.state.backups.restic import Restic, ResticFailed
from replica_manager.state.backups.scratch import Content, note_content
from replica_manager.system import scratch

STATE_FILE = "backup.state"
MASKED = ".xor"
_PIECE_BYTES = 1 << 20


class UnreadableBase(ArchiveError):
    """Raised when a base cannot be fetched, or is damaged."""


class UnreadableVolume(ArchiveError):
    """Raised when a volume cannot be fetched, or is damaged."""

    def __init__(self, message: str, hint: str, point: int) -> None:
        """A replay that ends before the sequence number `point` does not need the volume."""
        super().__init__(message, hint)
        self.point = point


def unreadable_error(catalog: Catalog) -> ArchiveError:
    """Return the error for the snapshots that cannot be read."""
    names = ", ".join(catalog.unreadable[:5]) + " and others" * (len(catalog.unreadable) > 5)
    hint = "make their files in its directory `snapshots` readable; if they are damaged, move them away after a backup"
    return ArchiveError(f"the repository has snapshots that cannot be read: {names}", hint)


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

    def store[ContentT: (Base, Volume)](
        self, directory: Path, content: ContentT, added: Sequence[str] = ()
    ) -> ContentT:
        """Store `directory`, which `content` describes, and read it back. If the result has a mask, the files keep it.

        If `content` names a snapshot, the directory has grown from it by the files `added`.

        restic stores equal data only once, so a new snapshot inherits the damage of an old one. Such files are stored
        again with a mask, which makes them new to restic. Unlike a repair, that needs no deletion in the repository.
        """
        names = [path.name for path in directory.iterdir()]
        new_mask, files_mask = secrets.choice([number for number in range(1, 256) if number != content.mask]), 0
        for mask in (content.mask, new_mask):
            for name in names:
                _apply_mask(directory / _masked_name(name, files_mask), mask ^ files_mask)
                if mask != files_mask:
                    (directory / _masked_name(name, files_mask)).rename(directory / _masked_name(name, mask))
            stored, files_mask = replace(content, mask=mask), mask
            snapshot = self.restic.store(directory, self.cell, tags_of(self.cell, stored), content.snapshot)
            paths = [directory / _masked_name(name, mask) for name in added or names]
            # Only a problem that a second reading finds too counts.
            if not (problem := self._read_back(snapshot, paths) and self._read_back(snapshot, paths)):
                return replace(stored, snapshot=snapshot)
            try:
                self.restic.forget([snapshot])  # It must not take the place of a good one.
            except ResticFailed as error:
                problem += f"; its snapshot {snapshot[:8]} stays: {error}"
        hint = "check the repository with `restic check --read-data`; repair it, or name a new repository in [backup]"
        raise ResticFailed(f"what was stored cannot be read back: {problem}", hint)

    def _read_back(self, snapshot: str, paths: Sequence[Path]) -> str:
        """Return what is wrong with these files in the snapshot."""
        for path in paths:
            with tempfile.TemporaryFile(dir=scratch.PARENT) as copy, path.open("rb") as original:
                try:
                    self.restic.fetch(snapshot, f"/{path.name}", copy)
                except ResticFailed as error:
                    return str(error)
                copy.seek(0)
                if hashlib.file_digest(copy, "sha256").digest() != hashlib.file_digest(original, "sha256").digest():
                    return f"{path.name} differs"
        return ""

    def note(self, directory: Path, content: Content) -> None:
        """Record which of this cell's data a scratch directory is about to get."""
        note_content(directory, self.restic.location, self.cell, content)

    def fetch_base(self, base: Base, path: Path) -> None:
        """Write the state file of a base to `path`, and check all of it."""
        try:
            with path.open("wb") as file:
                self.restic.fetch(base.snapshot, f"/{_masked_name(STATE_FILE, base.mask)}", file)
            _apply_mask(path, base.mask)
            with OpenStateFile(path) as opened:
                state = opened.verify()
        except ResticFailed as error:
            raise UnreadableBase(f"backup {base.number} cannot be read: {error}", error.hint) from error
        except StateFileError as error:
            reason = str(error).removeprefix(f"{path}: ")
            raise UnreadableBase(f"backup {base.number} is damaged in the repository: {reason}") from error
        if (state.content_digest.hex(), state.head.point) != (base.digest, base.point):
            raise UnreadableBase(f"backup {base.number} has another state than its tags say")

    def deletable(self, catalog: Catalog, unwanted: Sequence[Base | Volume], report: Reporter) -> list[str]:
        """Return the snapshots of `unwanted`, except the volumes whose updates would stay only in a damaged one."""
        snapshots = dict.fromkeys(item.snapshot for item in unwanted)
        volumes = [item for item in unwanted if isinstance(item, Volume)]
        for kept in [volume for volume in catalog.volumes if volume.snapshot not in snapshots]:
            related = (volume for volume in volumes if volume.timeline == kept.timeline)
            contained = [other for other in related if kept.after <= other.after < other.through <= kept.through]
            try:
                for _ in self.records([kept] if contained else [], kept.after):
                    break  # The whole volume is checked before its first record.
            except UnreadableVolume as error:
                report(f"warning: {error}; the snapshots that {kept.snapshot[:8]} contains stay; run `spare backup`")
                for other in contained:
                    snapshots.pop(other.snapshot, None)
        return list(snapshots)

    def link_at(self, catalog: Catalog, timeline: int, sequence: int) -> Link:
        """Return the link at a sequence number that the archive covers."""
        volumes = [volume for volume in catalog.volumes_of(timeline) if volume.after <= sequence <= volume.through]
        for link in (*(volume.end for volume in volumes), *(volume.start for volume in volumes), catalog.end(timeline)):
            if link and link.through == sequence:
                return link
        if not volumes:
            raise ArchiveError(f"the archive has a gap at sequence {sequence}", "run the command again")
        start = volumes[-1].start
        return (
            start.extended(self.records(volumes[-1:], start.through), sequence) if start.digest else Link(sequence, "")
        )

    def records(self, volumes: Sequence[Volume], after: int, chain: str = "") -> Iterator[Record]:
        """Yield each record above `after` once. The volumes must continue each other, and `chain`, from there."""
        reached = Link(after, chain)
        for volume in volumes:
            if volume.after > reached.through:
                raise ArchiveError(f"the archive lacks the sequence numbers {reached.through + 1} to {volume.after}")
            try:
                with self._fetched(volume) as file:
                    _check(volume, _segments(volume, file), reached)  # first, because the caller may stop anywhere
                    for segment in _segments(volume, file):
                        yield from (record for record in segment.records if record.sequence > reached.through)
            except (ArchiveError, ResticFailed) as error:
                point = max(after, volume.after) + 1
                message = f"the updates from sequence {point} to {volume.through} cannot be read: {error}"
                raise UnreadableVolume(message, error.hint, point) from error
            reached = max(reached, volume.end)

    @contextlib.contextmanager
    def _fetched(self, volume: Volume) -> Iterator[IO[bytes]]:
        """Give a tar archive that begins with the volume. An archiver may have replaced it by a longer one."""
        with tempfile.TemporaryFile(dir=scratch.PARENT, buffering=0) as file:
            try:
                self.restic.fetch(volume.snapshot, "/", file)
            except ResticFailed:
                volumes = self.catalog().volumes
                same = (volume.timeline, volume.start, volume.mask)
                longer = next((other for other in volumes if (other.timeline, other.start, other.mask) == same), None)
                if volume in volumes or longer is None:
                    raise
                file.truncate(file.seek(0))
                self.restic.fetch(longer.snapshot, "/", file)
            yield file


def _segments(volume: Volume, file: IO[bytes]) -> Iterator[Segment]:
    name = f"the snapshot {volume.snapshot[:8]}"
    file.seek(0)
    try:
        with tarfile.open(fileobj=file, mode="r:") as archive:
            for member in sorted(archive, key=lambda entry: entry.name):
                if member.isfile() and (content := archive.extractfile(member)):
                    data = _masked(content.read(), volume.mask)
                    after, through, records = decode_segment(data, f"a segment in {name}")
                    if after < volume.through:
                        through = min(through, volume.through)
                        yield Segment(after, through, [record for record in records if record.sequence <= through])
    except tarfile.TarError as error:
        raise ArchiveError(f"{name} cannot be read: {error}") from error


def _check(volume: Volume, segments: Iterator[Segment], reached: Link) -> None:
    """Require that the segments are what the tags say, and that their chain passes through `reached`."""
    name, link = f"the snapshot {volume.snapshot[:8]}", volume.start
    passed = link
    for after, through, records in segments:
        if after != link.through:
            raise ArchiveError(f"{name} lacks the sequence numbers {link.through + 1} to {after}")
        if after < reached.through <= through:
            link = passed = link.extended(records, reached.through)
        link = link.extended(records, through)
    if link.through != volume.through:
        raise ArchiveError(f"{name} ends at {link.through} instead of {volume.through}")
    if link.contradicts(volume.end):
        raise ArchiveError(f"{name} has other updates than its tags say")
    if volume.chain and passed.contradicts(reached):
        raise ArchiveError(f"{name} belongs to another history of the cell than what precedes it")


def _masked_name(name: str, mask: int) -> str:
    return name + MASKED * bool(mask)


def _masked(data: bytes, mask: int) -> bytes:
    return data.translate(bytes(number ^ mask for number in range(256))) if mask else data


def _apply_mask(path: Path, mask: int) -> None:
    with path.open("r+b") as file:
        while mask and (piece := file.read(_PIECE_BYTES)):
            file.seek(file.tell() - len(piece))
            file.write(_masked(piece, mask))
