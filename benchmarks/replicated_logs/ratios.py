"""Medians of ratios that were taken side by side, with intervals.  Pure."""

from collections.abc import Sequence
from typing import NamedTuple

from benchmarks.harness import statistics as intervals


class Interval(NamedTuple):
    """A median and where it lies with 95 % confidence."""

    median: float
    low: float
    high: float


def median_interval(values: Sequence[float]) -> Interval:
    """Return the median of `values` (at least one) and its interval; the same for the same values."""
    return Interval(*intervals.median_interval(values))


def paired_ratios(numerators: Sequence[float], denominators: Sequence[float]) -> list[float]:
    """Return one ratio per round; the sequences have the same rounds in the same order."""
    return [above / below for above, below in zip(numerators, denominators, strict=True)]
