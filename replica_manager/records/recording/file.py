"""Reads a recording."""

from collections.abc import Iterator
from pathlib import Path
from typing import Final

from replica_manager.records.recording.format import (
    ENTRY_HEAD_BYTES,
    HEAD_BYTES,
    MalformedRecording,
    RecordedCheckpoint,
    RecordedEntry,
    RecordedRequest,
    decode_body,
    decode_entry_head,
    decode_head,
)

ENTRY_OVERHEAD_BYTES: Final = 1024 * 1024
"""The space that an entry may need for its request and header, in addition to one frame of reply and update."""


class Recording:
    """A recording on disk. Its last entry may be truncated."""

    def __init__(self, path: Path) -> None:
        """Scan the file to count its requests and collect its checkpoints.

        Raises:
            MalformedRecording: the file is not a recording, or is damaged.
            OSError: the file cannot be read.
        """
        self._path = path
        with path.open("rb") as file:
            self.head = decode_head(file.read(HEAD_BYTES))
        self.request_count = 0
        self.last_sequence = 0
        self.torn_bytes = 0
        """The size of a truncated last entry, which a server leaves when it is killed while writing."""
        self.checkpoints: list[RecordedCheckpoint] = []
        """In ascending order of snapshot position."""
        for entry in self._entries():
            self._count(entry)

    def requests(self) -> Iterator[RecordedRequest]:
        """Yield the requests in order."""
        return (entry for entry in self._entries() if isinstance(entry, RecordedRequest))

    def _count(self, entry: RecordedEntry) -> None:
        if isinstance(entry, RecordedCheckpoint):
            self.checkpoints.append(entry)
            return
        if entry.sequence <= self.last_sequence:
            raise MalformedRecording(
                f"request {entry.sequence} is out of order: it comes after request {self.last_sequence}"
            )
        self.request_count += 1
        self.last_sequence = entry.sequence

    def _entries(self) -> Iterator[RecordedEntry]:
        with self._path.open("rb") as file:
            file.seek(HEAD_BYTES)
            while head := file.read(ENTRY_HEAD_BYTES):
                if len(head) < ENTRY_HEAD_BYTES:
                    self.torn_bytes = len(head)
                    return
                kind, length = decode_entry_head(head)
                if length > (limit := self.head.frame_bytes_max + ENTRY_OVERHEAD_BYTES):
                    raise MalformedRecording(f"an entry of kind {kind} has {length} bytes, but the limit is {limit}")
                body = file.read(length)
                if len(body) < length:
                    self.torn_bytes = len(head) + len(body)
                    return
                yield decode_body(kind, body)
