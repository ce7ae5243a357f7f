"""`spare service quota` on cells of processes. `tests/exec_wrapper/test_guide.py` covers the mode `spare`."""

import json
import sys
from collections.abc import Callable
from pathlib import Path

import pytest

from tests.operations.live_cell import LiveCell

SERVICE = """
import sys
from exec_wrapper.main import run
from exec_wrapper.records import RecordAdapter
run(RecordAdapter(lambda *_: b"", "data", service="empty", is_labelled=True), sys.argv[1], "")
"""


@pytest.mark.long
@pytest.mark.parametrize("mode", [pytest.param("pbft", marks=pytest.mark.release), "rebft"])
def test_the_operator_changes_the_quota_on_every_replica(make_cell: Callable[..., LiveCell], mode: str) -> None:
    command = ["env", f"PYTHONPATH={Path(__file__).parents[2]}", sys.executable, "-c", SERVICE, "unix:{channel}"]
    cell = make_cell(mode=mode, service_lines=f'command = {json.dumps(command)}\nlisten = "framed"', crash_ms=20_000)
    cell.ok("cell", "up")
    assert cell.ok("service", "quota", "5000") == "0 of 5000 bytes are used\n"
    assert json.loads(cell.ok("service", "quota", "-o", "json"))["quota_bytes"] == 5000
    assert "all equal" in cell.ok("checkpoint")
