"""What the agreed state decides about envelopes: their time (W2), and whether the cell takes them (W4)."""

import pytest

from exec_wrapper.adapters.http.runner import member_contexts
from exec_wrapper.protocol import groups
from exec_wrapper.service_adapter import RequestContext
from replica_manager.core.cell.entries import HaltRollOut, OpenClient, Request, VersionRaised
from replica_manager.protocol.modes import mode_of
from replica_manager.protocol.version import FLOOR_VERSION
from replica_manager.server.group_ports import takes_groups
from tests.replica_manager.core.cell.transitions.rolling_cell import FRESH, NEW, OLD, Cell


def new_cell(determinism: str = "best-effort", is_settled: bool = True) -> Cell:
    cell = Cell(is_settled=is_settled)
    cell.state.mode = mode_of("spare", 1, determinism)
    cell.order(VersionRaised(FLOOR_VERSION, 0))
    return cell


def test_w2_the_times_of_members_rise_although_the_clock_stands_still() -> None:
    cell, times_us = new_cell(), []
    client = cell.order(OpenClient(bytes(16), 0))[0].client
    for number, count in enumerate((1, groups.MEMBERS_MAX, 2, 1), 1):
        payload = groups.encode_envelope([b"POST /"] * count) if count > 1 else b"POST /"
        (accepted,) = cell.order(Request(client, number, 1000, bytes(16), payload))
        contexts = list(member_contexts(RequestContext(0, accepted.timestamp_us, accepted.seed), count))
        times_us += [one.timestamp_us for one in contexts]
        assert len({one.seed for one in contexts}) == count
    assert times_us == sorted(set(times_us))


def test_w4_groups_need_a_best_effort_cell_that_knows_its_images() -> None:
    cells = [new_cell(), new_cell(determinism="strict"), new_cell(is_settled=False)]
    assert [takes_groups(cell.state, bool) for cell in cells] == [True, False, False]


@pytest.mark.parametrize("able", [{OLD}, {NEW}, {OLD, NEW}])
def test_w4_a_roll_out_and_its_roll_back_need_both_images_to_be_able(able: set[str]) -> None:
    cell = new_cell()
    assert takes_groups(cell.state, able.__contains__) == (OLD in able)
    for step in (lambda: cell.roll(0, 1), lambda: cell.replace(FRESH), lambda: cell.order(HaltRollOut(1, "a test"))):
        step()
        assert takes_groups(cell.state, able.__contains__) == (len(able) == 2)
