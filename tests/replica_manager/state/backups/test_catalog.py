"""Which snapshots of a repository a restore uses, and which expire."""

import time

import click
import pytest
from msgspec.structs import replace

from replica_manager.cli.archive_points import Point
from replica_manager.config.schema import BackupSection
from replica_manager.records.archive.segment import ArchiveError
from replica_manager.state.backups.catalog import Base, Catalog, Target, Volume, read_catalog, tags_of, timeline_name

OLD, NEW = 1_000, 2_000
ONLY_LAST = BackupSection(keep_last=1, keep_daily=0, keep_weekly=0)


def at(sequence: int, timeline: int = OLD) -> int:
    """The agreed time of a request: one per second."""
    return (timeline + sequence) * 1_000_000


def base(number: int, point: int, timeline: int = OLD) -> Base:
    return Base(
        timeline,
        number,
        point,
        "00",
        at(point - 1, timeline),
        timeline + (point if timeline else number),
        1,
        "verified",
        1,
    )


def volume(after: int, through: int, timeline: int = OLD) -> Volume:
    return Volume(timeline, after, through, at(through, timeline))


def catalog(*contents: Base | Volume) -> Catalog:
    return read_catalog([{"id": f"{n:08}", "tags": tags_of("shop", one)} for n, one in enumerate(contents)], "shop")


def spans(volumes: object) -> list[object]:
    return [one.number if isinstance(one, Base) else (one.after, one.through) for one in volumes]


WITH_GAP = catalog(
    *(base(1, 11), base(2, 51), base(3, 91)),
    *(volume(5, 20), volume(5, 30), volume(25, 60), volume(60, 70), volume(80, 100)),
)


@pytest.mark.parametrize(
    ("target", "number", "volumes", "point"),
    [
        (Target(11), 1, [], 11),
        (Target(31), 1, [(5, 30), (25, 60)], 31),
        (Target(20), 1, [(5, 30)], 20),
        (Target(71), 2, [(25, 60), (60, 70)], 71),
        (Target(101), 3, [(80, 100)], 101),
        (Target(), 3, [(80, 100)], 101),
        (Target(time_us=at(50)), 1, [(5, 30), (25, 60)], 51),
        (Target(time_us=at(50) + 1), 2, [(25, 60), (60, 70)], 71),
    ],
)
def test_a_restore_starts_from_the_newest_base_before_its_target(
    target: Target, number: int, volumes: list[object], point: int
) -> None:
    plan = WITH_GAP.plan(OLD, target)
    assert (plan.base.number, spans(plan.volumes), plan.point, plan.time_us) == (number, volumes, point, target.time_us)


@pytest.mark.parametrize(
    ("target", "cause"),
    [
        (Target(10), "no backup from before"),
        (Target(time_us=at(10)), "no backup from before"),
        (Target(72), "gap after sequence 70"),
        (Target(85), "gap after sequence 70"),
        (Target(time_us=at(70) + 1), "gap after sequence 70"),
        (Target(102), "past the end of the archive, at sequence 100"),
        (Target(time_us=at(100) + 1), "past the end"),
    ],
)
def test_a_target_that_the_archive_does_not_reach_is_refused(target: Target, cause: str) -> None:
    with pytest.raises(ArchiveError, match=cause):
        WITH_GAP.plan(OLD, target)


def test_restoring_everything_does_not_pass_over_a_gap_that_no_backup_has_closed() -> None:
    found = catalog(base(1, 11), volume(5, 30), volume(40, 50))
    assert found.needs_base(OLD)
    assert not WITH_GAP.needs_base(OLD)
    with pytest.raises(ArchiveError, match="gap after sequence 30") as caught:
        found.plan(OLD, Target())
    assert "--until 31" in caught.value.hint


def test_a_backup_that_did_not_load_is_used_only_if_its_point_is_named() -> None:
    found = catalog(base(1, 11), replace(base(2, 21), load="failed"), volume(5, 30))
    assert [found.plan(OLD, target).base.number for target in (Target(), Target(22), Target(21))] == [1, 1, 2]


def test_without_an_archive_the_newest_backup_counts_although_a_restore_has_reset_the_numbers() -> None:
    found = catalog(base(1, 50, 0), base(2, 90, 0), base(3, 4, 0), base(4, 9, 0))
    assert [found.plan(0, target).base.number for target in (Target(), Target(90), Target(4))] == [4, 2, 3]
    assert spans(found.expired(ONLY_LAST)) == [1]


def test_a_time_finds_its_timeline_but_a_sequence_number_needs_one() -> None:
    found = catalog(base(1, 11), volume(5, 30), base(2, 3, NEW), volume(0, 40, NEW))
    targets = (Target(), Target(time_us=at(20)), Target(time_us=at(20, NEW)))
    assert [found.choose_timeline(one) for one in targets] == [NEW, OLD, NEW]
    assert found.choose_timeline(Target(20), timeline_name(OLD)) == OLD
    with pytest.raises(ArchiveError, match="begin again"):
        found.choose_timeline(Target(20))
    with pytest.raises(ArchiveError, match="no timeline x"):
        found.choose_timeline(Target(), "x")


@pytest.mark.parametrize("keep_last", [1, 2, 3])
def test_retention_leaves_every_point_after_the_oldest_kept_backup(keep_last: int) -> None:
    expired = set(WITH_GAP.expired(replace(ONLY_LAST, keep_last=keep_last)))
    rest = catalog(*(one for one in (*WITH_GAP.bases, *WITH_GAP.volumes) if one not in expired))
    assert len(rest.bases) == keep_last
    assert spans(rest.volumes) == [(5, 30), (25, 60), (60, 70), (80, 100)][{1: 3, 2: 1, 3: 0}[keep_last] :]
    assert [rest.reach(one) for one in rest.bases] == [70, 70, 100][-keep_last:]


def test_a_former_timeline_keeps_its_last_backup_and_the_updates_after_it() -> None:
    old = (base(1, 11), base(2, 31), volume(5, 20), volume(20, 35), volume(35, 40))
    found = catalog(*old, base(3, 3, NEW), volume(0, 9, NEW), volume(0, 4, NEW + 1))
    assert spans(found.expired(ONLY_LAST)) == [1, (5, 20)]


def test_the_backups_of_a_copy_make_none_of_the_real_cell_expire() -> None:
    copies = (base(number, number, NEW) for number in (4, 5, 6))
    found = catalog(base(1, 11), base(2, 31), base(3, 41), replace(volume(5, 50), newest=NEW), *copies)
    assert spans(found.expired(replace(ONLY_LAST, keep_last=2))) == [1, 4]


def test_the_backup_before_a_reset_stays_after_archiving_was_switched_off() -> None:
    found = catalog(base(1, 11), base(2, 400, 0), base(3, 500, 0), base(4, 2, 0), base(5, 3, 0), base(6, 4, 0))
    assert spans(found.expired(ONLY_LAST)) == [2, 5]


def test_snapshots_of_other_cells_are_left_alone_and_newer_formats_are_refused() -> None:
    other = [{"id": "1", "tags": tags_of("blog", base(1, 11))}]
    assert not read_catalog(other, "shop").bases
    assert read_catalog(other, "shop", accepts_other=True).cell == "blog"
    with pytest.raises(ArchiveError, match="format"):
        read_catalog([{"id": "1", "tags": ["spare", "cell=shop", "format=2"]}], "shop")


def test_a_point_is_a_sequence_number_or_a_time_that_has_one_meaning(monkeypatch: pytest.MonkeyPatch) -> None:
    try:
        with monkeypatch.context() as patch:
            patch.setenv("TZ", "CET-1CEST,M3.5.0,M10.5.0/3")
            time.tzset()
            assert Point().convert("4711", None, None) == Target(4711)
            for text in ("1970-01-02 01:00:00.25", "1970-01-02T00:00:00.250Z", "1970-01-02 00:00:00.25 UTC"):
                assert Point().convert(text, None, None) == Target(time_us=86_400_250_000)
            for text in ("0", "-1", "yesterday", "14:05", "2026-10-25 02:30", "2026-03-29 02:30", "9" * 30):
                with pytest.raises(click.BadParameter):
                    Point().convert(text, None, None)
    finally:
        time.tzset()


def test_an_earlier_base_replaces_a_damaged_one_only_if_the_archive_connects_them() -> None:
    plan = WITH_GAP.plan_from_earlier_base(WITH_GAP.plan(OLD, Target(time_us=at(60))))
    assert (plan.base.number, spans(plan.volumes), plan[2:]) == (1, [(5, 30), (25, 60), (60, 70)], (71, at(60)))
    assert WITH_GAP.plan_from_earlier_base(plan) is None
    assert WITH_GAP.plan_from_earlier_base(WITH_GAP.plan(OLD, Target())) is None
    unarchived = catalog(base(1, 11, 0), base(2, 11, 0))
    assert unarchived.plan_from_earlier_base(unarchived.plan(0, Target())) is None


def test_a_tail_ends_at_a_gap_or_at_the_end_of_the_archive() -> None:
    assert [plan and plan.point for plan in map(WITH_GAP.tail, WITH_GAP.bases)] == [None, 71, 101]


@pytest.mark.parametrize(
    "rest", [" 14.35", " 14:35.50", "_14-05", "-14-05", "+01:00", " 14-05", " 14:05-30", " 14:05:00.1234567", " 24:01"]
)
def test_a_time_that_could_be_misread_is_refused(rest: str) -> None:
    with pytest.raises(click.BadParameter):
        Point().convert(f"2026-12-29{rest}", None, None)


def test_timelines_that_overlap_must_be_named() -> None:
    drill = (base(1, 11), volume(5, 30), base(2, 3, NEW), volume(0, 40, NEW))
    for later in (volume(30, 2000), base(3, 2000)):
        found = catalog(*drill, replace(later, newest=NEW))
        for target in (Target(), Target(time_us=at(20, NEW))):
            with pytest.raises(ArchiveError, match="overlap"):
                found.choose_timeline(target)
        assert found.choose_timeline(Target(time_us=at(20))) == OLD


def test_a_later_timeline_may_be_a_copys_unless_the_cell_is_on_it() -> None:
    found = catalog(base(1, 11), volume(5, 30), base(2, 3, NEW), volume(0, 40, NEW))
    for own in (set(), {OLD}, {OLD, NEW}):
        with pytest.raises(ArchiveError, match=f"choices are: {timeline_name(OLD)}, until .*; {timeline_name(NEW)}"):
            found.require_undoubted(NEW, own)
    found.require_undoubted(NEW, {NEW})
    found.require_undoubted(OLD, set())


def test_a_former_timeline_does_not_stand_in_for_one_without_a_backup() -> None:
    with pytest.raises(ArchiveError, match="has no backup"):
        catalog(base(1, 11), volume(0, 40, NEW)).choose_timeline(Target())


def test_an_expired_point_of_a_later_timeline_is_not_past_the_end() -> None:
    found, target = catalog(base(1, 11), volume(5, 30), base(5, 90, NEW)), Target(time_us=at(20, NEW))
    with pytest.raises(ArchiveError, match="no backup from before"):
        found.plan(found.choose_timeline(target), target)


def test_an_imported_state_is_not_older_than_every_time() -> None:
    found = catalog(replace(base(1, 3, NEW), service_time_us=0), volume(0, 40, NEW))
    assert found.plan(NEW, Target(time_us=at(20, NEW))).base.number == 1
    with pytest.raises(ArchiveError, match="no backup from before"):
        found.plan(NEW, Target(time_us=at(20)))


@pytest.mark.parametrize("timeline", [0, OLD])
def test_an_older_backup_does_not_stand_in_for_one_that_did_not_load(timeline: int) -> None:
    with pytest.raises(ArchiveError, match="did not load"):
        catalog(base(1, 11, timeline), replace(base(2, 21, timeline), load="failed")).plan(timeline, Target())
