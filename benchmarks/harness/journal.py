"""The journal of a measurement: what has been measured, on the disk before anything else is begun.

`samples.jsonl` begins with a header; every further line is one point.  The same command finds it and goes on.  Another
commit or other settings move it aside, to `samples.1.jsonl`, `samples.2.jsonl`, …, and whoever comes back to the former
ones gets it back.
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
    """Raised when a sample was measured with other sources than those that the journal names."""


class JournalDamaged(Exception):
    """Raised when a line before the last one is no record: somebody changed the file; move it away to begin anew."""


@dataclass(frozen=True)
class Content:
    """What stands in a journal."""

    header: Mapping[str, Any] | None = None
    """None: nothing stands in it."""
    samples: dict[str, Any] = field(default_factory=dict)
    """By the key of the point."""
    intact_bytes: int = 0
    """What lies behind is the rest of a line that was never finished."""


def parse(raw: bytes) -> Content:
    """Read a journal.  Pure.

    Raises:
        JournalDamaged: a line that was finished is no record.
    """
    header: Mapping[str, Any] | None = None
    samples: dict[str, Any] = {}
    intact_bytes = 0
    for line in raw.splitlines(keepends=True):
        is_last = intact_bytes + len(line) == len(raw)
        record = _record(line)
        if record is None and not is_last:
            raise JournalDamaged(f"no record at byte {intact_bytes}: {line[:60]!r}")
        # A power cut may leave a whole line of zero bytes, too: what is not a record at the end was never written.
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
    """An open journal; a context manager.  One run at a time has the directory to itself meanwhile."""

    def __init__(
        self,
        directory: Path,
        header: Mapping[str, Any],
        *,
        is_fresh: bool = False,
        commit_now: Callable[[], str] | None = None,
    ) -> None:
        """Nothing is opened before `with`.

        Args:
            directory: where `samples.jsonl` lies, or will lie.
            header: plain values; a journal with an equal one is gone on with.
            is_fresh: begin anew all the same, and keep that one aside.
            commit_now: tells the commit, which has to be that of the header whenever something is recorded.
        """
        self._path = directory / NAME
        self._header = json.loads(json.dumps(header))
        self._is_fresh = is_fresh
        self._commit_now = commit_now
        self.samples: dict[str, Any] = {}
        """What was measured, by key; earlier ones too."""
        self.set_aside: Path | None = None
        """Where earlier samples were moved that are not gone on with."""

    def __enter__(self) -> Self:
        """Open, and read what is there.

        Raises:
            DirectoryInUse: another run has the directory; nothing was touched.
            JournalDamaged: see there.
        """
        self._path.parent.mkdir(parents=True, exist_ok=True)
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
        """Put aside what this run does not go on with, and back what it does."""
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
        # Nobody can say that two unknown ones are the same.
        return record is not None and record.get("header") == self._header and self._header.get("commit") != UNKNOWN

    def _read(self) -> None:
        content = parse(self._path.read_bytes())
        os.ftruncate(self._file.fileno(), content.intact_bytes)
        self.samples = content.samples
        if content.header is None:
            self._append({"header": self._header})

    def record(self, key: str, sample: Any) -> None:
        """Keep a sample, instead of an earlier one with this key; it is on the disk when this returns.

        Raises:
            SourcesChanged: it cannot be said what was measured; it is not kept.
        """
        if self._commit_now is not None and (now := self._commit_now()) != self._header["commit"]:
            was = self._header["commit"]
            raise SourcesChanged(f"sources were changed during the measurement ({was}, now {now}); {key} is not kept")
        self._append({"key": key, "sample": sample})
        self.samples[key] = sample

    def record_next(self, kind: str, sample: Any) -> None:
        """Keep one more sample of a kind: its key is `kind` and a number."""
        self.record(f"{kind}{sum(key.startswith(kind) for key in self.samples)}", sample)

    def forget(self, keys: Iterable[str]) -> None:
        """Drop samples that are about to be measured again; on the disk they are until then."""
        for key in keys:
            self.samples.pop(key, None)

    def _append(self, record: Mapping[str, Any]) -> None:
        self._file.write(json.dumps(record, separators=(",", ":")).encode() + b"\n")
        self._file.flush()
        os.fsync(self._file.fileno())


def _first_line(path: Path) -> bytes:
    """Return the first line if it was finished; otherwise nothing stands in the file."""
    if not path.exists():
        return b""
    with path.open("rb") as file:
        line = file.readline()
    return line if line.endswith(b"\n") else b""


def _files_aside(path: Path) -> list[Path]:
    """Return the journals that were moved aside, oldest first."""
    found = path.parent.glob(f"{path.stem}.*{path.suffix}")
    return sorted((file for file in found if _number(file)), key=_number)


def _number(aside: Path) -> int:
    """Return the number in the name of a journal that was moved aside; 0: it is none."""
    word = aside.stem.rpartition(".")[2]
    return int(word) if word.isdecimal() else 0
