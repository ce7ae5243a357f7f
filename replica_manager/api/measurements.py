"""Turns the cumulative counters in the members' status into rates, latency quantiles and the CPU saving. No I/O.

A member's window is its last few readings, and its span is the first and the last of them. Rates are taken over spans.
"""

from collections import deque
from collections.abc import Callable, Mapping, Sequence
from itertools import accumulate
from statistics import fmean
from typing import NamedTuple

from agreement.identifiers import MemberId
from replica_manager.api.models import CpuSaving, Sample
from replica_manager.protocol.status import Status

WINDOW_READINGS = 4
"""Rates span this many readings of a member. Servers measure their domains once a second, so two would be noisy."""
_OVERDUE_REMEMBERED = 10_000
SAVING_SAMPLES = 60
SAVING_SAMPLES_MIN = 10
METHOD = (
    "Measured: the CPU time of all domains, replica managers and witnesses, including boots and refreshes. "
    "Estimated: {count} times the mean of an active replica and of a manager, as measured here. "
    "The estimate includes the work of producing updates, which such a cell would not do, so the saving is somewhat "
    "overstated."
)


class Reading(NamedTuple):
    """A member's status, and the monotonic time at which it arrived."""

    at_s: float
    status: Status


_Count = Callable[[Reading], float]


class _Usage(NamedTuple):
    """CPU use in cores."""

    total: float
    per_active_server: float
    """One active replica and one manager."""
    requests_per_s: float


class Meter:
    """Holds the last few readings of each member that responds."""

    def __init__(self, server_count: int, confirmations: int = 0, deadline_s: float = 30.0) -> None:
        """Without `confirmations`, each server counts its own clients' requests, and the rates are added.

        With it, every server counts all requests. The rate is then the highest that this many servers reach.
        A request that a server reports as overdue counts once as an error, with the latency `deadline_s`.
        """
        self._server_count, self._confirmations = server_count, confirmations
        self._deadline_ms = 1000 * deadline_s
        self._overdue: dict[str, None] = {}
        """The names of the overdue requests that have been counted, oldest first."""
        self._newly_overdue: deque[int] = deque(maxlen=WINDOW_READINGS - 1)
        self._windows: dict[MemberId, deque[Reading]] = {}
        self._usage: deque[_Usage | None] = deque(maxlen=SAVING_SAMPLES)

    def record(self, at_us: int, readings: Mapping[MemberId, Reading]) -> Sample:
        """Take the latest reading of every member that responds, and return the traffic since the earlier ones."""
        self._windows = {member: self._extended(member, reading) for member, reading in readings.items()}
        spans = self._server_spans()
        rate = sum(_per_s(span, _answered) for span in spans) if spans else None
        errors = sum(_per_s(span, _refused_or_failed) for span in spans) if spans else None
        if self._confirmations:
            rate = self._confirmed_per_s(spans, lambda reading: reading.status.delivered or 0)
            errors = self._confirmed_per_s(spans, _failed_operations)
        self._usage.append(self._measure_usage(rate or 0.0) if len(spans) == self._server_count else None)
        buckets = _latency_buckets(spans)
        if errors is not None and (overdue := self._count_overdue(spans)):
            errors += overdue / (WINDOW_READINGS - 1)  # There is one sample a second.
            buckets[self._deadline_ms, self._deadline_ms] = overdue
        return Sample(
            at_us=at_us,
            requests_per_s=None if rate is None else round(rate, 2),
            latency_p50_ms=_quantile_ms(buckets, 0.5),
            latency_p99_ms=_quantile_ms(buckets, 0.99),
            errors_per_s=None if errors is None else round(errors, 2),
        )

    def _count_overdue(self, spans: Sequence[tuple[Reading, Reading]]) -> int:
        """Return how many requests have become overdue within a window."""
        new: dict[str, int] = {}
        for first, last in spans:
            names = last.status.overdue.keys() - first.status.overdue.keys()
            new |= {name: last.status.overdue[name] for name in names if name not in self._overdue}
        self._overdue = dict.fromkeys([*self._overdue, *new][-_OVERDUE_REMEMBERED:])
        self._newly_overdue.append(sum(new.values()))
        return sum(self._newly_overdue)

    def _confirmed_per_s(self, spans: Sequence[tuple[Reading, Reading]], count: _Count) -> float | None:
        return next(
            iter(sorted((_per_s(span, count) for span in spans), reverse=True)[self._confirmations - 1 :]), None
        )

    def cores(self) -> dict[str, float]:
        """Return the CPU use of each member (`s0`, `w0`) and domain that has been measured twice."""
        found = {}
        for member, window in self._windows.items():
            seconds = window[-1].at_s - window[0].at_s
            before = _cpu_seconds(member, window[0])
            for name, now in _cpu_seconds(member, window[-1]).items() if seconds else ():
                found[name] = max(0.0, now - before.get(name, 0.0)) / seconds  # a new domain starts from 0
        return found

    def saving(self, f: int) -> CpuSaving | None:
        """Return the saving in the last minute; None with too little traffic, or while a server does not respond."""
        usage = [sample for sample in self._usage if sample is not None]
        if sum(sample.requests_per_s > 0 for sample in usage) < SAVING_SAMPLES_MIN or self._usage[-1] is None:
            return None
        count = 2 * f + 1
        measured = fmean(sample.total for sample in usage)
        estimated = count * fmean(sample.per_active_server for sample in usage)
        if not estimated:
            return None
        return CpuSaving(
            measured_cores=round(measured, 4),
            estimated_cores=round(estimated, 4),
            share_saved=round(1 - measured / estimated, 3),
            replicas_compared=count,
            method=METHOD.format(count=count),
        )

    def _extended(self, member: MemberId, reading: Reading) -> deque[Reading]:
        """Return the member's window with `reading` added. A restart of the member begins a new window."""
        window = self._windows.get(member)
        if window is None or _has_restarted(window[-1], reading):
            return deque([reading], WINDOW_READINGS)
        if reading.at_s > window[-1].at_s:
            window.append(reading)
        return window

    def _server_spans(self) -> list[tuple[Reading, Reading]]:
        return [
            (window[0], window[-1]) for member, window in self._windows.items() if member.is_server and len(window) > 1
        ]

    def _measure_usage(self, requests_per_s: float) -> _Usage | None:
        cores = self.cores()
        managers = [cores.get(str(member), 0.0) for member in self._windows if member.is_server]
        # A replica that has just been activated was idle for part of the span, which would lower the mean.
        names = [name for first, last in self._server_spans() for name in _active(first) & _active(last)]
        active = [cores[name] for name in names if name in cores]
        return _Usage(sum(cores.values()), fmean(active) + fmean(managers), requests_per_s) if active else None


def _answered(reading: Reading) -> float:
    return reading.status.counts.get("answered", 0)


def _refused_or_failed(reading: Reading) -> float:
    return sum(reading.status.requests.get(outcome, 0) for outcome in ("refused", "failed"))


def _failed_operations(reading: Reading) -> float:
    return reading.status.counts.get("failed_operations", 0)


def _per_s(span: tuple[Reading, Reading], count: _Count) -> float:
    first, last = span
    return max(0.0, count(last) - count(first)) / (last.at_s - first.at_s)


def _has_restarted(earlier: Reading, later: Reading) -> bool:
    """Counters start again from 0 when a server restarts or rejoins."""
    is_younger = later.status.uptime_s < earlier.status.uptime_s
    return is_younger or _answered(later) < _answered(earlier)


def _active(reading: Reading) -> set[str]:
    return {row.domain for row in reading.status.domains if row.role == "active"}


def _cpu_seconds(member: MemberId, reading: Reading) -> dict[str, float]:
    """Only the rows of a server's own domains have measurements."""
    found = {row.domain: row.cpu_seconds for row in reading.status.domains}
    found[str(member)] = reading.status.cpu_seconds
    return {name: seconds for name, seconds in found.items() if seconds is not None}


def _latency_buckets(spans: Sequence[tuple[Reading, Reading]]) -> dict[tuple[float, float], int]:
    """Return the number of requests by latency range."""
    buckets: dict[tuple[float, float], int] = {}
    for first, last in spans:
        before, now = first.status.latency, last.status.latency
        if before and now:
            bounds = [0.0, *now.bounds_ms, now.bounds_ms[-1]]  # the unbounded bucket counts as its lower bound
            for index, (old, new) in enumerate(zip(before.counts, now.counts, strict=True)):
                key = (bounds[index], bounds[index + 1])
                buckets[key] = buckets.get(key, 0) + max(0, new - old)
    return buckets


def _quantile_ms(buckets: Mapping[tuple[float, float], int], share: float) -> float | None:
    """Return a quantile, interpolated within its bucket; None without requests."""
    ranges = sorted(key for key, count in buckets.items() if count)
    rank = share * sum(buckets.values())
    for (low, high), seen in zip(ranges, accumulate(buckets[key] for key in ranges), strict=True):
        if seen >= rank:
            return round(high - (high - low) * (seen - rank) / buckets[low, high], 3)
    return None
