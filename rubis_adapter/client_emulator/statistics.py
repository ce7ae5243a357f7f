"""Counts the results of requests. Only requests that were due during the runtime session are measured."""

import math
from dataclasses import dataclass, field
from typing import Final

from rubis_adapter.client_emulator.interactions import MODIFYING, Interaction
from rubis_adapter.client_emulator.replies import FailedRequest, Failure

# -- the histogram ---------------------------------------------------------------------------------------------
# A latency histogram with a fixed number of buckets whose width grows with the value.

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


# -- statistics ------------------------------------------------------------------------------------------------

SAMPLES_PER_FAILURE_MAX: Final = 5


@dataclass(frozen=True, slots=True)
class FailureSample:
    """An example of a failed request. `path` omits the query, which may contain a password."""

    interaction: Interaction
    path: str
    detail: str


@dataclass(slots=True)
class FailureStatistics:
    """The requests that failed for one reason."""

    count: int = 0
    samples: list[FailureSample] = field(default_factory=list)


@dataclass(slots=True)
class InteractionStatistics:
    """The measured requests of one interaction. Latencies cover only successful requests."""

    requests: int = 0
    failed: int = 0
    sorry: int = 0
    latency: LatencyHistogram = field(default_factory=LatencyHistogram)


class SessionStatistics:
    """Statistics for the runtime session `[begin_s, end_s)`, on the event loop's clock.

    A request belongs to the session if it was due during it. Its latency is measured from when it was due, not from
    when it was sent, so that a delayed client cannot hide how long its user waited (coordinated omission).
    """

    def __init__(self, begin_s: float, end_s: float) -> None:
        self.per_interaction = {interaction: InteractionStatistics() for interaction in Interaction}
        self.failures: dict[Failure, FailureStatistics] = {}
        self.completed_per_second = [0] * math.ceil(end_s - begin_s)
        self.requests = 0
        self.failed_requests = 0
        self.sorry_pages = 0
        self.modifying_requests = 0
        self.images = 0
        self.failed_images = 0
        self.requests_of_all_phases = 0
        self.failed_requests_of_all_phases = 0
        self._begin_s = begin_s
        self._end_s = end_s

    def record_page(self, interaction: Interaction, due_s: float, done_s: float, *, is_sorry: bool) -> None:
        """Record a successful request. `is_sorry` means that its result was empty."""
        self.requests_of_all_phases += 1
        second = int(done_s - self._begin_s)
        if self._begin_s <= done_s < self._end_s and second < len(self.completed_per_second):
            self.completed_per_second[second] += 1
        if not self._begin_s <= due_s < self._end_s:
            return
        statistics = self.per_interaction[interaction]
        statistics.requests += 1
        statistics.latency.record(round((done_s - due_s) * 1_000_000))
        self.requests += 1
        if is_sorry:
            statistics.sorry += 1
            self.sorry_pages += 1
        elif interaction in MODIFYING:
            self.modifying_requests += 1

    def record_failure(self, interaction: Interaction, due_s: float, failed: FailedRequest, path: str) -> None:
        """Record a failed request."""
        self.requests_of_all_phases += 1
        self.failed_requests_of_all_phases += 1
        if not self._begin_s <= due_s < self._end_s:
            return
        statistics = self.per_interaction[interaction]
        statistics.requests += 1
        statistics.failed += 1
        self.requests += 1
        self.failed_requests += 1
        reason = self.failures.setdefault(failed.failure, FailureStatistics())
        reason.count += 1
        if len(reason.samples) < SAMPLES_PER_FAILURE_MAX:
            reason.samples.append(FailureSample(interaction, path, failed.detail))

    def record_image(self, due_s: float, *, is_failed: bool) -> None:
        """Record the result of fetching an image for a page that was due at `due_s`."""
        if self._begin_s <= due_s < self._end_s:
            self.images += 1
            self.failed_images += is_failed
