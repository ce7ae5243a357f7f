"""The border between listeners and the replica manager's core."""

from typing import Protocol

from replica_manager.protocol.requests import Outcome as Outcome
from replica_manager.protocol.requests import ReplySink, Submission


class IntakePort(Protocol):
    """What a listener calls.  All calls return at once."""

    def open_client(self, sink: ReplySink, token: int) -> None:
        """Order an `OpenClient`; `sink.client_opened(token, …)` follows."""
        ...

    def submit(self, sink: ReplySink, submission: Submission) -> None:
        """Order and answer a request; `sink.replied(…)` follows exactly once unless `forget(sink)` comes first.

        Of several submissions of one request that are under way together only the newest one's sink is answered.
        """
        ...

    def forget(self, sink: ReplySink) -> None:
        """The connection is gone.  Requests already ordered still execute; replies to `sink` may still come once
        and must be ignored by it."""
        ...
