"""Whether a schedule has passed already, so that a series of them goes on with the one that was interrupted.

A schedule itself begins again: its accounts are settled in the end, over all writes of one cell.
"""

import hashlib
from pathlib import Path
from typing import Any

import msgspec

from benchmarks.chaos.schedule import Schedule
from benchmarks.harness.environment import UNKNOWN


def schedule_digest(schedule: Schedule) -> str:
    """Return what tells a schedule from every other one, also from one of the same name."""
    return hashlib.sha256(msgspec.json.encode(schedule)).hexdigest()


def passed_report(file: Path, schedule: Schedule, commit: str) -> dict[str, Any] | None:
    """Return the report in `file` if it is whole, of this schedule and this commit, and names no problem."""
    try:
        document = msgspec.json.decode(file.read_bytes(), type=dict[str, Any])
    except (FileNotFoundError, msgspec.DecodeError):
        return None
    wanted = {"commit": commit, "commit_after": commit, "schedule_digest": schedule_digest(schedule), "problems": []}
    has_passed = commit != UNKNOWN and all(document.get(key) == value for key, value in wanted.items())
    return document if has_passed else None
