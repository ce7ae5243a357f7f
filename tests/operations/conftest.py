"""Cells that are gone after their test."""

from collections.abc import Callable, Iterator
from contextlib import ExitStack

import pytest

from tests.operations.live_cell import LiveCell, live_cell


@pytest.fixture
def make_cell(tmp_path_factory, monkeypatch) -> Iterator[Callable[..., LiveCell]]:
    """Make cells for one test. Tests that can leave a cell whole share one, in a module's fixture with `live_cell`."""
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path_factory.mktemp("home")))
    with ExitStack() as stack:
        yield lambda **options: stack.enter_context(live_cell(**options))
