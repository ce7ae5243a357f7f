"""Which directory holds images and reports."""

import os
from pathlib import Path

import pytest

from replica_manager.config.loader import load
from replica_manager.system.directories import data_directory


@pytest.fixture(autouse=True)
def empty_directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("SPARE_DATA_DIR", raising=False)
    monkeypatch.setenv("HOME", "/home/user")


@pytest.mark.parametrize(
    ("uid", "data_home", "expected"),
    [
        (0, "/data", "/var/lib/spare"),
        (1000, "/data", "/data/spare"),
        (1000, "", "/home/user/.local/share/spare"),
        (1000, "relative", "/home/user/.local/share/spare"),
    ],
)
def test_outside_a_checkout_it_is_the_conventional_one(monkeypatch, uid: int, data_home: str, expected: str) -> None:
    monkeypatch.setattr(os, "geteuid", lambda: uid)
    monkeypatch.setenv("XDG_DATA_HOME", data_home)
    Path("var/log").mkdir(parents=True)  # as in /
    assert data_directory() == Path(expected)


@pytest.mark.parametrize("existing", ["var/images/some-image", "var/demo/report.json", "replica_manager/__init__.py"])
def test_a_checkout_and_a_directory_of_the_first_release_keep_var(monkeypatch, existing: str) -> None:
    Path(existing).parent.mkdir(parents=True)
    Path(existing).touch()
    assert data_directory() == Path("var")
    monkeypatch.setenv("SPARE_DATA_DIR", "/chosen")
    assert data_directory() == Path("/chosen")


def test_a_configuration_finds_an_image_that_was_built_without_it(monkeypatch, tmp_path: Path) -> None:
    shared, beside = tmp_path / "data" / "images", tmp_path.resolve() / "var" / "images"
    monkeypatch.setenv("SPARE_DATA_DIR", str(shared.parent))
    file = tmp_path / "spare.toml"
    file.write_text('[cell]\nname = "shop"\n[service]\nimage = "key-value"\n')
    (shared / "key-value+next-0123456789ab").mkdir(parents=True)
    assert load(file).hypervisor.image_dir == str(beside)
    (shared / "key-value-0123456789ab").mkdir()
    assert load(file).hypervisor.image_dir == str(shared)
    beside.mkdir(parents=True)
    assert load(file).hypervisor.image_dir == str(beside)
