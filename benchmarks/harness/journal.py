"""The journal of a measurement, which syncs each result to disk so that an interrupted run can resume.

`samples.jsonl` starts with a header, and every further line is one sample. A run with the same commit and settings
resumes the journal. Any other run renames it to `samples.1.jsonl`, `samples.2.jsonl` and so on. A later run with the
earlier commit and settings restores it.
"""

import json
import os
from collections.abc import Callable, Iterable, Mapping
from contextlib import ExitStack
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, BinaryIO, Self

from benchmarks.harness.environment import UNKNOWN
from benchmarks.harness.run_directory import alone_in

NAME = "samples.jsonl"


class SourcesChanged(Exception):
    """Raised when the code has changed since the journal's header was written."""


class JournalDamaged(Exception):
    """Raised when a line other than the last is not a valid record. Move the file away to start again."""


@dataclass(frozen=True)
class Content:
    """The parsed content of a journal."""

    header: Mapping[str, Any] | None = None
    """None if the journal is empty."""
    samples: dict[str, Any] = field(default_factory=dict)
    """The samples by key."""
    intact_bytes: int = 0
    """The length of the valid records. Anything after it is an incomplete last line."""


def parse(raw: bytes) -> Content:
    """Parse a journal. Pure.

    Raises:
        JournalDamaged: a line other than the last is not a valid record.
    """
    header: Mapping[str, Any] | None = None
    samples: dict[str, Any] = {}
    intact_bytes = 0
    for line in raw.splitlines(keepends=True):
        is_last = intact_bytes + len(line) == len(raw)
        record = _record(line)
        if record is None and not is_last:
            raise JournalDamaged(
                f"invalid journal record at byte {intact_bytes}: {line[:60]!r}; move {NAME} away to start again"
            )
        # A power cut may also leave a complete line of zero bytes, so any invalid last line counts as never written.
        if record is None:
            break
        if header is None:
            header = record["header"]
        else:
            samples[record["key"]] = record["sample"]
        intact_bytes += len(line)
    return Content(header, samples, intact_bytes)


def _record(line: bytes) -> dict[str, Any] | None:
    if not line.endswith(b"\n"):
        return None
    try:
        record = json.loads(line)
    except ValueError:
        return None
    is_record = isinstance(record, dict) and ("header" in record or {"key", "sample"} <= record.keys())
    return record if is_record else None


class Journal:
    """An open journal. Use it as a context manager; it locks the directory against other runs."""

    def __init__(
        self,
        directory: Path,
        header: Mapping[str, Any],
        *,
        is_fresh: bool = False,
        commit_now: Callable[[], str] | None = None,
    ) -> None:
        """Prepare; entering the `with` block opens the file.

        Args:
            directory: the directory of `samples.jsonl`.
            header: plain values. A journal with an equal header is resumed.
            is_fresh: start a new journal even then, and keep the old one under another name.
            commit_now: returns the current commit, which must equal the header's whenever a sample is recorded.
        """
        self._path = directory / NAME
        self._header = json.loads(json.dumps(header))
        self._is_fresh = is_fresh
        self._commit_now = commit_now
        self.samples: dict[str, Any] = {}
        """All samples by key, including those of earlier runs."""
        self.set_aside: Path | None = None
        """The new path of an earlier journal that this run does not resume."""

    def __enter__(self) -> Self:
        """Open the journal and read its samples.

        Raises:
            DirectoryInUse: another run is using the directory; nothing was changed.
            JournalDamaged: the journal contains an invalid record.
        """
        with ExitStack() as stack:
            stack.enter_context(alone_in(self._path.parent))
            self._find()
            self._file: BinaryIO = stack.enter_context(self._path.open("ab"))
            self._read()
            self._open = stack.pop_all()
        return self

    def __exit__(self, *_: object) -> None:
        self._open.close()

    def _find(self) -> None:
        """Rename a journal that this run cannot resume, and restore an earlier one that it can."""
        line = _first_line(self._path)
        if line and (self._is_fresh or not self._is_own(line)):
            numbers = [_number(file) for file in _files_aside(self._path)]
            self.set_aside = self._path.with_suffix(f".{max(numbers, default=0) + 1}{self._path.suffix}")
            self._path.rename(self.set_aside)
        if not self._is_fresh and not self._path.exists():
            own = [file for file in _files_aside(self._path) if self._is_own(_first_line(file))]
            if own:
                own[-1].rename(self._path)

    def _is_own(self, line: bytes) -> bool:
        record = _record(line)
        # Two unknown commits may be different code.
        return record is not None and record.get("header") == self._header and self._header.get("commit") != UNKNOWN

    def _read(self) -> None:
        content = parse(self._path.read_bytes())
        os.ftruncate(self._file.fileno(), content.intact_bytes)
        self.samples = content.samples
        if content.header is None:
            self._append({"header": self._header})

    def record(self, key: str, sample: Any) -> None:
        """Store a sample, replacing any earlier one with this key. It is on disk when this method returns.

        Raises:
            SourcesChanged: the code has changed, so the sample was discarded.
        """
        if self._commit_now is not None and (now := self._commit_now()) != self._header["commit"]:
            was = self._header["commit"]
            raise SourcesChanged(
                f"the code changed during the measurement (from {was} to {now}), so {key} was discarded; run the "
                "command again"
            )
        self._append({"key": key, "sample": sample})
        self.samples[key] = sample

    def record_next(self, kind: str, sample: Any) -> None:
        """Store a sample under the key `kind`, followed by the next number."""
        self.record(f"{kind}{sum(key.startswith(kind) for key in self.samples)}", sample)

    def forget(self, keys: Iterable[str]) -> None:
        """Drop samples that will be measured again. They stay on disk until they are replaced."""
        for key in keys:
            self.samples.pop(key, None)

    def _append(self, record: Mapping[str, Any]) -> None:
        self._file.write(json.dumps(record, separators=(",", ":")).encode() + b"\n")
        self._file.flush()
        os.fsync(self._file.fileno())


def _first_line(path: Path) -> bytes:
    """Return the first line, or no bytes if the file is missing or the line is incomplete."""
    if not path.exists():
        return b""
    with path.open("rb") as file:
        line = file.readline()
    return line if line.endswith(b"\n") else b""


def _files_aside(path: Path) -> list[Path]:
    """Return the renamed earlier journals, oldest first."""
    found = path.parent.glob(f"{path.stem}.*{path.suffix}")
    return sorted((file for file in found if _number(file)), key=_number)


def _number(aside: Path) -> int:
    """Return the number in the name of a renamed journal, or 0 for any other file."""
    word = aside.stem.rpartition(".")[2]
    return int(word) if word.isdecimal() else 0
