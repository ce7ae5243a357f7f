"""What reports say about the code that they are of."""

import subprocess
from pathlib import Path

from benchmarks.harness.environment import commit
from replica_manager.system.release import release


def git(project: Path, *words: str) -> None:
    identity = ("-c", "user.name=Somebody", "-c", "user.email=somebody@example.org")
    subprocess.run(["git", *identity, *words], cwd=project, check=True, capture_output=True)


def test_every_state_of_the_sources_has_a_mark_of_its_own(tmp_path: Path) -> None:
    """A run must not resume from samples of different code."""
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


def test_installed_code_is_named_by_its_version_even_inside_another_repository(tmp_path: Path) -> None:
    """Two builds of one development version differ, so the samples of one are not resumed with the other."""
    git(tmp_path, "init")
    git(tmp_path, "commit", "--allow-empty", "-m", "A user's own project")
    installed = tmp_path / "site-packages"
    module = installed / "benchmarks" / "module.py"
    module.parent.mkdir(parents=True)
    marks = []
    for text in ("one = 1\n", "one = 2\n", "one = 1\n"):
        module.write_text(text)
        marks.append(commit(installed))
    assert all(mark.startswith(f"{release()}+") for mark in marks)
    assert marks[0] == marks[2] != marks[1]
