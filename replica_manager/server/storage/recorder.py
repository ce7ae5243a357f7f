"""Appends the stable requests of a server to a recording. It runs in the event loop and writes to a buffered file.

Nothing is synced, because a recording is only for diagnosis. If the server is killed, at most `BUFFER_BYTES` are
missing at the end.
"""

import os
from collections.abc import Callable, Mapping
from io import BufferedWriter, FileIO
from pathlib import Path
from typing import Any, Final

from replica_manager.core.execution.request_log import RequestRecord
from replica_manager.protocol.requests import Outcome
from replica_manager.records.recording.format import (
    RecordedCheckpoint,
    RecordedRequest,
    RecordingHead,
    encode_checkpoint,
    encode_head,
    encode_request,
)
from replica_manager.system.errors import CannotRecord

BUFFER_BYTES: Final = 256 * 1024
FORMER_SUFFIX: Final = ".former"

RecordEvent = Callable[[str, dict[str, Any]], None]


def recording_path(directory: Path, server: int) -> Path:
    """Return the path of the recording of `server`. The servers of one machine share a directory."""
    return directory / f"s{server}.recording"


class Recorder:
    """Appends to one recording until it is full, the disk fails, or `close` is called."""

    def __init__(self, path: Path, head: RecordingHead, bytes_max: int, on_event: RecordEvent) -> None:
        """Start a recording at `path`. An existing one is renamed with `FORMER_SUFFIX`.

        The file is created with mode 0600, and a missing directory with 0700. Recording stops at `bytes_max`.
        `on_event` logs `recording_began`, `recording_full` and `recording_failed`.

        Raises:
            CannotRecord: the file cannot be created.
        """
        self._path = path
        self._bytes_max = bytes_max
        self._on_event = on_event
        self._file: BufferedWriter | None = None
        self._bytes = 0
        try:
            self._file = _begin(path)
        except OSError as error:
            raise CannotRecord(path, error.strerror or str(error)) from error
        self._append(encode_head(head), 0)
        on_event("recording_began", {"path": str(path), "bytes_max": bytes_max})

    def record(self, record: RequestRecord) -> None:
        """Append the next request of the stable prefix. `record` must still hold its stable reply and update."""
        if self._file is None or record.failure is Outcome.VOID:  # a replay must not execute it
            return
        assert record.stable_digest is not None
        reply, update = record.values[record.stable_digest]
        request = RecordedRequest(record.sequence, record.timestamp_us, record.seed, record.payload, reply, update)
        self._append(encode_request(request), record.sequence)

    def record_checkpoint(self, point: int, digests: Mapping[str, bytes]) -> None:
        """Append the state digest of every domain at snapshot position `point`, and flush the file."""
        if self._file is not None:
            self._append(encode_checkpoint(RecordedCheckpoint(point, digests)), point)
            self._try_writing(lambda file: file.flush(), point)

    def close(self) -> None:
        """Write what is buffered and close the file."""
        self._try_writing(lambda file: file.close(), 0)
        self._file = None

    def _append(self, entry: bytes, sequence: int) -> None:
        if self._bytes + len(entry) > self._bytes_max:
            self._on_event("recording_full", {"bytes": self._bytes, "limit": self._bytes_max, "sequence": sequence})
            self.close()
            return
        self._bytes += len(entry)
        self._try_writing(lambda file: file.write(entry), sequence)

    def _try_writing(self, action: Callable[[BufferedWriter], object], sequence: int) -> None:
        """Apply `action` to the file. A disk error stops the recording, not the server."""
        if self._file is None:
            return
        try:
            action(self._file)
        except OSError as error:
            reason = error.strerror or str(error)
            self._on_event("recording_failed", {"path": str(self._path), "reason": reason, "sequence": sequence})
            self._abandon(self._file)

    def _abandon(self, file: BufferedWriter) -> None:
        """Close a file that cannot be written, and discard its buffer."""
        self._file = None
        try:
            file.raw.close()
            file.close()
        except OSError, ValueError:
            return


def _begin(path: Path) -> BufferedWriter:
    path.parent.mkdir(parents=True, exist_ok=True, mode=0o700)
    if path.exists():
        path.replace(path.with_name(path.name + FORMER_SUFFIX))

    descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_NOFOLLOW | os.O_CLOEXEC, 0o600)
    return BufferedWriter(FileIO(descriptor, "w"), BUFFER_BYTES)
