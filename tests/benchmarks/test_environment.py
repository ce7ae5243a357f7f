"""What reports say about the code that they are of."""

import subprocess
from pathlib import Path

from benchmarks.harness.environment import commit


def git(project: Path, *words: str) -> None:
    identity = ("-c", "user.name=Somebody", "-c", "user.email=somebody@example.org")
    subprocess.run(["git", *identity, *words], cwd=project, check=True, capture_output=True)


def test_every_state_of_the_sources_has_a_mark_of_its_own(tmp_path: Path) -> None:
    """Samples of one change must not be gone on with under another one."""
    source = tmp_path / "module.py"
    source.write_text("one = 1\n")
    git(tmp_path, "init")
    git(tmp_path, "add", ".")
    git(tmp_path, "commit", "-m", "First")
    clean = commit(tmp_path)
    marks = [clean]
    for text in ("one = 2\n", "one = 3\n"):
        source.write_text(text)
        marks.append(commit(tmp_path))
    for text in ("two = 1\n", "two = 2\n"):
        (tmp_path / "new.py").write_text(text)
        marks.append(commit(tmp_path))
    assert len(set(marks)) == 5
    assert all(mark.startswith(f"{clean}+") for mark in marks[1:])
    (tmp_path / "new.py").unlink()
    source.write_text("one = 1\n")
    (tmp_path / "notes.txt").write_text("not imported\n")
    assert commit(tmp_path) == clean


def test_outside_of_a_checkout_the_commit_is_unknown(tmp_path: Path) -> None:
    assert commit(tmp_path) == "unknown"
