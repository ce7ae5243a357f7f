"""Writes large values to a transport piece by piece as it drains, instead of copying them into its buffer."""

import asyncio
from collections import deque
from collections.abc import Callable, Iterable

from replica_manager.protocol.large_values import LARGE_BYTES, PIECE_BYTES, is_view, view_of


class PacedWriter:
    """The sending side of one connection. Its protocol must forward `pause_writing` and `resume_writing` to it."""

    def __init__(self, transport: asyncio.Transport, encrypt: Callable[[bytes], bytes] = bytes) -> None:
        """Write to `transport`, passing each piece through `encrypt` first."""
        self._transport = transport
        self._encrypt = encrypt
        self._queue: deque[tuple[bytes, bool]] = deque()
        """The unsent rest of each value, and whether it is a view of a file."""
        self._queued_bytes = 0
        self.spooled_bytes = 0
        """The unsent bytes that are in files, not in memory."""
        self._is_paused = False
        self._on_drained: Callable[[], None] | None = None
        self._awaits_kernel = False

    @property
    def unsent_bytes(self) -> int:
        """The bytes that were written but are still buffered in this process."""
        return self._queued_bytes + self._transport.get_write_buffer_size()

    def write(self, data: bytes) -> None:
        """Send `data` after everything that was written earlier."""
        if not self._queue and len(data) <= LARGE_BYTES:
            self._transport.write(self._encrypt(data))
            return
        is_spooled = is_view(data) and not isinstance(memoryview(data).obj, bytes)
        self._queue.append((view_of(data), is_spooled))
        self._queued_bytes += len(data)
        self.spooled_bytes += len(data) if is_spooled else 0
        self._drain()

    def write_all(self, parts: Iterable[bytes]) -> None:
        """Send the parts in order. Consecutive small parts are combined into one write."""
        small: list[bytes] = []
        for part in parts:
            if len(part) > LARGE_BYTES:
                self.write(b"".join(small))
                self.write(part)
                small.clear()
            else:
                small.append(part)
        self.write(b"".join(small))

    def when_drained(self, action: Callable[[], None]) -> None:
        """Call `action` as soon as all queued data has been handed to the transport."""
        self._on_drained = action
        self._drain()

    def when_sent(self, action: Callable[[], None]) -> None:
        """Call `action` as soon as the kernel has all data."""
        self._awaits_kernel = True
        if not self._transport.is_closing():
            self._transport.set_write_buffer_limits(0)  # So `resume` follows once its buffer is empty.
        self.when_drained(action)

    def pause(self) -> None:
        """Stop writing, because the transport's buffer is full."""
        self._is_paused = True

    def resume(self) -> None:
        """Continue writing, because the transport's buffer has drained."""
        self._is_paused = False
        # Deferred: if a transport is closed from within its own write callback, asyncio reports the loss twice.
        asyncio.get_running_loop().call_soon(self._drain)

    def discard(self) -> None:
        """Drop all queued data, because the connection has closed."""
        self._queue.clear()
        self._queued_bytes = self.spooled_bytes = 0
        self._on_drained = None

    def _drain(self) -> None:
        while self._queue and not self._is_paused and not self._transport.is_closing():
            rest, is_spooled = self._queue.popleft()
            if len(rest) > PIECE_BYTES:
                self._queue.appendleft((rest[PIECE_BYTES:], is_spooled))
            piece = rest[:PIECE_BYTES]
            self._queued_bytes -= len(piece)
            self.spooled_bytes -= len(piece) if is_spooled else 0
            self._transport.write(self._encrypt(piece))
        if self._on_drained is not None and not (self.unsent_bytes if self._awaits_kernel else self._queue):
            action, self._on_drained = self._on_drained, None
            action()
