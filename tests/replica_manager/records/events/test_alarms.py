"""Which events raise an alarm and how often, and that a failing alarm command does not harm the member."""

import asyncio
import json
import os
import resource
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from replica_manager.config.schema import AlarmSection
from replica_manager.records.events.alarm_hook import AlarmHook
from replica_manager.records.events.alarms import AlarmRate, alarm_of
from replica_manager.records.events.log import EventLog
from replica_manager.system import event_loop
from replica_manager.system.command_run import run_command
from replica_manager.system.processes import identify

Runner = Callable[[Any], Any]
RUNNERS: list[Runner] = [asyncio.run, event_loop.run]
"""asyncio's own loop, and the one that managers run in."""


@pytest.mark.parametrize(
    ("event", "data", "alarm"),
    [
        ("membership_changed", {"left_server": 1}, "server_left"),
        ("membership_changed", {"left_server": None}, None),
        ("role_changed", {"reason": "convicted: differs"}, "domain_convicted"),
        ("role_changed", {"reason": "demoted"}, None),
        ("repair_retried", {"attempt": 1}, None),
        ("repair_retried", {"attempt": 2}, "repair_failing"),
        ("domain_gone", {"reason": "it could not be booted: no space"}, "repair_failing"),
        ("domain_gone", {"reason": "killed by SIGKILL"}, None),
        ("member_ended", {"restart_in_s": 1.0}, "member_ended"),
        ("member_ended", {}, None),
        ("peer_refused", {"reason": "tls", "detail": "certificate has expired"}, "certificate_expires"),
        ("peer_refused", {"reason": "tls", "detail": "WRONG_VERSION_NUMBER"}, None),
        ("refreshed", {}, None),
    ],
)
def test_an_event_raises_an_alarm_only_if_a_person_has_to_know(
    event: str, data: dict[str, Any], alarm: str | None
) -> None:
    assert alarm_of(event, data) == alarm


def test_an_alarm_is_repeated_only_after_its_interval() -> None:
    """It then has the number of suppressed alarms. Other kinds are not delayed."""
    rate = AlarmRate(1000)
    assert rate.admit("a", 0) == 0
    assert rate.admit("a", 10) is None
    assert rate.admit("b", 10) == 0
    assert rate.admit("a", 999) is None
    assert rate.admit("a", 1000) == 2
    assert rate.admit("a", 2000) == 0


def script(directory: Path, text: str) -> str:
    """Write a command."""
    path = directory / "command"
    path.write_text(f"#!/bin/sh\n{text}\n")
    path.chmod(0o700)
    return str(path)


def play(settings: AlarmSection, *events: tuple[str, dict[str, Any]]) -> EventLog:
    """Record events with a hook beside; return the log after the hook's end."""

    async def scenario() -> EventLog:
        log = EventLog(3, lambda: 1_700_000_000_000_000)
        hook = AlarmHook(settings, "shop", log)
        for kind, data in events:
            log.record(kind, **data)
        await hook.close()
        return log

    return event_loop.run(scenario())


def test_the_command_gets_kind_server_and_sentence_and_the_event_as_json(tmp_path: Path) -> None:
    """It gets them as arguments, on standard input and in its environment."""
    out = tmp_path / "out"
    command = script(tmp_path, f'echo "$1|$2|$3|$4|$SPARE_CELL_NAME|$SPARE_ALARM|$SPARE_SERVER" > {out}; cat >> {out}')
    play(AlarmSection(command=[command, "--urgent"]), ("request_held", {"sequence": 17}), ("refreshed", {}))
    first, second = out.read_text().splitlines()
    assert first == "--urgent|request_held|3|request 17 is quarantined (spare explain 17)|shop|request_held|3"
    document = json.loads(second)
    assert document["text"] == "request 17 is quarantined (spare explain 17)"
    assert (document["schema"], document["alarm"], document["server"], document["data"]) == (
        1,
        "request_held",
        3,
        {"sequence": 17},
    )


def test_the_message_keeps_a_remedy_and_has_a_limited_length(tmp_path: Path) -> None:
    remedy = "this server must not vote, because its log is missing; run `spare keys refresh s3`"
    events = (
        ("memory_lost", {"reason": "its log is missing", "text": remedy}),
        ("storage_failed", {"reason": "x" * 900}),
    )
    play(AlarmSection(command=[script(tmp_path, f'echo "$3" >> {tmp_path}/out')]), *events)
    assert (tmp_path / "out").read_text().splitlines() == [remedy, "the agreement log failed: ".ljust(500, "x")]


@pytest.mark.parametrize("interval_ms", [50, 3_600_000])
def test_the_newest_suppressed_alarm_is_delivered_when_the_interval_ends(tmp_path: Path, interval_ms: int) -> None:
    """A second server may leave within a minute. The alarm is also delivered if the process exits first."""
    command = script(tmp_path, f"cat >> {tmp_path}/out")

    async def scenario() -> None:
        log = EventLog(3, lambda: 1_700_000_000_000_000)
        hook = AlarmHook(AlarmSection(command=[command], interval_ms=interval_ms), "shop", log)
        for sequence in (17, 18, 19):
            log.record("request_held", sequence=sequence)
        async with asyncio.timeout(30):
            while interval_ms < 1_000 and (tmp_path / "out").read_text().count("\n") < 2:
                await asyncio.sleep(0.01)
        await hook.close()

    (tmp_path / "out").touch()
    event_loop.run(scenario())
    told = [json.loads(line) for line in (tmp_path / "out").read_text().splitlines()]
    assert [(one["data"]["sequence"], one["left_out"]) for one in told] == [(17, 0), (19, 1)]


@pytest.mark.parametrize(
    ("text", "reason"),
    [("echo no route; exit 4", "failed with exit code 4: no route"), ("kill -9 $$", "was killed by signal 9")],
)
def test_a_command_that_fails_is_an_event(tmp_path: Path, text: str, reason: str) -> None:
    """It raises no alarm, because that would run the failing command again."""
    log = play(AlarmSection(command=[script(tmp_path, text)]), ("storage_failed", {"reason": "full"}))
    (failed,) = log.since(-1, 10, ["alarm_failed"])
    assert failed.data["alarm"] == "storage_failed"
    assert reason in failed.data["reason"]


def test_a_missing_command_is_an_event(tmp_path: Path) -> None:
    log = play(AlarmSection(command=[str(tmp_path / "none")]), ("storage_failed", {}))
    (failed,) = log.since(-1, 10, ["alarm_failed"])
    assert "cannot be run" in failed.data["reason"]


@pytest.mark.parametrize("run", RUNNERS)
def test_a_command_for_which_no_file_can_be_opened_is_a_failure_and_no_exception(run: Runner) -> None:
    """Otherwise a server whose clients use up its file descriptors would exit with an internal error."""

    async def scenario() -> str:
        soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
        next_one = os.dup(0)
        os.close(next_one)
        resource.setrlimit(resource.RLIMIT_NOFILE, (next_one, hard))
        try:
            return await run_command(["true"], {}, b"", 60.0)
        finally:
            resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))

    assert "cannot be run" in run(scenario())


@pytest.mark.slow
@pytest.mark.parametrize("run", RUNNERS)
def test_a_command_that_hangs_is_killed_with_what_it_started(tmp_path: Path, run: Runner) -> None:
    """Its children hold its pipe open."""
    command = script(tmp_path, f"sleep 1000 & echo $! > {tmp_path}/child; wait")
    failure = run(run_command([command], {}, b"", 1.0))
    assert "timed out after 1 s" in failure
    child = int((tmp_path / "child").read_text())
    deadline_s = time.monotonic() + 30
    while identify(child) is not None:  # it was sent SIGKILL, and dies when the system comes to it
        assert time.monotonic() < deadline_s
        time.sleep(0.01)


@pytest.mark.parametrize("run", RUNNERS)
def test_a_command_that_writes_without_end_fills_no_memory(tmp_path: Path, run: Runner) -> None:
    """Only the end of its output is kept."""
    failure = run(run_command([script(tmp_path, "yes | head -c 3000000; exit 1")], {}, b"", 60.0))
    assert len(failure) < 1000


@pytest.mark.parametrize("run", RUNNERS)
def test_a_command_that_does_not_read_its_input_is_no_failure(tmp_path: Path, run: Runner) -> None:
    """That holds even if the input is larger than a pipe's buffer."""
    assert run(run_command([script(tmp_path, "exit 0")], {}, b"x" * 1_000_000, 60.0)) == ""
