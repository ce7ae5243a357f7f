"""The packages and the test bed."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.hosts.package import build_package
from tests.hosts.testbed import Bed, open_bed


@pytest.fixture(scope="session")
def package(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """This checkout as version 1.0."""
    return build_package(tmp_path_factory.mktemp("package"), "1.0")


@pytest.fixture(scope="session")
def next_package(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """This checkout as version 1.1."""
    return build_package(tmp_path_factory.mktemp("package"), "1.1")


@pytest.fixture
def bed() -> Iterator[Bed]:
    with open_bed() as opened:
        yield opened
