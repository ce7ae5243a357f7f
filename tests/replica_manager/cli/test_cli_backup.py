"""`spare backup` against servers with prepared answers."""

import contextlib
import errno
import fcntl
import json
import shutil
from collections.abc import AsyncIterator, Iterator
from datetime import UTC, datetime
from hashlib import sha256
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from replica_manager.cli import backup
from replica_manager.config.loader import load
from replica_manager.config.schema import BackupSection
from replica_manager.protocol.control_errors import RequestRefused
from replica_manager.records.state_files.state_disk import StateFileWriter, copy_state_file
from replica_manager.records.state_files.state_file import StateHead
from replica_manager.state.backups.directory import BackupError, backup_name, list_backups, newest_backup
from replica_manager.state.backups.restic import Restic
from replica_manager.state.backups.writing import take_backup
from replica_manager.system import mounts
from tests.replica_manager import fake_cell
from tests.replica_manager.conftest import LoopThread
from tests.replica_manager.fake_cell import FakeCell, FakeServer

DATA = b"the whole state"
DIGEST = sha256(len(DATA).to_bytes(8) + DATA).hexdigest()
ONLY_ONE = ("--keep-last", "1", "--keep-daily", "0", "--keep-weekly", "0")


def head(cell: str = "shop", point: int = 17) -> StateHead:
    return StateHead(cell, "key-value", 1, 256 * 1024, point, 1_700_000_000_000_000)


class SendingServer(FakeServer):
    """A server that can send its state."""

    def __init__(self, number: int) -> None:
        super().__init__(number)
        self.interruptions = 0
        self.digest = DIGEST

    def handlers(self) -> dict[str, Any]:
        return super().handlers() | {
            "send_state": self._send,
            "note_backup": lambda _: self.orders.append(("note", {})),
        }

    async def _send(self, _parameters: dict[str, Any]) -> AsyncIterator[dict[str, Any]]:
        yield {"head": head(point=3)}
        yield {"data": b"an attempt that is begun again", "more": False, "is_last": False}
        if self.interruptions:
            self.interruptions -= 1
            raise RequestRefused("export_failed", "no state was exported: a repair took precedence")
        yield {"head": head()}
        yield {"data": DATA[:4], "more": True, "is_last": True}
        yield {"data": DATA[4:], "more": False, "is_last": True}
        yield {"done": {"file": "", "point": 17, "parts": 1, "bytes": len(DATA), "digest": self.digest}}


@pytest.fixture
def cell(tmp_path: Path, loop_thread: LoopThread, monkeypatch: pytest.MonkeyPatch) -> Iterator[FakeCell]:
    monkeypatch.setattr(fake_cell, "FakeServer", SendingServer)
    it = FakeCell(tmp_path, loop_thread)
    yield it
    it.close()


@pytest.fixture
def server(cell: FakeCell) -> FakeServer:
    return cell.servers[0]


@pytest.fixture
def directory(tmp_path: Path) -> Path:
    (tmp_path / "backups").mkdir()
    return tmp_path / "backups"


def old_backup(directory: Path, number: int, name: str = "shop", holds: str = "") -> Path:
    path = directory / backup_name(name, number, datetime(2020, 1, number, tzinfo=UTC))
    writer = StateFileWriter(path, may_overwrite=False)
    writer.begin(head(holds or name, number))
    writer.add(DATA, is_last=True)
    writer.finish()
    writer.close()
    return path


def damage(path: Path) -> None:
    path.write_bytes(path.read_bytes().replace(b"whole", b"wrong"))


def files(directory: Path) -> set[Path]:
    return {path for path in directory.iterdir() if path.suffix != ".lock"}


def test_a_backup_is_private_intact_and_reported_to_the_servers(cell: FakeCell, tmp_path: Path) -> None:
    result = json.loads(cell.run("backup", str(tmp_path / "new"), "-o", "json").stdout)
    [path] = files(tmp_path / "new")
    assert (result["file"], result["digest"], path.stat().st_mode & 0o777) == (str(path), DIGEST, 0o600)
    assert json.loads(cell.run("state", "show", str(path), "-o", "json").stdout)["digest"] == DIGEST
    assert [one.orders for one in cell.servers] == [[("note", {})]] * 2


@pytest.mark.parametrize(
    ("words", "reason"), [((), "no instance of the service starts"), (("--no-load",), "--no-load")]
)
def test_a_backup_that_was_not_loaded_is_not_called_verified(
    cell: FakeCell, directory: Path, words: tuple[str, ...], reason: str
) -> None:
    for more in ((), ("--verify",)):
        result = cell.run("backup", str(directory), *words, *more)
        assert (result.exit_code, "verified" in result.output) == (0, False)
        assert f"its checksums are correct, but it was not loaded: {reason}" in result.stdout
        assert json.loads(cell.run("backup", str(directory), *words, *more, "-o", "json").stdout)["verified"] is False


def test_retention_deletes_only_backups_of_this_cell(cell: FakeCell, directory: Path) -> None:
    own, truncated = old_backup(directory, 1), old_backup(directory, 2)
    truncated.write_bytes(truncated.read_bytes()[:-1])
    old_backup(directory, 3, holds="other")
    old_backup(directory, 4, "shop-2")
    old_backup(directory, 5).rename(directory / "shop-before-upgrade.state")
    (directory / "shop-000006-20200106T000000Z.state").symlink_to(directory / "shop-before-upgrade.state")
    (directory / "shop-000007-20200107T000000Z.state").mkdir()
    before = files(directory)
    result = json.loads(cell.run("backup", str(directory), *ONLY_ONE, "-o", "json").stdout)
    assert (result["deleted"], files(directory)) == ([str(own)], before - {own} | {Path(result["file"])})
    assert Path(result["file"]).name.startswith("shop-000008-")


def test_a_state_that_arrives_changed_deletes_nothing(cell: FakeCell, server: SendingServer, directory: Path) -> None:
    before = {old_backup(directory, 1), old_backup(directory, 2)}
    server.digest = "00" * 32
    result = cell.run("backup", str(directory), *ONLY_ONE)
    assert (result.exit_code, files(directory), server.orders) == (1, before, [])
    assert "but the server exported 0000" in result.stderr


def test_a_backup_leaves_room_on_the_disk_of_the_agreement_log(
    cell: FakeCell, directory: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    config, earlier = load(cell.file), old_backup(directory, 1)
    Path(config.cell.state_dir).mkdir(parents=True, exist_ok=True)
    rules = BackupSection(str(directory), keep_last=1, keep_daily=0, keep_weekly=0)
    monkeypatch.setattr(shutil, "disk_usage", lambda _: SimpleNamespace(total=1000, free=100 + len(DATA)))
    with pytest.raises(OSError, match="reserved for the cell"):
        take_backup(config, rules, lambda _: None)
    assert files(directory) == {earlier}
    monkeypatch.setattr(shutil, "disk_usage", lambda _: SimpleNamespace(total=1000, free=200))
    assert take_backup(config, rules, lambda _: None).deleted == [earlier]


def test_an_interrupted_export_is_retried_a_few_times(cell: FakeCell, server: SendingServer, directory: Path) -> None:
    config, rules = load(cell.file), BackupSection(str(directory))
    server.interruptions = 3
    with pytest.raises(RequestRefused, match="a repair took precedence"):
        take_backup(config, rules, print, retry_delays_s=(0, 0))
    assert files(directory) == set()
    server.interruptions = 2
    outcome = take_backup(config, rules, print, retry_delays_s=(0, 0))
    assert outcome is not None
    assert files(directory) == {outcome.path}


def test_backups_do_not_overlap(cell: FakeCell, directory: Path) -> None:
    with (directory / ".shop.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        refused, skipped = cell.run("backup", str(directory)), cell.run("backup", str(directory), "--if-due")
    assert (refused.exit_code, skipped.exit_code, files(directory)) == (1, 0, set())
    assert "another backup" in refused.stderr


def test_the_timer_writes_one_backup_per_interval_and_only_if_configured(cell: FakeCell, directory: Path) -> None:
    assert "sets no directory" in cell.run("backup", "--if-due").stdout
    assert cell.run("backup").exit_code == 2
    cell.file.write_text(cell.file.read_text() + '[backup]\ndirectory = "backups"\ninterval_s = 1_000_000_000\n')
    (directory / "..shop.incoming.0123abcd.partial").write_bytes(b"left by a killed backup")
    assert [cell.run("backup", "--if-due").exit_code for _ in range(2)] == [0, 0]
    assert files(directory) == {one.path for one in list_backups(directory) if one.number == 1}


def test_a_schedule_continues_after_a_failed_backup(
    cell: FakeCell, server: SendingServer, directory: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    counts: list[int] = []

    def sleep(_seconds: float) -> None:
        counts.append(len(files(directory)))
        server.digest = DIGEST
        if len(counts) == 3:
            raise KeyboardInterrupt

    server.digest = "00" * 32
    monkeypatch.setattr(backup, "time", SimpleNamespace(sleep=sleep, time=lambda: 0.0))
    result = cell.run("backup", str(directory), "--schedule", "--interval", "1000000000")
    assert (result.exit_code, counts, result.stderr.count("error: ")) == (0, [0, 1, 1], 1)


def test_the_list_verifies_on_request(cell: FakeCell, directory: Path) -> None:
    old_backup(directory, 1)
    damage(old_backup(directory, 2))
    listed, verified = cell.run("backup", str(directory), "--list"), cell.run("backup", str(directory), "--verify")
    assert (listed.exit_code, verified.exit_code, listed.stdout.count(".state")) == (0, 1, 2)
    assert "shop-000002-20200102T000000Z.state: part 1 of 1 does not match its digest" in verified.stdout


def test_a_restore_never_falls_back_to_an_older_backup_by_itself(directory: Path) -> None:
    with pytest.raises(BackupError, match="has no backups"):
        newest_backup(directory, "shop")
    older, newest = old_backup(directory, 1), old_backup(directory, 2)
    assert newest_backup(directory, "renamed").path == newest
    old_backup(directory, 3, "blog")
    with pytest.raises(BackupError, match="has backups of blog, shop, but none of renamed"):
        newest_backup(directory, "renamed")
    damage(newest)
    with pytest.raises(BackupError, match="is unusable") as raised:
        newest_backup(directory, "shop")
    assert str(older) in raised.value.hint


@pytest.mark.parametrize("name", ["shop-000001-20200109T000000Z.state", "before-upgrade"])
@pytest.mark.parametrize(("data", "is_refused"), [(b"a later state", True), (DATA, False)])
def test_a_restore_does_not_pass_over_a_later_state(directory: Path, name: str, data: bytes, is_refused: bool) -> None:
    highest = old_backup(directory, 2)
    (directory / "notes.txt").write_text("no state")
    with contextlib.closing(StateFileWriter(directory / name, may_overwrite=False)) as writer:
        writer.begin(StateHead("shop", "key-value", 1, 256 * 1024, 1, head().at_us + 1))
        writer.add(data, is_last=True)
        writer.finish()
    if is_refused:
        with pytest.raises(BackupError, match=f"but {name} has a later time"):
            newest_backup(directory, "shop")
    else:
        assert newest_backup(directory, "shop").path == highest


def test_a_copy_of_a_state_appears_whole_or_not_at_all(directory: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def fill_disk(_descriptor: int) -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    source, copy = old_backup(directory, 1), directory / "copy"
    with monkeypatch.context() as patch:
        patch.setattr("os.fsync", fill_disk)
        with pytest.raises(OSError, match="No space left") as raised:
            copy_state_file(source, copy)
    assert (raised.value.filename, files(directory)) == (str(copy), {source})
    copy_state_file(source, copy)
    assert (copy.read_bytes(), copy.stat().st_mode & 0o777) == (source.read_bytes(), 0o600)


def test_a_directory_whose_disk_is_no_longer_mounted_is_neither_written_nor_restored(
    cell: FakeCell, directory: Path, mount_table: list[Path]
) -> None:
    mount_table.append(directory.parent)
    assert cell.run("backup", str(directory)).exit_code == 0
    mount_table.clear()
    before = files(directory)
    for words in (("backup",), ("backup", "--verify"), ("restore", "--dry-run")):
        result = cell.run(*words, str(directory))
        assert (result.exit_code, "which is not mounted" in result.stderr) == (1, True)
    assert files(directory) == before
    Path(result.stderr.split()[-1]).unlink()
    assert cell.run("backup", str(directory)).exit_code == 0


@pytest.mark.parametrize(
    "words",
    [
        ("backup",),
        ("state", "export"),
        ("restore", "--to-file"),
        ("service", "dump"),
        ("service", "import", "--sql", "dump.sql", "--to"),
    ],
)
@pytest.mark.usefixtures("mount_table")
def test_no_data_is_written_below_an_empty_mount_point(cell: FakeCell, directory: Path, words: tuple[str, ...]) -> None:
    mounts.FSTAB.write_text(f"nas:/backups {directory} nfs nofail 0 0\n")
    result = cell.run(*words, str(directory / "shop"))
    assert (result.exit_code, "which is not mounted" in result.stderr, files(directory)) == (1, True, set())


@pytest.mark.parametrize("backend", ["", "local:"])
@pytest.mark.usefixtures("mount_table")
def test_no_repository_is_created_below_an_empty_mount_point(tmp_path: Path, backend: str) -> None:
    mounts.FSTAB.write_text(f"nas:/backups {tmp_path}/nas nfs nofail 0 0\n")
    with pytest.raises(BackupError, match="which is not mounted"):
        Restic(f"{backend}{tmp_path}/nas/shop", tmp_path / "keys").create()


@pytest.mark.parametrize(
    "words",
    [
        ("restore", "--digest"),
        ("restore", "--timeline"),
        ("state", "import", "file", "--digest"),
        ("cell", "up", "--digest"),
        ("image", "roll", "--image"),
        ("service", "dump", "out", "--image"),
        ("service", "dump"),
    ],
)
def test_an_empty_value_does_not_select_the_default(cell: FakeCell, words: tuple[str, ...]) -> None:
    result = cell.run(*words, "")
    assert (result.exit_code, "is empty" in result.stderr) == (2, True)
