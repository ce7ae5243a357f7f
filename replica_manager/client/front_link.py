"""A proxy's end of its session with one server, in which it sends checked requests instead of signed ones. No I/O.

Source: docs/internals/rules.md, N2 and N3.
"""

from collections.abc import Callable, Sequence

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from exec_wrapper.protocol.checked_requests import PREFIX, is_checked
from replica_manager.client.failover_core import OFFER_MS
from replica_manager.protocol.framed_messages import OPEN_SESSION, TAKES_CHECKED, Reply, Request, ToClient, ToServer
from replica_manager.protocol.front_sessions import Opening, Session
from replica_manager.protocol.requests import Outcome


class FrontLink:
    """Stands between a `FailoverClient` and one of its connections."""

    def __init__(self, keys: Sequence[Ed25519PrivateKey], send: Callable[[ToServer], None]) -> None:
        """Begin the handshake. `send` writes to the connection."""
        self._send = send
        self._opening: Opening | None = Opening(keys)
        self._session: Session | None = None
        self._waiting: list[Request] = []
        """The checked requests that have failed over to this connection before its handshake has ended."""
        self._offer, self._ask_ms = b"", 0.0
        send(Request(OPEN_SESSION, 0, PREFIX + self._opening.data))

    def maybe_ask(self, now_ms: float) -> None:
        """Ask which checked requests the server takes, if its last answer is old."""
        if now_ms >= self._ask_ms and self._session is not None:
            self._ask_ms = now_ms + OFFER_MS
            self._send(TAKES_CHECKED)

    def mark(self, is_read: bool) -> bytes:
        """Return the mark for a request, or nothing if the server has last said that it needs a signature."""
        if self._session is None or not self._offer:
            return b""
        mark = self._session.read_mark if is_read else self._session.write_mark
        return mark if mark.startswith(self._offer) else b""

    def send(self, message: ToServer) -> None:
        """Send any message. A server without a session refuses a checked request."""
        if not isinstance(message, Request) or not is_checked(message.payload):
            self._send(message)
        elif self._opening is not None:
            self._waiting.append(message)
        else:
            self._send(message if self._session is None else self._session.authenticate(message))

    def take(self, message: ToClient) -> bool:
        """Return whether a message was for this link. Raises `FramedError` if it is an invalid answer."""
        if not isinstance(message, Reply) or message.number:
            return False
        answer = bytes(message.payload) if message.outcome == Outcome.ANSWERED else b""
        if message.client == TAKES_CHECKED.client:
            self._offer = answer
        elif message.client == OPEN_SESSION and self._opening is not None:
            self._session, self._opening = self._opening.finish(answer) if answer else None, None
            while self._waiting:
                self.send(self._waiting.pop(0))
        else:
            return False
        return True
