"""The journal of a measurement: an interrupted run continues, and nothing that was measured is lost."""

import json
from pathlib import Path

import pytest

from benchmarks.harness.journal import NAME, Journal, JournalDamaged, SourcesChanged, parse
from benchmarks.harness.run_directory import DirectoryInUse

HEADER = {"commit": "abc", "settings": {"rounds": 7, "modes": ("spare", "crash")}}


def lines(directory: Path) -> list[str]:
    return (directory / NAME).read_text().splitlines()


def test_recorded_samples_are_available_to_the_next_run_of_the_same_command(tmp_path: Path) -> None:
    """Tuples of the settings come back as lists and are the same header all the same."""
    with Journal(tmp_path, HEADER) as journal:
        journal.record("a", {"value": 1})
        journal.record("b", [2])
    with Journal(tmp_path, HEADER) as journal:
        assert journal.samples == {"a": {"value": 1}, "b": [2]}
        assert journal.set_aside is None
        journal.record("c", None)
    assert len(lines(tmp_path)) == 4


def test_no_sample_is_kept_after_the_sources_have_changed(tmp_path: Path) -> None:
    """If the checkout is edited during a run, later cells run different code."""
    commits = iter(["abc", "abc+1"])
    with Journal(tmp_path, HEADER, commit_now=lambda: next(commits)) as journal:
        journal.record("a", 1)
        with pytest.raises(SourcesChanged, match="from abc to abc"):
            journal.record("b", 2)
        assert journal.samples == {"a": 1}


def test_samples_of_an_unknown_commit_are_not_resumed(tmp_path: Path) -> None:
    for _ in range(2):
        with Journal(tmp_path, {"commit": "unknown"}) as journal:
            assert journal.samples == {}
            journal.record("a", 1)


def test_a_record_is_in_the_file_as_soon_as_it_is_recorded(tmp_path: Path) -> None:
    with Journal(tmp_path, HEADER) as journal:
        journal.record("a", 1)
        assert json.loads(lines(tmp_path)[-1]) == {"key": "a", "sample": 1}


@pytest.mark.parametrize(
    "torn", [b'{"key":"b","sam', b'{"key":"b","sample":2}', b"\0\0\0\0", b"\0\0\n", b'{"other":1}\n']
)
def test_a_last_line_that_was_never_finished_is_measured_again(tmp_path: Path, torn: bytes) -> None:
    with Journal(tmp_path, HEADER) as journal:
        journal.record("a", 1)
    with (tmp_path / NAME).open("ab") as file:
        file.write(torn)
    with Journal(tmp_path, HEADER) as journal:
        assert journal.samples == {"a": 1}
        journal.record("b", 3)
    with Journal(tmp_path, HEADER) as journal:
        assert journal.samples == {"a": 1, "b": 3}


def test_cut_at_any_byte_a_journal_has_exactly_the_records_that_were_whole(tmp_path: Path) -> None:
    with Journal(tmp_path, HEADER) as journal:
        journal.record("a", "x")
        journal.record("b", "y")
    raw = (tmp_path / NAME).read_bytes()
    ends = [index + 1 for index, byte in enumerate(raw) if byte == ord("\n")]
    for length in range(len(raw) + 1):
        content = parse(raw[:length])
        whole = sum(end <= length for end in ends)
        assert (content.header is not None) + len(content.samples) == whole
        assert content.intact_bytes == max([0, *(end for end in ends if end <= length)])


def test_a_header_that_was_never_finished_is_written_again(tmp_path: Path) -> None:
    (tmp_path / NAME).write_bytes(b'{"header":{"com')
    with Journal(tmp_path, HEADER) as journal:
        journal.record("a", 1)
    with Journal(tmp_path, HEADER) as journal:
        assert journal.samples == {"a": 1}


@pytest.mark.parametrize("other", [{**HEADER, "commit": "def"}, {**HEADER, "settings": {"rounds": 8}}])
def test_another_commit_or_other_settings_start_a_new_journal_and_the_old_one_can_be_resumed(
    tmp_path: Path, other: dict[str, object]
) -> None:
    """A short run of one part must not discard hours of samples."""
    for header, key in ((HEADER, "a"), (other, "b"), ({"third": 3}, "c")):
        with Journal(tmp_path, header) as journal:
            assert journal.samples == {}
            journal.record(key, 1)
    for header, key in ((HEADER, "a"), (other, "b"), (HEADER, "a")):
        with Journal(tmp_path, header) as journal:
            assert journal.samples == {key: 1}
            assert journal.set_aside is not None
    assert len(list(tmp_path.glob("*.jsonl"))) == 3


def test_a_file_of_another_kind_is_moved_aside(tmp_path: Path) -> None:
    """Earlier versions of `spare bench agreement` had one of their own, with the same name."""
    (tmp_path / NAME).write_text('{"rounds": 7}\n{"round": 0}\n')
    with Journal(tmp_path, HEADER) as journal:
        assert (journal.samples, journal.set_aside) == ({}, tmp_path / "samples.1.jsonl")


def test_an_invalid_line_in_the_middle_is_reported_and_nothing_is_changed(tmp_path: Path) -> None:
    with Journal(tmp_path, HEADER) as journal:
        journal.record("a", 1)
    raw = (tmp_path / NAME).read_bytes().replace(b'"key"', b'"kex"') + b'{"key":"b","sample":2}\n'
    (tmp_path / NAME).write_bytes(raw)
    with pytest.raises(JournalDamaged, match="invalid journal record at byte"), Journal(tmp_path, HEADER):
        pass
    assert (tmp_path / NAME).read_bytes() == raw


@pytest.mark.parametrize("is_fresh", [False, True])
def test_a_second_run_leaves_the_journal_of_the_first_one_alone(tmp_path: Path, is_fresh: bool) -> None:
    with Journal(tmp_path, HEADER) as journal:
        with pytest.raises(DirectoryInUse), Journal(tmp_path, HEADER, is_fresh=is_fresh):
            pass
        journal.record("a", 1)
    with Journal(tmp_path, HEADER) as journal:
        assert journal.samples == {"a": 1}


def test_a_fresh_start_keeps_the_earlier_samples_aside(tmp_path: Path) -> None:
    """A later run resumes from the newest samples."""
    for number in (1, 2):
        with Journal(tmp_path, HEADER, is_fresh=True) as journal:
            assert journal.samples == {}
            journal.record("a", number)
    assert journal.set_aside == tmp_path / "samples.1.jsonl"
    assert parse(journal.set_aside.read_bytes()).samples == {"a": 1}
    with Journal(tmp_path, {"other": 1}):
        pass
    with Journal(tmp_path, HEADER) as journal:
        assert journal.samples == {"a": 2}


def test_a_sample_that_is_measured_again_is_hidden_until_it_is_replaced(tmp_path: Path) -> None:
    with Journal(tmp_path, HEADER) as journal:
        journal.record("a", 1)
        journal.forget(["a", "never"])
        assert journal.samples == {}
    with Journal(tmp_path, HEADER) as journal:
        assert journal.samples == {"a": 1}
        journal.record("a", 2)
    with Journal(tmp_path, HEADER) as journal:
        assert journal.samples == {"a": 2}
