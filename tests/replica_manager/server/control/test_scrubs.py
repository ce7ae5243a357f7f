"""The schedule of scrubs and recoveries. `tests/operations/test_scrubs.py` runs it."""

import tomllib
from pathlib import Path

import pytest

from replica_manager.hosts.new_cell import create_cell
from replica_manager.server.control.scrubs import Timetable


def test_the_servers_take_turns_and_an_unfinished_scrub_is_repeated_early_but_not_at_once() -> None:
    assert [Timetable(1000).due_s(800, turn) for turn in (0.5, 1)] == [1400, 1800]
    assert Timetable(1000, scrub_s=1450).due_s(800, 0.5) == 2250
    assert Timetable(1000, began_s=2250, scrub_s=1450).due_s(800, 0.5) == 2350


def test_a_clock_that_was_far_ahead_postpones_nothing() -> None:
    assert Timetable(1000, scrub_s=9e9, recovery_s=9e9).not_after(2000) == Timetable(1000, None, 2000, 2000)


@pytest.mark.parametrize("service", ["key-value", "wordpress", "postgresql"])
@pytest.mark.parametrize("mode", ["spare", "rebft"])
def test_a_new_cell_recovers_daily(tmp_path: Path, service: str, mode: str) -> None:
    create_cell(tmp_path, service, "lxc", (), mode=mode)
    assert tomllib.loads((tmp_path / "spare.toml").read_text())["recovery"] == {"interval_s": 86_400}
