"""Whenever a server crashes, its next process trusts no clean disk that is incomplete or from another history."""

import asyncio
import contextlib
import errno
import os
import subprocess
import sys
from pathlib import Path
from unittest.mock import MagicMock, Mock

import pytest

from replica_manager.config.schema import Config
from replica_manager.core.clean_disk_records import CleanDisk, CleanDiskSettings, Update
from replica_manager.core.clean_disks.upkeep import CleanDisks
from replica_manager.core.output import CoreOutput
from replica_manager.protocol.large_values import MemoryBuffer
from replica_manager.protocol.member_state import MemberState
from replica_manager.server.clean_disks import shell as shell_module
from replica_manager.server.clean_disks.shell import CleanDiskShell
from replica_manager.server.domains.clean_disk_files import CleanDiskError, CleanDiskFiles, clone
from replica_manager.server.domains.clean_disk_removal import delete_clean_disks
from replica_manager.server.domains.disks import make_directories
from replica_manager.server.lifecycle import StartOptions
from replica_manager.server.storage.member_log import put_history, read_history
from replica_manager.server.storage.startup import ServerLog
from tests.replica_manager.deploy.machine.fake_members import Cell
from tests.waiting import until

DISK = CleanDisk(0, "", 5, 11, 11, 0, 1000)


@pytest.fixture
def config(tmp_path: Path) -> Config:
    config = Cell(tmp_path).config
    make_directories(config, 0)
    files = CleanDiskFiles(config, 0)
    files.save("history", [DISK])
    files.path_of(DISK).mkdir()
    return config


def opened(config: Config, history: str = "history") -> tuple[CleanDiskShell, CleanDisks, Mock]:
    disks, host = CleanDisks(0, CleanDiskSettings(100), Mock(), Mock(), Mock(fresh=None), Mock(), Mock()), Mock()
    core = Mock(clean_disks=disks, stable=10, settings=Mock(server=0), member_state=MemberState.SERVING)
    shell = CleanDiskShell(config, core, host)
    shell.open(history, is_doubtful=False)
    return shell, disks, host


@pytest.mark.parametrize("is_full", [False, True])
def test_a_disk_is_deleted_only_once_the_notes_no_longer_name_it(config: Config, is_full: bool, monkeypatch) -> None:
    files, (shell, disks, _) = CleanDiskFiles(config, 0), opened(config)
    if is_full:
        monkeypatch.setattr(CleanDiskFiles, "save", Mock(side_effect=OSError(errno.ENOSPC, "full")))

    async def scenario() -> None:
        disks.stock.put(DISK._replace(point=9))
        await shell._sweep()
        assert files.path_of(DISK).exists()
        await shell._follow()
        await shell._sweep()
        assert not files.path_of(DISK).exists()
        assert [disk.point for disk in files.load()[1]] == ([] if is_full else [9])
        await shell.close()

    asyncio.run(scenario())


def test_a_disk_that_cannot_be_deleted_is_reported_once_and_tried_again(config: Config, monkeypatch) -> None:
    left, (shell, _, host) = CleanDiskFiles(config, 0).path_of(DISK._replace(point=1)), opened(config)
    left.mkdir()
    monkeypatch.setattr(shell_module, "DELETE_AGAIN_S", 0)
    with monkeypatch.context() as busy:
        busy.setattr("shutil.rmtree", Mock(side_effect=OSError(errno.EBUSY, "busy")))
        asyncio.run(shell._sweep())
        asyncio.run(shell._sweep())
    asyncio.run(shell._sweep())
    assert not left.exists()
    assert [call.args[0] for call in host.updater.on_domain_event.mock_calls] == ["disk_left"]


def test_an_operators_copy_is_left_alone(config: Config) -> None:
    disk = CleanDiskFiles(config, 0).path_of(DISK)
    copy = disk.with_name(f"{disk.name}.bak")
    copy.mkdir()
    asyncio.run(opened(config)[0]._sweep())
    delete_clean_disks(config, 0)
    assert (disk.exists(), copy.exists()) == (False, True)


def test_a_copy_or_a_flush_that_hangs_fails(config: Config, monkeypatch) -> None:
    shell, disks, _ = opened(config)
    shell._core.feeds = MagicMock(**{"__getitem__.return_value.cursor": DISK.cursor})
    monkeypatch.setattr(shell_module, "load_timeout", lambda _: asyncio.timeout(0))
    for name in ("clone", "make_durable"):
        monkeypatch.setattr(shell_module, name, lambda *_: asyncio.Event().wait())
    monkeypatch.setattr(shell, "_update", lambda _: asyncio.sleep(0))
    with pytest.raises(CleanDiskError, match="was not copied"):
        asyncio.run(shell.copy(DISK, "s0.g3"))
    disks.job = Update(DISK)
    asyncio.run(shell._run(disks.job))
    assert (disks.job, disks.disks) == (None, [])


def test_the_log_disowns_discarded_disks_at_once(config: Config) -> None:
    shell, disks, host = opened(config)
    shell.carry_out(CoreOutput())
    disks.stock.discard_all("a skip")
    shell.carry_out(CoreOutput())
    host.write_history.assert_called_once_with("")
    assert CleanDiskFiles(config, 0).load() == ("", []), "a server that joins has no log to ask"


def test_notes_without_a_history_match_no_log(config: Config) -> None:
    CleanDiskFiles(config, 0).save("", [DISK])
    assert not opened(config, "")[1].disks


def test_a_log_that_continues_with_a_loss_disowns_the_disks_before_it_counts_as_whole(config: Config) -> None:
    async def start(options: StartOptions, *writes) -> str:
        async with contextlib.AsyncExitStack() as stack:
            log = ServerLog(config, 0, MemberState.RETURNING, options, stack, Mock(), Mock())
            log.open(MemoryBuffer)
            log.begin()
            log.storage.write(list(writes))
            return read_history(log.storage)

    assert asyncio.run(start(StartOptions(), put_history("history"))) == "history"
    assert asyncio.run(start(StartOptions())) == "history"
    assert asyncio.run(start(StartOptions(frozenset({1}), is_loss_accepted=True))) == ""


def test_a_copy_ends_with_its_server(tmp_path: Path) -> None:
    """It would otherwise write into the disk of the next process's fresh domain, which may have the same name."""
    (tmp_path / "cp").write_text("#!/bin/sh\necho copying\nexec cat\n")
    (tmp_path / "cp").chmod(0o700)
    code = f"from {clone.__module__} import *; asyncio.run(clone(Path('{tmp_path}/cp'), Path('{tmp_path}/b')))"
    environment = os.environ | {"PATH": f"{tmp_path}:{os.environ['PATH']}"}
    pipe = subprocess.PIPE
    with subprocess.Popen([sys.executable, "-c", code], stdin=pipe, stdout=pipe, env=environment) as server:
        assert server.stdout.readline() == b"copying\n"
        server.kill()
        os.set_blocking(server.stdout.fileno(), False)
        until(lambda: server.stdout.read() == b"", "the end of the copy", 60)
