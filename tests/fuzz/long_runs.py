"""Finds inputs with a long run of one or two bytes that keep a regular expression busy for hours.

A pattern that can split such a run between two of its parts tries every split before it fails. Random mutants are
seldom long and uniform enough for that.
"""

import contextlib
import time
from collections.abc import Callable, Iterator, Sequence

from tests.fuzz.in_process import CPU_SECONDS_MAX, confirm_slow

RUN_BYTES = (1_000, 30_000)
"""Short runs first: what takes their cube is found there in a second, and never comes back from long ones."""


def find_slow(parse: Callable[[bytes], object], refusals: type[Exception], samples: Sequence[bytes]) -> str:
    """Return what `parse` needs more than `CPU_SECONDS_MAX` for; nothing is found where a millisecond is enough.

    Args:
        parse: a parser of foreign bytes.
        refusals: what it raises for those that it does not take.
        samples: bytes that it takes; runs are put in at every place of them.
    """
    for run_bytes in RUN_BYTES:
        for sample in samples:
            for data, what in _with_runs(sample, run_bytes):
                started = time.process_time()
                with contextlib.suppress(refusals):
                    parse(data)
                if time.process_time() - started > CPU_SECONDS_MAX and (cpu_s := confirm_slow(parse, data)):
                    return f"{cpu_s:.2f} s of CPU for {what}"
    return ""


def _with_runs(sample: bytes, run_bytes: int) -> Iterator[tuple[bytes, str]]:
    for position in range(1, len(sample) + 1):
        before, behind = sample[:position], sample[position:]
        for filler in {before[-1:], before[-2:], b" ", b"\t"}:
            for stop in (b"", b"\x01"):
                count = run_bytes // len(filler)
                yield (
                    before + filler * count + stop + behind,
                    f"{before!r}, {count} times {filler!r}, {stop + behind!r}",
                )
