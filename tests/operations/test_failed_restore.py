"""A restore or an import that fails leaves a one-machine cell its former state."""

from collections.abc import Callable

import pytest

from exec_wrapper.examples.key_value_commands import encode_get
from replica_manager.records.state_files.state_file import StateHead
from tests.operations.live_cell import UNSUPERVISED, LiveCell
from tests.replica_manager.records.state_files.memory_file import file_of

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("mode", ["spare", pytest.param("pbft", marks=pytest.mark.long)])
def test_a_file_of_another_service_does_not_cost_the_state(make_cell: Callable[..., LiveCell], mode: str) -> None:
    cell = make_cell(cell=UNSUPERVISED, mode=mode, crash_ms=30_000)
    file = cell.directory / "wiki.state"
    file.write_bytes(file_of([b"pages"], StateHead("wiki", "dokuwiki", 1, 256 * 1024, 7, 0, 0)))
    cell.ok("cell", "up")
    value = cell.put_and_get(b"kept", b"the only copy")

    code, _, errors = cell.spare("restore", str(file), "--fresh", "--yes")
    assert (code, "dokuwiki" in errors) == (1, True), errors

    cell.ok("cell", "up")
    assert cell.send(encode_get(b"kept")) == [value]
