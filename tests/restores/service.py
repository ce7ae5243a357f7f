"""A list of all requests. A reply has the request's sequence number and agreed time, the cell, and the list."""

import contextlib
import json
import os
from collections.abc import Iterator, Sequence
from pathlib import Path

from exec_wrapper.service_adapter import Outcome, RequestContext, SequencedUpdate
from tests.operations.rewinding_service import ListAdapter

UNSYNCED = "list.unsynced"
"""Like a real store, the service writes each change before it votes, but a power cut loses that file."""


def request_for(name: str) -> bytes:
    """The brackets let the checker find a write in any file."""
    return f"<<<{name}>>>".encode()


def name_in(item: str) -> str:
    return bytes.fromhex(item[:64])[3:].partition(b">>>")[0].decode()


class StampingAdapter(ListAdapter):
    def execute(self, request: bytes, context: RequestContext) -> Outcome:
        if (poison := Path(os.environ["LIST_POISON"])).exists() and poison.read_bytes() == request:
            os._exit(11)
        update = super().execute(request, context).update
        cell = next(one.parent.name for one in self._file.parents if one.name == "state")
        names = " ".join(name_in(item) for _, item in self._items)
        return Outcome(f"{context.sequence} {context.timestamp_us} {cell} {names}".encode(), update)

    def apply_updates(self, updates: Sequence[SequencedUpdate], up_to: int) -> None:
        super().apply_updates(updates, up_to)
        self._write_unsynced()

    def rewind(self, cursor: int) -> None:
        super().rewind(cursor)
        self._write_unsynced()

    def _write_unsynced(self) -> None:
        staged = self._file.with_name(f"{UNSYNCED}.new")
        with contextlib.suppress(FileNotFoundError):  # The cell's directory has been moved.
            staged.write_text(json.dumps([self._cursor, [(0, item[:64]) for _, item in self._items]]))
            staged.replace(staged.with_name(UNSYNCED))

    def take_state(self, point: int, state_format: int, part_bytes_max: int) -> Iterator[bytes]:
        (data,) = super().take_state(point, state_format, part_bytes_max)
        return (data[at : at + part_bytes_max] for at in range(0, len(data), part_bytes_max))


def create_adapter(arguments: Sequence[str]) -> StampingAdapter:
    return StampingAdapter(Path(arguments[-1]))
