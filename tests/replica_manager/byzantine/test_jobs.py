"""Rule K6: a periodic job runs once per interval, whatever `f` servers do."""

from typing import Any

import msgspec
import pytest

from agreement.pbft.certificates import Signatures, joint_request, statement
from agreement.pbft.membership import OPERATOR
from agreement.pbft.messages import JOINT_KIND, Reconfigure, Request
from exec_wrapper.protocol.operator_requests import RESTART_JOB
from replica_manager.byzantine import jobs
from replica_manager.byzantine.messages import Cosigned
from tests.agreement.pbft.fake_signer import FakeSigner, key_of, membership_of
from tests.replica_manager.byzantine.job_cell import runs, wrapped_cell
from tests.replica_manager.byzantine.lockstep import Cell


def restart(cell: Cell) -> None:
    for server in cell.servers:
        server.start()


@pytest.mark.parametrize("mode", ["pbft", "rebft"])
@pytest.mark.parametrize("fault", ["none", "crash", "no signatures", "false signatures", "clock"])
def test_each_job_runs_once_per_interval(mode: str, fault: str) -> None:
    cell = wrapped_cell(mode)

    def network(sender: int, _: int, message: Any) -> Any:
        if sender == 2 and isinstance(message, Cosigned) and fault.endswith("signatures"):
            return None if fault == "no signatures" else msgspec.structs.replace(message, signature=bytes(16))
        return message

    cell.network, cell[2].is_up = network, fault != "crash"
    if fault == "clock":
        cell[2].core.context.agreement.wall_us = lambda: cell.wall_us() + 3_600_000_000
    cell.run(10_500)
    assert (runs(cell, "often"), runs(cell, "seldom")) == ([*range(1, 11)], [5, 10])
    assert cell[1].seen("periodic_job_failed") == [{"job": "seldom", "reason": "exit status 1"}] * 2


def test_runs_that_were_missed_merge_and_none_is_repeated_after_a_restart() -> None:
    cell = wrapped_cell()
    cell.run(2500)
    cell.now_ms += 20_000
    restart(cell)
    cell.run(1000)
    assert runs(cell, "seldom") == [22]
    before = runs(cell, "often")
    restart(cell)
    cell.run(400)
    assert (runs(cell, "often"), runs(cell, "seldom")) == (before, [22])


def test_only_f_plus_one_servers_of_this_epoch_can_speak_for_the_operator_and_never_command() -> None:
    first, signer = membership_of(), FakeSigner(*map(key_of, range(4)))

    def is_valid(request: Request, servers: list[int], membership: Any = first) -> bool:
        data = statement(first, JOINT_KIND, 0, 0, request.digest)
        signed = joint_request(request, {one: signer.sign(key_of(one % 4), data) for one in servers})
        return not Signatures(signer).objection_to(membership, signed)

    job = Request(OPERATOR, jobs.JOB_SESSION, 1, 0, (b"job",))
    assert is_valid(job, [0, 3])
    assert not any(is_valid(job, servers) for servers in ([], [3], [3, 7]))
    assert not is_valid(job, [0, 3], first.successor())
    changes: list[dict[str, Any]] = [{"session": 0}, {"client": "alice"}, {"command": Reconfigure(first.successor())}]
    assert not any(is_valid(msgspec.structs.replace(job, **one), [0, 1, 2, 3]) for one in changes)


@pytest.mark.parametrize("mode", ["pbft", "rebft"])
def test_a_lost_write_is_reported_to_the_service_only_if_f_plus_one_servers_know_of_one(mode: str) -> None:
    cell = wrapped_cell(mode)
    cell[0].core.note_loss(is_reported=True)
    cell.run(3000)
    assert runs(cell, "report") == []
    cell[2].core.note_loss(is_reported=True)
    cell.run(3000)
    assert (runs(cell, "report"), runs(cell, "often")) == ([3], [1, 2, 3, 4, 5])


def lose_daemon(cell: Cell, server: int, duration_ms: int) -> None:
    """The server's domain has no daemon in any run during this time."""
    for _ in range(0, duration_ms, 1000):
        cell[server].core._domains.serving.daemon_lost_us = cell.wall_us()
        cell.run(1000)


@pytest.fixture
def _short_restarts(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(jobs, "ASK_INTERVAL_US", 1_000_000)
    monkeypatch.setattr(jobs, "STOP_US", 1_500_000)


@pytest.mark.usefixtures("_short_restarts")
@pytest.mark.parametrize("mode", ["pbft", "rebft"])
def test_a_server_that_has_lost_a_daemon_gets_one_graceful_restart(mode: str) -> None:
    cell = wrapped_cell(mode)
    cell.run(2000)
    assert runs(cell, RESTART_JOB) == []
    lose_daemon(cell, 2, 2000)
    cell.run(4000)
    assert (runs(cell, RESTART_JOB), cell[2].core._domains.serving.is_outvoted) == ([2], False)


@pytest.mark.usefixtures("_short_restarts")
def test_a_domain_that_keeps_losing_daemons_is_outvoted_and_its_peers_limit_the_restarts() -> None:
    cell = wrapped_cell()
    lose_daemon(cell, 2, 4000)
    feeds = [server.core._domains.serving for server in cell.servers]
    assert (len(runs(cell, RESTART_JOB)), feeds[2].is_outvoted) == (2, False)
    lose_daemon(cell, 2, 12_000)
    assert [feed.is_outvoted for feed in feeds] == [False, False, True, False]
    assert len(runs(cell, RESTART_JOB)) == len(cell.servers)
