"""Management commands and periodic jobs in a real cell of child processes with the generic adapter."""

import asyncio
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

import pytest

from exec_wrapper.adapters.outside import ledger
from exec_wrapper.protocol import http_messages as http
from exec_wrapper.protocol.description import Periodic
from exec_wrapper.protocol.operator_requests import COMMAND, JOB, RESTART_JOB, OperatorRequest
from replica_manager.core.manager import ManagerCore
from replica_manager.protocol.control_errors import RequestRefused
from replica_manager.protocol.requests import Outcome
from replica_manager.server.control import service_requests
from replica_manager.server.control.service_requests import ServiceRequests, due_jobs
from tests.exec_wrapper.adapters.http.conftest import Sites
from tests.exec_wrapper.conftest import shim_library  # noqa: F401 - a fixture
from tests.operations.live_cell import LiveCell
from tests.operations.wrapped_cell import wrapped_cell


def test_a_job_is_due_once_when_the_clock_passes_a_multiple_of_its_interval() -> None:
    schedule = {"minute": 60, "hour": 3600}
    assert due_jobs(schedule, 3540, 3599) == []
    assert due_jobs(schedule, 3599, 3600) == ["minute", "hour"]
    assert due_jobs(schedule, 3600, 4000) == ["minute"]
    assert due_jobs(schedule, 4000, 3000) == []


def test_a_job_waits_for_the_end_of_a_hold(monkeypatch: pytest.MonkeyPatch) -> None:
    def order(kind: str, busy_count: int) -> int:
        replies = iter([*[ledger.BUSY] * busy_count, http.HttpReply(200, b"OK", [], [])])

        async def submit(*_: object) -> tuple[Outcome, bytes]:
            return Outcome.ANSWERED, http.canonical_reply(next(replies), b"POST", 0, 999)

        monkeypatch.setattr(service_requests, "submit", submit)
        return asyncio.run(service_requests.order(None, OperatorRequest(kind, "name"))).status  # type: ignore[arg-type]

    monkeypatch.setattr(service_requests, "BUSY_PAUSE_S", 0)
    assert order(JOB, service_requests.BUSY_ATTEMPTS_MAX - 1) == 200
    for kind, busy_count in ((JOB, service_requests.BUSY_ATTEMPTS_MAX), (COMMAND, 5)):
        with pytest.raises(RequestRefused, match="Nothing was changed"):
            order(kind, busy_count)


def test_a_switch_is_prepared_once_the_service_says_that_its_daemons_have_stopped(monkeypatch) -> None:
    recovery = SimpleNamespace(prepares_switches=False, unprepared=None, prepared=None)
    core = ManagerCore.__new__(ManagerCore)
    core.parts = SimpleNamespace(recovery=recovery, settling=None, faults=SimpleNamespace(keeps_server=False))
    server: Any = SimpleNamespace(
        core=core,
        service_watch=SimpleNamespace(plans_restarts=lambda active: active == ["s0.g1"]),
        active_domains=["s0.g1"],
    )
    results = [(Outcome.VOID, b""), *((Outcome.ANSWERED, b"HTTP/1.1 %d X\r\n\r\n" % one) for one in (202, 200))]

    async def submit(_: object, request: OperatorRequest) -> tuple[Outcome, bytes]:
        assert request == OperatorRequest(JOB, RESTART_JOB)
        return results.pop(0)

    def tick() -> tuple[int, str | None]:
        asyncio.run(ServiceRequests(None, server, int).prepare_switch())  # type: ignore[arg-type]
        return len(results), recovery.prepared

    monkeypatch.setattr(service_requests, "submit", submit)
    assert (tick(), recovery.prepares_switches) == ((3, None), True)
    recovery.unprepared = "s0.g3"
    assert [tick() for _ in range(4)] == [(2, None), (1, None), (0, "s0.g3"), (0, "s0.g3")]


@pytest.mark.slow
def test_commands_and_jobs_are_ordered_and_clients_cannot_send_them(
    shim_library: str,  # noqa: F811
    make_cell: Callable[..., LiveCell],
    request: pytest.FixtureRequest,
) -> None:
    sites = Sites(shim_library)
    request.addfinalizer(sites.close)
    description = sites.describe(periodic=[Periodic("failing", 1, command=["note", "fail"])])
    cell = wrapped_cell(make_cell, sites, description)
    cell.ok("cell", "up")

    assert cell.ok("service", "run", "note", "written").strip().isdigit()
    code, _, error = cell.spare("service", "run", "note", "fail")
    assert (code, error.strip()) == (1, "note exited with status 3")
    code, _, error = cell.spare("service", "run", "other")
    assert code == 1
    assert "it has: note" in error

    cell.ask_for(OperatorRequest(COMMAND, "note", ["intruder"]).encode(), Outcome.MALFORMED)
    cell.wait("a periodic job", lambda: bool(cell.events("periodic_job_failed")))
    assert {event["server"] for event in cell.events("periodic_job_failed")} == {0}
    cell.ok("checkpoint")  # Fails unless all four states are equal.
    assert len(list(cell.directory.rglob("notes/written"))) == 4
    assert not list(cell.directory.rglob("notes/intruder"))
