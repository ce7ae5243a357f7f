"""The preparation of a planned stop, against scripted servers and a simulated clock."""

from collections.abc import Iterator
from itertools import chain, repeat
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest

from exec_wrapper.adapters.daemons.rules import Life
from exec_wrapper.protocol.outside_messages import pack
from replica_manager.admin import operations
from replica_manager.deploy import migration
from replica_manager.protocol.control_errors import ControlTimeout, RequestRefused
from replica_manager.protocol.health import Kind
from replica_manager.protocol.requests import Outcome
from replica_manager.protocol.restart_job import RESTART_PAYLOAD, restart_status
from replica_manager.protocol.status import NO_STATUS, Condition, Status
from replica_manager.server.replica import ReplicaServer
from replica_manager.state.moving import dump_gaps, running_daemons


class Cell:
    """Answers the job with `statuses`, and then always with the last of them."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch, *statuses: int | Exception, f: int = 0) -> None:
        self.config: Any = SimpleNamespace(cell=SimpleNamespace(is_byzantine=f > 0, has_tpms=False, f=f))
        self.state, self.now_s, self.order_count = "serving", 0.0, 0
        self.answers: dict[int, Any] = {0: Status.of(plans_restarts=True), 1: NO_STATUS}
        self.lines: list[str] = []
        self.kinds_after_job: list[Kind] = []
        self._statuses: Iterator[int | Exception] = chain(statuses, repeat(statuses[-1]))
        monkeypatch.setattr(operations, "look_at_servers", lambda _: self)
        monkeypatch.setattr(operations, "operations_of", lambda _: self)
        monkeypatch.setattr(operations, "time", SimpleNamespace(monotonic=lambda: self.now_s, sleep=self._sleep))

    def _sleep(self, duration_s: float) -> None:
        self.now_s += duration_s

    def order_restart(self, _config: object, limit_s: float) -> int:
        assert 0 < limit_s <= operations.STOP_LIMIT_S
        self.order_count += 1
        self.answers[1] = Status.of(conditions=[Condition("degraded", kind, "") for kind in self.kinds_after_job])
        if isinstance(status := next(self._statuses), Exception):
            raise status
        return status

    def prepare(self, *, is_paused: bool = False) -> int:
        return operations.prepare_stop(self.config, self.lines.append, is_paused=is_paused)

    @property
    def warnings(self) -> str:
        return "\n".join(line for line in self.lines if line.startswith("warning: "))


def test_the_job_is_repeated_until_no_daemon_runs(monkeypatch: pytest.MonkeyPatch) -> None:
    cell = Cell(monkeypatch, 202, 0, 503, 202, 200)
    assert (cell.prepare(), cell.order_count, cell.warnings) == (200, 5, "")


@pytest.mark.parametrize(
    ("state", "claims", "f"),
    [("serving", [False, False], 0), ("serving", [], 0), ("not_serving", [True], 0), ("serving", [True, False], 1)],
    ids=["not asked for", "an earlier release", "not serving", "only a server that may lie"],
)
def test_other_cells_are_left_alone(monkeypatch: pytest.MonkeyPatch, state: str, claims: list[bool], f: int) -> None:
    cell = Cell(monkeypatch, 200, f=f)
    cell.state, cell.answers = (
        state,
        {9: NO_STATUS} | {one: Status.of(plans_restarts=claim) for one, claim in enumerate(claims)},
    )
    assert (cell.prepare(), cell.order_count, cell.lines, cell.now_s) == (0, 0, [], 0)


@pytest.mark.parametrize(
    ("status", "warning", "waited_s"),
    [(202, "a daemon has not stopped", 60), (0, "not ready to stop", 60), (ControlTimeout("silent"), "(silent)", 0)],
)
def test_a_failure_is_only_a_warning(
    monkeypatch: pytest.MonkeyPatch, status: int | Exception, warning: str, waited_s: int
) -> None:
    cell = Cell(monkeypatch, status)
    assert cell.prepare() != 200
    assert warning in cell.warnings
    assert waited_s <= cell.now_s < waited_s + 1


@pytest.mark.parametrize("state", ["starting", "not_serving"])
@pytest.mark.parametrize("ends", [True, False])
def test_a_stop_waits_for_a_busy_kept_server_or_warns(monkeypatch: pytest.MonkeyPatch, state: str, ends: bool) -> None:
    def look(_config: object) -> Cell:
        cell.state = "serving" if ends and cell.now_s > 20 else state
        return cell

    cell = Cell(monkeypatch, 200)
    stalled = [Condition("not_serving", Kind.REQUESTS_STALLED, "")] * (state == "not_serving")
    cell.answers[0] |= Status.of(keeps_server=True, conditions=stalled)
    monkeypatch.setattr(operations, "look_at_servers", look)
    assert (cell.prepare(), "only in memory" in cell.warnings) == ((200, False) if ends else (0, True))


def test_a_stop_does_not_wait_long_for_daemons_without_a_gateway(monkeypatch: pytest.MonkeyPatch) -> None:
    cell = Cell(monkeypatch, 202)
    cell.answers[0] |= Status.of(conditions=[Condition("warning", Kind.NO_GATEWAY, "")])
    assert (cell.prepare(), cell.now_s < 5, "no gateway" in cell.warnings) == (202, True, True)


def test_unsaved_work_that_the_job_finds_is_shown(monkeypatch: pytest.MonkeyPatch) -> None:
    cell = Cell(monkeypatch, 200)
    cell.kinds_after_job = [Kind.WRITES_LOST]
    assert (cell.prepare(), "unsaved_work" in cell.warnings) == (200, True)


@pytest.mark.parametrize(("before", "paused", "exports"), [(200, 200, True), (200, 202, False), (202, 202, True)])
def test_an_upgrade_exports_a_running_daemon_only_if_it_could_not_be_stopped(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, before: int, paused: int, exports: bool
) -> None:
    cell = Cell(monkeypatch, before, paused)
    monkeypatch.setattr(migration, "export_state", Mock(side_effect=InterruptedError))
    upgrade = migration.Migration.__new__(migration.Migration)
    upgrade._config, upgrade._report, upgrade.old = cell.config, cell.lines.append, tmp_path / "before.state"
    upgrade.stop_daemons()
    cell.state, cell.lines[:], cell.order_count = "not_serving", [], 0
    with pytest.raises(InterruptedError if exports else RequestRefused):
        upgrade.run()
    assert (cell.order_count, "has not stopped" in cell.warnings) == (1, paused == 202)


@pytest.mark.parametrize(
    ("payload", "is_retired", "is_admitted"),
    [(RESTART_PAYLOAD, False, True), (RESTART_PAYLOAD, True, False), (b"POST / HTTP/1.1\r\n\r\n", False, False)],
)
def test_a_pause_admits_only_the_job_unless_a_standby_takes_over(
    payload: bytes, is_retired: bool, is_admitted: bool
) -> None:
    server, sink = Mock(), Mock()
    server.pause.is_paused, server.pause.is_retired, server.maintenance.is_stopping = True, is_retired, False
    server.tally.outcomes = {Outcome.UNAVAILABLE: 0}
    ReplicaServer.submit(server, sink, Mock(payload=payload))
    assert (server.core.submit.called, sink.replied.called) == (is_admitted, not is_admitted)


def test_only_a_voted_reply_has_a_status() -> None:
    reply = b"HTTP/1.1 202 Accepted\r\n\r\n"
    results = [(Outcome.ANSWERED, reply), (Outcome.DISPUTED, reply), (Outcome.ANSWERED, b"nonsense")]
    assert [restart_status(*one) for one in results] == [202, 0, 0]


def test_a_dump_names_the_daemons_that_were_running(tmp_path: Path) -> None:
    running = pack(Life(history="a1"))
    for name, record in {"daemon.a": running, "daemon.b": pack(Life()), "daemon.c": b"7\n", "mail.d": running}.items():
        (tmp_path / name).write_bytes(record)
    assert (running_daemons(tmp_path), running_daemons(tmp_path / "absent")) == (["a"], [])
    assert dump_gaps(tmp_path, ["a", "b"]) == ["any job that a running daemon had in hand: a"]


def test_a_dump_names_the_memory_and_the_daemons_of_a_running_kept_server(tmp_path: Path) -> None:
    (tmp_path / "daemon.(server)").write_bytes(pack(Life()))
    assert dump_gaps(tmp_path, ["worker"]) == []
    (tmp_path / "daemon.(server)").write_bytes(pack(Life(history="a1")))
    memory, jobs = dump_gaps(tmp_path, ["worker"])
    assert ("memory" in memory, jobs.endswith("in hand: worker")) == (True, True)
    assert dump_gaps(tmp_path, []) == [memory]
