"""Detects that a schedule has already passed, so that a series of schedules can resume at the interrupted one.

An interrupted schedule restarts from its first step, because the final check covers all writes to one cell.
"""

import hashlib
from pathlib import Path
from typing import Any

import msgspec

from benchmarks.chaos.schedule import Schedule
from benchmarks.harness.environment import UNKNOWN


def schedule_digest(schedule: Schedule) -> str:
    """Return a digest of the schedule's content, which distinguishes schedules of the same name."""
    return hashlib.sha256(msgspec.json.encode(schedule)).hexdigest()


def passed_report(file: Path, schedule: Schedule, commit: str) -> dict[str, Any] | None:
    """Return the report in `file` if it is complete, is for this schedule and commit, and lists no problem."""
    try:
        document = msgspec.json.decode(file.read_bytes(), type=dict[str, Any])
    except (FileNotFoundError, msgspec.DecodeError):
        return None
    wanted = {"commit": commit, "commit_after": commit, "schedule_digest": schedule_digest(schedule), "problems": []}
    has_passed = commit != UNKNOWN and all(document.get(key) == value for key, value in wanted.items())
    return document if has_passed else None
