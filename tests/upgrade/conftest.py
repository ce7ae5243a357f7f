"""Cells for a test, and older programs."""

from pathlib import Path

import pytest

from tests.operations.conftest import make_cell
from tests.upgrade.recordings import VERSIONS, unpack_program

__all__ = ["make_cell"]


@pytest.fixture(scope="session")
def programs(tmp_path_factory: pytest.TempPathFactory) -> dict[int, Path]:
    """The program of each version. The tests share them, so that each module is compiled once."""
    return {version: unpack_program(version, tmp_path_factory.mktemp("release")) for version in VERSIONS}
