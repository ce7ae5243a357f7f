"""A cell that has had a state starts empty only if the operator says so (rule D5)."""

import shutil

import pytest

from replica_manager.state.presence import record_file
from tests.operations.live_cell import UNSUPERVISED
from tests.operations.test_point_in_time import append, digest_of
from tests.operations.test_standby_commands import MakeCell, refusal

pytestmark = [pytest.mark.slow, pytest.mark.long]


@pytest.mark.parametrize("mode", ["spare", "pbft"])
def test_after_a_loss_of_all_disks_both_ways_in_the_hint_work(make_cell: MakeCell, mode: str) -> None:
    cell = make_cell(cell=UNSUPERVISED, mode=mode, crash_ms=30_000, rest='[backup]\ndirectory = "saved"\n')
    cell.up()
    empty = digest_of(cell)
    append(cell, "kept")
    backup = cell.json("backup", "--no-load")
    for words, digest in ((("restore", backup["file"]), backup["digest"]), (("cell", "up", "--fresh"), empty)):
        cell.down()
        shutil.rmtree(cell.paths.state_dir)
        assert "records it" in refusal(cell, "cell", "up")
        record_file(cell.config).unlink()  # Release 0.4.0 wrote none.
        assert "has backups of it" in refusal(cell, "cell", "up")
        cell.ok(*words)
        assert digest_of(cell) == digest
