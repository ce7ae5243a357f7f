"""The fake cell, as a fixture."""

from collections.abc import Iterator

import pytest

from tests.replica_manager.admin.byzantine.fake_servers import FakeByzantineCell
from tests.replica_manager.conftest import LoopThread


@pytest.fixture
def cell(tmp_path_factory: pytest.TempPathFactory, loop_thread: LoopThread) -> Iterator[FakeByzantineCell]:
    it = FakeByzantineCell(tmp_path_factory.mktemp("cell"), loop_thread)
    yield it
    it.close()
