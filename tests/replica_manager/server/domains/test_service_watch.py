"""The service's part of a server's health."""

import pytest

from exec_wrapper.protocol.wire import (
    BACKGROUND_SKIPPED,
    DAEMON_FAILING,
    REQUESTS_FAILING,
    STRAY_CHANGE,
    UNREPLICATED_FILE,
    UNSAVED_WORK,
    WARM_UP_FAILED,
    Notice,
)
from replica_manager.protocol.health import OF_BACKGROUND_WORK, Health
from replica_manager.records.events.alarms import alarm_of
from replica_manager.server.domains.service_watch import MEMORY_S, STRAY_MEMORY_S, ServiceWatch


class Watched:
    def __init__(self) -> None:
        self.now_s, self.events, self.halts = 0.0, [], []
        self.watch = ServiceWatch(
            lambda kind, **data: self.events.append((kind, data["reason"])), self.halts.append, lambda: self.now_s
        )
        self.first, self.second = self.watch.listener("s0.g1"), self.watch.listener("s0.g2")

    def kinds(self, request_count: int = 0, dispute_count: int = 0) -> list[str]:
        health = self.watch.judge(Health("serving", 1), ["s0.g1"], request_count, dispute_count, ["s0.g1"])
        assert (health.state, health.faults_tolerated_now) == ("degraded" if health.conditions else "serving", 1)
        return [one.kind for one in health.conditions]


def test_only_the_latest_warm_up_of_a_domain_with_state_counts() -> None:
    watched = Watched()
    watched.second(Notice(WARM_UP_FAILED, "it failed"))
    assert watched.kinds() == []
    watched.first(Notice(WARM_UP_FAILED, "it failed"))
    assert watched.kinds() == ["warm_up_failed"]
    watched.first(Notice(WARM_UP_FAILED, ""))
    assert (watched.kinds(), watched.halts) == ([], [])


def test_a_warm_up_that_fails_with_the_loaded_state_halts_a_roll_out_once() -> None:
    watched = Watched()
    for text in ("", "it failed\x1b", "again"):
        watched.second(Notice(WARM_UP_FAILED, text))
    assert (watched.halts, watched.events) == (["on s0.g2, it failed?"], [("warm_up_failed", "it failed?")])


def test_a_later_start_of_a_kept_server_halts_a_roll_out_too() -> None:
    watched = Watched()
    for text in ("", "", "it failed", "it failed"):
        watched.second(Notice(WARM_UP_FAILED, text))
    assert (watched.halts, watched.events) == (["on s0.g2, it failed"], [("warm_up_failed", "it failed")])


def test_failing_requests_degrade_the_health_until_they_stop() -> None:
    watched = Watched()
    for end in (lambda: watched.first(Notice(REQUESTS_FAILING, "")), lambda: setattr(watched, "now_s", MEMORY_S)):
        watched.first(Notice(REQUESTS_FAILING, "service-crashed"))
        assert watched.kinds() == ["requests_failing"]
        end()
        assert watched.kinds() == []


def test_a_high_share_of_disputes_degrades_the_health_for_a_while() -> None:
    watched = Watched()
    shown = [bool(watched.kinds(*counts)) for counts in ((100, 7), (104, 11), (120, 12), (121, 12))]
    assert shown == [False, False, True, False]
    watched.now_s = MEMORY_S + 1
    assert watched.kinds(120, 12) == []


def test_stray_changes_of_one_kind_raise_one_alarm_and_a_flood_is_bounded() -> None:
    watched = Watched()
    watched.first(Notice(STRAY_CHANGE, "cron (pid 5) changed file 1"))
    watched.second(Notice(STRAY_CHANGE, "cron (pid 6) changed file 2"))
    assert watched.events == [("stray_change", "cron (pid 5) changed file 1")]
    for length in range(100):
        watched.first(Notice(STRAY_CHANGE, "x" * length))
    assert len(watched.events) == 16
    watched.now_s = STRAY_MEMORY_S
    watched.first(Notice(STRAY_CHANGE, "cron (pid 5) changed file 1"))
    assert len(watched.events) == 17


def test_a_service_that_only_returns_errors_keeps_no_command_waiting() -> None:
    watched = Watched()
    watched.first(Notice(REQUESTS_FAILING, "status 502"))
    assert watched.kinds() == ["service_failing"]
    assert set(watched.kinds()) <= OF_BACKGROUND_WORK
    watched.first(Notice(REQUESTS_FAILING, ""))
    assert watched.kinds() == []


def test_unreplicated_files_raise_one_alarm_for_each_directory() -> None:
    events = []
    listener = ServiceWatch(lambda kind, **data: events.append((kind, data["path"])), None).listener("s0.g1")
    for path in ("/a/x", "/a/y", "/b/x"):
        listener(Notice(UNREPLICATED_FILE, path))
    assert events == [("unreplicated_file", "/a/x"), ("unreplicated_file", "/b/x")]


@pytest.mark.parametrize("kind", [UNSAVED_WORK, BACKGROUND_SKIPPED, DAEMON_FAILING])
def test_a_notice_about_background_work_raises_one_alarm_even_after_a_flood_of_another_kind(kind: str) -> None:
    watched = Watched()
    for length in range(100):
        watched.first(Notice(STRAY_CHANGE, "x" * length))
    watched.first(Notice(kind, "cron (pid 5)"))
    watched.first(Notice(kind, "cron (pid 5)"))
    assert (watched.events[16:], alarm_of(kind, {})) == ([(kind, "cron (pid 5)")], kind)
    watched.first(Notice(kind, "cron (pid 6)"))
    assert len(watched.events[16:]) == (2 if kind == BACKGROUND_SKIPPED else 1), "only that kind counts its losses"


def test_a_failing_daemon_of_an_active_domain_degrades_the_health_until_it_works_again() -> None:
    watched = Watched()
    watched.second(Notice(DAEMON_FAILING, "it exits"))
    watched.first(Notice(BACKGROUND_SKIPPED, "cron"))
    assert watched.kinds() == []
    watched.first(Notice(DAEMON_FAILING, "it exits"))
    watched.now_s = 10 * MEMORY_S
    assert watched.kinds() == ["daemon_failing"]
    watched.first(Notice(DAEMON_FAILING, ""))
    assert watched.kinds() == []
