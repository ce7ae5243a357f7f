"""What a server keeps and decodes for an upload does not grow with what it has already uploaded."""

from pathlib import Path

from replica_manager.records.archive.segment import Kind, Record, Segment, decode_segment
from replica_manager.server.storage.archive_files import ArchiveFiles


def segment(after: int, through: int) -> Segment:
    return Segment(after, through, [Record(Kind.UPDATE, one, data=b"x") for one in range(after + 1, through + 1)])


def stored_count(directory: Path) -> int:
    return sum(len(decode_segment(path.read_bytes(), path.name).records) for path in directory.iterdir())


def test_uploaded_updates_are_deleted_although_writes_never_pause(tmp_path: Path) -> None:
    files, uploaded = ArchiveFiles(tmp_path, 1 << 30), 0
    for start in range(0, 200, 10):
        files.append(segment(start, start + 8))
        assert files.read(uploaded, start + 8) == segment(uploaded, start + 8)
        files.append(segment(start + 8, start + 10))  # during the upload
        files.drop_through(uploaded := start + 8)
        assert stored_count(tmp_path) == 10


def test_a_report_without_progress_begins_no_file(tmp_path: Path) -> None:
    files = ArchiveFiles(tmp_path, 1 << 30)
    for start in range(10, 15):
        files.append(segment(start, start + 1))
        files.drop_through(10)
    assert [path.name for path in tmp_path.iterdir()] == ["10-15.updates"]


def test_a_deleted_file_is_a_gap_and_takes_no_later_update_with_it(tmp_path: Path) -> None:
    files = ArchiveFiles(tmp_path, 1 << 30)
    files.append(segment(0, 5))
    (tmp_path / "0-5.updates").unlink()
    files.append(segment(5, 8))
    assert (files.ranges(8), files.read(5, 8)) == ([(5, 8)], segment(5, 8))
