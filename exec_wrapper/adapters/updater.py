"""The adapter of an updater: the stores of a described service, without its application.

An updater maintains a clean disk, from which other domains are copied. Only a voted snapshot and stable updates may
reach that disk, so no server, daemon, warm-up, hook or migration runs here. Each clone starts those by itself.
"""

from collections.abc import Iterator
from contextlib import ExitStack, closing

from exec_wrapper.adapters.http.service import Service
from exec_wrapper.adapters.state import make_state, require_format
from exec_wrapper.errors import AdapterError
from exec_wrapper.protocol.description import Description
from exec_wrapper.service_adapter import Outcome, RequestContext, Snapshot


class UpdaterAdapter:
    """Implements `ServiceAdapter` and `Rewindable`, for an HTTP service and for a database of SQL clients."""

    snapshot: Snapshot = "blocking"

    def __init__(self, description: Description) -> None:
        """Start the stores with their durable state."""
        self.service, self.version, self.state_format = description.name, description.version, description.state_format
        self._description = description
        with ExitStack() as opened:
            self._servers = opened.enter_context(closing(Service(description, serves=True)))
            state = self._state = opened.enter_context(closing(make_state(description, is_resumable=True)))
            state.start(self._servers)
            self.close = opened.pop_all().close
        self.cursor, self.apply_updates, self.check_disk = state.cursor, state.apply_updates, state.check_disk
        self.sync, self.sync_before, self.rewind = state.sync, state.sync_before, state.rewind

    def execute(self, request: bytes, context: RequestContext) -> Outcome:
        raise AdapterError("an updater executes no request")

    def limit_results(self, bytes_max: int) -> None:
        """There are no results."""

    def prepare_next_request(self) -> None:
        """None comes."""

    def take_state(self, point: int, state_format: int, part_bytes_max: int) -> Iterator[bytes]:
        require_format(self._description, state_format)
        return self._state.take_state(part_bytes_max)

    def set_state(self, point: int, state_format: int, parts: Iterator[bytes]) -> None:
        require_format(self._description, state_format)
        self._state.set_state(point, parts)

    def close_disk(self) -> None:
        """See `ServiceAdapter`."""
        self._state.close_disk(self._servers, tidies=True)
