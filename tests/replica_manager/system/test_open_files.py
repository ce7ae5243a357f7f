"""What a process keeps open: its output follows a rotation, and its children get no other descriptor."""

import asyncio
import os
import sys
from pathlib import Path

import pytest

from replica_manager.system.open_files import follow_output
from replica_manager.system.system_calls import spawn_in_session
from tests.waiting import eventually


def test_output_goes_to_the_new_file_after_a_rotation(tmp_path: Path) -> None:
    log = tmp_path / "access.log"

    async def rotate(descriptor: int) -> None:
        follow_output(descriptor, 0.01)
        os.write(descriptor, b"before\n")
        log.rename(tmp_path / "access.log.1")
        await eventually(log.exists)
        os.write(descriptor, b"after\n")

    with log.open("wb") as file:
        asyncio.run(rotate(file.fileno()))
    assert ((tmp_path / "access.log.1").read_text(), log.read_text()) == ("before\n", "after\n")


def test_a_child_inherits_only_what_it_is_given(tmp_path: Path) -> None:
    with (tmp_path / "lock").open("w") as lock, (tmp_path / "given").open("w") as given:
        os.set_inheritable(lock.fileno(), True)
        actions = [(os.POSIX_SPAWN_DUP2, given.fileno(), 1)]
        os.waitpid(spawn_in_session(["ls", "-l", "/proc/self/fd"], os.environ, actions), 0)
    listed = (tmp_path / "given").read_text()
    assert (given.name in listed, lock.name in listed) == (True, False)


def test_a_missing_setsid_is_named(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setenv("PATH", str(tmp_path))
    with pytest.raises(FileNotFoundError) as caught:
        spawn_in_session([sys.executable], os.environ, ())
    assert "setsid" in caught.value.strerror  # A member's start shows only this part.
