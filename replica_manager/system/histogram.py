"""A histogram of durations with doubling buckets, cheap enough to record every disk sync."""

BUCKET_FIRST_MS = 0.0625
BUCKET_COUNT = 18


class DurationHistogram:
    """Counts durations in buckets whose upper bounds double from 1/16 ms to about 4 s; the last one is unbounded."""

    def __init__(self) -> None:
        self.counts = [0] * BUCKET_COUNT
        """Observations per bucket. Bucket `i` counts durations above `bound_ms(i - 1)` and up to `bound_ms(i)`."""
        self.count = 0
        self.sum_ms = 0.0

    @staticmethod
    def bound_ms(index: int) -> float:
        """Return the inclusive upper bound of bucket `index`, in ms; the last bucket has none."""
        return BUCKET_FIRST_MS * float(2**index) if index < BUCKET_COUNT - 1 else float("inf")

    def observe(self, duration_ms: float) -> None:
        """Count one duration ≥ 0."""
        # The bucket is the bit length of the duration in units of the first bound; this avoids a search or logarithm.
        index = (int(duration_ms / BUCKET_FIRST_MS - 1e-9)).bit_length() if duration_ms > BUCKET_FIRST_MS else 0
        self.counts[min(index, BUCKET_COUNT - 1)] += 1
        self.count += 1
        self.sum_ms += duration_ms

    def quantile_ms(self, share: float) -> float:
        """Return the upper bound of the bucket that holds the `share` quantile (0 < share ≤ 1); 0.0 when empty."""
        wanted = share * self.count
        seen = 0
        for index, count in enumerate(self.counts):
            seen += count
            if count and seen >= wanted:
                return self.bound_ms(index)
        return 0.0

    def report(self) -> dict[str, object]:
        """Return the histogram as JSON values. `counts` is not cumulative, and ends with the unbounded bucket."""
        bounds_ms = [self.bound_ms(index) for index in range(BUCKET_COUNT - 1)]
        return {"bounds_ms": bounds_ms, "counts": list(self.counts), "sum_ms": round(self.sum_ms, 3)}
