"""The files in which a server keeps stable updates until they are in the repository. Every method blocks.

A file is a segment named `AFTER-THROUGH.updates`. It is renamed after each append has been synced, so its name never
claims more than it has. A process appends only to files that it has created, so a torn write is always at the end.
"""

import os
import re
import shutil
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

from replica_manager.records.archive.segment import (
    BATCH_BYTES,
    ArchiveError,
    Record,
    Segment,
    decode_segment,
    encode_head,
    encode_records,
)
from replica_manager.system.durable_files import PRIVATE, sync_directory

FILE_BYTES = 4 * 1024 * 1024
RESERVE_SHARE, RESERVE_BYTES_MAX = 0.1, 2 << 30
"""What stays free for the agreement log and for repairs."""
_NAME = re.compile(r"([0-9]+)-([0-9]+)\.updates")


def reserve_of(total_bytes: int) -> int:
    """Return how much stays free on a file system of this size."""
    return min(RESERVE_BYTES_MAX, int(RESERVE_SHARE * total_bytes))


class _File(NamedTuple):
    after: int
    through: int
    size: int

    @property
    def name(self) -> str:
        return f"{self.after}-{self.through}.updates"


class ArchiveFiles:
    """The segments in one directory. Not thread-safe, except for `byte_count`."""

    def __init__(self, directory: Path, bytes_max: int) -> None:
        """Find the existing files. Raises `OSError` if the directory cannot be created or read."""
        directory.mkdir(mode=0o700, exist_ok=True)
        self._directory, self._bytes_max, self._is_open = directory, bytes_max, False
        named = [(found, path) for path in directory.iterdir() if (found := _NAME.fullmatch(path.name))]
        self._files = sorted(_File(int(found[1]), int(found[2]), path.stat().st_size) for found, path in named)
        self.byte_count = sum(file.size for file in self._files)

    def ranges(self, position: int) -> list[tuple[int, int]]:
        """Return the covered ranges as (after, through). If they end before `position`, add an empty one there."""
        ranges: list[tuple[int, int]] = []
        for after, through, _ in self._files:
            ranges.append((ranges.pop()[0] if ranges and ranges[-1][1] == after else after, through))
        return ranges if ranges and ranges[-1][1] >= position else [*ranges, (position, position)]

    def append(self, segment: Segment) -> bool:
        """Store a segment. Return whether older updates, or these, had to be dropped for lack of space.

        Raises:
            OSError: the segment was not stored.
        """
        if self._files and not (self._directory / self._files[-1].name).exists():  # Another program has deleted it.
            self._directory.mkdir(mode=0o700, exist_ok=True)
            self._files = [file for file in self._files if (self._directory / file.name).exists()]
            self.byte_count, self._is_open = sum(file.size for file in self._files), False
        pieces = list(encode_records(segment.records, segment.through))
        size, disk = sum(map(len, pieces)) + len(encode_head(0)), shutil.disk_usage(self._directory)
        reserve = reserve_of(disk.total)
        room = min(self._bytes_max, self.byte_count + disk.free - reserve) - size
        is_short = self.byte_count > room
        while self._files and self.byte_count > room:
            self._delete_oldest()
        if room >= 0:
            self._write(segment, pieces)
        return is_short

    def fill(self, segment: Segment) -> None:
        """Store the parts of a segment that no file covers, wherever they belong. Raises `OSError`."""
        after = segment.after
        for start, end in [*self.ranges(0), (segment.through, segment.through)]:
            through = min(start, segment.through)
            if after < through:
                records = [record for record in segment.records if after < record.sequence <= through]
                self._is_open = False
                self._write(Segment(after, through, records), list(encode_records(records, through)))
                self._is_open = False
                self._files.sort()
            after = max(after, end)

    def _write(self, segment: Segment, pieces: list[bytes]) -> None:
        """Append to the newest file if it is open, adjacent and small enough. Otherwise begin a new file."""
        last = self._files[-1] if self._files and self._is_open else None
        is_new = last is None or last.through != segment.after or last.size >= min(FILE_BYTES, self._bytes_max // 8)
        former = _File(segment.after, segment.after, 0) if is_new or last is None else last
        path, self._is_open = self._directory / ("incoming" if is_new else former.name), False
        with open(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_CLOEXEC, PRIVATE), "ab") as file:
            file.truncate(former.size)
            file.seek(former.size)
            file.writelines([encode_head(segment.after), *pieces] if is_new else pieces)
            file.flush()
            os.fsync(file.fileno())
            grown = _File(former.after, segment.through, file.tell())
        path.rename(self._directory / grown.name)
        self._files[len(self._files) - (not is_new) :] = [grown]
        self.byte_count, self._is_open = self.byte_count + grown.size - former.size, True
        sync_directory(self._directory)

    def read(self, after: int, through: int) -> Segment:
        """Return the records above `after` up to `through`, or as many of them as make a batch.

        Raises:
            ArchiveError, OSError: the range is not covered, or a file is damaged.
        """
        if not any(start <= after and through <= end for start, end in self.ranges(0)):
            raise ArchiveError(f"it lacks updates between {after} and {through}")
        records, size = list[Record](), 0
        for record in self._records(after, through):
            records.append(record)
            if (size := size + len(record.data) + len(record.label) + 32) > BATCH_BYTES:
                return Segment(after, record.sequence, records)
        return Segment(after, through, records)

    def read_file(self, after: int) -> Segment:
        """Return the whole file that covers the sequence number after `after`. Raises like `read`."""
        for file in self._files:
            if file.after <= after < file.through:
                return decode_segment((self._directory / file.name).read_bytes(), file.name, file.through)
        raise ArchiveError(f"it lacks the update of sequence {after + 1}")

    def _records(self, after: int, through: int) -> Iterator[Record]:
        for file in self._files:
            if file.through > after and file.after < through:
                segment = decode_segment((self._directory / file.name).read_bytes(), file.name, file.through)
                yield from (record for record in segment.records if after < record.sequence <= through)

    def drop_through(self, sequence: int) -> None:
        """Delete the files that cover nothing above `sequence`. Raises `OSError` if one cannot be deleted."""
        while self._files and self._files[0].through <= sequence:
            self._delete_oldest()
        if self._files and self._files[-1].after < sequence:
            # Under steady writes, the newest file is always ahead of the upload. If it stayed open, every later upload
            # would decode its uploaded records again.
            self._is_open = False

    def _delete_oldest(self) -> None:
        (self._directory / self._files[0].name).unlink(missing_ok=True)
        self.byte_count -= self._files.pop(0).size
