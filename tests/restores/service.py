"""A list of all requests. A reply has the request's sequence number and agreed time, the cell, and the list."""

from collections.abc import Iterator, Sequence
from pathlib import Path

from exec_wrapper.service_adapter import Outcome, RequestContext
from tests.operations.rewinding_service import ListAdapter


def request_for(name: str) -> bytes:
    """The brackets let the checker find a write in any file."""
    return f"<<<{name}>>>".encode()


def name_in(item: str) -> str:
    return bytes.fromhex(item[:64])[3:].partition(b">>>")[0].decode()


class StampingAdapter(ListAdapter):
    def execute(self, request: bytes, context: RequestContext) -> Outcome:
        update = super().execute(request, context).update
        cell = next(one.parent.name for one in self._file.parents if one.name == "state")
        names = " ".join(name_in(item) for _, item in self._items)
        return Outcome(f"{context.sequence} {context.timestamp_us} {cell} {names}".encode(), update)

    def take_state(self, point: int, state_format: int, part_bytes_max: int) -> Iterator[bytes]:
        (data,) = super().take_state(point, state_format, part_bytes_max)
        return (data[at : at + part_bytes_max] for at in range(0, len(data), part_bytes_max))


def create_adapter(arguments: Sequence[str]) -> StampingAdapter:
    return StampingAdapter(Path(arguments[-1]))
