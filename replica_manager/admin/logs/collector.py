"""Turns what is appended to the files in `state_dir/log` into entries.

A domain decides what its console file contains, and nothing else: the entry's origin comes from the file's name, its
time from the kernel, and its level is always `info`. Each file of output has a budget. What exceeds it is skipped
without being read, and the newest lines are kept, because they explain why a domain has stopped.
"""

import contextlib
import os
import re
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from operator import attrgetter
from pathlib import Path
from typing import Final

import msgspec
from msgspec.structs import replace

from replica_manager.admin.logs.entries import DOMAIN, LINE_BYTES_MAX, LogEntry, Source, front_source, line_text
from replica_manager.admin.logs.tail import NewLines, Position, read_new_lines
from replica_manager.records.events import file as event_file
from replica_manager.records.events.log import Event
from replica_manager.records.events.severity import severity_of
from replica_manager.records.events.wording import event_text
from replica_manager.system.locks import locked

POLL_S: Final = 0.25
BURST_BYTES: Final = 1024 * 1024
BYTES_PER_S: Final = 32 * 1024
ENTRY_BYTES: Final = 256
"""What an entry costs in addition to its text, as it does in the journal."""
UNFINISHED_US: Final = 1_000_000
"""A line without an end is shown when its file has not changed for this long, and again when it is complete."""
SKIP_REPORT_US: Final = 10_000_000
"""During a flood, the skipped bytes are reported at this interval."""
POSITIONS_FILE: Final = "positions.json"

_EVENTS = re.compile(r"(witness-)?events-(\d+)\.jsonl")
_OUTPUT = re.compile(r"(server|witness|proxy)-(\d+)\.log")


class _Progress(msgspec.Struct, frozen=True):
    position: Position = Position()
    shown_bytes: int = 0
    """How much of the unfinished line has been shown."""


@dataclass(slots=True)
class _File:
    template: LogEntry
    """The fields that all its entries share."""
    budget_bytes: float = BURST_BYTES
    """How much may be logged now. It grows by `BYTES_PER_S`, and was last topped up at `filled_us`."""
    filled_us: int = 0
    skipped_bytes: int = 0
    """How much was skipped since the last warning, which was at `reported_us`."""
    reported_us: int = 0
    finished: tuple[int, int] | None = None
    """The file's size and time of change, if nothing remains to be done until they change."""


class Collector:
    """Follows the files of one directory. Several processes may do so at once; each line reaches one of them."""

    def __init__(self, directory: Path, own_directory: Path, write: Callable[[Sequence[LogEntry]], None]) -> None:
        """Pass the entries to `write`, and keep the positions in `own_directory`. Neither directory has to exist."""
        self._directory, self._positions_file, self._write = directory, own_directory / POSITIONS_FILE, write
        self._files: dict[str, _File] = {}
        self._unsaved: dict[str, _Progress] | None = None
        """The positions while they cannot be saved. Otherwise a full disk would repeat the same lines forever."""

    def poll(self, now_us: int | None = None) -> None:
        """Write the new entries. After a crash in this call, the next collector may repeat them.

        Raises:
            OSError: the directory cannot be read, or `write` has failed. The next call tries again.
        """
        now_us = time.time_ns() // 1000 if now_us is None else now_us
        if not (changed := self._changed_files()):
            return
        with locked(self._positions_file.parent, os.O_DIRECTORY):
            known = self._load()
            progress, entries = {name: known.get(name, _Progress()) for name in self._files}, list[LogEntry]()
            try:
                for name, version in changed.items():
                    with contextlib.suppress(FileNotFoundError):
                        progress[name] = self._read(name, version, progress[name], now_us, entries)
                self._write(sorted(entries, key=attrgetter("at_us")))
            except OSError:
                for name in changed:
                    self._files[name].finished = None
                raise
            if progress != known:
                self._save(progress)

    def _changed_files(self) -> dict[str, tuple[int, int]]:
        """Return the version of each file that needs reading: its size, and its time of change in microseconds."""
        versions = {}
        for name in sorted(os.listdir(self._directory)) if self._directory.exists() else ():
            if name not in self._files and (template := _template_of(name)):
                self._files[name] = _File(template)
            if name in self._files:
                with contextlib.suppress(FileNotFoundError):
                    status = (self._directory / name).stat()
                    # The owner of a file can set its other times.
                    versions[name] = status.st_size, status.st_ctime_ns // 1000
        self._files = {name: self._files[name] for name in versions}
        return {name: version for name, version in versions.items() if version != self._files[name].finished}

    def _read(
        self, name: str, version: tuple[int, int], former: _Progress, now_us: int, entries: list[LogEntry]
    ) -> _Progress:
        """Add the new entries of one file to `entries`."""
        file, path = self._files[name], self._directory / name
        if file.template.source == "event":  # the member limits their rate and size
            new = read_new_lines(path, former.position, event_file.FILE_BYTES_MAX, event_file.LINE_BYTES_MAX)
            entries += _event_entries(file.template, new.lines)
            file.finished = version
            return _Progress(new.position)
        earned_bytes = max(0, now_us - file.filled_us) * BYTES_PER_S / 1e6
        file.budget_bytes, file.filled_us = min(BURST_BYTES, file.budget_bytes + earned_bytes), now_us
        new = read_new_lines(path, former.position, int(file.budget_bytes), LINE_BYTES_MAX)
        shown_bytes = former.shown_bytes if new.position == former.position else 0
        # Show an unfinished line once the file has been quiet for a while.
        if len(new.unfinished) != shown_bytes and abs(now_us - version[1]) >= UNFINISHED_US:
            new, shown_bytes = new._replace(lines=[*new.lines, new.unfinished]), len(new.unfinished)
        entries += _output_entries(file, new, min(version[1], now_us), now_us)
        file.finished = version if len(new.unfinished) == shown_bytes and not file.skipped_bytes else None
        return _Progress(new.position, shown_bytes)

    def _load(self) -> dict[str, _Progress]:
        if self._unsaved is not None:
            return self._unsaved
        try:
            return msgspec.json.decode(self._positions_file.read_bytes(), type=dict[str, _Progress])
        except FileNotFoundError, ValueError, msgspec.DecodeError:  # it is not synced, so a power cut may damage it
            return {}

    def _save(self, progress: dict[str, _Progress]) -> None:
        staged = self._positions_file.with_suffix(".new")
        try:
            staged.write_bytes(msgspec.json.encode(progress))
            staged.replace(self._positions_file)
            self._unsaved = None
        except OSError:
            self._unsaved = progress


def _template_of(name: str) -> LogEntry | None:
    """Return the fields that the entries of a file share, judging by its name; None if it is not collected."""

    def template(source: Source, origin: str, member: str, domain: str = "") -> LogEntry:
        return LogEntry(0, source, origin, "info", "", member, domain)

    if name.endswith(".console") and (found := DOMAIN.fullmatch(name.removesuffix(".console"))):
        return template("service", found[0], found[1], found[0])
    if found := _EVENTS.fullmatch(name):
        member = f"{'w' if found[1] else 's'}{found[2]}"
        return template("event", member, member)
    if found := _OUTPUT.fullmatch(name):
        member = f"{name[0]}{found[2]}"
        return template("front", "proxy", "") if found[1] == "proxy" else template("process", member, member)
    return template("event", "supervisor", "") if name == "keeper-events.jsonl" else None


def _event_entries(template: LogEntry, lines: Sequence[bytes]) -> Iterator[LogEntry]:
    for line in lines:
        try:
            event = msgspec.json.decode(line, type=Event)
        except ValueError, msgspec.DecodeError:  # the member was killed while it wrote this line
            continue
        domain, text = str(event.data.get("domain")), event_text(event.kind, event.data, event.text)
        yield replace(
            template,
            at_us=event.at_us,
            level=severity_of(event.kind, event.data),
            text=line_text(text.encode()),
            domain=domain if DOMAIN.fullmatch(domain) else "",
            kind=line_text(event.kind.encode()),
        )


def _output_entries(file: _File, new: NewLines, at_us: int, now_us: int) -> list[LogEntry]:
    """Return the newest lines that the budget allows, after a warning about the others if one is due."""
    entries, lines = [], list(new.lines)
    while lines:
        # Masking can shorten a line, and escapes lengthen it. Both the work and the result must be paid for.
        text = line_text(lines[-1])
        cost_bytes = ENTRY_BYTES + max(len(text.encode()), min(len(lines[-1]), LINE_BYTES_MAX))
        if cost_bytes > file.budget_bytes:
            break
        file.budget_bytes -= cost_bytes
        lines.pop()
        if text.strip():
            source = front_source(text) if file.template.source == "front" else file.template.source
            entries.append(replace(file.template, at_us=at_us, source=source, text=text))
    file.skipped_bytes += new.skipped_bytes + sum(map(len, lines)) + len(lines)
    if file.skipped_bytes and abs(now_us - file.reported_us) >= SKIP_REPORT_US:
        text = f"skipped {file.skipped_bytes} bytes of output, which exceed the rate limit"
        entries.append(replace(file.template, at_us=at_us, level="warning", text=text))
        file.skipped_bytes, file.reported_us = 0, now_us
    return entries[::-1]
