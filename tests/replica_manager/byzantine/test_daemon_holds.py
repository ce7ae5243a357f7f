"""Rule X6: the daemons are stopped before a replacement takes its snapshot, and no server can abuse that."""

import random

import pytest

from exec_wrapper.protocol.http_messages import HttpReply, canonical_reply
from exec_wrapper.protocol.operator_requests import PREFIX
from exec_wrapper.protocol.wire import CONTINUATION_PREFIX, Execute, Executed
from replica_manager.byzantine import jobs, recovery
from replica_manager.byzantine.settings import Application
from replica_manager.protocol.restart_job import RESTART_PAYLOAD
from tests.replica_manager.byzantine.lockstep import START_US, Cell
from tests.simulation.cell.nondeterminism import RewindingDomain
from tests.simulation.fake_domain import FakeDisk


class Domain(RewindingDomain):
    """The row `daemon` says whether the daemon runs. The row `holds` lists the seconds of the job `(restart)`."""

    def __init__(self, name: str, disk: FakeDisk, _image: str) -> None:
        super().__init__(name, 2, disk, random.Random(name))

    def _execute(self, frame: Execute) -> Executed:
        if not frame.payload.startswith(PREFIX):
            return super()._execute(frame._replace(payload=frame.payload.removeprefix(CONTINUATION_PREFIX)))
        payload, reply = b"get a", HttpReply(200, b"OK", [], [b"{}"])
        if frame.payload == RESTART_PAYLOAD:
            payload = b"append holds %d," % ((frame.timestamp_us - START_US) // 1_000_000)
            status = (202, b"Accepted") if self.rows.get(b"daemon") == b"runs" else (200, b"OK")
            reply = HttpReply(*status, [], [])
        executed = super()._execute(frame._replace(payload=payload))
        return executed._replace(reply=canonical_reply(reply, b"", frame.timestamp_us, 1000))


def new_cell(mode: str = "pbft", *, has_daemon: bool = True) -> Cell:
    cell = Cell(mode, application=Application(is_best_effort=True), domain_type=Domain, is_wrapped=True)
    cell.write(20)
    if has_daemon:
        cell.call(CONTINUATION_PREFIX + b"set daemon runs")
    return cell


def holds(cell: Cell) -> list[int]:
    return [int(one) for one in cell[0].domain.rows.get(b"holds", b"").split(b",")[:-1]]


@pytest.mark.parametrize(("mode", "server"), [("pbft", 1), ("rebft", 1), ("rebft", 3)])
def test_no_snapshot_is_taken_until_the_daemons_have_stopped(mode: str, server: int) -> None:
    cell = new_cell(mode)
    cell[server].core.recover()
    cell.run(4000)
    assert len(holds(cell)) >= 4
    assert not any(one.seen("state_given") for one in cell.servers)
    assert (server in cell[server].core.status().passive) == (server == 3)
    cell.call(CONTINUATION_PREFIX + b"set daemon stopped")
    cell.run_until(lambda: cell[server].seen("domain_replaced"), 2000)
    cell.run(1000)
    before = holds(cell)
    cell.run(3000)
    assert holds(cell) == before


def test_a_replacement_waits_only_for_a_limited_time(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(recovery, "HOLD_MS", 3000)
    cell = new_cell()
    cell[1].core.recover()
    cell.run(2900)
    assert not cell[1].seen("domain_replaced")
    cell.run_until(lambda: cell[1].seen("domain_replaced"), 1000)


def test_a_cell_without_daemons_does_not_wait() -> None:
    cell = new_cell(has_daemon=False)
    cell[1].core.recover()
    cell.run_until(lambda: cell[1].seen("domain_replaced"), 500)
    assert holds(cell) == []


def test_a_liar_holds_the_daemons_for_at_most_half_of_the_time(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(jobs, "ASK_INTERVAL_US", 1_000_000)
    monkeypatch.setattr(jobs, "HELD_INTERVALS_MAX", 3)
    cell = new_cell()
    liar = cell[2].core._jobs
    honest = liar._hold_request
    monkeypatch.setattr(liar, "_hold_request", lambda **_: honest(is_wanted=True))
    cell.run(13_000)
    assert 3 < len(holds(cell)) <= 6
