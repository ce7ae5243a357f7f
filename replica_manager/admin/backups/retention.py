"""Decides which backups are kept, and when the next one is due. No I/O.

The rules count backups and never measure their age. A clock that jumps forward, or a long pause, therefore expires no
more than an ordinary backup does. After a jump backward, the earlier backups seem to be from the future, and are kept.
"""

from collections.abc import Callable, Iterator, Sequence
from datetime import date, datetime
from itertools import pairwise

from replica_manager.admin.backups.directory import Backup
from replica_manager.config.schema import BackupSection


def reasons_to_keep(backups: Sequence[Backup], rules: BackupSection) -> dict[Backup, list[str]]:
    """Return the reasons to keep each of one cell's `backups`, given oldest first. One without a reason has expired."""
    # A backup that does not load takes no place of one that does. It is kept, because a corrected image may load it.
    reasons = {one: ["unusable"] if one.problem else ["unloadable"] if one.load_problem else [] for one in backups}
    usable = [one for one in backups if not reasons[one]]
    for reason, kept in _kept(usable, rules):
        for one in kept:
            reasons[one].append(reason)
    for one in [one for one in usable if one.is_verified][-1:]:
        reasons[one] = reasons[one] or ["verified"]  # The later ones were never loaded, and may all fail.
    return reasons


def _kept(backups: Sequence[Backup], rules: BackupSection) -> Iterator[tuple[str, Sequence[Backup]]]:
    if not backups:
        return
    past = [one for one in backups if one.taken <= backups[-1].taken]
    yield "last", backups[-max(1, rules.keep_last) :]
    yield "daily", _last_of_each(past, rules.keep_daily, lambda day: day.toordinal())
    yield "weekly", _last_of_each(past, rules.keep_weekly, lambda day: day.toordinal() - day.weekday())
    yield "future", [one for one in backups if one.taken > backups[-1].taken]
    # A position that goes back shows that the cell was created again, perhaps empty and by mistake. The backup before
    # that may be the last copy of its data. The one after it is kept too, so that the step remains visible.
    yield "reset", list({one for pair in pairwise(backups) if pair[1].point < pair[0].point for one in pair})


def _last_of_each(backups: Sequence[Backup], count: int, period_of: Callable[[date], int]) -> list[Backup]:
    """Return the last backup of each of the newest `count` periods that have one."""
    last = {period_of(one.taken.date()): one for one in backups}
    return [last[period] for period in sorted(last, reverse=True)[:count]]


def is_due(backups: Sequence[Backup], interval_s: int, now: datetime) -> bool:
    """Return whether the newest backup is from another interval than `now`.

    Intervals are counted from 1970 and not from the last backup, so that a late timer does not shift the schedule.
    A backup that does not load counts: the next one would probably fail too, and all of them are kept.
    """
    usable = [one for one in backups if not one.problem]
    return not usable or usable[-1].taken.timestamp() // interval_s != now.timestamp() // interval_s
