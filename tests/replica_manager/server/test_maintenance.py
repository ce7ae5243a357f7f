"""What maintenance silences, what it does not, and how a member remembers its own across a restart."""

import os
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

from agreement.identifiers import MemberId
from replica_manager.config.paths import CellPaths
from replica_manager.config.schema import Config
from replica_manager.protocol.maintenance import Maintenance
from replica_manager.records.events.catalog import KINDS
from replica_manager.records.events.log import EventLog
from replica_manager.records.events.severity import severity_of
from replica_manager.server.maintenance import REPLACEMENT_VARIABLE, MaintenanceState
from tests.operations.live_cell import LiveCell

S0, S1, W0 = MemberId.server(0), MemberId.server(1), MemberId.witness(0)


class Member:
    """One process of server 0."""

    def __init__(self, config: Config) -> None:
        self.state, self.log = MaintenanceState(config, S0, lambda: self), EventLog(0, lambda: 0)
        self.links, self.sent = [S1, W0], list[MemberId]()
        self.log.is_planned = self.state.explains

    def record(self, kind: str, /, **data: Any) -> None:
        self.log.record(kind, **data)

    def linked_peers(self) -> list[MemberId]:
        return self.links

    def post_maintenance(self, member: MemberId, message: Maintenance) -> None:
        self.sent.append((member, message.is_on))

    def severity(self, kind: str, **data: Any) -> str:
        self.log.record(kind, **data)
        return severity_of(kind, self.log.since(-1, 1)[0].data)

    def kinds(self) -> list[str]:
        return [event.kind for event in self.log.since(0, 100)]


@pytest.fixture
def config(tmp_path: Path) -> Config:
    config = LiveCell(tmp_path).config
    CellPaths.of(config).state("server", 0).mkdir(parents=True)
    return config


def restarted(config: Config) -> Member:
    former = Member(config)
    former.state.announce()
    former.state.leave_mark()
    return Member(config)


def test_only_the_absence_of_the_announced_member_is_planned(config: Config) -> None:
    member = Member(config)
    member.state.on_message(S1, Maintenance(is_on=True))
    assert member.severity("peer_down", member="s1") == member.severity("membership_changed", left_server=1) == "info"
    assert member.severity("peer_down", member="w0") == "warning"
    assert member.severity("membership_changed", left_server=2) == "warning"
    assert member.severity("peer_refused", member="s1") == "warning"
    assert [name for name, kind in KINDS.items() if kind.alarms and member.state.explains(name, {"member": "s1"})] == []
    member.state.on_message(S1, Maintenance(is_on=False))
    assert member.severity("peer_down", member="s1") == "warning"


def test_maintenance_becomes_an_alarm_when_its_time_is_up(config: Config) -> None:
    member = Member(config)
    member.state.on_message(S1, Maintenance(is_on=True))
    member.state.configure(replace(config, timeouts=replace(config.timeouts, maintenance_ms=0)))
    member.state.look(lambda: True)
    assert (member.kinds(), member.state.members) == (["maintenance_began", "maintenance_overdue"], set())
    assert severity_of("maintenance_overdue", {}) == member.severity("peer_unreachable", member="s1") == "warning"


def test_a_planned_return_is_quiet_until_the_member_is_back_but_a_lost_log_is_not(config: Config) -> None:
    member = restarted(config)
    member.state.look(lambda: False)
    assert (member.severity("rejoining"), member.severity("memory_lost"), member.sent) == ("info", "error", [])
    assert member.severity("request_held", replayed=True) == "info"
    assert member.severity("request_held") == "error"
    member.state.look(lambda: True)
    assert (member.severity("rejoining"), member.sent) == ("warning", [(S1, False), (W0, False)])


def test_a_crash_on_the_way_back_and_a_late_return_are_not_planned(config: Config) -> None:
    assert restarted(config).state.report().document == {"maintenance": ["s0"], "is_planned_start": True}
    assert Member(config).severity("rejoining") == "warning"
    restarted(config).state.leave_mark()
    os.utime(CellPaths.of(config).maintenance_mark(S0), (0, 0))
    assert Member(config).severity("rejoining") == "warning"


def test_a_replacement_is_expected_to_have_no_log(config: Config, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(REPLACEMENT_VARIABLE, "1")
    assert Member(config).severity("memory_lost") == "info"
    assert Member(config).severity("memory_lost") == "error"


def test_a_stop_that_outlasts_its_maintenance_still_refuses_requests(config: Config) -> None:
    member = Member(replace(config, timeouts=replace(config.timeouts, maintenance_ms=0)))
    member.state.announce()
    member.state.look(lambda: True)
    assert (member.state.is_own, member.state.is_stopping) == (False, True)
    member.state.cancel_stop()
    assert not member.state.is_stopping


def test_a_peer_that_has_returned_is_not_stopping_although_its_window_is_open(config: Config) -> None:
    """Otherwise the next server of a rolling restart would exit without leaving, which looks like a crash."""
    state = Member(config).state
    state.on_message(S1, Maintenance(is_on=True))
    assert state.stopping_peers == {S1}
    state.on_link(S1)
    assert (state.stopping_peers, state.members) == (set(), {S1})
