"""Streams the parts of a snapshot under credit-based flow control, either inline or in a separate thread."""

import threading
from collections.abc import Callable, Iterator
from itertools import islice
from typing import Protocol

from exec_wrapper.errors import AdapterError, LinkClosed
from exec_wrapper.protocol.framing import encode_frame
from exec_wrapper.protocol.wire import StatePart

Emit = Callable[[bytes], None]


class PartReader:
    """Turns the iterator of `take_state` into `StatePart` frames. Reads one part ahead to detect the last part."""

    def __init__(self, point: int, parts: Iterator[bytes], part_bytes_max: int) -> None:
        """`parts` is what `take_state(point, …)` returned."""
        self.point = point
        self._parts = parts
        self._part_bytes_max = part_bytes_max
        self._index = 0
        self._ahead: list[bytes] = []

    def read(self) -> tuple[bytes, bool]:
        """Return the next frame and whether it is the last.

        Raises:
            AdapterError: a part is too long.
        """
        if not self._ahead:
            # An empty state is sent as one empty part, because the replicas must also vote on where a state ends.
            self._ahead.append(next(self._parts, b""))
        self._ahead.extend(islice(self._parts, 1))
        data = self._ahead.pop(0)
        if len(data) > self._part_bytes_max:
            raise AdapterError(f"a state part has {len(data)} bytes; the limit is {self._part_bytes_max}")
        is_last = not self._ahead
        frame = encode_frame(StatePart(self.point, self._index, is_last, bytes(data)))
        self._index += 1
        return frame, is_last

    def close(self) -> None:
        """Let the adapter free its snapshot."""
        if self._index == 0 and not self._ahead:
            next(self._parts, None)  # A generator that was never started would skip its `finally` block.
        close = getattr(self._parts, "close", None)
        if close is not None:
            close()


class StateStream(Protocol):
    """A snapshot that is being sent to the manager."""

    @property
    def point(self) -> int:
        """The snapshot position that the manager requested."""

    @property
    def is_open(self) -> bool:
        """Whether parts remain to be sent."""

    def give_credit(self, count: int) -> None:
        """Allow `count` more parts."""

    def cancel(self) -> None:
        """Stop the stream. It emits no frame after this call returns."""


class InlineStream:
    """Reads and emits parts inside `give_credit`. Used for adapters with blocking snapshots."""

    def __init__(self, reader: PartReader, emit: Emit) -> None:
        """`emit` is called with the frame of each part."""
        self.point = reader.point
        self.is_open = True
        self._reader = reader
        self._emit = emit

    def give_credit(self, count: int) -> None:
        """Emit up to `count` parts now."""
        while count > 0 and self.is_open:
            frame, is_last = self._reader.read()
            self._emit(frame)
            count -= 1
            if is_last:
                self.cancel()

    def cancel(self) -> None:
        """Free the snapshot."""
        if self.is_open:
            self.is_open = False
            self._reader.close()


class ThreadStream:
    """Reads and emits parts in a separate thread. Used for adapters with concurrent snapshots."""

    def __init__(self, reader: PartReader, emit: Emit, on_failure: Callable[[BaseException], None]) -> None:
        """Start the thread.

        Args:
            reader: used only by the new thread.
            emit: called in the new thread; must be safe to call while the main thread writes.
            on_failure: called in the new thread with any exception that the adapter raises.
        """
        self.point = reader.point
        self.is_open = True
        self._reader = reader
        self._emit = emit
        self._on_failure = on_failure
        self._credit = 0
        self._changed = threading.Condition()
        # A daemon thread, so that a hanging reader cannot prevent the wrapper from exiting.
        self._thread = threading.Thread(target=self._run, name="state-stream", daemon=True)
        self._thread.start()

    def give_credit(self, count: int) -> None:
        """Allow the thread to send `count` more parts."""
        with self._changed:
            self._credit += count
            self._changed.notify()

    def cancel(self) -> None:
        """Signal the thread to stop, without waiting: it frees the snapshot itself, which can be slow in a database."""
        with self._changed:
            self.is_open = False
            self._changed.notify()

    def _run(self) -> None:
        try:
            try:
                while self._wait_for_credit():
                    frame, is_last = self._reader.read()
                    self._emit_while_open(frame, is_last)
            finally:
                self._reader.close()
        except LinkClosed:
            self.cancel()
        except Exception as error:  # noqa: BLE001 - the thread's top-level handler: an adapter may raise anything
            self.cancel()
            self._on_failure(error)

    def _emit_while_open(self, frame: bytes, is_last: bool) -> None:
        # Emit under the lock, so that no frame follows a `cancel`. Mark the stream closed before sending the last part,
        # because the manager may request the next snapshot as soon as it receives that part.
        with self._changed:
            if self.is_open:
                self.is_open = not is_last
                self._emit(frame)

    def _wait_for_credit(self) -> bool:
        with self._changed:
            while self.is_open and self._credit == 0:
                self._changed.wait()
            self._credit -= 1
            return self.is_open
