"""The statistics of every benchmark: percentiles, confidence intervals, and a balanced order of measurements. Pure.

With few rounds, a bootstrap interval of the median is too narrow. With seven values it leaves out the two extremes and
contains the true median in only 87 of 100 cases. An interval is therefore never narrower than the one between order
statistics that covers 95 %.
"""

import random
from collections.abc import Callable, Iterable, Iterator, Sequence
from math import comb
from statistics import median
from typing import NamedTuple

RESAMPLES = 2000
SEED = 1
CONFIDENCE = 0.95


class Interval(NamedTuple):
    """An estimate and its 95 % confidence interval."""

    value: float
    low: float
    high: float


def percentile(values: Sequence[float], quantile: float) -> float:
    """Return the smallest value that at least the share `quantile` of the values do not exceed (nearest rank).

    Args:
        values: at least one.
        quantile: 0 to 1.
    """
    ascending = sorted(values)
    rank = max(1, -(-int(quantile * 1000) * len(ascending) // 1000))
    return ascending[rank - 1]


def grouped[ItemT, KeyT](items: Iterable[ItemT], key: Callable[[ItemT], KeyT]) -> dict[KeyT, list[ItemT]]:
    """Return the items by key. Keys and items keep the order in which they appear."""
    groups: dict[KeyT, list[ItemT]] = {}
    for item in items:
        groups.setdefault(key(item), []).append(item)
    return groups


def paired_ratios(numerators: Sequence[float], denominators: Sequence[float]) -> list[float]:
    """Return one ratio per round; the sequences have the same rounds in the same order."""
    return [above / below for above, below in zip(numerators, denominators, strict=True)]


def ratio_interval(pairs: Sequence[tuple[float, float]]) -> Interval:
    """Return the ratio of two sums and its bootstrap interval. Use it for bursty costs, which a median would miss.

    Args:
        pairs: the numerator and denominator of each round. At least one denominator must not be zero.
    """
    generator = random.Random(SEED)
    drawn = (generator.choices(pairs, k=len(pairs)) for _ in range(RESAMPLES))
    low, high = _middle(sorted(_ratio(resample) for resample in drawn))
    value = _ratio(pairs)
    # Resamples whose denominators are all zero count as 0, and could move the interval away from the value.
    return Interval(value, min(low, value), max(high, value))


def _ratio(pairs: Sequence[tuple[float, float]]) -> float:
    below = sum(below for _, below in pairs)
    return sum(above for above, _ in pairs) / below if below else 0.0


def _middle(ascending: Sequence[float]) -> tuple[float, float]:
    """Return the bounds of the central `CONFIDENCE` share of the values."""
    tail = round((1 - CONFIDENCE) / 2 * len(ascending))
    return ascending[tail], ascending[len(ascending) - 1 - tail]


def median_interval(values: Sequence[float]) -> Interval:
    """Return the median of at least one value, and its confidence interval. The result is deterministic.

    Source: Efron, Tibshirani: An Introduction to the Bootstrap, chapter 13; for order statistics, David, Nagaraja:
            Order Statistics, section 7.1.
    """
    generator = random.Random(SEED)
    medians = sorted(median(generator.choices(values, k=len(values))) for _ in range(RESAMPLES))
    low, high = _middle(medians)
    ascending, left_out = sorted(values), _left_out(len(values))
    return Interval(median(values), min(low, ascending[left_out]), max(high, ascending[-1 - left_out]))


def _left_out(count: int) -> int:
    """Return how many values can be dropped at each end while the rest contain the median with `CONFIDENCE`."""
    # `outside` is the probability that the true median lies outside the remaining values. It is binomial.
    outside, left_out = 2 / 2**count, 0
    while (outside := outside + 2 * comb(count, left_out + 1) / 2**count) <= 1 - CONFIDENCE:
        left_out += 1
    return left_out


def balanced_orders(count: int) -> Sequence[Sequence[int]]:
    """Return orders of `count` systems in which each is first, and follows each other one, equally often.

    What a system leaves behind (unwritten pages, warm caches, a refresh in progress) affects the next measurement, so
    no system may always have the same predecessor. There are `count` orders, or twice as many if `count` is odd.

    Source: E. J. Williams, "Experimental Designs Balanced for the Estimation of Residual Effects of Treatments" (1949).
    """
    # 0, 1, -1, 2, -2, …: the differences between neighbours are all distinct.
    zigzag = [(place + 1) // 2 * (1 if place % 2 else -1) for place in range(count)]
    orders = [[(number + shift) % count for number in zigzag] for shift in range(count)]
    return orders + [order[::-1] for order in orders] if count % 2 else orders


def in_turn[ItemT](systems: Sequence[ItemT], number: int) -> list[ItemT]:
    """Return the systems in the order of comparison `number`, from `balanced_orders`."""
    orders = balanced_orders(len(systems))
    return [systems[place] for place in orders[number % len(orders)]]


def interleaved[ItemT, LoadT](
    systems: Sequence[ItemT], loads: Sequence[LoadT], rounds: int
) -> Iterator[tuple[int, LoadT, ItemT]]:
    """Yield `(round, load, system)` for all combinations. The order of the systems is balanced across the loads."""
    for number in range(rounds if systems else 0):
        for index, load in enumerate(loads):
            for system in in_turn(systems, number + index):
                yield number, load, system
