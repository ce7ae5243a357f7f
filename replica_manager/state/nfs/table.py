"""What packing and unpacking share: a sorted table in a scratch file, and the types of files."""

import sqlite3
import stat
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Final

from exec_wrapper.protocol.nfs.constants import FileType
from exec_wrapper.records.encoding import Row

MODE_BY_TYPE: Final[dict[int, int]] = {
    FileType.REGULAR: stat.S_IFREG,
    FileType.DIRECTORY: stat.S_IFDIR,
    FileType.BLOCK: stat.S_IFBLK,
    FileType.CHARACTER: stat.S_IFCHR,
    FileType.SYMLINK: stat.S_IFLNK,
    FileType.SOCKET: stat.S_IFSOCK,
    FileType.FIFO: stat.S_IFIFO,
}


class Table:
    """Maps bytes to bytes. It is never committed: SQLite writes to the file only what exceeds its cache."""

    def __init__(self, path: Path) -> None:
        """Create the file. The caller deletes it."""
        self._database = sqlite3.connect(path)
        self._database.executescript(
            "PRAGMA journal_mode = OFF; PRAGMA synchronous = OFF; CREATE TABLE rows (key BLOB PRIMARY KEY, value BLOB)"
        )

    def get(self, key: bytes) -> bytes:
        """Return the value, which is empty for a missing key."""
        found = self._database.execute("SELECT value FROM rows WHERE key = ?", (key,)).fetchone()
        return bytes(found[0]) if found else b""

    def put(self, key: bytes, value: bytes) -> None:
        """Add or replace a row."""
        self.update([(key, value)])

    def update(self, rows: Iterable[Row]) -> None:
        """Add or replace rows."""
        self._database.executemany("REPLACE INTO rows VALUES (?, ?)", rows)

    def scan(self, start: bytes = b"", end: bytes = b"\xff") -> Iterator[Row]:
        """Return the rows from `start` to before `end`, lazily and in order."""
        return self._database.execute("SELECT * FROM rows WHERE key >= ? AND key < ? ORDER BY key", (start, end))

    def close(self) -> None:
        """Close the file."""
        self._database.close()
