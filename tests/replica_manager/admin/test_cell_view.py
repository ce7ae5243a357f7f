"""One view of a cell out of what its servers say."""

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

from replica_manager.admin.cell_view import CellView, look, servers_here
from replica_manager.admin.event_reader import EventQuery, read_events
from replica_manager.config.loader import load
from replica_manager.config.schema import Config
from replica_manager.protocol.control_errors import ControlUnavailable
from tests.replica_manager.conftest import LoopThread
from tests.replica_manager.fake_cell import FakeCell


@pytest.fixture
def cell(tmp_path: Path, loop_thread: LoopThread) -> Iterator[FakeCell]:
    """A cell of two fake servers."""
    it = FakeCell(tmp_path, loop_thread)
    yield it
    it.close()


def over_hosts(cell: FakeCell) -> Config:
    """The same cell, as if every server had a host of its own; on this one only server 0 has files."""
    config = load(cell.file)
    (cell.paths.runtime("server", 1)).rename(cell.file.parent / "another host")
    return replace(config, cell=replace(config.cell, kind="hosts"))


def rows(*live: bool) -> list[dict[str, Any]]:
    """What a server says of all."""
    return [{"server": number, "live": is_live} for number, is_live in enumerate(live)]


def test_servers_on_other_hosts_are_not_asked_and_do_not_make_the_cell_degraded(cell: FakeCell) -> None:
    config = over_hosts(cell)
    assert servers_here(config) == [0]
    view = look(config)
    assert (view.state, view.elsewhere, dict(view.silent)) == ("serving", [1], {})
    assert view.state_of(1) == "elsewhere"


def test_a_server_on_another_host_counts_as_the_others_see_it(cell: FakeCell) -> None:
    answer = {"state": "serving", "delivered": 1, "servers": rows(True, False)}
    view = CellView(load(cell.file), {0: answer}, {}, elsewhere=[1])
    assert (view.state, view.state_of(0), view.state_of(1)) == ("degraded", "serving", "not live")


def test_events_are_those_of_this_host(cell: FakeCell) -> None:
    config, query = over_hosts(cell), EventQuery(10, None)
    cell.servers[0].log.record("leader_changed", leader="s0")
    assert {event["server"] for event in read_events(config, [0, 1], query)} == {0}
    with pytest.raises(ControlUnavailable, match="server 1: not on this machine"):
        read_events(config, [1], query)
