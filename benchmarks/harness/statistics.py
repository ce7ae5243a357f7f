"""Medians and how sure they are.  Pure.

Of few rounds a bootstrap of the median says too much: of seven it leaves out the outermost two, and holds the truth in
87 of 100 cases.  So an interval is never narrower than the one between order statistics that covers 95 %.
"""

import random
from collections.abc import Sequence
from math import comb
from statistics import median
from typing import NamedTuple

RESAMPLES = 2000
SEED = 1
CONFIDENCE = 0.95


class Interval(NamedTuple):
    """A median and its bootstrap interval of 95 %."""

    value: float
    low: float
    high: float


def ratio_interval(pairs: Sequence[tuple[float, float]]) -> Interval:
    """Return the ratio of two sums and its bootstrap interval, for what comes in bursts: a median would miss them.

    Args:
        pairs: above and below of every round; at least one, and something below.
    """
    generator = random.Random(SEED)
    drawn = (generator.choices(pairs, k=len(pairs)) for _ in range(RESAMPLES))
    low, high = _middle(sorted(_ratio(resample) for resample in drawn))
    value = _ratio(pairs)
    # The value lies within, but for resamples of rounds that had nothing below.
    return Interval(value, min(low, value), max(high, value))


def _ratio(pairs: Sequence[tuple[float, float]]) -> float:
    below = sum(below for _, below in pairs)
    return sum(above for above, _ in pairs) / below if below else 0.0


def _middle(ascending: Sequence[float]) -> tuple[float, float]:
    """Return what leaves as much of the rest below as above."""
    tail = round((1 - CONFIDENCE) / 2 * len(ascending))
    return ascending[tail], ascending[len(ascending) - 1 - tail]


def median_interval(values: Sequence[float]) -> Interval:
    """Return the median and its interval; the same values give the same one.

    Args:
        values: at least one.

    Source: Efron, Tibshirani: An Introduction to the Bootstrap, chapter 13; for order statistics David, Nagaraja: Order
    Statistics, section 7.1.
    """
    generator = random.Random(SEED)
    medians = sorted(median(generator.choices(values, k=len(values))) for _ in range(RESAMPLES))
    low, high = _middle(medians)
    ascending, left_out = sorted(values), _left_out(len(values))
    return Interval(median(values), min(low, ascending[left_out]), max(high, ascending[-1 - left_out]))


def _left_out(count: int) -> int:
    """Return how many values may be left out at each end for the rest to hold the median with `CONFIDENCE`."""
    outside, left_out = 2 / 2**count, 0
    while (outside := outside + 2 * comb(count, left_out + 1) / 2**count) <= 1 - CONFIDENCE:
        left_out += 1
    return left_out
