"""When a daemon starts, continues and stops."""

import pytest

from exec_wrapper.adapters.daemons import rules
from exec_wrapper.adapters.daemons.rules import SECOND_US, Life, Step
from exec_wrapper.protocol import outside_messages as m

NOW_US = 1_800_000_000 * SECOND_US
RUNNING = Life(3, "history", started_us=NOW_US, reached_us=NOW_US)
PAUSED = Life(4, not_before_us=NOW_US + 1)


def test_a_daemon_without_a_record_starts_at_once() -> None:
    records = {rules.key_of("other"): m.pack(RUNNING)}
    life = rules.read_life(records, "worker")
    assert rules.choose_step(life, life.token, "", NOW_US, None) is Step.START
    assert rules.read_life(records, "other") == RUNNING


@pytest.mark.parametrize("token", ["run.3", "stop.3"])
@pytest.mark.parametrize(("own", "step"), [("history", Step.CONTINUE), ("another", Step.LOST), (None, Step.LOST)])
def test_only_the_daemon_that_has_made_the_state_continues(token: str, own: str | None, step: Step) -> None:
    assert rules.choose_step(RUNNING, token, "", NOW_US, own) is step


@pytest.mark.parametrize("own", ["history", "another", None])
def test_a_start_and_a_failure_do_not_depend_on_what_a_replica_has_kept(own: str | None) -> None:
    assert rules.choose_step(RUNNING, "run.3", "void", NOW_US, own) is Step.FAIL
    assert rules.choose_step(Life(4), "start.4", "void", NOW_US, own) is Step.FAIL
    assert rules.choose_step(Life(4), "start.4", "", NOW_US, own) is Step.START


@pytest.mark.parametrize("failure", ["", "void"])
def test_a_message_about_another_life_does_nothing(failure: str) -> None:
    lives = [Life()]
    for _ in range(2):
        lives.append(rules.begun(lives[-1], NOW_US)._replace(history="history"))
        lives.append(rules.ended(lives[-1], NOW_US, "void"))
    tokens = [*(life.token for life in lives), "start.1", "run.2", ""]
    for life in lives:
        steps = [rules.choose_step(life, token, failure, NOW_US + SECOND_US, "history") for token in tokens]
        assert [token for token, step in zip(tokens, steps, strict=True) if step is not Step.NOTHING] == [life.token]


@pytest.mark.parametrize(
    ("now_us", "step"),
    [
        (NOW_US, Step.NOTHING),
        (NOW_US + 1, Step.START),
        (NOW_US + 1 - rules.PAUSE_US_MAX, Step.NOTHING),
        (NOW_US - rules.PAUSE_US_MAX, Step.START),
    ],
)
def test_a_start_waits_for_the_end_of_the_pause_unless_the_time_was_set_back(now_us: int, step: Step) -> None:
    life = PAUSED._replace(paused_us=NOW_US + 1 - rules.PAUSE_US_MAX)
    assert rules.choose_step(life, life.token, "", now_us, None) is step


@pytest.mark.parametrize("failure", ["status 3", ""])
def test_the_pause_doubles_with_each_end_but_only_failures_raise_the_alarm(failure: str) -> None:
    life, pauses_s, alarms = Life(), [], []
    for _ in range(9):
        life = rules.ended(rules.begun(life, NOW_US)._replace(history="history"), NOW_US, failure)
        pauses_s.append((life.not_before_us - NOW_US) / SECOND_US)
        alarms.append(rules.alarm_of("worker", life))
    assert pauses_s == [0, 1, 2, 4, 8, 16, 32, 60, 60]
    assert alarms == ["", "", *[failure and "daemon worker: status 3"] * 7]


def test_only_a_life_that_has_lasted_clears_the_failures() -> None:
    failing, later_us = RUNNING._replace(failures=5, failure="void"), NOW_US + rules.HEALTHY_US
    assert (rules.recovered(failing, later_us - 1), rules.recovered(failing, later_us)) == (failing, RUNNING)
    assert rules.ended(failing, later_us, "void").failures == 1
    assert rules.ended(failing._replace(history=""), later_us, "it does not start").failures == 6


def test_a_planned_stop_is_no_failure_and_leaves_time_for_the_replacement() -> None:
    stopping = rules.before_restart(RUNNING, NOW_US)
    stopped = rules.ended(stopping, NOW_US, "")
    assert (stopping.is_stopping, stopped.is_stopping, stopped.failures) == (True, False, 0)
    assert stopped.not_before_us == NOW_US + rules.PLANNED_PAUSE_US
    assert rules.ended(stopping, NOW_US, "void").failures == 1


@pytest.mark.parametrize(("pause_s", "then_s"), [(0, 3), (30, 30)])
def test_a_planned_restart_keeps_a_stopped_daemon_from_starting(pause_s: int, then_s: int) -> None:
    life = rules.before_restart(Life(4, not_before_us=NOW_US + pause_s * SECOND_US), NOW_US)
    assert life == Life(4, not_before_us=NOW_US + then_s * SECOND_US, paused_us=NOW_US)


@pytest.mark.parametrize(
    ("behind_us", "has_changed", "walks"),
    [(rules.WALK_US_MAX, False, True), (rules.WALK_US_MAX + 1, False, False), (1, True, False)],
)
def test_the_clock_leaps_after_a_write_or_a_long_pause(behind_us: int, has_changed: bool, walks: bool) -> None:
    assert rules.may_walk(NOW_US - behind_us, NOW_US, has_changed) is walks


@pytest.mark.parametrize(
    ("is_cron", "gap_s", "back_s"), [(True, 50, 50), (True, 999, 120), (True, -5, 0), (False, 50, 0)]
)
def test_only_cron_begins_where_its_last_life_has_ended(is_cron: bool, gap_s: int, back_s: int) -> None:
    life = Life(reached_us=NOW_US - gap_s * SECOND_US)
    assert rules.first_time_us(life, NOW_US, is_cron) == NOW_US - back_s * SECOND_US
    assert rules.first_time_us(Life(), NOW_US, is_cron) == NOW_US


def test_the_first_run_gets_shorter_with_each_failure() -> None:
    assert [rules.first_budget(Life(failures=count)) for count in (0, 1, 2, 3, 4, 99)] == [256, 64, 16, 4, 1, 1]


@pytest.mark.parametrize(
    ("budget", "length_ms", "following"),
    [(256, 499, 1024), (2048, 0, 4096), (256, 500, 256), (256, 2000, 256), (256, 2001, 128), (1, 9000, 1)],
)
def test_the_budget_follows_the_agreed_length_of_a_cut_run(budget: int, length_ms: int, following: int) -> None:
    assert rules.next_budget(budget, NOW_US - 1000 * length_ms, NOW_US) == following


def test_a_large_budget_ends_with_its_queue() -> None:
    assert [rules.next_budget(budget, None, NOW_US) for budget in (4096, 16)] == [256, 16]


@pytest.mark.parametrize(
    ("due_us", "is_active", "wait_ms"), [(10, True, 250), (10, False, 1000), (300_001, False, 301), (10**9, True, 1000)]
)
def test_the_next_run_follows_the_next_deadline_within_limits(due_us: int, is_active: bool, wait_ms: int) -> None:
    assert rules.wait_ms(due_us, is_active) == wait_ms


def test_a_graceful_stop_ends_the_alarm():
    life = Life(number=1, history="a", started_us=NOW_US, is_stopping=True, failures=5, failure="it has crashed")
    assert rules.alarm_of("worker", life)
    assert not rules.alarm_of("worker", rules.ended(life, NOW_US, ""))


def test_a_life_begins_only_after_the_time_at_which_the_last_has_ended() -> None:
    life = rules.ended(Life(1, "history", is_stopping=True), NOW_US, "", NOW_US + 90 * SECOND_US)
    assert [rules.is_due(life, NOW_US + one * SECOND_US) for one in (4, 89, 90)] == [False, False, True]
