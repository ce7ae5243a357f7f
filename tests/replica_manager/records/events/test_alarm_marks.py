"""The time of an alarm outlives the process that raised it."""

import os
import time
from contextlib import closing
from pathlib import Path

from replica_manager.records.events.alarms import as_replayed
from replica_manager.records.events.file import EventFile, alarm_ages_s, mark_alarm
from replica_manager.records.events.log import EventLog


def test_only_new_alarms_outside_of_drills_are_marked(tmp_path: Path) -> None:
    file = tmp_path / "events-0.jsonl"
    with closing(EventLog(0, lambda: 0, EventFile(file))) as log:
        log.record("manager_started")
        log.record("vote_exceeded", drill="d1")
        log.record("recovery_incomplete")
        log.report("request_held", as_replayed("request_held", {"sequence": 7}))
        log.report("storage_failed", as_replayed("storage_failed", {"reason": "the disk is full"}))
    assert set(alarm_ages_s([file])) == {"recovery_incomplete", "storage_failed"}
    assert alarm_ages_s([tmp_path / "events-1.jsonl"]) == {}


def test_the_newest_mark_counts_unless_it_is_in_the_future(tmp_path: Path) -> None:
    files = [tmp_path / f"events-{number}.jsonl" for number in range(3)]
    for file, age_s in zip(files, (10_000, 90_000, -90_000), strict=True):
        mark_alarm(file, "internal_error")
        (mark,) = tmp_path.glob(f"*{file.stem}*")
        os.utime(mark, (0, time.time() - age_s))
    assert 10_000 <= alarm_ages_s(files)["internal_error"] < 90_000
    mark_alarm(files[1], "internal_error")
    assert alarm_ages_s(files)["internal_error"] < 10_000
