"""What clients have sent and no request is made of yet: bounded in time per request, in bytes over all clients.  Pure.

A limit per connection alone would allow their product: with thousands of connections more than any memory.
"""

HELD_BYTES_MAX = 256 * 1024 * 1024
"""Bytes over all connections of a listener."""
PARTIAL_MS_MAX = 60_000
"""A request must be complete this long after its first byte, and a second for each `BYTES_PER_S_MIN` that came."""
BYTES_PER_S_MIN = 8 * 1024


class HeldBytes:
    """Counts for one listener."""

    def __init__(self, bytes_max: int = HELD_BYTES_MAX, spooled_bytes_max: int = HELD_BYTES_MAX) -> None:
        """Allow `bytes_max` bytes in memory at a time, and `spooled_bytes_max` in files."""
        self.bytes_max = bytes_max
        self.byte_count = 0
        self.spooled_bytes_max = spooled_bytes_max
        self.spooled_bytes = 0

    @property
    def excess(self) -> str:
        """Why a connection ends whose `Arrival.hold` has failed."""
        limit = self.bytes_max if self.byte_count > self.bytes_max else self.spooled_bytes_max
        return f"more than {limit} bytes of incomplete requests"


class Arrival:
    """Of one connection: what it holds, and since when the newest request is incomplete."""

    def __init__(self, held: HeldBytes) -> None:
        """Hold nothing yet of `held`."""
        self._held = held
        self._byte_count = 0
        self._spooled_bytes = 0
        self._began_ms: float | None = None
        self._read_ms = 0.0

    def hold(self, byte_count: int, spooled_bytes: int = 0) -> bool:
        """Note how many bytes the connection holds, and how many of them in files; say whether that is allowed."""
        held = self._held
        held.byte_count += byte_count - spooled_bytes - self._byte_count
        held.spooled_bytes += spooled_bytes - self._spooled_bytes
        self._byte_count, self._spooled_bytes = byte_count - spooled_bytes, spooled_bytes
        return held.byte_count <= held.bytes_max and held.spooled_bytes <= held.spooled_bytes_max

    def note(self, *, is_partial: bool, is_new: bool, now_ms: float) -> None:
        """The connection was read from.

        Args:
            is_partial: whether the newest request is incomplete.
            is_new: whether another one was completed, so that this one has just begun.
            now_ms: monotonic time.
        """
        self._read_ms = now_ms
        if not is_partial:
            self._began_ms = None
        elif is_new or self._began_ms is None:
            self._began_ms = now_ms

    def restart_clock(self, now_ms: float) -> None:
        """The connection was not read from for a while: that is not the client's slowness."""
        if self._began_ms is not None:
            self._began_ms = self._read_ms = now_ms

    def is_late(self, now_ms: float, timeout_ms: int = PARTIAL_MS_MAX, bytes_per_s_min: int = BYTES_PER_S_MIN) -> bool:
        """Whether the newest request has paused for `timeout_ms`, or is that far behind the rate, if there is one."""
        if self._began_ms is None:
            return False
        since_ms = self._read_ms
        if bytes_per_s_min:
            earned_ms = 1000 * ((self._byte_count + self._spooled_bytes) // bytes_per_s_min)
            since_ms = min(since_ms, self._began_ms + earned_ms)
        return now_ms - since_ms > timeout_ms

    def end(self) -> None:
        """The connection is gone; idempotent."""
        self.hold(0)
