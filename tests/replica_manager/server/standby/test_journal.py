"""The journal of an applier, and the feed that a domain gets from it."""

from pathlib import Path

import pytest
from msgspec.structs import replace

from exec_wrapper.protocol.wire import ApplyUpdates, Execute
from replica_manager.protocol.applying import Cut, Place
from replica_manager.records.archive.segment import ArchiveError, Kind, Record, Segment
from replica_manager.server.domains.segment_frames import frames_of
from replica_manager.server.standby.journal import Journal

BASE = Place("ab" * 32, 10, "ab" * 32, 1)
SEGMENT = Segment(10, 13, [Record(Kind.UPDATE, 12, 7, "", b"x" * 100)])


@pytest.fixture
def file(tmp_path: Path) -> Path:
    Journal(path := tmp_path / "notes.json", 1000, BASE)
    return path


@pytest.mark.parametrize("other", [{"through": 9}, {"through": 11}, {"chain": "cd" * 32}, {"history": "cd" * 32}])
def test_a_repetition_a_gap_and_another_history_are_refused(file: Path, other: dict) -> None:
    after = replace(BASE, **other)
    with pytest.raises(ArchiveError):
        Journal(file, 1000).append(after, SEGMENT._replace(after=after.through))
    assert Journal(file, 1000).place == BASE


def test_a_segment_without_room_is_not_confirmed(file: Path) -> None:
    with pytest.raises(ArchiveError, match="no space"):
        Journal(file, 50).append(BASE, SEGMENT)
    assert Journal(file, 50).place == BASE


def test_an_append_that_a_crash_has_interrupted_is_completed(file: Path) -> None:
    journal, before = Journal(file, 1000), file.read_bytes()
    journal.append(BASE, SEGMENT)
    file.write_bytes(before)
    again = Journal(file, 1000)
    assert (again.place, again.place.time_us, again.read(10)) == (journal.place, 7, SEGMENT)


def test_a_seal_stops_the_follower_and_a_cut_stops_everything(file: Path) -> None:
    Journal(file, 1000).seal()
    journal = Journal(file, 1000)
    with pytest.raises(ArchiveError, match="promotion has begun"):
        journal.append(BASE, SEGMENT)
    journal.append(BASE, SEGMENT, is_final=True)
    journal.promote(Cut(BASE, 5), ("s0.g1",))
    assert journal.notes.kept == (), "a server beyond the cut keeps no disk"
    with pytest.raises(ArchiveError, match="promotion has begun"):
        Journal(file, 1000).append(journal.place, Segment(13, 14, []), is_final=True)


def test_damaged_notes_are_refused(file: Path) -> None:
    file.write_bytes(b"\xff{")
    with pytest.raises(ArchiveError, match="is damaged"):
        Journal(file, 1000)


def test_a_feed_is_split_at_requests_and_at_its_size_limit() -> None:
    updates = [Record(Kind.UPDATE, sequence, 0, "", b"abc") for sequence in (2, 3, 4)]
    segment = Segment(0, 9, [*updates, Record(Kind.REQUEST, 6, 77, "", bytes(32) + b"do")])
    assert list(frames_of(segment, 30)) == [
        ApplyUpdates(0, 3, ((2, b"abc"), (3, b"abc"))),
        ApplyUpdates(3, 4, ((4, b"abc"),)),
        Execute(4, 6, 77, bytes(32), b"do"),
        ApplyUpdates(6, 9, ()),
    ]
