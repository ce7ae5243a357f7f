"""Turns the difference between two versions of a tree into edits.

The edits depend only on the two versions, not on the system calls that led from one to the other.
"""

import hashlib
import os
from collections.abc import Iterator, Mapping, Sequence
from typing import Protocol

from exec_wrapper.stores.files.edits import ABSENT, DIRECTORY, FILE, Edit, Entry, parent_of
from exec_wrapper.stores.files.tree import closing_descriptor

Range = tuple[int, int]
"""Start and end offset of a byte range in a file."""

BLOCK_BYTES = 4096
"""The unit of a change: the default page size of SQLite."""
_CHUNK_BYTES = 16 * BLOCK_BYTES
"""Bytes compared at a time. Larger buffers come from mmap(2) and cost page faults."""
_MOVE_BYTES_MIN = 64 << 10
"""Renames are detected only for files of at least this size; a smaller file is sent in full."""


class Files(Protocol):
    """The files of one version."""

    def open_file(self, path: bytes) -> int:
        """Return a descriptor for reading."""


class Version:
    """The entries of the changed paths, and the files, on one side of a change."""

    def __init__(self, entries: Mapping[bytes, Entry], files: Files) -> None:
        self.entries = entries
        self._files = files

    def read(self, path: bytes, ranges: Sequence[Range]) -> list[tuple[int, bytes]]:
        """Return the offset and the content of each of the `ranges` of a file."""
        if not ranges:
            return []
        with closing_descriptor(self._files.open_file(path)) as descriptor:
            return [(start, os.pread(descriptor, end - start, start)) for start, end in ranges]

    def digest(self, path: bytes) -> bytes:
        """Return the SHA-256 digest of a file."""
        digest = hashlib.sha256()
        with closing_descriptor(self._files.open_file(path)) as descriptor:
            for chunk in iter(lambda: os.read(descriptor, _CHUNK_BYTES), b""):
                digest.update(chunk)
        return digest.digest()


def changed_ranges(
    old: Files, new: Files, path: bytes, size: int, written: Sequence[Range] | None = None
) -> list[Range]:
    """Return the blocks that differ within the first `size` bytes of a file. Adjacent blocks are merged.

    With `written`, only the blocks that overlap these ranges are compared.
    """
    ranges: list[Range] = []
    with closing_descriptor(old.open_file(path)) as before, closing_descriptor(new.open_file(path)) as after:
        for offset, length in _chunks([(0, size)] if written is None else written, size):
            old_chunk, new_chunk = os.pread(before, length, offset), os.pread(after, length, offset)
            if old_chunk == new_chunk:
                continue
            for start in range(0, length, BLOCK_BYTES):
                end = min(start + BLOCK_BYTES, length)
                if old_chunk[start:end] != new_chunk[start:end]:
                    _add_range(ranges, offset + start, offset + end)
    return ranges


def _chunks(ranges: Sequence[Range], size: int) -> Iterator[tuple[int, int]]:
    """Yield the offsets and lengths of pieces that cover the blocks of `ranges` below `size`, once and in order."""
    covered = 0
    for start, end in sorted(ranges):
        first, last = max(start - start % BLOCK_BYTES, covered), min(end + -end % BLOCK_BYTES, size)
        yield from ((offset, min(_CHUNK_BYTES, last - offset)) for offset in range(first, last, _CHUNK_BYTES))
        covered = max(covered, last)


def edits_between(
    old: Version, new: Version, ranges: Mapping[bytes, Sequence[Range]], content_bytes_max: int
) -> list[Edit] | None:
    """Return the edits from `old` to `new`, or None if they would hold more than `content_bytes_max` of content.

    Args:
        old: has the same paths as `new`.
        ranges: the result of `changed_ranges` for the paths that are files in both versions.
        content_bytes_max: checked before any content is kept in memory.
    """
    sources = _find_moves(old, new)
    wanted: dict[bytes, list[Range]] = {}
    for path, entry in sorted(new.entries.items()):
        parent = new.entries.get(parent_of(path))
        if entry.kind == ABSENT and parent is not None and parent.kind != DIRECTORY:
            continue  # Removed with its directory.
        wanted[path] = list(ranges.get(path, ()))
        if entry.size > old.entries[path].size and path not in sources:
            _add_range(wanted[path], old.entries[path].size, entry.size)
    if sum(end - start for parts in wanted.values() for start, end in parts) > content_bytes_max:
        return None
    return [Edit(path, new.entries[path], new.read(path, wanted[path]), sources.get(path, b"")) for path in wanted]


def _find_moves(old: Version, new: Version) -> dict[bytes, bytes]:
    """Detect renames by pairing large new files with removed files of equal content.

    Inode numbers cannot be used, because they differ between replicas.
    """
    removed, added = _large_files_only_in(old, new), _large_files_only_in(new, old)
    sizes = {old.entries[path].size for path in removed} & {new.entries[path].size for path in added}
    candidates: dict[bytes, list[bytes]] = {}
    for path in removed:
        if old.entries[path].size in sizes:
            candidates.setdefault(old.digest(path), []).append(path)
    sources = {}
    for path in added:
        equal = candidates.get(new.digest(path)) if new.entries[path].size in sizes else None
        if equal:
            sources[path] = equal.pop()
    return sources


def _large_files_only_in(version: Version, other: Version) -> list[bytes]:
    entries = version.entries.items()
    return sorted(path for path, entry in entries if entry.size >= _MOVE_BYTES_MIN and other.entries[path].kind != FILE)


def _add_range(ranges: list[Range], start: int, end: int) -> None:
    if ranges and ranges[-1][1] == start:
        start = ranges.pop()[0]
    ranges.append((start, end))
