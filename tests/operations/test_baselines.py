"""Real cells in the modes that SPARE is measured against: they serve, and survive what they are there to survive.

Source: SPARE §4.11.1; decision 0025.
"""

import os
import signal
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from benchmarks.harness.cell import KEY_VALUE, MeasuredCell, MeasuredPlan, MeasuredService, measured_cell
from replica_manager.protocol.modes import ModeName, mode_of
from tests.benchmarks.linearizability.loaded_cell import assert_answered_and_linearizable, load_and_hurt
from tests.operations.command_line import run_forked
from tests.operations.live_cell import LiveCell
from tests.waiting import TIMEOUT_S, until

pytestmark = pytest.mark.slow

LYING = MeasuredService(
    "framed",
    (*KEY_VALUE.command[:-1], "tests.operations.lying_service", "--liar", "s1.g1", "--channel", "{channel}"),
)
"""The first domain of server 1 gives wrong replies after a while."""


@contextmanager
def cell_of(directory: Path, mode: ModeName, service: MeasuredService = KEY_VALUE) -> Iterator[MeasuredCell]:
    with measured_cell(MeasuredPlan(directory, mode, service=service, name="test"), lambda _: None) as cell:
        yield cell


def roles(cell: MeasuredCell, server: int = 0) -> dict[str, str]:
    return {row["domain"]: row["role"] for row in cell.status(server)["domains"]}


def kill_server(cell: MeasuredCell) -> None:
    os.kill(cell.manager_pid(1), signal.SIGKILL)


def kill_domain(cell: MeasuredCell) -> None:
    os.kill(cell.domain_pid("s1.g1"), signal.SIGKILL)


@pytest.mark.long
@pytest.mark.parametrize("mode", ["crash", "appbft"])
def test_a_server_is_killed_under_load_and_every_request_is_answered_once(tmp_path: Path, mode: ModeName) -> None:
    """What clients see is linearizable. A recovery is refused, because no passive domain could take over."""
    path = tmp_path / "history.jsonl"
    with cell_of(tmp_path / "cell", mode) as cell:
        servers = mode_of(mode, 1).server_count
        assert roles(cell) == {f"s{server}.g1": "active" for server in range(servers)}
        assert {status["state"] for status in cell.statuses()} == {"serving"}
        code, _, error = run_forked(["recover", "-c", str(cell.file)], dict(os.environ), TIMEOUT_S)
        assert (code, f'mode = "{mode}" has no passive domains' in error) == (1, True)
        counts = load_and_hurt(cell, path, kill_server)
        until(lambda: roles(cell)["s1.g1"] == "retired", "the departure of server 1")
        assert cell.status(0)["threshold"] == (1 if mode == "crash" else 2)
    assert_answered_and_linearizable(counts, path)


@pytest.mark.long
@pytest.mark.parametrize("mode", ["crash", "appbft"])
def test_a_server_whose_domain_was_killed_comes_back_with_one_that_holds_the_state(
    tmp_path: Path, mode: ModeName
) -> None:
    """It leaves and joins again, as any server none of whose domains can vote; states are compared then."""
    path = tmp_path / "history.jsonl"
    with cell_of(tmp_path / "cell", mode) as cell:
        counts = load_and_hurt(cell, path, kill_domain)
        until(cell.serves, "a whole cell")
        assert roles(cell)["s1.g2"] == "active"
        digests = cell.checkpoint()["digests"]
        assert len(digests) == mode_of(mode, 1).server_count
        assert len(set(digests.values())) == 1
    assert_answered_and_linearizable(counts, path)


@pytest.mark.long
def test_appbft_outvotes_a_lying_domain_and_goes_on_without_it(tmp_path: Path) -> None:
    """Clients see nothing but right replies; the liar is convicted."""
    path = tmp_path / "history.jsonl"
    with cell_of(tmp_path / "cell", "appbft", LYING) as cell:
        counts = load_and_hurt(cell, path, lambda _cell: None)
        until(lambda: any(row["domain"] == "s1.g1" for row in cell.status(0)["convicted"]), "the conviction")
    assert_answered_and_linearizable(counts, path)


@pytest.mark.long
def test_a_cell_that_has_served_keeps_its_mode(make_cell: Callable[..., LiveCell]) -> None:
    """Its log and its disks are those of the former one; put back, it goes on."""
    cell = make_cell(cell='mode = "crash"')
    cell.ok("cell", "up")
    cell.ok("cell", "down", "--yes")
    text = cell.file.read_text()
    cell.file.write_text(text.replace('mode = "crash"', 'mode = "spare"'))
    code, _, error = cell.spare("cell", "up")
    assert code == 1
    assert 'contains the state of a cell with mode = "crash" and f = 1' in error
    cell.file.write_text(text)
    cell.ok("cell", "up")
