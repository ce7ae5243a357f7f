"""A list of all requests. A reply has the request's sequence number and agreed time."""

from collections.abc import Iterator, Sequence
from pathlib import Path

from exec_wrapper.service_adapter import Outcome, RequestContext
from tests.operations.rewinding_service import ListAdapter


class StampingAdapter(ListAdapter):
    def execute(self, request: bytes, context: RequestContext) -> Outcome:
        return Outcome(b"%d %d" % (context.sequence, context.timestamp_us), super().execute(request, context).update)

    def take_state(self, point: int, state_format: int, part_bytes_max: int) -> Iterator[bytes]:
        (data,) = super().take_state(point, state_format, part_bytes_max)
        return (data[at : at + part_bytes_max] for at in range(0, len(data), part_bytes_max))


def create_adapter(arguments: Sequence[str]) -> StampingAdapter:
    return StampingAdapter(Path(arguments[-1]))
