"""A repeated request gets its reply as long as a server that was serving when it was ordered still serves.

Source: docs/internals/rules.md, L7: each request at most once.
"""

from collections.abc import Callable
from dataclasses import replace

import pytest

from replica_manager.core.admission.admission import Admission
from replica_manager.protocol.member_state import MemberState
from replica_manager.protocol.requests import Outcome, Submission
from tests.replica_manager.core.lockstep_cell import RecordingSink
from tests.simulation.cell.canary import in_part
from tests.simulation.cell.checkers import Model
from tests.simulation.cell.options import CLIENT_TABLE_ENTRIES_MAX, quiet
from tests.simulation.cell.rules import RuleBroken
from tests.simulation.cell.run import Run


class Cell:
    """A simulated cell with one client, which has one request."""

    def __init__(self, f: int) -> None:
        self.run = Run(0, replace(quiet(f), is_upgraded=True, requests_per_client=0))
        self.servers, self.sink = self.run.servers, RecordingSink()
        self.wait(lambda: self.run.world.now_us > 1_000_000)
        self.servers[0].open_client(self.sink, 1)
        self.wait(lambda: bool(self.sink.clients))

    def wait(self, is_over: Callable[[], bool]) -> None:
        assert self.run.world.run_until(self.run.world.now_us + 60_000_000, is_over)

    def ask(self, server: int) -> Outcome:
        self.sink.replies.clear()
        self.servers[server].submit(self.sink, Submission(self.sink.clients[0], 1, b"append k0 x"))
        self.wait(lambda: bool(self.sink.replies))
        return self.sink.replies[0][2]

    def execute(self) -> None:
        """Send the request for the first time, and wait until the cell has dropped its votes and synced its effect."""
        assert self.ask(0) is Outcome.ANSWERED
        self.run.world.run_until(self.run.world.now_us + 3_000_000, lambda: False)

    def replace_server(self, number: int) -> None:
        server = self.servers[number]
        server.stop(with_domains=True)
        server.start(MemberState.LEARNING)

    def await_whole(self) -> None:
        self.wait(self.run.faults.budget.is_whole)

    @property
    def may_lose_reply(self) -> bool:
        """What the simulator's checker allows."""
        return bool(Model(self.run.history, self.run.options.mode, CLIENT_TABLE_ENTRIES_MAX).forgotten)


def test_a_server_that_has_rejoined_sends_the_client_to_one_that_has_not() -> None:
    cell = Cell(1)
    cell.execute()
    cell.replace_server(1)
    cell.await_whole()
    assert [cell.ask(1), cell.ask(0)] == [Outcome.UNAVAILABLE, Outcome.ANSWERED]
    assert not cell.may_lose_reply


@pytest.mark.parametrize("order", [(0, 1), (2, 0, 1)])
def test_servers_that_have_all_rejoined_do_not_send_the_client_in_a_circle(order: tuple[int, ...]) -> None:
    cell = Cell(len(order) - 1)
    cell.execute()
    for number in order:
        cell.replace_server(number)
        cell.await_whole()
    assert cell.ask(order[0]) is Outcome.REPLY_LOST
    assert cell.may_lose_reply


def test_a_restart_loses_the_reply_although_a_server_joins_whose_process_is_older_than_the_request() -> None:
    """A learner need not have the reply, because its domains may load a later snapshot."""
    cell = Cell(2)
    cell.replace_server(1)
    cell.servers[1].hosted.is_full = True
    cell.wait(lambda: cell.servers[0].core.cell.live_servers == (0, 2))
    cell.execute()
    for number in (0, 2):
        cell.servers[number].stop(with_domains=True)
    for number in (0, 2):
        cell.servers[number].start(MemberState.RETURNING)
    life = cell.servers[1].life
    cell.servers[1].hosted.is_full = False
    cell.await_whole()
    assert cell.servers[1].life == life
    assert cell.ask(0) is Outcome.REPLY_LOST
    assert cell.may_lose_reply


class KeepsNoReply(Admission):
    def on_repeated(self, output, effect, first, *, has_others):
        self.on_decided(output, effect.client, effect.number, Outcome.REPLY_LOST)


@pytest.mark.slow
def test_a_reply_that_is_lost_without_a_restart_is_missed() -> None:
    options = replace(quiet(1), is_upgraded=True, clients=8, think_us=10_000)
    with pytest.raises(RuleBroken, match=r"^a reply lasts"):
        Run(1, options, in_part("admission", KeepsNoReply)).go()
