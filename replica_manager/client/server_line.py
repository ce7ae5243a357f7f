"""One connection of a `FailoverClient` to a server. Encodes and decodes the framed protocol."""

import asyncio
from collections.abc import Callable
from typing import cast

from replica_manager.intake.paced_writer import PacedWriter
from replica_manager.protocol.framed_messages import (
    FramedError,
    FrameSplitter,
    ToClient,
    ToServer,
    decode_to_client,
    frame_parts,
)
from replica_manager.protocol.large_values import MemoryBuffer, NewBuffer

REPLY_BYTES_MAX = 1024 * 1024 * 1024
"""The size limit for one frame. In any working cell, the limit on a domain's reply (`frame_bytes_max`) is lower."""


class ServerLine(asyncio.Protocol):
    """Reports messages, protocol violations and the loss of the connection to callbacks, until `hang_up` is called."""

    def __init__(
        self,
        on_message: Callable[[ToClient], None],
        on_garbage: Callable[[str], None],
        on_end: Callable[[str], None],
        on_progress: Callable[[], None] = lambda: None,
        new_buffer: NewBuffer = MemoryBuffer,
    ) -> None:
        """`on_garbage` and `on_end` receive a reason. `on_progress` is called when part of a large message arrives."""
        self._on_progress = on_progress
        self._on_message, self._on_garbage, self._on_end = on_message, on_garbage, on_end
        self._splitter = FrameSplitter(REPLY_BYTES_MAX, new_buffer)
        self._transport: asyncio.Transport | None = None
        self._out: list[bytes] = []
        self._is_hung_up = False
        self.has_ended = False

    def send(self, message: ToServer) -> None:
        """Queue a message. All messages from one iteration of the event loop are written together."""
        if not self._out:
            asyncio.get_running_loop().call_soon(self._flush)
        self._out += frame_parts(message)

    def hang_up(self) -> None:
        """Abort the connection. No callback is called afterwards."""
        self._is_hung_up = True
        if self._transport is not None:
            self._transport.abort()

    def _flush(self) -> None:
        if self._transport is not None and not self._is_hung_up:
            self._writer.write_all(self._out)
        self._out.clear()

    # -- asyncio.Protocol --------------------------------------------------------------------------------------

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Store the transport, or abort it if `hang_up` was already called."""
        # Cast instead of using isinstance, because uvloop's transports do not inherit from asyncio's.
        self._transport = cast(asyncio.Transport, transport)
        self._writer = PacedWriter(self._transport)
        if self._is_hung_up:
            self._transport.abort()

    def pause_writing(self) -> None:
        """Stop writing, because the transport's buffer is full."""
        self._writer.pause()

    def resume_writing(self) -> None:
        """Continue writing, because the transport's buffer has drained."""
        self._writer.resume()

    def data_received(self, data: bytes) -> None:
        """Report each complete message, then any protocol violation."""
        fault: FramedError | None = None
        try:
            bodies = self._splitter.feed(data)
        except FramedError as error:
            fault, bodies = error, list(error.bodies)
        try:
            for body in bodies:
                if not self._is_hung_up:
                    self._on_message(decode_to_client(body))
        except FramedError as error:
            fault = error
        if fault is not None and not self._is_hung_up:
            self._on_garbage(str(fault))
        elif self._splitter.spooled_bytes and not self._is_hung_up:
            self._on_progress()

    def connection_lost(self, exc: Exception | None) -> None:
        """Report the loss of the connection."""
        self._transport = None
        self._writer.discard()
        self.has_ended = True
        if not self._is_hung_up:
            self._on_end(str(exc or "the server closed the connection"))
