"""Replies that clients have not read, over all connections of a listener: bounded together.

A limit per connection would allow their product, with thousands of connections more than any memory; and it would cut
off clients that read as fast as they can, since a proxy has the replies to all its clients come over one connection.
"""

from collections.abc import Callable
from typing import Protocol

UNREAD_BYTES_MAX = 256 * 1024 * 1024
"""Over all connections of a listener; above it those that are furthest behind end."""
BACKLOG_BYTES_MAX = 8 * 1024 * 1024
"""Of one connection; above it the client has to go on reading."""
PAUSE_MS_MAX = 120_000
"""For so long it may seem to read nothing then.  The system takes replies from here in lumps of up to 2 MB: of a client
that steadily reads 20 kB a second nothing is seen for a minute and a half."""
STUCK = f"more than {BACKLOG_BYTES_MAX} bytes of replies not read, and none for {PAUSE_MS_MAX // 1000} s"
"""Why a connection ended."""


class Reader(Protocol):
    """A connection whose client reads replies, or does not."""

    @property
    def unread_bytes(self) -> int:
        """What was written and is still here."""
        ...

    @property
    def spooled_bytes(self) -> int:
        """What of that is in files."""
        ...

    def reject(self, reason: str) -> None:
        """End the connection."""
        ...


class Backlog:
    """Of one connection: whether its client takes the replies that wait for it."""

    def __init__(self) -> None:
        """Nothing waits yet."""
        self._unread_bytes = 0
        self._queued_bytes = 0
        self._good_ms = 0.0
        """When the client was last seen to read, or had no more to read than it may leave."""

    def look(self, unread_bytes: int, written_bytes: int, now_ms: float, queued_bytes: int = 0) -> bool:
        """Note what waits; say whether the client has read anything since the last look.

        Args:
            unread_bytes: what was written and is still here.
            written_bytes: what of it was written just now.  It may be above the limit, and is not the client's fault.
            now_ms: monotonic time.
            queued_bytes: what waits in the kernel, if known; it shows a reader too slow to move `unread_bytes`.
        """
        former_bytes = unread_bytes - written_bytes
        has_read = former_bytes < self._unread_bytes or 0 < queued_bytes < self._queued_bytes
        if has_read or former_bytes <= BACKLOG_BYTES_MAX:
            self._good_ms = now_ms
        self._unread_bytes, self._queued_bytes = unread_bytes, queued_bytes
        return has_read

    def is_stuck(self, now_ms: float) -> bool:
        """Whether the client has left too much unread for too long."""
        return now_ms - self._good_ms > PAUSE_MS_MAX


class UnreadReplies:
    """Counts for one listener: replies in memory, and replies in files."""

    def __init__(self, bytes_max: int = UNREAD_BYTES_MAX, spooled_bytes_max: int = UNREAD_BYTES_MAX) -> None:
        """Allow `bytes_max` bytes in memory at a time, and `spooled_bytes_max` in files."""
        self._in_memory = _Bound(bytes_max, lambda reader: reader.unread_bytes - reader.spooled_bytes)
        self._in_files = _Bound(spooled_bytes_max, lambda reader: reader.spooled_bytes)

    @property
    def byte_count(self) -> int:
        """Of all, as far as was looked: what was read since may be in it."""
        return self._in_memory.byte_count + self._in_files.byte_count

    def note(self, reader: Reader) -> None:
        """Something was written to `reader`; end the one that is furthest behind if it is too much of all together."""
        self._in_memory.note(reader)
        if reader.spooled_bytes:
            self._in_files.note(reader)

    def forget(self, reader: Reader) -> None:
        """Its connection has ended."""
        self._in_memory.forget(reader)
        self._in_files.forget(reader)


class _Bound:
    def __init__(self, bytes_max: int, measure: Callable[[Reader], int]) -> None:
        self._bytes_max = bytes_max
        self._measure = measure
        self._unread: dict[Reader, int] = {}
        self.byte_count = 0

    def note(self, reader: Reader) -> None:
        self._look(reader)
        if self.byte_count <= self._bytes_max:
            return
        for other in list(self._unread):
            self._look(other)
        while self.byte_count > self._bytes_max:
            furthest = max(self._unread, key=self._unread.__getitem__)
            self.forget(furthest)
            furthest.reject(f"more than {self._bytes_max} bytes of replies not read by all clients together")

    def _look(self, reader: Reader) -> None:
        self.forget(reader)
        unread = self._measure(reader)
        if unread:
            self._unread[reader] = unread
            self.byte_count += unread

    def forget(self, reader: Reader) -> None:
        self.byte_count -= self._unread.pop(reader, 0)
