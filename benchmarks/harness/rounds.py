"""The loop in which running systems take turns under the same loads, round after round.

A comparison is one load on every system in one round. Its samples are stored together or not at all, because a ratio
is valid only between sessions that ran back to back. An interrupted loop resumes after its last complete comparison.
A finished loop deletes its journal, so that the next run measures again.
"""

import os
import platform
from collections.abc import Callable, Collection, Iterable, Iterator
from itertools import product
from pathlib import Path
from typing import Final

import msgspec

from benchmarks.harness.environment import commit, server_form
from benchmarks.harness.journal import NAME, Journal
from benchmarks.harness.report import Report
from benchmarks.harness.statistics import grouped

WARM_UP: Final = -1
"""The number of a round whose samples are discarded. A resumed loop repeats it, since its systems are cold again."""


def alternating[LoadT](
    systems: Collection[str], loads: Iterable[LoadT], rounds: int
) -> Iterator[tuple[int, LoadT, str]]:
    """Yield the turns of a warm-up and of each round. Every other round reverses the order of the systems."""
    for number, load in product(range(WARM_UP, rounds), loads):
        for system in sorted(systems, reverse=bool(number % 2)):
            yield number, load, system


def measure_rounds[LoadT, SampleT](
    turns: Iterable[tuple[int, LoadT, str]],
    measure: Callable[[int, LoadT, str], SampleT],
    sample_type: type[SampleT],
    directory: Path,
    settings: object,
    report: Report,
    *,
    is_fresh: bool = False,
) -> list[tuple[LoadT, str, SampleT]]:
    """Return the load, system and sample of every turn after the warm-up.

    Args:
        turns: the round, load and system of each session.
        measure: runs one session.
        sample_type: restores a sample from the journal.
        directory: that of the run. The journal is in its subdirectory `rounds`.
        settings: whatever else the samples depend on. Only a loop with the same `repr` of it is resumed, and only
            with the same commit, form of the server, Python, kernel and processors.
        report: is told if the loop resumes.
        is_fresh: do not resume an interrupted loop.

    Raises:
        JournalDamaged: the journal of an interrupted loop cannot be read.
    """
    comparisons = list(grouped(turns, lambda turn: turn[:2]).items())
    machine = [server_form(), platform.python_version(), platform.release(), sorted(os.sched_getaffinity(0))]
    header = {"commit": commit(), "machine": machine, "settings": repr(settings), "comparisons": repr(comparisons)}
    found: list[tuple[LoadT, str, SampleT]] = []
    with Journal(directory / "rounds", header, is_fresh=is_fresh) as journal:
        if journal.samples:
            report(f"resuming: an interrupted run has measured {len(journal.samples)} of the comparisons")
        for index, ((number, load), group) in enumerate(comparisons):
            if stored := journal.samples.get(str(index)):
                samples = [msgspec.convert(sample, sample_type) for sample in stored]
            else:
                samples = [measure(*turn) for turn in group]
                if number == WARM_UP:
                    continue
                journal.record(str(index), msgspec.to_builtins(samples))
            found += [(load, system, sample) for (_, _, system), sample in zip(group, samples, strict=True)]
        (directory / "rounds" / NAME).unlink()
    return found
