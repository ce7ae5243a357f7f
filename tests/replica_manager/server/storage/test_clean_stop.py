"""Whether a log counts as complete: after which ends, and whatever the configuration says by then."""

from pathlib import Path

import pytest

from replica_manager.server.storage.clean_stop import LOG, LogMarks


def ended(directory: Path, durability: str, *, is_clean: bool) -> None:
    """Let a process write the log and end."""
    marks = LogMarks(directory, durability)
    marks.begin()
    if is_clean:
        marks.end()


@pytest.mark.parametrize("now", ["sync", "async", "none"])
@pytest.mark.parametrize("then", ["sync", "async", "none"])
@pytest.mark.parametrize("is_clean", [True, False])
def test_a_log_is_complete_after_a_clean_end_or_if_every_write_was_synced(
    tmp_path: Path, then: str, now: str, is_clean: bool
) -> None:
    """What it is written with from now on says nothing about what was written."""
    ended(tmp_path, then, is_clean=is_clean)
    expected = is_clean or (then == "sync" and now == "sync")
    assert LogMarks(tmp_path, now).is_log_whole is expected


def test_a_synced_log_counts_from_a_clean_end_on(tmp_path: Path) -> None:
    """What was written without syncs before is on the disk since."""
    ended(tmp_path, "none", is_clean=True)
    ended(tmp_path, "sync", is_clean=False)
    assert LogMarks(tmp_path, "sync").is_log_whole


def test_an_incomplete_log_that_is_believed_counts_from_then_on(tmp_path: Path) -> None:
    """The operator accepted the loss, or the log was written anew."""
    ended(tmp_path, "async", is_clean=False)
    marks = LogMarks(tmp_path, "sync")
    marks.begin()
    assert not marks.is_log_whole
    marks.trust()
    assert LogMarks(tmp_path, "sync").is_log_whole


def test_without_syncs_nothing_is_believed_before_a_clean_end(tmp_path: Path) -> None:
    marks = LogMarks(tmp_path, "none")
    marks.begin()
    marks.trust()
    assert not marks.is_log_whole
    marks.end()
    assert marks.is_log_whole


def test_a_log_that_was_put_aside_can_be_taken_up_again(tmp_path: Path) -> None:
    """Whatever somebody new has written meanwhile, and however often that one started."""
    marks = LogMarks(tmp_path, "async")
    (tmp_path / LOG).write_text("former")
    for life in ("first", "second"):
        marks.put_aside()
        (tmp_path / LOG).write_text(life)
        marks.begin()
        marks.end()
        assert not marks.is_log_whole
    marks.take_up_former()
    assert (tmp_path / LOG).read_text() == "former"
    assert not marks.has_former
    assert not marks.is_log_whole, "whoever is refused before it writes changes nothing about that"


def test_a_log_that_was_put_aside_is_not_taken_up_any_more_when_the_cell_went_on(tmp_path: Path) -> None:
    marks = LogMarks(tmp_path, "sync")
    (tmp_path / LOG).write_text("former")
    marks.put_aside()
    marks.drop_former()
    assert marks.is_log_whole
    assert not marks.has_former
    assert len(list(tmp_path.glob("former-log.aside-*/agreement.db"))) == 1, "it is kept until it may be deleted"


def test_who_is_refused_before_it_writes_changes_nothing(tmp_path: Path) -> None:
    """It looks, and ends."""
    ended(tmp_path, "async", is_clean=True)
    refused = LogMarks(tmp_path, "async")
    assert refused.is_log_whole
    refused.end()
    assert LogMarks(tmp_path, "async").is_log_whole
    ended(tmp_path, "async", is_clean=False)
    LogMarks(tmp_path, "async").end()
    assert not LogMarks(tmp_path, "async").is_log_whole


def test_marks_are_private(tmp_path: Path) -> None:
    """Nothing of a cell's state is for others."""
    ended(tmp_path, "none", is_clean=True)
    assert {path.stat().st_mode & 0o777 for path in tmp_path.iterdir()} == {0o600}
