"""Writes lines to a file descriptor from a thread, so that a slow reader or a full disk never delays the caller."""

import os
import select
import threading

QUEUED_BYTES_MAX = 4 * 1024 * 1024
PAUSE_S = 0.05
"""The pause after each write. Lines collect meanwhile, so a busy process needs few writes."""
CLOSE_S = 2.0


class LineWriter:
    """A bounded queue of lines. Lines that do not fit, or cannot be written, are dropped and counted."""

    def __init__(self, descriptor: int, bytes_max: int = QUEUED_BYTES_MAX) -> None:
        """Start the thread."""
        self._descriptor, self._bytes_max = descriptor, bytes_max
        self._changed = threading.Condition()
        self._lines: list[bytes] = []
        self._queued_bytes = 0
        """Includes the lines that are being written."""
        self._closed = threading.Event()
        self._is_line_cut = False
        self.dropped_count = 0
        self._thread = threading.Thread(target=self._run, name="line-writer", daemon=True)
        self._thread.start()

    def write(self, line: str, *, is_urgent: bool = False) -> None:
        """Queue a line, given without its end. Urgent lines have as much space again, which no others can take."""
        data = f"{line}\n".encode(errors="replace")
        with self._changed:
            if self._queued_bytes + len(data) > self._bytes_max * (2 if is_urgent else 1):
                self.dropped_count += 1
                return
            self._lines.append(data)
            self._queued_bytes += len(data)
            self._changed.notify()

    def close(self, timeout_s: float = CLOSE_S) -> None:
        """Wait until the queued lines are written, but no longer than `timeout_s`."""
        with self._changed:
            self._closed.set()
            self._changed.notify()
        self._thread.join(timeout_s)

    def _run(self) -> None:
        while True:
            with self._changed:
                self._changed.wait_for(lambda: self._lines or self._closed.is_set())
                batch, self._lines = b"".join(self._lines), []
            if not batch:
                return
            lost_count = self._write_all(batch)
            with self._changed:
                self._queued_bytes -= len(batch)
                self.dropped_count += lost_count
            self._closed.wait(PAUSE_S)

    def _write_all(self, batch: bytes) -> int:
        """Return the number of lines that were lost. A line that an error has cut is ended by the next write."""
        rest = memoryview(b"\n" * self._is_line_cut + batch)
        while rest:
            try:
                count = os.write(self._descriptor, rest)
            except BlockingIOError:  # another process has made a shared pipe non-blocking
                select.select((), (self._descriptor,), ())
            except OSError:
                return bytes(rest[-len(batch) :]).count(b"\n")
            else:
                self._is_line_cut, rest = rest[count - 1] != ord("\n"), rest[count:]
        return 0
