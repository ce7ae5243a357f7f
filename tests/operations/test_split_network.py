"""The private network is really cut while both servers run and have clients: never do both sides answer."""

import os
import sys
import tempfile
from collections.abc import Iterator
from concurrent.futures import Future, wait
from functools import partial
from pathlib import Path

import pytest

from exec_wrapper.examples.key_value_commands import encode_set
from replica_manager.config.address_plan import namespace_name
from replica_manager.deploy.machine.network import namespaces
from replica_manager.deploy.machine.network import partitions as cuts
from replica_manager.protocol.requests import Outcome
from tests.operations.live_cell import COMMAND, SERVICE
from tests.vm.framed_users import Answer, framed_users
from tests.vm.vm_cell import OperatedCell, running
from tests.waiting import until

pytestmark = [pytest.mark.netns, pytest.mark.slow]

CELL = """\
[cell]
name = "t-split-{pid}"
state_dir = "state"
restart = "never"
{assumption}
[service]
{command}
[hypervisor]
cpu_weight_background = 1.0  # or boots wait for every load on this machine
driver = "subprocess"
isolation = "none"
[timeouts]
crash_ms = 2000
fence_delay_ms = 3000
"""
SECOND_SIDE_S = 8.0
"""Time for the other side to go on as well: more than `crash_ms` and `fence_delay_ms` together."""


@pytest.fixture
def cell(assumption: str) -> Iterator[OperatedCell]:
    """Child processes, every member in a network namespace of its own."""
    with tempfile.TemporaryDirectory(prefix="spare-") as directory:
        file = Path(directory) / "cell.toml"
        command = COMMAND.format(python=sys.executable, service=SERVICE)
        file.write_text(CELL.format(pid=os.getpid(), assumption=assumption, command=command))
        with running(OperatedCell(file)) as started:
            yield started


def is_answered(answer: Future[Answer]) -> bool:
    """Whether it was executed and acknowledged; a refusal or a lost connection is no answer."""
    return answer.done() and answer.exception() is None and answer.result()[0] is Outcome.ANSWERED


@pytest.mark.long
@pytest.mark.parametrize(
    ("assumption", "cut_off", "answering"),
    [
        pytest.param("witnesses = 1", 0, {1}, id="the side of the witness, without the leader"),
        pytest.param("witnesses = 1", 1, {0}, id="the side of the witness, with the leader"),
        pytest.param('witnesses = 0\nfencing = "local"', 0, {0}, id="who fences first"),
        pytest.param('witnesses = 0\nfencing = "none"', 0, {0, 1}, id="both without either, as cell check warns"),
    ],
)
def test_who_answers_after_a_split(cell: OperatedCell, cut_off: int, answering: set[int]) -> None:
    """The last case is the control: this cut can split a cell, and this test would see it."""
    with framed_users(cell) as users:
        clients = {server: users.enter(server) for server in cell.servers}
        namespaces.call_in(namespace_name(cell.config.cell.name, f"s{cut_off}"), partial(cuts.cut, "private", "both"))
        answers = {server: user.send(encode_set(b"owner", b"%d" % server)) for server, user in clients.items()}
        until(lambda: all(is_answered(answers[server]) for server in answering), f"{answering} answer")
        wait(answers.values(), SECOND_SIDE_S)
        assert {server for server, answer in answers.items() if is_answered(answer)} == answering
