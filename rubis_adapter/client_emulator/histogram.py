"""A latency histogram with a fixed number of buckets whose width grows with the value."""

import math
from typing import Final

_SUB_BUCKET_BITS: Final = 7
_SUB_BUCKETS: Final = 1 << _SUB_BUCKET_BITS
VALUE_BITS_MAX: Final = 36
"""Values of 2³⁶ µs (19 hours) or more are clamped."""
RELATIVE_ERROR: Final = 1 / _SUB_BUCKETS
"""A reported percentile is too high by at most this fraction, and never too low."""


class LatencyHistogram:
    """Counts latencies in microseconds: exactly below 256, and in 128 buckets per power of two above."""

    def __init__(self) -> None:
        self.count = 0
        self.max_us = 0
        self._counts = [0] * (_SUB_BUCKETS * (VALUE_BITS_MAX - _SUB_BUCKET_BITS + 1))

    def record(self, latency_us: int) -> None:
        """Count one latency. A negative value, which clock granularity can cause, counts as 0."""
        value = min(max(latency_us, 0), (1 << VALUE_BITS_MAX) - 1)
        shift = max(0, value.bit_length() - _SUB_BUCKET_BITS - 1)
        self._counts[shift * _SUB_BUCKETS + (value >> shift)] += 1
        self.count += 1
        if value > self.max_us:
            self.max_us = value

    def add(self, other: "LatencyHistogram") -> None:
        """Add the counts of `other` to this histogram."""
        self._counts = [mine + theirs for mine, theirs in zip(self._counts, other._counts, strict=True)]
        self.count += other.count
        self.max_us = max(self.max_us, other.max_us)

    def percentile_us(self, percent: float) -> int:
        """Return the latency at the percentile `percent` (0 to 100), or 0 if the histogram is empty."""
        wanted = max(1, math.ceil(self.count * percent / 100))
        seen = 0
        for index, count in enumerate(self._counts):
            seen += count
            if seen >= wanted:
                return min(_highest_of_bucket(index), self.max_us)
        return self.max_us


def _highest_of_bucket(index: int) -> int:
    shift = max(0, index // _SUB_BUCKETS - 1)
    return ((index - shift * _SUB_BUCKETS + 1) << shift) - 1
