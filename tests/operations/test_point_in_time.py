"""Backups to a repository, and restores to any point of the archive, on cells of processes."""

import json
import signal
import subprocess
import sys
import urllib.request
from collections.abc import Callable
from pathlib import Path

import pytest
from click.testing import CliRunner, Result

from replica_manager.admin.connections import client_context, connect_tls
from replica_manager.cli.root import spare
from replica_manager.config.key_files import MEMBER_SERVER_NAME, member_files
from replica_manager.config.paths import CellPaths
from replica_manager.deploy.archive import archive_before_upgrade
from replica_manager.deploy.last_writes import paused
from replica_manager.deploy.machine.cell import ignore, kill_and_wait, write_config
from replica_manager.deploy.machine.loopback_ports import free_port
from replica_manager.protocol.control_errors import RequestRefused
from replica_manager.records.archive.segment import Kind, Record, Segment, decode_segment, encode_segment
from replica_manager.state.backups.catalog import Target, moment_text
from replica_manager.state.backups.collecting import survey
from replica_manager.state.backups.directory import BackupError
from replica_manager.state.backups.off_site import OffSite, Turn
from replica_manager.state.backups.replay import replay
from replica_manager.state.backups.repository import Repository
from tests.exec_wrapper.conftest import shim_library  # noqa: F401 - a fixture
from tests.operations import rolling
from tests.operations.backups import BACKUP, append, digest_of, service_lines
from tests.operations.live_cell import UNSUPERVISED, LiveCell
from tests.operations.mailing_site import create_mailing_site, domain_command
from tests.replica_manager.hosts_cell import S0, S1, W0, running_hosts_cell
from tests.replica_manager.state.backups.fake_restic import FakeRestic
from tests.restores.vault import create_repository
from tests.tiers import long

pytestmark = pytest.mark.slow
MakeCell = Callable[..., LiveCell]


class Archive:
    """A running cell with a first backup."""

    def __init__(self, cell: LiveCell, directory: Path) -> None:
        self.cell, self._directory, self.lines = cell, directory, list[str]()
        cell.up()
        append(cell, "before the backup")
        self.repository = Repository(FakeRestic(directory), cell.config.cell.name)
        self.off_site = OffSite(cell.config, cell.config.backup, self.repository, directory, self.lines.append)
        assert self.off_site.take().trial.result == "verified"

    def records(self) -> list[Record]:
        timeline = self.off_site.push()
        plan = self.repository.catalog().plan(timeline, Target())
        return list(self.repository.records(plan.volumes, plan.base.point - 1))

    def digest_until(self, target: Target) -> str:
        timeline = self.off_site.push()
        plan = self.repository.catalog().plan(timeline, target)
        return replay(self.cell.config, self.repository, plan, self._directory, ignore).digest

    def require_whole(self) -> None:
        """The first backup and the archive give the cell's state."""
        assert self.digest_until(Target()) == digest_of(self.cell)
        assert not [line for line in self.lines if "gap" in line]


@pytest.mark.parametrize(
    ("mode", "determinism"),
    [
        ("spare", "strict"),
        *(
            long(*case)
            for case in (("spare", "best-effort"), ("pbft", "strict"), ("rebft", "strict"), ("rebft", "best-effort"))
        ),
    ],
)
def test_the_state_before_a_request_is_restored_with_its_digest(
    make_cell: MakeCell, tmp_path: Path, mode: str, determinism: str
) -> None:
    cell = make_cell(
        cell=UNSUPERVISED, rest=BACKUP, mode=mode, service_lines=service_lines(determinism), crash_ms=30_000
    )
    archive = Archive(cell, tmp_path)
    append(archive.cell, "a", "b")
    before = digest_of(archive.cell)
    append(archive.cell, "a mistake", "c")
    mistake = archive.records()[-2]
    assert mistake.time_us == archive.cell.explain(0, mistake.sequence)["timestamp_us"]
    assert archive.digest_until(Target(mistake.sequence)) == before
    assert archive.digest_until(Target(time_us=mistake.time_us)) == before
    stored = archive.off_site.take()
    assert (stored.archive_trial.result, stored.base.digest != before) == ("verified", True)

    # The test restore notices an archive that is intact, but lacks a write.
    for file in tmp_path.glob("*/*.updates"):
        after, through, records = decode_segment(file.read_bytes(), file.name)
        file.write_bytes(encode_segment(Segment(after, through, records[:-1])))
    assert archive.off_site.test_archive(archive.repository.catalog(), stored.base).result == "failed"


@pytest.mark.long
def test_damage_in_the_repository_is_found_and_what_is_intact_is_restored(
    make_cell: MakeCell, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def run(*words: str) -> Result:
        return CliRunner().invoke(spare, [*words, "-c", str(cell.file)])

    archive = Archive(cell := make_cell(rest=BACKUP), tmp_path)
    monkeypatch.setattr("replica_manager.deploy.archive.open_repository", lambda *_: archive.repository)
    append(cell, "a")
    second = archive.off_site.take().base
    append(cell, "b")
    archive.off_site.push()
    assert "backup 2: a fresh instance applied the updates after it" in run("backup", "--verify").output
    with monkeypatch.context() as patch:
        patch.setattr("replica_manager.state.loading.runs_command", lambda _: False)  # and there is no image
        untried = run("backup", "--verify")
        assert (untried.exit_code, "this was no test restore" in untried.output) == (1, True)
        assert run("backup", "--verify", "--no-load").exit_code == 0

    restore = ("restore", "--dry-run", "--fresh", "--digest", digest_of(cell))
    (tmp_path / second.snapshot / "backup.state").write_bytes(b"damaged")
    done = run(*restore)
    assert (done.exit_code, "backup 2 is damaged" in done.output, ", backup 1\n" in done.output) == (0, True, True)

    for file in tmp_path.glob("*/*.updates"):
        file.write_bytes(b"damaged")
    assert "backup 2: the updates after it cannot be restored" in run("backup", "--verify").output
    point = run(*restore).output.partition("hint: --until ")[2].split()[0]
    assert run("restore", "--dry-run", "--fresh", "--until", point).exit_code == 0


@pytest.mark.long
@pytest.mark.parametrize("determinism", ["strict", "best-effort"])
def test_the_archive_has_no_gap_after_crashes_restarts_and_a_recovery(
    make_cell: MakeCell, tmp_path: Path, determinism: str
) -> None:
    """Nothing is uploaded before the end, so the servers' files must cover all of it."""
    cell = make_cell(cell='restart = "never"', rest=BACKUP, service_lines=service_lines(determinism))
    archive = Archive(cell, tmp_path)
    for server in (leader := cell.leader(), 1 - leader):
        append(cell, f"before the crash of {server}")
        kill_and_wait([cell.manager_process(server)])
        append(cell, f"without {server}")
        cell.start_member("server", server)
        cell.wait_until_whole()
    cell.ok("recover")
    append(cell, "after the recovery")
    cell.down()
    written = set(cell.directory.glob("state/s?/archive/*.updates"))
    cell.up()
    append(cell, "shortly before")
    delivered = cell.status(0)["delivered"]
    append(cell, "all crash")
    # A restart does not vote again on what the log knows to be stable.
    cell.wait("the servers' reports", lambda: min(one["stable_all"] for one in cell.statuses()) > delivered)
    kill_and_wait(cell.processes())
    for file in set(cell.directory.glob("state/s?/archive/*.updates")) - written:
        file.unlink()  # as if the last second had not been synced
    cell.up()
    append(cell, "after the restart")
    archive.require_whole()
    assert (Kind.REQUEST in {one.kind for one in archive.records()}) == (determinism == "strict")


@pytest.mark.long
def test_a_restore_with_another_image_names_that_of_the_backup(
    make_cell: MakeCell, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    cell = make_cell(service_lines=rolling.SERVICE, rest=rolling.REST + BACKUP, crash_ms=30_000)
    rolling.put_version(cell, "first")
    cell.up()
    (running,) = {row["image"] for row in cell.status(0)["domains"]}
    create_repository(cell.directory)
    cell.ok("backup", "--no-load")
    code, _, text = cell.spare("restore", "--fresh", "--dry-run")
    assert (code, "migration" in text) == (0, False), text
    rolling.put_version(cell, "patched")
    cell.ok("backup", "--no-load")  # The cell still runs the first image.
    code, _, text = cell.spare("restore", "--fresh", "--dry-run")
    assert (code, f"backup 2 was taken with the image {running}," in text) == (0, True), text


@pytest.mark.long
def test_the_archive_continues_through_a_roll_out(make_cell: MakeCell, tmp_path: Path) -> None:
    cell = make_cell(service_lines=rolling.SERVICE, rest=rolling.REST + BACKUP, crash_ms=30_000)
    rolling.put_version(cell, "first")
    archive, clients = Archive(cell, tmp_path), rolling.StrictClients(cell)
    try:
        rolling.put_version(cell, "patched")
        cell.ok("image", "roll")
    finally:
        clients.stop()
    archive.require_whole()


@pytest.mark.long
@pytest.mark.parametrize("mode", ["pbft", "rebft"])
def test_the_archive_has_no_gap_after_a_crashed_leader_and_a_restart(
    make_cell: MakeCell, tmp_path: Path, mode: str
) -> None:
    archive = Archive(cell := make_cell(cell='restart = "never"', rest=BACKUP, mode=mode), tmp_path)
    append(cell, "a", "b")
    kill_and_wait([cell.manager_process(leader := cell.leader())])
    append(cell, "without the leader")
    assert len(archive.records()) == 3
    cell.start_member("server", leader)
    cell.wait_whole()
    append(cell, "c")
    cell.down()
    cell.up()
    append(cell, "after the restart")
    archive.require_whole()


@pytest.mark.needs("restic")
@pytest.mark.long
def test_an_operator_undoes_a_request_with_the_commands_and_restic(
    make_cell: MakeCell, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    (cell := make_cell(rest=BACKUP)).up()
    assert "spare backup --init" in cell.spare("backup")[2]
    assert "created" in cell.ok("backup", "--init")
    append(cell, "a")
    command = [sys.executable, "-m", "replica_manager", "backup", "--schedule", "-c", str(cell.file)]
    with subprocess.Popen(command) as schedule:
        try:
            cell.wait("a scheduled backup", lambda: bool(cell.status(0)["last_backup_s"]))
            append(cell, "b")
            before = digest_of(cell)
            append(cell, "a mistake")
            cell.wait("an upload", lambda: not cell.status(0)["archive_bytes"] and cell.status(0)["archive_pushed_s"])
        finally:
            schedule.send_signal(signal.SIGTERM)
    assert schedule.returncode == 0
    assert None not in [cell.spare_status()["backup"][key] for key in ("backup_age_s", "archive_age_s")]
    mistake = json.loads(cell.ok("backup", "--updates", "-o", "json").splitlines()[-1])
    assert "past the end" in cell.spare("restore", "--until", "2100-01-01T00:00Z", "--fresh", "--yes")[2]
    assert before in cell.ok("restore", "--until", mistake["time"], "--fresh", "--yes")
    assert digest_of(cell) == before

    cell.ok("backup")
    listed = json.loads(cell.ok("backup", "--verify", "-o", "json"))["backups"]
    assert [(row["verified"], "timeline" in row["kept_as"]) for row in listed] == [(True, True), (True, False)]
    until = ("restore", "--until", str(mistake["sequence"]), "--to-file", str(tmp_path / "state"))
    assert "--timeline" in cell.spare(*until)[2]
    cell.ok(*until, "--timeline", listed[0]["timeline"], "--digest", before)
    cell.down()
    cell.ok("restore", "--fresh", "--dry-run")  # The servers' files name their timeline.
    cell.down(purge=True)
    code, _, error = cell.spare("restore", "--yes")
    assert (code, [row["timeline"] in error for row in listed]) == (1, [True, True]), error

    password = cell.directory / "backup-keys/password"
    password.write_text("not the password")
    code, _, error = cell.spare("backup", "--list")
    assert (code, "wrong password" in error, "not the password" in error) == (1, True, False)


@pytest.mark.long
@pytest.mark.parametrize("mode", ["spare", "pbft"])
def test_a_cell_that_is_paused_for_an_upgrade_is_archived_and_a_restore_names_its_end(
    make_cell: MakeCell, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, mode: str
) -> None:
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    (cell := make_cell(rest=BACKUP, mode=mode, crash_ms=30_000)).up()
    archive_before_upgrade(cell.config, ignore)  # There is no archive to continue yet.
    create_repository(cell.directory)
    cell.ok("backup", "--no-load")
    append(cell, "the last write")
    digest, away = digest_of(cell), (cell.directory / "repository").rename(tmp_path / "away")
    with paused(cell.config):
        with pytest.raises(BackupError, match="was not upgraded"):
            archive_before_upgrade(cell.config, ignore)
        away.rename(cell.directory / "repository")
        archive_before_upgrade(cell.config, ignore)
    cell.down()
    last = json.loads(cell.ok("backup", "--updates", "-o", "json"))
    code, _, text = cell.spare("restore", "--to-file", str(tmp_path / "restored"), "--digest", digest)
    assert (code, "may lack later writes" in text) == (0, True), text
    assert f"no write after {moment_text(last['time_us'])} is restored" in text


@pytest.mark.long
def test_the_archiver_on_a_host_reads_from_the_other_server_but_a_witness_cannot(tmp_path: Path) -> None:
    with running_hosts_cell(BACKUP) as cell:
        config = cell.host(S0)
        off_site = OffSite(config, config.backup, Repository(FakeRestic(tmp_path), "hosts"), tmp_path, ignore)
        assert off_site.take().trial.result == "verified"
        assert sorted(survey(config).current) == [0, 1]
        assert all(cell.call(S1, "status")[key] for key in ("last_backup_s", "archive_pushed_s"))
        assert [Turn(cell.host(one)).may_push() for one in (S0, S1)] == [True, False]

        files = member_files(CellPaths.of(cell.host(W0)).keys, W0)
        context = client_context(files.certificate, files.key, files.authority)
        with (
            connect_tls(config, S1, context, 30, MEMBER_SERVER_NAME) as client,
            pytest.raises(RequestRefused, match="needs the role admin"),
        ):
            client.call("archive")


@pytest.mark.long
def test_no_server_of_a_cell_with_pbft_may_touch_the_archive_of_another(make_cell: MakeCell) -> None:
    cell = make_cell(rest=BACKUP, mode="pbft")
    address = f'[[server]]\nmanagement_address = "127.0.0.1:{free_port()}"\n'
    config = write_config(cell.file, cell.file.read_text().replace("[[server]]\n", address, 1))
    cell.ok("cell", "up")
    files = member_files(CellPaths.of(config).keys, S1)
    context = client_context(files.certificate, files.key, files.authority)
    with (
        connect_tls(config, S0, context, 30, MEMBER_SERVER_NAME) as client,
        pytest.raises(RequestRefused, match="needs the role admin"),
    ):
        client.call("archive_pushed", timeline=0, through=99, age_s=0, has_gap=False)


@pytest.mark.long
@pytest.mark.netns
def test_the_updates_of_a_wrapped_service_are_replayed(make_cell: MakeCell, tmp_path: Path, shim_library: str) -> None:  # noqa: F811
    create_mailing_site(tmp_path, shim_library, sys.executable)
    command = json.dumps(domain_command(tmp_path / "domain", sys.executable))
    lines = f'command = {command}\nlisten = "http"\ndeterminism = "best-effort"'
    (cell := make_cell(is_http=True, service_lines=lines, rest=BACKUP, crash_ms=20_000)).up()
    repository = Repository(FakeRestic(tmp_path), cell.config.cell.name)
    off_site = OffSite(cell.config, cell.config.backup, repository, tmp_path, ignore)
    first = off_site.take().base
    for number in range(3):
        urllib.request.urlopen(f"http://{cell.addresses[0]}/quotes", b"email=%d@example.test" % number).close()
    second = off_site.take()
    assert (second.archive_trial.result, second.base.digest != first.digest) == ("verified", True)
