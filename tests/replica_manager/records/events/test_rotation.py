"""The event file follows a rotation by another program."""

from pathlib import Path

from replica_manager.records.events.file import EventFile


def test_events_go_to_the_file_at_the_path_or_else_to_the_moved_directory(tmp_path: Path) -> None:
    path = tmp_path / "log" / "events-0.jsonl"
    file = EventFile(path)
    file.append(1, b"one\n")
    path.unlink()
    file.append(2, b"two\n")
    moved = path.parent.rename(tmp_path / "moved")
    file.append(3, b"three\n")
    file.close()
    assert ((moved / path.name).read_text(), path.parent.exists()) == ("two\nthree\n", False)
