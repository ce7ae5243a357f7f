"""The log of a one-machine cell, whose machine may have no journal: a file with one entry per line.

The supervisor collects continuously, so that each line gets the time at which it was written. `spare logs` collects
whatever remains, for example after the cell has stopped.
"""

import contextlib
import os
import time
from collections.abc import Iterable, Iterator, Sequence
from operator import attrgetter
from pathlib import Path
from typing import Final

import msgspec

from replica_manager.admin.logs.collector import POLL_S, Collector
from replica_manager.admin.logs.entries import LogEntry, LogQuery
from replica_manager.admin.logs.tail import Position, read_new_lines, rotated

FILE_NAME: Final = "collected.jsonl"
FILE_BYTES_MAX: Final = 8 * 1024 * 1024
"""At this size the file is rotated. One rotated file is kept."""
_READ_BYTES_MAX = 2 * FILE_BYTES_MAX


class CollectedFile:
    """The collected log in the directory `state_dir/log`."""

    def __init__(self, directory: Path) -> None:
        self._path = directory / FILE_NAME
        self._collector = Collector(directory, directory, self._append)
        self._position = Position()

    def collect(self) -> None:
        """Append the new entries. If the disk is full or has failed, the next call tries again."""
        with contextlib.suppress(OSError):
            self._collector.poll()

    def read(self, query: LogQuery) -> list[LogEntry]:
        """Return the newest entries, oldest first.

        Raises:
            OSError: the log cannot be read.
        """
        self.collect()
        lines = []
        with contextlib.suppress(FileNotFoundError):
            lines = rotated(self._path).read_bytes().splitlines()
        return _selected([*lines, *self._new_lines()], query)[-query.limit :]

    def follow(self, query: LogQuery) -> Iterator[LogEntry]:
        """Yield what `read` returns, and then each new entry."""
        yield from self.read(query)
        while True:
            time.sleep(POLL_S)
            self.collect()
            yield from _selected(self._new_lines(), query)

    def _new_lines(self) -> list[bytes]:
        try:
            new = read_new_lines(self._path, self._position, _READ_BYTES_MAX, _READ_BYTES_MAX)
        except FileNotFoundError:
            return []
        self._position = new.position
        return new.lines

    def _append(self, entries: Sequence[LogEntry]) -> None:
        if not entries:
            return
        if self._path.exists() and self._path.stat().st_size >= FILE_BYTES_MAX:
            self._path.replace(rotated(self._path))
        with open(self._path, "ab", opener=lambda path, flags: os.open(path, flags, 0o600)) as file:
            # The first line break ends the line of a write that has failed halfway.
            file.write(b"\n" + msgspec.json.Encoder().encode_lines(entries))


def _selected(lines: Iterable[bytes], query: LogQuery) -> list[LogEntry]:
    entries, decoder = [], msgspec.json.Decoder(LogEntry)
    for line in filter(None, lines):
        with contextlib.suppress(ValueError, msgspec.DecodeError):
            entries.append(decoder.decode(line))
    return sorted(filter(query.matches, entries), key=attrgetter("at_us"))
