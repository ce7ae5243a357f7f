"""The packages, the test bed, and a deployed cell that the tests of a file share."""

import contextlib
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.hosts.front import pebble_on
from tests.hosts.layers import CURRENT, NEXT, installed, package_of
from tests.hosts.pebble import Pebble
from tests.hosts.sharing import SharedCell
from tests.hosts.testbed import Bed, open_bed


@pytest.fixture
def package() -> Path:
    return package_of(CURRENT)


@pytest.fixture
def next_package() -> Path:
    return package_of(NEXT)


@pytest.fixture
def bed(request: pytest.FixtureRequest) -> Iterator[Bed]:
    """An empty test bed. Its guests have the package installed, unless the test chooses other layers."""
    failures = request.session.testsfailed
    with open_bed() as opened:
        opened.layers = installed(CURRENT)
        yield opened
        if request.session.testsfailed > failures:
            opened.print_journals()


@pytest.fixture
def pebble(bed: Bed, tmp_path: Path) -> Iterator[Pebble]:
    with pebble_on(bed, tmp_path) as running:
        yield running


@pytest.fixture(scope="module")
def shared_cell() -> Iterator[SharedCell]:
    with contextlib.closing(SharedCell()) as shared:
        yield shared
