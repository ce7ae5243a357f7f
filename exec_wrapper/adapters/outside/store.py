"""The store `(outside)`: the outbox and the parked requests, as one file for each record.

It is a file store, so it is replicated, dumped and rescued like any other. Only the adapter writes to it.
"""

import os
from collections.abc import Iterator, Mapping
from pathlib import Path

from exec_wrapper.protocol.description import OUTSIDE_STORE, Description, live_directories
from exec_wrapper.stores.files.store import FileStore
from exec_wrapper.stores.store import Change

_CACHED_BYTES_MAX = 4096


class OutsideStore(FileStore, Mapping[str, bytes]):
    """The records by key. A request that does not use them causes no system call here. Implements `Store`."""

    is_optional = True

    def __init__(self, description: Description) -> None:
        """The store is not yet open."""
        self._directory = live_directories(description)[OUTSIDE_STORE]
        super().__init__(OUTSIDE_STORE, self._directory, Path(description.state_directory, "shadow-" + OUTSIDE_STORE))
        self.version = 0
        """Changes whenever the records may have changed."""
        self._known: dict[str, bytes | None] | None = None
        """All keys, with the values that are cached."""
        self._was_written = False

    def write(self, writes: Mapping[str, bytes | None]) -> None:
        """Set the values of keys, or delete those with None. The next `capture` reports this."""
        with self._reporting():
            for key, value in writes.items():
                self._was_written, self.version, path = True, self.version + 1, self._directory / key
                self._values[key] = None
                if value is None:
                    path.unlink()
                    del self._values[key]
                    continue
                # After O_TRUNC, ext4 would write the file to the disk when it is closed.
                with open(os.open(path, os.O_WRONLY | os.O_CREAT, 0o600), "wb") as file:
                    file.write(value)
                    file.truncate()
                os.utime(path, (0, 0))
                self._cache(key, value)

    def open(self) -> None:
        """See `Store`. Loading a snapshot or a dump also ends here."""
        self._forget()
        super().open()

    def take_up(self, note: str) -> None:
        self._forget()
        super().take_up(note)

    def capture(self) -> Change:
        was_written, self._was_written = self._was_written, False
        return super().capture() if was_written else Change(b"", b"")

    def apply(self, update: bytes) -> None:
        self._forget()
        super().apply(update)

    def revert(self) -> None:
        self._forget()
        super().revert()

    def __getitem__(self, key: str) -> bytes:
        value = self._values[key]
        if value is None:
            with self._reporting():
                value = (self._directory / key).read_bytes()
            self._cache(key, value)
        return value

    def __contains__(self, key: object) -> bool:
        return key in self._values

    def __iter__(self) -> Iterator[str]:
        """Yield the keys, in an order that differs between replicas."""
        return iter(self._values)

    def __len__(self) -> int:
        return len(self._values)

    @property
    def _values(self) -> dict[str, bytes | None]:
        if self._known is None:
            with self._reporting():
                self._known = dict.fromkeys(os.listdir(self._directory))
        return self._known

    def _cache(self, key: str, value: bytes) -> None:
        self._values[key] = bytes(value) if len(value) <= _CACHED_BYTES_MAX else None

    def _is_uncaptured(self, path: bytes) -> bool:
        return self._was_written

    def _forget(self) -> None:
        self._known, self.version = None, self.version + 1
