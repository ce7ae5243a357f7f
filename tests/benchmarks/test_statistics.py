"""The intervals and ratios that every benchmark reports."""

import random
import statistics

import pytest
from hypothesis import given
from hypothesis import strategies as st

from benchmarks.harness.statistics import median_interval, paired_ratios


@pytest.mark.slow
@given(st.lists(st.floats(0.1, 10), min_size=1, max_size=9))
def test_the_median_lies_in_its_interval_and_the_interval_within_the_values(values: list[float]) -> None:
    found = median_interval(values)
    assert min(values) <= found.low <= found.value <= found.high <= max(values)
    assert found.value == statistics.median(values)


@pytest.mark.slow
def test_nineteen_of_twenty_intervals_hold_the_true_median_also_of_seven_values() -> None:
    """The percentile bootstrap alone would hold it in 87 of 100 cases."""
    generator = random.Random(5)
    held = 0
    for _ in range(200):
        found = median_interval([generator.gauss(1.0, 0.2) for _ in range(7)])
        held += found.low <= 1.0 <= found.high
    assert 0.95 <= held / 200 <= 1.0


def test_ratios_are_of_the_same_round() -> None:
    assert paired_ratios([2.0, 9.0], [1.0, 3.0]) == [2.0, 3.0]
    with pytest.raises(ValueError, match="longer"):
        paired_ratios([1.0], [1.0, 2.0])
