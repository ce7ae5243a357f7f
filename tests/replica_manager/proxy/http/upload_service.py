"""A web service that stores uploads, so that its updates are as large as they are.

Runs in domains: standard library only.  `PUT /NAME` stores the body and returns its digest, `GET /NAME` returns it,
`GET /` lists the names in order, and `GET /head` returns the head of the request. `GET /is/PID` tells whether the
process has that id, so that one domain dissents.
"""

import hashlib
import os
from collections.abc import Iterator, Sequence
from pathlib import Path

from exec_wrapper.service_adapter import Outcome, RequestContext, SequencedUpdate


class UploadAdapter:
    """The state is the list of uploads, each in a file that is named after its sequence number."""

    service = "uploads"
    version = "1"
    state_format = 1
    snapshot = "concurrent"

    def __init__(self) -> None:
        """Begin without any."""
        self._names: dict[int, bytes] = {}
        self._cursor = 1

    def execute(self, request: bytes, context: RequestContext) -> Outcome:
        """Store, return or list."""
        self._cursor = context.sequence + 1
        head, _, body = request.partition(b"\r\n\r\n")
        method, target, _ = head.split(b" ", 2)
        if method == b"PUT":
            update = target + b"\n" + body
            self._store(context.sequence, update)
            return Outcome(_page(hashlib.sha256(body).hexdigest().encode()), update)
        if target.startswith(b"/is/"):
            return Outcome(_page(b"%d" % (target == b"/is/%d" % os.getpid())), b"")
        for sequence, name in self._names.items():
            if name == target:
                return Outcome(_page(_file(sequence).read_bytes()[len(name) + 1 :]), b"")
        return Outcome(_page(head if target == b"/head" else b" ".join(self._names.values())), b"")

    def _store(self, sequence: int, update: bytes) -> None:
        _file(sequence).write_bytes(update)
        self._names[sequence] = update[: update.index(b"\n")]

    def apply_updates(self, updates: Sequence[SequencedUpdate], up_to: int) -> None:
        """Store."""
        for sequence, update in updates:
            self._store(sequence, update)
        self._cursor = up_to + 1

    def take_state(self, point: int, state_format: int, part_bytes_max: int) -> Iterator[bytes]:
        """Return all uploads; each part begins with the sequence number of its file."""
        return _parts(list(self._names), part_bytes_max - 8)

    def set_state(self, point: int, state_format: int, parts: Iterator[bytes]) -> None:
        """Take all uploads."""
        for part in filter(None, parts):
            sequence = int.from_bytes(part[:8])
            if sequence not in self._names:
                self._store(sequence, part[8:])
                continue
            with _file(sequence).open("ab") as file:
                file.write(part[8:])
        self._cursor = point

    def cursor(self) -> int:
        """Return the cursor."""
        return self._cursor

    def sync(self) -> int:
        """Nothing outlives the process."""
        return self._cursor

    def limit_results(self, bytes_max: int) -> None:
        """No update is larger than its request."""

    def sync_before(self, cursor: int) -> int:
        """As `sync`."""
        return cursor

    def rewind(self, cursor: int) -> None:
        """Forget the uploads from `cursor` on."""
        self._names = {sequence: name for sequence, name in self._names.items() if sequence < cursor}
        self._cursor = cursor


def create_adapter(_arguments: Sequence[str]) -> UploadAdapter:
    """Return the adapter for the command line."""
    return UploadAdapter()


def _file(sequence: int) -> Path:
    return Path(f"upload-{sequence}")


def _parts(sequences: list[int], data_bytes: int) -> Iterator[bytes]:
    yield b""
    for sequence in sequences:
        with _file(sequence).open("rb") as file:
            while data := file.read(data_bytes):
                yield sequence.to_bytes(8) + data


def _page(body: bytes) -> bytes:
    return b"HTTP/1.1 200 OK\r\nContent-Length: %d\r\n\r\n" % len(body) + body
