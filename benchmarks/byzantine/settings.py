"""The settings of a run, the order of its measurements, and the result of one part."""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NamedTuple, TypeVar

from benchmarks.evaluation.figure import Figure
from benchmarks.harness.statistics import balanced_orders

SystemT = TypeVar("SystemT")


@dataclass(frozen=True)
class ByzantineSettings:
    """The settings of one run."""

    directory: Path
    parts: tuple[str, ...]
    rounds: int = 7
    session_s: float = 1.0

    @property
    def cells(self) -> Path:
        """The directory of the running cells."""
        return self.directory / "cells"


class PartResult(NamedTuple):
    """What one part has measured."""

    figures: list[Figure]
    samples: list[dict[str, Any]]
    """Each has `failed_requests`."""
    notes: list[str]
    """What a reader must know to interpret the figures."""


def in_turn(systems: Sequence[SystemT], number: int) -> Iterator[SystemT]:
    """Yield the systems in the order of comparison `number`."""
    orders = balanced_orders(len(systems))
    return (systems[place] for place in orders[number % len(orders)])
