"""The notes about clean disks, and the copies of these disks."""

import asyncio
import os
import shutil
from pathlib import Path
from types import SimpleNamespace

import pytest

from replica_manager.core.clean_disk_records import CleanDisk
from replica_manager.server.domains.clean_disk_files import CleanDiskError, CleanDiskFiles, clone
from tests.replica_manager.deploy.machine.fake_members import Cell


@pytest.fixture
def source(tmp_path: Path) -> Path:
    (tmp_path / "source").write_bytes(os.urandom(100_000))
    return tmp_path / "source"


def replace_cp(directory: Path, monkeypatch: pytest.MonkeyPatch, script: str) -> None:
    (directory / "cp").write_text(f"#!/bin/sh\n{script}\n")
    (directory / "cp").chmod(0o755)
    monkeypatch.setenv("PATH", f"{directory}:{os.environ['PATH']}")


def test_notes_with_any_changed_bit_name_no_other_disk(tmp_path: Path) -> None:
    files = CleanDiskFiles(Cell(tmp_path).config, 0)
    files.directory.mkdir(parents=True)
    disk = CleanDisk(0, "image", 7, 20, 20, 0, 300)
    files.save("history", [disk])

    def load() -> list[tuple[str, CleanDisk]]:
        history, disks = files.load()
        return [(history, one._replace(rebuilt_ms=0)) for one in disks]

    assert load() == [("history", disk)]
    notes = files.directory / "notes.json"
    intact = notes.read_bytes()
    for index, byte in enumerate(intact):
        notes.write_bytes(intact[:index] + bytes([byte ^ 1]) + intact[index + 1 :])
        assert load() in ([], [("history", disk)])


def test_a_disk_that_was_moved_and_linked_is_still_copied(source: Path) -> None:
    link, target = source.with_name("link"), source.with_name("target")
    link.symlink_to(source)
    asyncio.run(clone(link, target))
    assert not target.samefile(source)
    assert target.read_bytes() == source.read_bytes()


def test_no_link_of_a_copy_leads_into_the_clean_disk(tmp_path: Path) -> None:
    disk = tmp_path / "disk"
    (disk / "data").mkdir(parents=True)
    (disk / "relative").symlink_to("data")
    (disk / "of the guest").symlink_to("/var/lib/data")
    asyncio.run(clone(disk, tmp_path / "first"))
    (disk / "absolute").symlink_to(disk / "data")
    with pytest.raises(CleanDiskError, match="symbolic link"):
        asyncio.run(clone(disk, tmp_path / "second"))


@pytest.mark.parametrize("has_reflinks", [False, True])
def test_without_room_only_a_reflink_is_made(source: Path, monkeypatch: pytest.MonkeyPatch, has_reflinks: bool) -> None:
    script = f'touch "$6"; [ "$3" = --reflink=always ] && exit {int(not has_reflinks)}; touch "$5.copied"'
    replace_cp(source.parent, monkeypatch, script)
    monkeypatch.setattr(shutil, "disk_usage", lambda _: SimpleNamespace(total=1_000_000, free=150_000))
    target = source.with_name("target")
    if has_reflinks:
        asyncio.run(clone(source, target))
    else:
        with pytest.raises(CleanDiskError, match="MiB free"):
            asyncio.run(clone(source, target))
    assert (target.exists(), source.with_suffix(".copied").exists()) == (has_reflinks, False)
