"""Remembers when each alarm was last raised, so that the next process of a member can report it to Prometheus.

A counter cannot do that: many alarms end the process, restart the server within it, or come before it serves. A mark is
an empty file next to the event file, and its modification time is that of the alarm. It needs no data block, so it can
usually be written on a full disk.
"""

import contextlib
import time
from collections.abc import Iterable
from pathlib import Path

from replica_manager.records.events.alarms import ALARM_KINDS


def mark_alarm(event_file: Path, kind: str) -> None:
    """Note that the owner of `event_file` raises an alarm now. A failure is ignored, like that of an event."""
    with contextlib.suppress(OSError):
        _mark(event_file, kind).touch(0o600)


def alarm_ages_s(event_files: Iterable[Path]) -> dict[str, float]:
    """Return the seconds since each alarm that an owner of these files has ever raised.

    A mark from the future is left out: a wrong clock wrote it, and it would look recent until that time has passed.
    """
    ages_s: dict[str, float] = {}
    for event_file in event_files:
        for kind in sorted(ALARM_KINDS):
            with contextlib.suppress(OSError):
                marked_s = _mark(event_file, kind).stat().st_mtime
                if (age_s := round(time.time() - marked_s, 3)) >= 0:
                    ages_s[kind] = min(age_s, ages_s.get(kind, age_s))
    return ages_s


def _mark(event_file: Path, kind: str) -> Path:
    return event_file.with_name(f"alarm.{event_file.stem}.{kind}")
