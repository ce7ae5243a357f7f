"""What killed backups leave in /var/tmp is deleted, unless it is in use or may be the last copy."""

import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest
from msgspec.structs import replace

from replica_manager.state.backups.catalog import Base, Catalog, Volume
from replica_manager.state.backups.scratch import (
    Content,
    note_content,
    remove_abandoned,
    scratch_directory,
    subdirectory,
)
from replica_manager.system import scratch

BASE = Base(
    timeline=7,
    number=2,
    point=11,
    digest="",
    service_time_us=0,
    taken_s=0,
    size_bytes=0,
    load="untried",
    state_format=1,
)
CATALOG = Catalog("shop", [BASE], [Volume(7, 10, 20, 0)])
KILLED = """
import os, pathlib, sys
from replica_manager.system import scratch
scratch.PARENT = pathlib.Path(sys.argv[1])
with scratch.owned_directory("spare-instance-") as path:
    (path / "disk").mkdir()
    (path / "disk/link").symlink_to(sys.argv[1])
    os.kill(os.getpid(), 9)
"""


@pytest.fixture(autouse=True)
def _parent(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(scratch, "PARENT", tmp_path)


def abandon(*contents: Content, repository: str = "/vault", cell: str = "shop") -> Path:
    """Return a directory as a killed process leaves it. The first content is its own, the others a subdirectory's."""
    with scratch_directory() as path:
        for index, content in enumerate(contents):
            (place := path / ("x" * index)).mkdir(exist_ok=True)
            note_content(place, repository, cell, content)
        return path.rename(path.with_name(f"{path.name}-left"))


@pytest.mark.parametrize(
    ("contents", "is_kept"),
    [
        ([], False),
        ([Content(7, 20)], False),
        ([Content(7, 20), Content(7, 10, 2)], False),
        ([Content(7, 21)], True),  # updates that were not uploaded
        ([Content(7, 20), Content(7, 0, 3)], True),  # an export whose end is not known
        ([Content(6, 5)], True),  # the cell was replaced since
    ],
)
def test_a_directory_stays_until_the_repository_has_its_content(contents: list[Content], is_kept: bool) -> None:
    path = abandon(*contents)
    assert (remove_abandoned("/vault", CATALOG), path.exists()) == ([path] * is_kept, is_kept)


def test_a_backup_that_does_not_load_replaces_nothing() -> None:
    path = abandon(Content(7, 10, 2))
    assert remove_abandoned("/vault", Catalog("shop", [replace(BASE, load="failed")], [])) == [path]


def test_without_an_archive_no_backup_is_known_to_replace_another() -> None:
    path = abandon(Content(0, 5, 2))
    assert remove_abandoned("/vault", Catalog("shop", [replace(BASE, timeline=0)], [])) == [path]


@pytest.mark.needs("root")
def test_the_directory_of_another_user_stays() -> None:
    os.chown(path := abandon(), 1, 1)
    assert (remove_abandoned("/vault", CATALOG), path.exists()) == ([], True)


def test_what_is_in_use_or_belongs_elsewhere_stays(tmp_path: Path) -> None:
    abandon(Content(7, 1), cell="wiki")
    abandon(Content(7, 1), repository="/other")
    (abandon() / "content.json").write_text("{")
    (tmp_path / "spare-backup-by-hand").mkdir()
    (tmp_path / "spare-backup-link").symlink_to(abandon().rename(tmp_path / "elsewhere"))
    with scratch_directory() as path, subdirectory(path):
        before = sorted(tmp_path.rglob("*"))
        assert (remove_abandoned("/vault", CATALOG), sorted(tmp_path.rglob("*"))) == ([], before)
    assert not path.exists()


def test_a_child_that_outlives_the_owner_keeps_the_lock() -> None:
    with scratch_directory() as path:
        child = subprocess.Popen(["cat"], stdin=subprocess.PIPE, pass_fds=scratch.locks_around(path / "volume"))
        path = path.rename(path.with_name(f"{path.name}-left"))
    with child:
        remove_abandoned("/vault", CATALOG)
        assert path.exists()
    remove_abandoned("/vault", CATALOG)
    assert not path.exists()


def test_the_next_instance_deletes_the_files_of_a_killed_one(tmp_path: Path) -> None:
    (other := tmp_path / "other").touch()
    assert subprocess.run([sys.executable, "-c", KILLED, tmp_path], check=False).returncode == -signal.SIGKILL
    assert list(tmp_path.glob("spare-instance-*/disk"))
    with scratch.disposable_directory("spare-instance-") as path:
        assert set(tmp_path.iterdir()) == {other, path}
