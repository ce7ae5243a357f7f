"""An observed instance that can be moved to any position of the transcript."""

import filecmp
import hashlib
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Final, NamedTuple

from exec_wrapper.protocol.description import DESCRIPTION_PATH, read_description
from exec_wrapper.protocol.image_interface import DESCRIBE_COMMAND
from exec_wrapper.stores.fields import read_fields
from replica_manager.services.errors import InstanceFailed, InstanceStartFailed
from replica_manager.services.instance import Instance
from replica_manager.services.rehearsal.diagnosis import Observation
from replica_manager.services.rehearsal.findings import Difference
from replica_manager.services.rehearsal.messages import Reply, printable
from replica_manager.services.rehearsal.observer import Observer
from replica_manager.services.wrapper_client import PART_BYTES_MAX

# -- the transcript: the warm instance's requests, results and snapshots, in a directory -----------------------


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


# -- the instance ----------------------------------------------------------------------------------------------

DIFFERENCES_MAX: Final = 3
"""The maximum number of rows and files that are reported for one update or state."""


class Replica:
    """One instance in a rehearsal. After a method raises `InstanceFailed`, call `restart` and `fill` to recover."""

    def __init__(self, name: str, instance: Instance, transcript: Transcript) -> None:
        """Start the instance. The caller must close the instance after closing this replica."""
        self.name = name
        self.instance = instance
        self._transcript = transcript
        self.wrapper = instance.start().connect()
        self.description = read_description(instance.path(str(DESCRIPTION_PATH)))
        self._observer: Observer | None = None
        self.lives: set[int] = set()
        """The daemons that are alive in this instance, each by the number of the request that started it."""
        self.has_own_state = False
        """Whether one of its updates since the last `fill` was not that of the warm instance."""
        self.note_start()

    def note_start(self) -> None:
        """Take all files that were written so far for those of a start, and forget what was observed."""
        self.close()
        self._start_files = frozenset(self.instance.written_files())

    def close(self) -> None:
        """Stop observing."""
        if self._observer is not None:
            self._observer.close()
            self._observer = None

    def restart(self) -> None:
        """Kill and restart all processes. The state reverts to that of the last `fill` or sync."""
        self.close()
        self.lives.clear()
        self.instance.kill()
        try:
            self.wrapper = self.instance.start().connect()
        except InstanceFailed as error:
            raise InstanceStartFailed(f"The {self.name} instance did not restart. {error}", error.hint) from error

    def execute(self, request: Request) -> Execution:
        """Execute the next request."""
        self._observer = self._observer or Observer(self.instance.init_pid(), self.description, self._start_files)
        self._observer.begin()
        executed = self.wrapper.execute(*request)
        return Execution(executed.reply, executed.update, self._observer.end())

    def apply_until(self, cursor: int) -> None:
        """Apply the warm instance's updates, as a passive replica does."""
        for number in range(self.wrapper.cursor, cursor):
            self.wrapper.apply([(number, self._transcript.update(number))])

    def fill(self, cursor: int) -> None:
        """Load the warm instance's state at `cursor` from a snapshot and the later updates, and sync it to disk."""
        start = max(known for known in self._transcript.snapshot_cursors if known <= cursor)
        self.lives.clear()
        self.has_own_state = False
        self.wrapper.set_state(start, self._transcript.snapshot(start))
        self.apply_until(cursor)
        self.wrapper.sync()

    def cause_of_failure(self, reply: Reply) -> str:
        """Return why the adapter has answered the last request with an error."""
        marker = f"undoing request {self.wrapper.cursor - 1}: "  # logged by the adapter's `Runner`
        before, _, after = self.instance.console().rpartition(marker)
        cause = after.partition("\n")[0] if before else printable(reply.body.strip())
        own = [line for line in before.splitlines()[-2:-1] if reply.status == 502 and "exec_wrapper" not in line]
        return cause + "".join(f"; the service's last output: {printable(line.encode())}" for line in own)

    def labels_of(self, update: bytes) -> list[str]:
        """Return the rows and files that an update changes."""
        path = self._transcript.path("compared", 0)
        path.write_bytes(update)
        return [label for label, _ in _items(self._describe("update", path, 0))]

    def compare_updates(self, expected: bytes, actual: bytes) -> list[Difference]:
        """Return the first rows and files in which two updates differ."""
        paths = [self._transcript.path("compared", side) for side in range(2)]
        paths[0].write_bytes(expected)
        paths[1].write_bytes(actual)
        return self._compare("update", *paths)

    def compare_state(self) -> list[Difference]:
        """Return the first rows and files in which the state differs from the warm instance's at this cursor."""
        path = self._transcript.path("actual", 0)
        write_parts(path, self.wrapper.take_state())
        return self._compare("state", self._transcript.path("state", self.wrapper.cursor), path)

    def _compare(self, kind: str, expected: Path, actual: Path) -> list[Difference]:
        filecmp.clear_cache()
        if filecmp.cmp(expected, actual, shallow=False):
            return []
        listings = [self._describe(kind, path, side) for side, path in enumerate((expected, actual))]
        first, second = ({label: hashlib.sha256(value).digest() for label, value in _items(path)} for path in listings)
        labels = [label for label in first | second if first.get(label) != second.get(label)][:DIFFERENCES_MAX]
        if not labels:
            return [Difference(f"order of the changes in the {kind}", *map(_labels, listings))]
        first, second = ({label: value for label, value in _items(path) if label in labels} for path in listings)
        return [Difference(label, first.get(label), second.get(label)) for label in labels]

    def _describe(self, kind: str, path: Path, side: int) -> Path:
        listing = self._transcript.path("listing", side)
        with path.open("rb") as source, listing.open("wb") as target:
            self.instance.run([*DESCRIBE_COMMAND, kind], stdin=source, stdout=target)
        return listing


def _items(listing: Path) -> Iterator[tuple[str, bytes]]:
    fields = read_fields(read_parts(listing))
    return ((label.decode(), value) for label, value in zip(fields, fields, strict=True))


def _labels(listing: Path) -> bytes:
    return "\n".join(label for label, _ in _items(listing)).encode()
