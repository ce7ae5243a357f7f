"""Checksums for the append-only files of Redis, whose log has none. Each start empties them, so memory suffices."""

import os
import zlib
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Dict, Tuple

from exec_wrapper.adapters.stores.redis.server import LOG_DIRECTORY
from exec_wrapper.scrub.disk import CHUNK_BYTES, DiskReader
from exec_wrapper.scrub.steps import Check, Damage, until_replaced


class LogChecksums:
    """The size and the CRC-32 of what the server has written to each file."""

    def __init__(self, data_directory: Path) -> None:
        """Start without checksums."""
        self._directory = data_directory / LOG_DIRECTORY
        self._files: Dict[str, Tuple[int, int]] = {}
        self._generation = 0

    def forget(self) -> None:
        """Call this when the server may start again."""
        self._files, self._generation = {}, self._generation + 1

    def extend(self) -> None:
        """Include what the server has just written, while it is still in the page cache."""
        names = [name for name in os.listdir(self._directory) if name.endswith((".rdb", ".aof"))]
        self._files = {name: self._files.get(name, (0, 0)) for name in names if not name.startswith("temp-")}
        for name, (size, checksum) in self._files.items():
            with suppress(FileNotFoundError), (self._directory / name).open("rb", buffering=0) as file:
                file.seek(size)
                for chunk in iter(partial(file.read, CHUNK_BYTES), b""):
                    checksum = zlib.crc32(chunk, checksum)
                self._files[name] = file.tell(), checksum

    def check(self) -> Check:
        """Compare the files with their checksums."""
        return until_replaced(lambda: self._generation, self._check())

    def _check(self) -> Check:
        self.extend()
        for name, (size, checksum) in list(self._files.items()):
            reader = DiskReader(self._directory / name, size)
            try:
                reader.require((yield from reader.crc32(size)) == checksum)
            except Damage:
                if (self._directory / name).exists():  # Otherwise a rewrite in the background has replaced it.
                    raise
