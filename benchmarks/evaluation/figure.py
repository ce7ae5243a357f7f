"""One figure: a value with its interval, what was to be reached, whether it is.  Pure."""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Final, NamedTuple

from benchmarks.harness.statistics import Interval, median_interval, ratio_interval

ROUNDS_MIN: Final = 7
"""With fewer a figure is told and not judged."""
NO_SAMPLES: Final = "there are no samples"


class Goal(NamedTuple):
    """What is to be reached."""

    bound: float
    is_upper: bool
    """Whether it is the most that is allowed, or the least that is wanted."""

    @property
    def words(self) -> str:
        """As tables have it."""
        return f"{'<=' if self.is_upper else '>='} {self.bound:g}"

    def is_reached_by(self, value: float) -> bool:
        """Whether `value` is on the right side."""
        return value <= self.bound if self.is_upper else value >= self.bound


@dataclass(frozen=True)
class Figure:
    """One line of `results.json`."""

    figure: str
    value: float | None
    """None: it was not measured."""
    low: float | None
    high: float | None
    """Bootstrap interval of 95 %."""
    goal: str | None
    reached: bool | None
    """None: there is no goal, or `note` says why."""
    rounds: int
    thesis: str
    """What the thesis has, in its own setting."""
    note: str = ""
    """Why there is a goal and no verdict."""


def at_most(bound: float) -> Goal:
    """Return a goal."""
    return Goal(bound, is_upper=True)


def at_least(bound: float) -> Goal:
    """Return a goal."""
    return Goal(bound, is_upper=False)


def figure_of(
    name: str, values: Sequence[float], goal: Goal | None = None, thesis: str = "", absence: str = NO_SAMPLES
) -> Iterator[Figure]:
    """Return the figure of one value per round; without values only what was to be reached, if anything.

    Args:
        name: what it is, with its unit.
        values: one per round.
        goal: what is to be reached.
        thesis: what the thesis has.
        absence: why there are no values, if there are none.
    """
    if values:
        yield _judged(name, median_interval(values), len(values), goal, thesis)
    else:
        yield from _missing(name, goal, thesis, absence)


def bursty_figure_of(
    name: str,
    pairs: Sequence[tuple[float, float]],
    goal: Goal | None = None,
    thesis: str = "",
    absence: str = NO_SAMPLES,
) -> Iterator[Figure]:
    """Return the figure of what comes in bursts, as refreshes and flushes do: the ratio of the sums over all rounds.

    Args:
        name: what it is.
        pairs: above and below, per round.
        goal: what is to be reached.
        thesis: what the thesis has.
        absence: why there is nothing below, if there is nothing.
    """
    if sum(below for _, below in pairs):
        yield _judged(name, ratio_interval(pairs), len(pairs), goal, thesis)
    else:
        yield from _missing(name, goal, thesis, absence)


def _missing(name: str, goal: Goal | None, thesis: str, absence: str) -> Iterator[Figure]:
    """What was to be reached must not vanish because nobody could see it."""
    if goal is not None:
        yield Figure(name, None, None, None, goal.words, None, 0, thesis, f"not measured: {absence}")


def _judged(name: str, interval: Interval, rounds: int, goal: Goal | None, thesis: str) -> Figure:
    value, low, high = map(_rounded, interval)
    if goal is None:
        return Figure(name, value, low, high, None, None, rounds, thesis)
    if rounds < ROUNDS_MIN:
        return Figure(name, value, low, high, goal.words, None, rounds, thesis, "too few rounds to judge")
    return Figure(name, value, low, high, goal.words, goal.is_reached_by(interval.value), rounds, thesis)


def _rounded(value: float) -> float:
    return float(f"{value:.4g}")
