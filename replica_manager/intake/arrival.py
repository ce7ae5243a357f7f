"""Limits incomplete requests: the time that each may take, and their total size over all clients. No I/O.

A size limit per connection would not be enough, because thousands of connections together could exhaust the memory.
"""

HELD_BYTES_MAX = 256 * 1024 * 1024
"""The limit on buffered request bytes, summed over all connections of a listener."""
PARTIAL_MS_MAX = 60_000
"""A request must be complete this long after its first byte, plus one second per `BYTES_PER_S_MIN` bytes received."""
BYTES_PER_S_MIN = 8 * 1024


class HeldBytes:
    """The buffered request bytes of all connections of one listener."""

    def __init__(self, bytes_max: int = HELD_BYTES_MAX, spooled_bytes_max: int = HELD_BYTES_MAX) -> None:
        """Allow `bytes_max` bytes in memory at a time, and `spooled_bytes_max` in files."""
        self.bytes_max = bytes_max
        self.byte_count = 0
        self.spooled_bytes_max = spooled_bytes_max
        self.spooled_bytes = 0

    @property
    def excess(self) -> str:
        """The reason for closing a connection whose `Arrival.hold` has returned False."""
        limit = self.bytes_max if self.byte_count > self.bytes_max else self.spooled_bytes_max
        return f"more than {limit} bytes of incomplete requests"


class Arrival:
    """Tracks one connection's buffered bytes, and when its incomplete request began."""

    def __init__(self, held: HeldBytes) -> None:
        """Start with no buffered bytes. `held` is the listener's total."""
        self._held = held
        self._byte_count = 0
        self._spooled_bytes = 0
        self._began_ms: float | None = None
        self._read_ms = 0.0

    def hold(self, byte_count: int, spooled_bytes: int = 0) -> bool:
        """Record the connection's buffered bytes and how many are in files. Return whether the limits still hold."""
        held = self._held
        held.byte_count += byte_count - spooled_bytes - self._byte_count
        held.spooled_bytes += spooled_bytes - self._spooled_bytes
        self._byte_count, self._spooled_bytes = byte_count - spooled_bytes, spooled_bytes
        return held.byte_count <= held.bytes_max and held.spooled_bytes <= held.spooled_bytes_max

    def note(self, *, is_partial: bool, is_new: bool, now_ms: float) -> None:
        """Record a read from the connection.

        Args:
            is_partial: whether the newest request is incomplete.
            is_new: whether this read completed an earlier request, so that the newest one has just begun.
            now_ms: monotonic time.
        """
        self._read_ms = now_ms
        if not is_partial:
            self._began_ms = None
        elif is_new or self._began_ms is None:
            self._began_ms = now_ms

    def restart_clock(self, now_ms: float) -> None:
        """Restart the timeout after the server paused reading, because that delay was not the client's fault."""
        if self._began_ms is not None:
            self._began_ms = self._read_ms = now_ms

    def is_late(self, now_ms: float, timeout_ms: int = PARTIAL_MS_MAX, bytes_per_s_min: int = BYTES_PER_S_MIN) -> bool:
        """Return whether the incomplete request has timed out.

        It times out when no byte has arrived for `timeout_ms`, or when it is `timeout_ms` behind the rate
        `bytes_per_s_min`. A rate of 0 disables the second check.
        """
        if self._began_ms is None:
            return False
        since_ms = self._read_ms
        if bytes_per_s_min:
            earned_ms = 1000 * ((self._byte_count + self._spooled_bytes) // bytes_per_s_min)
            since_ms = min(since_ms, self._began_ms + earned_ms)
        return now_ms - since_ms > timeout_ms

    def end(self) -> None:
        """Release the bytes of a closed connection. Idempotent."""
        self.hold(0)
