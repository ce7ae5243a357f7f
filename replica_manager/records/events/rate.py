"""Rate-limits events with one token bucket per kind, and counts the suppressed events."""

from collections.abc import Sequence
from dataclasses import dataclass

BURST = 100
PER_SECOND = 20.0
KINDS_MAX = 1000
"""The limit on buckets. Kinds are constants, but if untrusted input ever creates kinds, the excess shares one
bucket.
"""
_OTHER_KINDS = "others"
REPORT_INTERVAL_US = 10_000_000
"""While events of a kind are being suppressed, their count is reported at this interval."""


@dataclass(slots=True)
class _Bucket:
    """The token bucket of one event kind."""

    tokens: float
    filled_at_us: int
    suppressed: int = 0
    suppressed_since_us: int = 0


class EventRate:
    """Decides which events are recorded. The caller supplies the time."""

    def __init__(self, burst: int = BURST, per_second: float = PER_SECOND) -> None:
        """Admit bursts of `burst` events of a kind, and `per_second` events on average."""
        self._burst = burst
        self._per_us = per_second / 1_000_000
        self._buckets: dict[str, _Bucket] = {}
        self._suppressing: set[str] = set()

    def admits(self, kind: str, now_us: int) -> bool:
        """Return whether an event of `kind` may be recorded now. If not, count it as suppressed."""
        if kind not in self._buckets and len(self._buckets) >= KINDS_MAX:
            kind = _OTHER_KINDS
        bucket = self._buckets.get(kind)
        if bucket is None:
            bucket = self._buckets[kind] = _Bucket(float(self._burst), now_us)
        # If the wall clock has stepped back, assume that no time has passed.
        passed_us = max(0, now_us - bucket.filled_at_us)
        bucket.tokens = min(float(self._burst), bucket.tokens + passed_us * self._per_us)
        bucket.filled_at_us = now_us
        if bucket.tokens >= 1:
            bucket.tokens -= 1
            return True
        if bucket.suppressed == 0:
            bucket.suppressed_since_us = now_us
            self._suppressing.add(kind)
        bucket.suppressed += 1
        return False

    def take_suppressed(self, now_us: int | None) -> Sequence[tuple[str, int]]:
        """Return the kinds that are due for a report, each with its count of suppressed events, and reset the counts.

        If `now_us` is None, all kinds are due.
        """
        if not self._suppressing:
            return ()
        due = []
        for kind in sorted(self._suppressing):
            bucket = self._buckets[kind]
            if now_us is None or abs(now_us - bucket.suppressed_since_us) >= REPORT_INTERVAL_US:
                due.append((kind, bucket.suppressed))
                bucket.suppressed = 0
                self._suppressing.remove(kind)
        return due
