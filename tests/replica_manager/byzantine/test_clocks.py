"""Rule K5: a wrong clock is named, and a liar can accuse only itself."""

import pytest
from msgspec.structs import replace

from replica_manager.byzantine.messages import Beacon
from tests.replica_manager.byzantine.lockstep import Cell

DAY_US = 86_400_000_000


def shift(cell: Cell, server: int, offset_us: int) -> None:
    cell[server].core.context.agreement.wall_us = lambda: cell.wall_us() + offset_us


@pytest.mark.parametrize("mode", ["pbft", "rebft"])
@pytest.mark.parametrize(("server", "offset_s", "words"), [(2, -300, "5 min behind"), (0, 7200, "2 h ahead of")])
def test_every_server_of_an_idle_cell_names_the_wrong_clock(mode: str, server: int, offset_s: int, words: str) -> None:
    cell = Cell(mode)
    shift(cell, server, offset_s * 1_000_000)
    cell.run(5000)
    text = f"the clock of server {server} is {words} the others"
    expected = [{"condition": "clock_skew", "clock_of": f"s{server}", "text": text}]
    assert [one.seen("clock_wrong") for one in cell.servers] == [expected] * 4
    shift(cell, server, 0)
    cell.run(3000)
    assert [(len(one.seen("clock_right")), one.core.status().wrong_clocks) for one in cell.servers] == [(1, {})] * 4


@pytest.mark.parametrize("field", ["wall_us", "lead_us"])
def test_a_liar_accuses_only_itself(field: str) -> None:
    cell = Cell()
    cell.network = lambda sender, _, one: (
        replace(one, **{field: 2**62}) if sender == 3 and isinstance(one, Beacon) else one
    )
    cell.run(6000)
    assert [list(one.core.status().wrong_clocks) for one in cell.servers[:3]] == [[3]] * 3


def test_a_slow_link_makes_no_clock_look_wrong() -> None:
    cell = Cell()
    cell.network = lambda _, __, one: replace(one, wall_us=one.wall_us - 9_000_000) if isinstance(one, Beacon) else one
    cell.run(6000)
    assert not any(one.seen("clock_wrong") for one in cell.servers)


@pytest.mark.parametrize("mode", ["pbft", "rebft"])
def test_the_cell_serves_and_repairs_itself_after_all_clocks_were_a_day_ahead(mode: str) -> None:
    cell = Cell(mode)
    for offset_us in (DAY_US, 0):
        for server in range(4):
            shift(cell, server, offset_us)
        cell.write(3)
        count = cell[1].core.status().recovery.completed
        assert not cell[1].core.recover()
        cell.run_until(lambda count=count: cell[1].core.status().recovery.completed > count)
    # The shell compares this time with the clock, and raises `clock_wrong`.
    assert cell[0].core.context.agreement.history.ledger.time_us > cell.wall_us() + DAY_US // 2
