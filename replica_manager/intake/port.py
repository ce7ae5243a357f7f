"""The interface through which listeners submit requests to a server or to the proxy."""

from typing import Protocol

from replica_manager.protocol.requests import Outcome as Outcome
from replica_manager.protocol.requests import ReplySink, Submission


class IntakePort(Protocol):
    """Receives the requests of a listener. No method blocks."""

    def open_client(self, sink: ReplySink, token: int) -> None:
        """Request a new client id by ordering an `OpenClient`. The result arrives as `sink.client_opened(token, …)`."""

    def submit(self, sink: ReplySink, submission: Submission) -> None:
        """Submit a request. `sink.replied(…)` is called exactly once, unless `forget(sink)` is called first.

        That call may come before this one returns. A sink must not submit its next request from within it.

        If the same request is submitted again while it is pending, only the newest submission's sink gets the reply.
        """

    def forget(self, sink: ReplySink) -> None:
        """Report that the connection of `sink` has closed.

        Requests that were already ordered still execute. A reply may still reach `sink`, which must ignore it.
        """
