"""Two instances that the tests of a module share."""

from collections.abc import Iterator

import pytest

from tests.exec_wrapper.stores.redis.servers import Instance, running_instance


@pytest.fixture(scope="module")
def _instances(shim_library: str) -> Iterator[tuple[Instance, Instance]]:
    with running_instance(shim_library) as first, running_instance(shim_library) as second:
        yield first, second


@pytest.fixture
def pair(_instances: tuple[Instance, Instance]) -> tuple[Instance, Instance]:
    """Both are empty."""
    for instance in _instances:
        instance.reset()
    return _instances


@pytest.fixture
def one(pair: tuple[Instance, Instance]) -> Instance:
    return pair[0]
