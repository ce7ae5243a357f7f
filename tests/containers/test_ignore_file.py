"""A build's context has exactly the files that Docker would give it."""

from pathlib import Path

import pytest

from images.containers.dockerfile import Context
from images.containers.ignore_file import IgnoreFile
from images.errors import RecipeInvalid
from images.services.schema import Container

FILES = {".env", "app.py", "conf/a.txt", "conf/prod/.env", "conf/prod/db.key", "log/.keep", "log/1", "src/a/b.go"}


def copied(tmp_path: Path, patterns: str) -> set[str]:
    """Return the files that buildah gets, and its empty directories."""
    context, copy = tmp_path / "app", tmp_path / "copy"
    for name in FILES:
        (context / name).parent.mkdir(parents=True, exist_ok=True)
        (context / name).touch()
    (tmp_path / "Dockerfile").touch()
    (tmp_path / "Dockerfile.dockerignore").write_text(patterns)
    Context(Container(build="app", dockerfile="../Dockerfile"), tmp_path)._copy(copy)
    return {str(path.relative_to(copy)) for path in copy.rglob("*") if path.is_file() or not any(path.iterdir())}


@pytest.mark.parametrize(
    ("patterns", "kept"),
    [
        ("**\n!**/*.go", {"src/a/b.go"}),
        ("*\n!src/**/*.go", {"src/a/b.go"}),
        ("*\n!*/a.txt", {"conf/a.txt"}),
        ("*\n! /app.py\n!./log/", {"app.py", "log/.keep", "log/1"}),
        ("*\n!conf\nconf/prod\n!conf/prod/[c-e]?.key", {"conf/a.txt", "conf/prod/db.key"}),
        ("*\n!log\nlog/**", {"log"}),
        ("!src/a\n*", set()),
    ],
)
def test_an_exception_keeps_its_files(tmp_path: Path, patterns: str, kept: set[str]) -> None:
    assert copied(tmp_path, patterns) == kept


@pytest.mark.parametrize(
    ("patterns", "ignored"),
    [
        ("**.key", {"conf/prod/db.key"}),
        ("conf/**/*.key", {"conf/prod/db.key"}),
        (" /.env\n!**/other", {".env"}),
        ("**/.env\n!**/*.example", {".env", "conf/prod/.env"}),
        ("conf\n!**/*.txt", {"conf/prod/.env", "conf/prod/db.key"}),
        ("/log/*\n!/log/.keep", {"log/1"}),
        ("[^a]env\napp\\.py", {".env", "app.py"}),
        (".\n/\n#.env\n*.key\napp.p\napp+.py\n[[]", set()),
    ],
)
def test_an_ignored_file_is_not_there(tmp_path: Path, patterns: str, ignored: set[str]) -> None:
    assert copied(tmp_path, patterns) == FILES - ignored


@pytest.mark.parametrize("pattern", ["[a", "[]", "[z-a]"])
def test_a_malformed_pattern_is_refused(tmp_path: Path, pattern: str) -> None:
    with pytest.raises(RecipeInvalid, match="malformed pattern"):
        copied(tmp_path, pattern)


@pytest.mark.parametrize("encoding", ["utf-16", "utf-16-le"])
def test_a_file_in_another_encoding_is_refused_instead_of_ignoring_nothing(tmp_path: Path, encoding: str) -> None:
    (file := tmp_path / ".dockerignore").write_text(".env\n", encoding)
    with pytest.raises(RecipeInvalid, match=r"\.dockerignore is not UTF-8"):
        IgnoreFile(file)
