"""Stores the warm instance's requests, results and snapshots in a directory."""

from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import NamedTuple

from replica_manager.admin.services.rehearsal.diagnosis import Observation
from replica_manager.admin.services.wrapper_client import PART_BYTES_MAX


class Request(NamedTuple):
    """A request with its agreed time and seed."""

    payload: bytes
    timestamp_us: int
    seed: bytes


class Execution(NamedTuple):
    """The result of one request on one instance."""

    reply: bytes
    update: bytes
    observation: Observation


class Transcript:
    """Requests are numbered from 1, as in a cell. The state at cursor `n` precedes request `n`."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._contexts: list[tuple[int, bytes, Observation]] = []
        self.snapshot_cursors: list[int] = []

    @property
    def cursor(self) -> int:
        """The number of the next request."""
        return len(self._contexts) + 1

    def append(self, request: Request, execution: Execution) -> None:
        """Add the next request."""
        for kind, data in (("request", request.payload), ("reply", execution.reply), ("update", execution.update)):
            self.path(kind, self.cursor).write_bytes(data)
        self._contexts.append((request.timestamp_us, request.seed, execution.observation))

    def request(self, number: int) -> Request:
        """Return a request."""
        return Request(self.path("request", number).read_bytes(), *self._contexts[number - 1][:2])

    def execution(self, number: int) -> Execution:
        """Return the warm instance's result."""
        return Execution(self.path("reply", number).read_bytes(), self.update(number), self._contexts[number - 1][2])

    def update(self, number: int) -> bytes:
        """Return the warm instance's update."""
        return self.path("update", number).read_bytes()

    def add_snapshot(self, parts: Iterable[bytes]) -> None:
        """Store a snapshot of the state at `cursor`."""
        write_parts(self.path("state", self.cursor), parts)
        self.snapshot_cursors.append(self.cursor)

    def snapshot(self, cursor: int) -> Iterator[bytes]:
        """Yield the parts of the state at one of `snapshot_cursors`."""
        return read_parts(self.path("state", cursor))

    def path(self, kind: str, number: int) -> Path:
        """Return the file for one kind of data."""
        return self._directory / f"{number}.{kind}"


def write_parts(path: Path, parts: Iterable[bytes]) -> None:
    """Write a snapshot as one file. Part boundaries are dropped, because the generic adapter ignores them."""
    with path.open("wb") as file:
        file.writelines(parts)


def read_parts(path: Path) -> Iterator[bytes]:
    """Yield a file in parts."""
    with path.open("rb") as file:
        yield from iter(lambda: file.read(PART_BYTES_MAX), b"")
