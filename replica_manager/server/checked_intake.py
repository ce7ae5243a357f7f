"""The only way by which a checked request enters the cell: from a proxy that has proven the front key of the image.

Source: docs/internals/rules.md, N1 to N4.
"""

from collections.abc import Awaitable, Callable, Coroutine
from typing import Any

from exec_wrapper.protocol import checked_requests as checked
from replica_manager.core.cell.state import CellState
from replica_manager.core.cell.transitions.images import only_image
from replica_manager.intake.port import IntakePort
from replica_manager.protocol.framed_messages import OPEN_SESSION, Authenticated, FramedError, Request
from replica_manager.protocol.identifiers import ClientId
from replica_manager.protocol.requests import Outcome, ReplySink, Submission
lazy from replica_manager.protocol.front_sessions import Session, accept


class CheckedIntake:
    """Knows the front key that the cell's image accepts. It learns that from a stable reply, as one domain may lie."""

    def __init__(
        self,
        port: IntakePort,
        cell: CellState,
        *,
        has_images: bool,
        archives_requests: Callable[[], bool],
        order: Callable[[bytes], Awaitable[tuple[Outcome, bytes]]],
        spawn: Callable[[Coroutine[Any, Any, None]], object],
    ) -> None:
        """`order` submits a request of this server's own, and `spawn` runs a task."""
        self._port, self._cell, self._has_images = port, cell, has_images
        self._archives_requests, self._order, self._spawn = archives_requests, order, spawn
        self._image: str | None = None
        self._key = b""
        """The answer of `_image` to `KEY_QUESTION`; empty if it knows no marks."""
        self._is_asking = False

    def connection(self, sink: ReplySink) -> Callable[[Request | Authenticated], None]:
        """Return the receiver for the messages of one connection's session."""
        return _Connection(self, sink).take

    def offer(self, mark: bytes) -> bytes:
        """Return the prefix of the checked requests that the owner of a mark should send; empty if there are none."""
        image = self._current_image()
        if image is None or image != self._image or not self._has_key(mark):
            return b""
        return checked.READ_PREFIX if self._archives_requests() else checked.PREFIX

    def submit(self, sink: ReplySink, submission: Submission) -> None:
        """Take an authenticated request.

        While the cell has several images, the log refuses it (N3). Only there can a repetition get the first outcome.
        """
        client, number, payload = submission
        is_read = payload[: len(checked.READ_PREFIX)] == checked.READ_PREFIX
        if self._current_image() not in (None, self._image):
            sink.replied(client, number, Outcome.UNAVAILABLE, b"")
        elif self._has_key(payload) and (is_read or not self._archives_requests()):
            self._port.submit(sink, submission)
        else:
            sink.replied(client, number, Outcome.MALFORMED, b"")

    def _has_key(self, payload: bytes) -> bool:
        return bool(self._key) and checked.is_checked_for(self._key, payload)

    def _current_image(self) -> str | None:
        """Return the cell's only image, and begin to ask it for its key if that is unknown."""
        image = only_image(self._cell)
        if image is None or (self._has_images and not image):  # No server has reported its image yet.
            return None
        if image != self._image and not self._is_asking:
            self._is_asking = True
            self._spawn(self._ask(image))
        return image

    async def _ask(self, image: str) -> None:
        outcome, reply = await self._order(checked.KEY_QUESTION)
        self._is_asking = False
        if outcome in (Outcome.ANSWERED, Outcome.SKIPPED) and only_image(self._cell) == image:
            self._image, self._key = image, checked.decode_key_reply(reply)


class _Connection:
    """The server's end of a session."""

    def __init__(self, intake: CheckedIntake, sink: ReplySink) -> None:
        self._intake, self._sink = intake, sink
        self._session: Session | None = None

    def take(self, message: Request | Authenticated) -> None:
        """Raises `FramedError` for a second opening, a message before the first, or a forged request."""
        session, client = self._session, ClientId(bytes(message.client))
        if isinstance(message, Authenticated):
            if session is None or not session.is_authentic(message):
                raise FramedError("a checked request is not from the proxy that has opened the session")
            self._intake.submit(self._sink, Submission(client, message.number, message.payload))
        elif (client == OPEN_SESSION) != (session is None):
            raise FramedError("a session must be opened first, and only once")
        elif session is None:
            self._session, answer = accept(message.payload[len(checked.PREFIX) :])
            self._sink.replied(client, 0, Outcome.ANSWERED, answer)
        else:
            self._sink.replied(client, 0, Outcome.ANSWERED, self._intake.offer(session.read_mark))
