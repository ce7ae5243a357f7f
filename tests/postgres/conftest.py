from collections.abc import Iterator

import pytest

from tests.postgres.replicas import Replicas, running_replicas


@pytest.fixture(scope="package")
def _running() -> Iterator[Replicas]:
    with running_replicas() as running:
        yield running


@pytest.fixture
def replicas(_running: Replicas) -> Iterator[Replicas]:
    """An empty database. The test fails if its replicas ever differ, or end with different states."""
    try:
        yield _running
        _running.assert_equal()
    finally:
        _running.reset()
