"""A real cell of processes under the recording load: what its clients see is linearizable, also when things die."""

import os
import signal
from collections.abc import Callable
from pathlib import Path

import pytest

from benchmarks.harness.cell import MeasuredCell, null_cell
from tests.benchmarks.linearizability.loaded_cell import assert_answered_and_linearizable, load_and_hurt

pytestmark = pytest.mark.slow

CLIENTS = 10


@pytest.mark.long
@pytest.mark.parametrize(
    ("victim_of", "has_lost_connections"),
    [
        pytest.param(lambda cell: cell.domain_pid("s0.g1"), False, id="a-domain"),
        pytest.param(lambda cell: cell.manager_pid(1 - cell.leader()), True, id="a-following-server"),
        pytest.param(lambda cell: cell.manager_pid(cell.leader()), True, id="the-leading-server"),
    ],
)
def test_a_process_is_killed_under_load_and_the_history_is_linearizable(
    tmp_path: Path, victim_of: Callable[[MeasuredCell], int], has_lost_connections: bool
) -> None:
    """And with one fault of `f = 1` every request is answered in the end."""
    path = tmp_path / "history.jsonl"
    with null_cell(tmp_path / "cell", lambda _: None) as cell:
        victim = victim_of(cell)
        counts = load_and_hurt(cell, path, lambda _: os.kill(victim, signal.SIGKILL), CLIENTS)
        reads = sum(cell.ask(server).get("reads", {}).get("answered", 0) for server in cell.servers)
    assert reads > 0, "the history must include unordered reads"
    assert (counts["moved"] > 0) == has_lost_connections, counts
    assert_answered_and_linearizable(counts, path)
