"""The commands of the default mode report what the cell has done, not what was asked for."""

from pathlib import Path
from types import SimpleNamespace

import pytest

from replica_manager.admin import commands, trusted
from replica_manager.api.models import RecoveryRequest
from replica_manager.api.operations import recovery
from replica_manager.protocol.control_errors import ControlError, ControlTimeout, ControlUnavailable, RequestRefused
from replica_manager.protocol.reasons import NOT_OPEN, TOO_FEW_LEFT, display_reason
from replica_manager.protocol.status import NO_STATUS, EndedRecovery
from tests.operations.live_cell import LiveCell


@pytest.fixture
def config(tmp_path: Path, monkeypatch):
    monkeypatch.setattr(trusted, "order", lambda *_: {"number": 1})
    monkeypatch.setattr(trusted, "POLL_S", 0)
    monkeypatch.setattr(trusted, "DOWN_S", 0)
    return LiveCell(tmp_path).config


def show(monkeypatch, *views):
    """Each view is the last recovery of server 0, or the error of both servers."""
    remaining = iter(views)

    def look(_config):
        if isinstance(found := next(remaining), ControlError):
            return SimpleNamespace(answers={}, silent={0: found, 1: found}, newest=NO_STATUS)
        return SimpleNamespace(answers={0: SimpleNamespace(last_recovery=found)}, silent={})

    monkeypatch.setattr(trusted, "look_at_servers", look)


def test_a_server_that_was_not_renewed_fails_the_recovery(config, monkeypatch):
    show(monkeypatch, EndedRecovery(1, "lightweight", [0], {}))
    outcome = recovery(config, RecoveryRequest(kind="lightweight"))(print)
    assert not outcome.is_success
    assert ("skipped", "server 1: the server left the cell") in outcome.rows


def test_the_title_names_the_kind_that_has_run(config, monkeypatch):
    show(monkeypatch, ControlTimeout("the host is slow"), EndedRecovery(1, "resilient", [0, 1], {}))
    outcome = recovery(config, RecoveryRequest(kind="lightweight"))(print)
    assert (outcome.is_success, outcome.title) == (True, "Resilient recovery")


def test_a_stop_of_the_cell_ends_the_wait(config, monkeypatch):
    show(monkeypatch, *[ControlUnavailable("no process is listening")] * 2)
    with pytest.raises(commands.Interrupted, match="recovery 1 was interrupted"):
        trusted.recover(config, print, 600, is_resilient=False, is_fixed=True)
    with pytest.raises(commands.Interrupted, match="roll-out 1 was interrupted"):
        trusted.wait_for_end(config, 1, print, 600)


def test_a_range_fails_if_one_of_its_requests_stays_open(config, monkeypatch):
    reasons = {1: TOO_FEW_LEFT, 3: NOT_OPEN}

    def order(_config, call, **_):
        if reason := reasons.get(call.parameters["sequence"]):
            raise RequestRefused("no_effect", f"it is unchanged: {display_reason(reason)}")

    monkeypatch.setattr(commands, "order", order)
    monkeypatch.setattr(commands, "find_hung", lambda _: {})
    assert commands.resolve_all(config, 2, 3, "skip", print) == [2]
    with pytest.raises(ControlError, match=r"refused for 1; .*too few would remain"):
        commands.resolve_all(config, 1, 3, "skip", print)
