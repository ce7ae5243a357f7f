"""Connects the update manager to its socket. The site calls this before and after every request."""

from collections.abc import Callable

from rubis_adapter.update_manager.channel import UpdateSender
from rubis_adapter.update_manager.manager import Result, UpdateManager


class SocketReporter:
    """Sends each request's update to the adapter. Nothing is sent for a request that changed nothing."""

    def __init__(self, manager: UpdateManager, sender: UpdateSender) -> None:
        """`manager` must observe the engine that the site uses."""
        self._manager = manager
        self._sender = sender

    def begin(self, sequence: int, *, wants_update: bool) -> None:
        """Start a request. Unless `wants_update` is set, no rows are read back."""
        self._manager.begin(sequence, wants_update=wants_update)

    def finish(self, sequence: int) -> bool:
        """End a request and return whether an update was sent. Raises `OSError` if the adapter is unreachable."""
        update = self._manager.finish()
        if update:
            self._sender.send(sequence, update)
        return bool(update)

    def run_read_only(self, request: Callable[[], Result]) -> Result | None:
        """See `UpdateManager.run_read_only`."""
        return self._manager.run_read_only(request)
