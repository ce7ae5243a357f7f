"""A mark fails a test that misses its situation."""

import pytest

from tests.simulation.marks import Mark, reaching


def magnitude(number):
    if number < 0:
        return -number
    return number


FAR_BELOW_ZERO = Mark(magnitude, "return -number", "abs(number) > 9")


def test_a_mark_changes_no_result_and_is_removed_afterwards():
    code = magnitude.__code__
    with reaching(FAR_BELOW_ZERO):
        assert magnitude(-10) == 10
    assert magnitude.__code__ is code


@pytest.mark.parametrize("number", [10, -9], ids=["another statement", "a false condition"])
def test_a_missed_mark_fails(number):
    with pytest.raises(AssertionError, match="no longer reaches"), reaching(FAR_BELOW_ZERO):
        magnitude(number)


@pytest.mark.parametrize("before", ["return", "raise"])
def test_a_mark_needs_exactly_one_statement(before):
    with pytest.raises(LookupError, match="lines of magnitude"), reaching(Mark(magnitude, before)):
        magnitude(1)
