"""Lets the tests of one file use the same deployed cell.

Each test must also pass alone. It leaves the cell whole, or ends with `shared_cell.close()`. After that, and after a
failure, the next test gets a new cell.
"""

import contextlib
import tempfile
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.hosts.layers import CURRENT, installed
from tests.hosts.testbed import Bed, open_bed

Deploy = Callable[[Bed, Path], Iterator[Any]]


class SharedCell:
    def __init__(self) -> None:
        self._stack, self._cell = contextlib.ExitStack(), None

    def open(self, deploy: Deploy) -> Any:
        if self._cell is None:
            self.close()  # what a failed deployment has left
            self.bed = self._stack.enter_context(open_bed())
            self.bed.layers = installed(CURRENT)
            directory = Path(tempfile.mkdtemp(dir=self.bed.directory))
            self._cell = self._stack.enter_context(contextlib.contextmanager(deploy)(self.bed, directory))
        return self._cell

    def close(self) -> None:
        self._cell = None
        self._stack.close()


def shared_fixture(deploy: Deploy) -> Any:
    """Make a fixture of a generator that gets a test bed and a directory, and yields a deployed cell."""

    @pytest.fixture(name=deploy.__name__)
    def fixture(request: pytest.FixtureRequest, shared_cell: SharedCell) -> Iterator[Any]:
        failures = request.session.testsfailed
        yield shared_cell.open(deploy)
        if request.session.testsfailed > failures:
            with contextlib.closing(shared_cell):
                shared_cell.bed.print_journals()

    return fixture
