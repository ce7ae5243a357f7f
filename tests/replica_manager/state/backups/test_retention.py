"""Which backups are kept, and when one is due, also when the clock jumps."""

from collections.abc import Iterable
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from pathlib import Path

from hypothesis import given, settings
from hypothesis import strategies as st

from replica_manager.config.schema import BackupSection
from replica_manager.state.backups.directory import Backup, is_due, reasons_to_keep

MONDAY = datetime(2026, 3, 2, 0, 30, tzinfo=UTC)
RULES = BackupSection(keep_last=2, keep_daily=3, keep_weekly=2)


def backup(number: int, day: float, point: int | None = None, problem: str = "") -> Backup:
    taken = MONDAY + timedelta(days=day)
    return Backup(Path(str(number)), "shop", number, taken, point=number if point is None else point, problem=problem)


def survivors(backups: Iterable[Backup], rules: BackupSection = RULES) -> list[int]:
    """Apply the retention after each backup, as the command does, and return the numbers that are left."""
    kept: list[Backup] = []
    for new in backups:
        kept = [one for one, reasons in reasons_to_keep([*kept, new], rules).items() if reasons]
    return [one.number for one in kept]


def on_days(*days: float) -> list[Backup]:
    return [backup(number, day) for number, day in enumerate(days)]


def test_the_newest_backups_and_the_last_of_each_day_and_week_are_kept() -> None:
    twice_a_day = on_days(*(half / 2 for half in range(24)))  # until Friday of the second week
    kept = {one.number: reasons for one, reasons in reasons_to_keep(twice_a_day, RULES).items() if reasons}
    assert kept == {13: ["weekly"], 19: ["daily"], 21: ["daily"], 22: ["last"], 23: ["last", "daily", "weekly"]}
    assert survivors(twice_a_day) == list(kept)


def test_a_jump_forward_expires_no_more_than_a_backup_on_the_next_day() -> None:
    assert survivors(on_days(*range(14), 3650)) == survivors(on_days(*range(15))) == [12, 13, 14]


def test_a_jump_backward_expires_none_of_the_earlier_backups() -> None:
    before = survivors(on_days(*range(10)))
    assert set(before) < set(survivors(on_days(*range(10), *range(-9000, -8980))))


def test_backups_from_a_clock_that_was_ahead_do_not_displace_later_ones() -> None:
    assert survivors(on_days(3650, 3651, 3652, 0, 1, 2)) == [0, 1, 2, 3, 4, 5]


def test_the_last_backup_before_a_cell_was_created_again_stays() -> None:
    old, new = on_days(0, 1, 2), [backup(number, number, point=number - 3) for number in range(3, 60)]
    assert survivors([*old, *new])[:2] == [2, 3]


def test_an_unusable_file_is_kept_and_takes_no_place() -> None:
    backups = [backup(0, 0), backup(1, 0, problem="truncated"), backup(2, 0)]
    assert survivors(backups) == [0, 1, 2]


@settings(max_examples=50)
@given(st.lists(st.floats(-9000, 9000), min_size=1, max_size=12), st.integers(1, 4))
def test_the_last_backups_stay_whatever_the_clock_does(days: list[float], count: int) -> None:
    kept = survivors(on_days(*days), BackupSection(keep_last=count, keep_daily=0, keep_weekly=0))
    assert kept[-count:] == list(range(len(days)))[-count:]


def test_one_backup_is_due_in_each_interval() -> None:
    def is_due_on(day: float, *backups: Backup) -> bool:
        return is_due(backups, 86_400, MONDAY + timedelta(days=day))

    assert is_due_on(0)
    assert not is_due_on(0.9, backup(0, 0))
    assert is_due_on(1, backup(0, 0.9)), "a late backup does not shift the schedule"
    assert is_due_on(0, backup(0, 3650)), "a backup from the future does not stop the schedule"
    assert is_due_on(0, backup(0, 0, problem="truncated"))


def test_backups_that_do_not_load_take_no_place_of_those_that_do() -> None:
    backups = on_days(*[0] * 6)
    backups[2:5] = [replace(one, load_problem="a row is refused") for one in backups[2:5]]
    assert survivors(backups) == [1, 2, 3, 4, 5]
    assert not is_due(backups[2:3], 86400, MONDAY)


def test_the_newest_verified_backup_outlasts_those_that_were_never_loaded() -> None:
    backups = on_days(*[0] * 6)
    backups[:2] = [replace(one, is_verified=True) for one in backups[:2]]
    assert survivors(backups) == [1, 4, 5]
