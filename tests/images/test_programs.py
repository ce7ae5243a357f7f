"""Program images are named by what is in them, found by name or digest, and compared before they are run."""

import os
from pathlib import Path

import pytest

from images.errors import ImageCorrupt, ImageRefused, ImageUnknown
from images.programs import add_program, program_digest, resolve_program, verify_program


def program(directory: Path, **files: str) -> Path:
    directory.mkdir(exist_ok=True)
    for name, content in files.items():
        (directory / name).write_text(content)
    return directory


@pytest.fixture
def catalog(tmp_path: Path) -> Path:
    directory = tmp_path / "images"
    directory.mkdir()
    return directory


def test_a_name_means_its_newest_image_and_a_digest_exactly_one(catalog: Path, tmp_path: Path) -> None:
    first = add_program(catalog, "shop", program(tmp_path / "a", main="1"))
    second = add_program(catalog, "shop", program(tmp_path / "b", main="2"))
    os.utime(first.directory, (1, 1))
    assert resolve_program(catalog, "shop").image_id == second.image_id
    assert resolve_program(catalog, first.image_id).directory == first.directory
    assert (second.directory / "main").read_text() == "2"


def test_an_existing_image_becomes_the_newest_when_it_is_added_again(catalog: Path, tmp_path: Path) -> None:
    first = add_program(catalog, "shop", program(tmp_path / "a", main="1"))
    second = add_program(catalog, "shop", program(tmp_path / "b", main="2"))
    os.utime(first.directory, (1, 1))
    os.utime(second.directory, (2, 2))
    assert add_program(catalog, "shop", tmp_path / "a") == first
    assert resolve_program(catalog, "shop").image_id == first.image_id
    assert len(list(catalog.iterdir())) == 2


def test_the_digest_is_of_names_modes_and_contents_alone(tmp_path: Path) -> None:
    base = program_digest(program(tmp_path / "a", main="1", other="2"))
    assert program_digest(program(tmp_path / "b", main="1", other="2")) == base
    assert program_digest(program(tmp_path / "c", main="1", another="2")) != base
    assert program_digest(program(tmp_path / "d", main="12", other="")) != base
    (tmp_path / "b" / "main").chmod(0o755)
    assert program_digest(tmp_path / "b") != base
    (tmp_path / "a" / "__pycache__").mkdir()
    (tmp_path / "a" / "__pycache__" / "main.pyc").write_text("compiled")
    assert program_digest(tmp_path / "a") == base


def test_a_program_that_was_changed_is_not_run(catalog: Path, tmp_path: Path) -> None:
    added = add_program(catalog, "shop", program(tmp_path / "a", main="1"))
    verify_program(resolve_program(catalog, "shop"))
    (added.directory / "main").write_text("changed")
    with pytest.raises(ImageCorrupt, match="has changed"):
        verify_program(resolve_program(catalog, "shop"))


def test_an_invalid_image_is_refused_and_leaves_nothing(catalog: Path, tmp_path: Path) -> None:
    (tmp_path / "empty").mkdir()
    (program(tmp_path / "linked", main="1") / "passwd").symlink_to("/etc/passwd")
    for name, source in (("shop", tmp_path / "empty"), ("shop", tmp_path / "linked"), ("../x", tmp_path / "linked")):
        with pytest.raises(ImageRefused):
            add_program(catalog, name, source)
    assert list(catalog.iterdir()) == []


def test_a_directory_that_cannot_be_listed_is_not_left_out_of_the_digest(monkeypatch, tmp_path: Path) -> None:
    locked = program(tmp_path / "a", main="1") / "locked"
    locked.mkdir()
    monkeypatch.setattr(os, "access", lambda path, _mode: path != locked)  # root may read everything
    with pytest.raises(ImageRefused, match="locked cannot be read"):
        program_digest(tmp_path / "a")


def test_an_image_that_is_not_there_is_named(catalog: Path) -> None:
    (catalog / ".adding-shop-0123456789ab-7").mkdir()
    (catalog / "shop-short").mkdir()
    with pytest.raises(ImageUnknown, match="no program image 'shop'"):
        resolve_program(catalog, "shop")
