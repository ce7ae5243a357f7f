"""A server's event file: one JSON document per line, rotated so that its total size is bounded."""

import contextlib
import os
import time
from collections.abc import Iterable
from io import FileIO
from pathlib import Path

import msgspec

from replica_manager.records.events.alarms import ALARM_KINDS

FILE_BYTES_MAX = 8 * 1024 * 1024
FILES_KEPT = 4
"""The number of rotated files kept next to the current one. `events-0.jsonl.1` is the newest."""
LINE_BYTES_MAX = 1024 * 1024
RETRY_EVENTS = 100
"""After a failed write, this many events are skipped, so that a full disk does not cost a system call per event."""


class _Identified(msgspec.Struct):
    """The only field of a line that is needed to continue the numbering."""

    id: int


class EventFile:
    """Appends lines to an event file. Write errors are counted instead of raised."""

    def __init__(self, path: Path, bytes_max: int = FILE_BYTES_MAX, files_kept: int = FILES_KEPT) -> None:
        """Open the file for appending, or create it.

        It is created with mode 0600, together with its directory. It is rotated at `bytes_max`, and `files_kept`
        rotated files are kept.

        Raises:
            OSError: the file cannot be opened. Failing at start-up makes sure that the operator notices.
        """
        self._path, self._name = path, str(path)
        self._bytes_max = bytes_max
        self._files_kept = files_kept
        path.parent.mkdir(parents=True, exist_ok=True)
        self.next_id = _newest_id(path, files_kept) + 1
        """The id for the next event."""
        self.write_errors = 0
        """The number of lines that were not written."""
        self._pause = 0
        self._is_failing = False
        self._is_failure_unreported = False
        self._file: FileIO | None = self._open()

    def append(self, event_id: int, line: bytes) -> None:
        """Write one line, which must end with a newline. A failure is counted in `write_errors`."""
        self.next_id = event_id + 1
        if self._pause:
            self._pause -= 1
            self.write_errors += 1
            return
        try:
            self._write(line)
        except OSError:
            self._fail()

    def mark_alarm(self, kind: str) -> None:
        """Note the time of an alarm next to the file; see `alarm_ages_s`."""
        mark_alarm(self._path, kind)

    def has_failed_newly(self) -> bool:
        """Return True once for each series of failed writes."""
        is_unreported, self._is_failure_unreported = self._is_failure_unreported, False
        return is_unreported

    def close(self) -> None:
        """Close the file."""
        if self._file:
            self._file.close()
            self._file = None

    def _open(self) -> FileIO:
        def private(path: str, flags: int) -> int:
            return os.open(path, flags | os.O_NOFOLLOW, 0o600)

        file = open(self._path, "ab", buffering=0, opener=private)  # noqa: SIM115  (kept open as long as the log)
        self._size, self._inode = file.tell(), os.fstat(file.fileno()).st_ino
        if self._size and not _ends_with_line(self._path):
            # A process was killed in the middle of a write. End its partial line, so that the next event stays
            # readable.
            self._size += file.write(b"\n") or 0
        return file

    def _write(self, line: bytes) -> None:
        if self._file is None:
            self._file = self._open()
        try:
            inode = os.stat(self._name).st_ino
        except FileNotFoundError:
            inode = 0
        if inode != self._inode:  # Another program has rotated or deleted it.
            with contextlib.suppress(FileNotFoundError):  # If the directory has moved, the file has moved with it.
                former, self._file = self._file, self._open()
                former.close()
        if self._size and self._size + len(line) > self._bytes_max:
            self._rotate()
        written = self._file.write(line) or 0
        self._size += written
        if written < len(line):
            raise OSError("only part of the line was written")

        self._is_failing = False

    def _fail(self) -> None:
        """Count a failed write and close the file. The next attempt reopens it, which terminates a partial line."""
        self.write_errors += 1
        self._pause = RETRY_EVENTS
        self._is_failure_unreported = self._is_failure_unreported or not self._is_failing
        self._is_failing = True
        self.close()

    def _rotate(self) -> None:
        self.close()
        _shift(self._path, self._files_kept)
        self._file = self._open()


def set_aside(event_file: Path) -> None:
    """Rotate the file of a stopped member and forget its alarms, so that they are not taken for a new cell's."""
    if event_file.exists():
        _shift(event_file, FILES_KEPT)
    for kind in _marked_kinds(event_file):
        _mark(event_file, kind).unlink()


def _shift(path: Path, files_kept: int) -> None:
    for number in range(files_kept, 0, -1):
        source = _numbered(path, number - 1)
        if source.exists():
            source.replace(_numbered(path, number))


def _numbered(path: Path, number: int) -> Path:
    return path.with_name(f"{path.name}.{number}") if number else path


def _ends_with_line(path: Path) -> bool:
    with path.open("rb") as file:
        file.seek(-1, os.SEEK_END)
        return file.read(1) == b"\n"


def _newest_id(path: Path, files_kept: int) -> int:
    """Return the id of the last complete line; 0 if there is none."""
    for number in range(files_kept + 1):
        try:
            with _numbered(path, number).open("rb") as file:
                file.seek(max(0, file.seek(0, os.SEEK_END) - LINE_BYTES_MAX))
                lines = file.read(LINE_BYTES_MAX).splitlines()
        except FileNotFoundError:
            continue
        for line in reversed(lines):
            try:
                return msgspec.json.decode(line, type=_Identified).id
            except msgspec.DecodeError, UnicodeDecodeError:
                continue
    return 0


# -- when each alarm was last raised, so that the next process of a member can report it to Prometheus ---------
# A counter cannot remember that: many alarms end the process, restart the server within it, or come before it serves. A
# mark is an empty file next to the event file, and its modification time is that of the alarm. It needs no data block,
# so it can usually be written on a full disk.


def mark_alarm(event_file: Path, kind: str) -> None:
    """Note that the owner of `event_file` raises an alarm now. A failure is ignored, like that of an event."""
    with contextlib.suppress(OSError):
        _mark(event_file, kind).touch(0o600)


def alarm_ages_s(event_files: Iterable[Path]) -> dict[str, float]:
    """Return the seconds since each alarm that an owner of these files has ever raised.

    A mark from the future is left out: a wrong clock wrote it, and it would look recent until that time has passed.
    """
    ages_s: dict[str, float] = {}
    for event_file in event_files:
        for kind in _marked_kinds(event_file):
            with contextlib.suppress(OSError):
                marked_s = _mark(event_file, kind).stat().st_mtime
                if (age_s := round(time.time() - marked_s, 3)) >= 0:
                    ages_s[kind] = min(age_s, ages_s.get(kind, age_s))
    return ages_s


def _marked_kinds(event_file: Path) -> list[str]:
    """Return the kinds that have a mark. Every status asks, and one listing is much faster than a `stat` per kind."""
    try:
        names = set(os.listdir(event_file.parent))
    except OSError:
        return []
    prefix = _mark(event_file, "").name
    return sorted(kind for kind in ALARM_KINDS if prefix + kind in names)


def _mark(event_file: Path, kind: str) -> Path:
    return event_file.with_name(f"alarm.{event_file.stem}.{kind}")
