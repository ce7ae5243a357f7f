"""Lets a regression seed assert that it still reaches its situation.

One more message or random draw changes the rest of a run, so a seed can lose its situation and still pass. A mark
describes the situation as a condition at one statement of a function. It is inserted into that function only for the
duration of a test, and so costs the product nothing.
"""

import inspect
import re
import textwrap
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import NamedTuple

import pytest

from tests.agreement.pbft.removed_rules import edit


class Mark(NamedTuple):
    """A situation inside a function."""

    function: Callable
    before: str
    """The beginning of exactly one of its statements."""
    when: str = "True"
    """An expression without side effects, which is evaluated just before that statement."""


@contextmanager
def watching(*marks: Mark) -> Iterator[set[Mark]]:
    """Collect the marks that are reached, for instance to search for a seed. Each must be in another function."""
    reached: set[Mark] = set()
    with pytest.MonkeyPatch.context() as patch:
        for index, (function, before, when) in enumerate(marks):
            indents = re.findall(rf"(\n +){re.escape(before)}", textwrap.dedent(inspect.getsource(function)))
            if len(indents) != 1:
                raise LookupError(f"{len(indents)} lines of {function.__qualname__} begin with {before!r}")
            line = indents[0] + before
            patch.setitem(function.__globals__, "_reach_mark", lambda index: reached.add(marks[index]))
            edit(function, line, f"{indents[0]}if {when}: _reach_mark({index}){line}")(patch)
        yield reached


@contextmanager
def reaching(mark: Mark) -> Iterator[None]:
    """Fail unless the block reaches the mark."""
    with watching(mark) as reached:
        yield
    assert reached, f"the run no longer reaches {mark}; find another seed with `watching`, or write a scenario"
