"""Has the requests of an HTTP connection ordered. Each connection gets one client id.

The id is lost with the connection, so the outcome of a request in flight is then unknown. Retries are safe only with
the framed protocol, or through a proxy that uses it.

A new id costs an entry in the agreed log. A server's listener therefore passes the id of a closed connection on to the
next one, which continues its request numbers. No HTTP client ever sees an id.
"""

from typing import Any

from replica_manager.intake.http_connection import HttpConnection
from replica_manager.intake.http_replies import NOT_EXECUTED, REFUSALS, STOPPING
from replica_manager.intake.http_shared import HttpShared
from replica_manager.protocol.identifiers import ClientId
from replica_manager.protocol.requests import Outcome, Submission


class OrderingConnection(HttpConnection):
    """A connection that is a `ReplySink`."""

    def __init__(self, listener: HttpShared[Any]) -> None:
        super().__init__(listener)
        self._client: ClientId | None = None
        self._number = 0
        self._is_answered = False
        """Whether nothing is pending under the id."""
        self._is_retried = False

    def connection_lost(self, exc: Exception | None) -> None:
        """Also pass the id on."""
        super().connection_lost(exc)
        if self._client is not None and self._is_answered:
            self._listener.idle_clients.append((self._client, self._number))

    def _begin_request(self) -> None:
        self._is_retried = False
        self._submit_current()

    def _submit_current(self) -> None:
        assert self._current is not None
        if self._client is None and self._listener.idle_clients:
            self._client, self._number = self._listener.idle_clients.pop()
            self._is_answered = True
        if self._listener.is_finishing:
            self._refuse(503, STOPPING, None)
        elif self._client is None:
            self._listener.port.open_client(self, 0)
        else:
            self._submit(self._client)

    def _submit(self, client: ClientId) -> None:
        assert self._current is not None
        self._number += 1
        self._is_answered = False
        self._listener.port.submit(self, Submission(client, self._number, self._current.raw))

    def client_opened(self, token: int, client: ClientId | None) -> None:
        """Submit the current request under the new client id, or refuse it if no id could be issued."""
        if self._transport is None or self._current is None:
            return
        self._client, self._number, self._is_answered = client, 0, True
        if client is None:
            self._refuse(503, "the cell cannot take requests now", Outcome.UNAVAILABLE)
        else:
            self._submit_current()

    def replied(self, client: ClientId, number: int, outcome: Outcome, reply: bytes) -> None:
        """Answer the current request."""
        if self._transport is None or self._current is None or client != self._client or number != self._number:
            return
        match outcome:
            case Outcome.ANSWERED:
                self._is_answered = True
                self._answer(reply, outcome)
            case Outcome.UNKNOWN_CLIENT:
                # The client id was evicted while the connection was idle. The request was not executed, so retry.
                self._client = None
                self._listener.idle_clients.clear()  # they may be evicted too, and there is only one retry
                self._maybe_retry()
            case _:
                self._refuse(*REFUSALS.get(outcome, NOT_EXECUTED), outcome)

    def _maybe_retry(self) -> None:
        if self._is_retried:
            self._refuse(*NOT_EXECUTED, Outcome.UNAVAILABLE)
        else:
            self._is_retried = True
            self._submit_current()
