"""The files of an NFS cell of processes: imported, served, backed up, restored to a point in time, and dumped."""

import json
import os
import sqlite3
import stat
import sys
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from unittest.mock import Mock

import pytest

from benchmarks.nfs.servers import Server
from exec_wrapper.nfs.adapter import create_adapter
from exec_wrapper.protocol.nfs.constants import NFS_PROGRAM, Procedure
from exec_wrapper.protocol.nfs.handles import ROOT_HANDLE
from exec_wrapper.protocol.nfs.payloads import Call, encode_payload
from exec_wrapper.protocol.nfs.rpc import encode_call
from exec_wrapper.protocol.wire import SEED_BYTES
from exec_wrapper.records.redo import REDO_SUFFIX
from images.services.front_key import public_half, signing_keys
from images.services.secrets import create_secret
from replica_manager.cli.exit_codes import ExitCode
from replica_manager.client.nfs_client import NfsClient, NfsError, over_tcp
from replica_manager.deploy.machine import up
from replica_manager.deploy.machine.cell import ignore, kill_and_wait, spare_command
from replica_manager.deploy.machine.network.cell_network import network_of
from replica_manager.deploy.machine.up import bring_up
from replica_manager.protocol.control_errors import ProcessError
from replica_manager.records.archive.segment import Kind, Record, Segment
from replica_manager.records.standby_pair import Pair
from replica_manager.records.state_files.fitting import ImportedState
from replica_manager.records.state_files.state_disk import StateFileWriter
from replica_manager.records.state_files.state_file import StateHead
from replica_manager.server.storage.clean_stop import CLEAN
from replica_manager.state.standby.warm import WarmTarget
from tests.exec_wrapper.nfs.calls import ADDRESS, LABEL, ROOT, changes, encode
from tests.operations.live_cell import UNSUPERVISED, LiveCell
from tests.operations.repairs import wait_for_replacement
from tests.replica_manager.state.nfs.trees import archive_of, make_tree

pytestmark = [pytest.mark.long, pytest.mark.needs("root", "tar", "restic")]
STALE = 70


@contextmanager
def mounted(cell: LiveCell, directory: Path) -> Iterator[NfsClient]:
    options = (f"--nfs-key={directory}/secrets/front_key", f"--state-dir={cell.paths.state('proxy', 1)}")
    with (
        Server(spare_command("proxy", "-c", str(cell.file), *options), directory) as front,
        over_tcp("127.0.0.1", front.port) as exchange,
    ):
        yield NfsClient(exchange, uid=0, gid=0)


def require_served(client: NfsClient, handle: bytes, path: Path) -> None:
    served, status = client.getattr(handle), path.lstat()
    assert (served.mode, served.uid, served.mtime_ns) == (
        stat.S_IMODE(status.st_mode),
        status.st_uid,
        status.st_mtime_ns,
    )
    if path.is_symlink():
        assert client.readlink(handle) == os.readlink(bytes(path))
    elif path.is_file():
        assert (client.read(handle), served.link_count) == (path.read_bytes(), status.st_nlink)
    elif path.is_dir():
        assert {path / os.fsdecode(name) for name in client.listdir(handle)} == set(path.iterdir())
        for child in path.iterdir():
            require_served(client, client.lookup(handle, child.name), child)


def nfs_cell(
    make_cell: Callable[..., LiveCell], tmp_path: Path, mode: str, rest: str = "", **byzantine: str
) -> LiveCell:
    create_secret(tmp_path / "secrets", "front_key")
    (public := tmp_path / "key.pub").write_bytes(public_half((tmp_path / "secrets/front_key").read_bytes()))
    command = [sys.executable, "-m", "exec_wrapper", "--link", "unix:{channel}", "exec_wrapper.nfs"]
    command += ["--directory", "{disk}/data", "--front-key", str(public), "--no-root-squash"]
    return make_cell(
        cell=UNSUPERVISED,
        mode=mode,
        service_lines=f"command = {json.dumps(command)}",
        rest=rest,
        byzantine={"clients": ["proxy", "nfs"], **byzantine},
        crash_ms=30_000,
    )


@pytest.mark.parametrize("mode", ["spare", "pbft"])
def test_a_removed_file_is_restored_and_then_dumped_from_the_stopped_cell(
    make_cell: Callable[..., LiveCell], tmp_path: Path, monkeypatch: pytest.MonkeyPatch, mode: str
) -> None:
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    cell = nfs_cell(make_cell, tmp_path, mode, '[backup]\nrepository = "repository"\narchive_interval_s = 1\n')
    (source := tmp_path / "source").mkdir()
    tree = make_tree(source / "old", seed=0)
    cell.ok("service", "import", "--files", str(source), "--yes")
    cell.ok("backup", "--init")
    cell.ok("backup")
    with mounted(cell, tmp_path) as client:
        require_served(client, client.root, source)
        directory, content = client.mkdir(client.root, "new"), os.urandom(300_000)
        kept = client.write_file("draft", content)
        client.rename(client.root, "draft", directory, "report")
        client.link(kept, directory, "second")
        client.symlink(directory, "latest", "report")
        cell.ok("service", "dump", str(tmp_path / "before"))
        client.remove(directory, "report")
        later = client.create(directory, "later")
    removal = json.loads(cell.ok("backup", "--updates", "-o", "json").splitlines()[-2])
    cell.ok("restore", "--until", removal["time"], "--fresh", "--yes")

    cell.down()
    code, _, said = cell.spare("service", "dump", str(tmp_path / "after"))
    assert (code, "The same data is on" in said) == (0, True), said
    assert archive_of(tmp_path / "after/files") == archive_of(tmp_path / "before/files")
    assert archive_of(tmp_path / "after/files/old") == archive_of(tree)
    assert (tmp_path / "after/files/new/latest").read_bytes() == content

    cell.up()
    with mounted(cell, tmp_path) as client:
        assert client.read(kept) == content
        client.write_file("new/another", b"acknowledged")  # It gets the inode number that `later` had.
        with pytest.raises(NfsError) as stale:
            client.getattr(later)
        assert stale.value.status == STALE
    kill_and_wait(cell.processes())
    code, _, said = cell.spare("service", "dump", str(tmp_path / "killed"))
    # Only the logs of the default mode can show that a crash has cost no write.
    assert code == (ExitCode.OK if cell.config.cell.mode == "spare" else ExitCode.DEGRADED), said
    assert (tmp_path / "killed/files/new/another").read_bytes() == b"acknowledged"


def test_a_restore_with_another_key_does_not_lose_a_write_silently(
    make_cell: Callable[..., LiveCell], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    cell = nfs_cell(make_cell, tmp_path, "spare", '[backup]\nrepository = "repository"\n')
    cell.up()
    cell.ok("backup", "--init")
    cell.ok("backup")
    written = set(cell.directory.glob("state/s?/archive/*.updates"))
    with mounted(cell, tmp_path) as client:
        client.write_file("last", b"acknowledged")
    delivered = cell.status(0)["delivered"]
    with mounted(cell, tmp_path) as client:
        client.write_file("later", b"")
    cell.wait("the servers' reports", lambda: min(one["stable_all"] for one in cell.statuses()) >= delivered)
    kill_and_wait(cell.processes())
    for file in set(cell.directory.glob("state/s?/archive/*.updates")) - written:
        file.unlink()  # as if the last second had not been synced, so that the archive gets the requests
    cell.up()
    cell.ok("restore", "--to-file", str(tmp_path / "whole.state"))
    cell.down()
    public = (tmp_path / "key.pub").read_bytes()
    (tmp_path / "key.pub").write_bytes(public_half(b"another key"))
    for words in (("restore", "--fresh", "--yes"), ("backup", "--verify")):
        code, out, err = cell.spare(*words)
        assert (code != 0, "refuses the archived NFS request" in out + err) == (True, True), out + err
    code, _, said = cell.spare("restore", "--accept-loss", "--to-file", str(tmp_path / "incomplete.state"))
    assert (code, "warning: this image refuses" in said) == (0, True), said
    (tmp_path / "key.pub").write_bytes(public)
    cell.ok("restore", "--fresh", "--yes")
    with mounted(cell, tmp_path) as client:
        assert client.read_file("last") == b"acknowledged"


def test_a_standby_with_another_key_does_not_pass_a_write(make_cell: Callable[..., LiveCell], tmp_path: Path) -> None:
    """The test plays the primary, whose archive has a request."""
    cell = nfs_cell(make_cell, tmp_path, "spare")
    options = [f"--directory={tmp_path / 'empty'}", f"--front-key={tmp_path / 'key.pub'}"]
    file, part_bytes = tmp_path / "base.state", cell.config.limits.state_part_bytes_max
    with closing(create_adapter(options)) as adapter, closing(StateFileWriter(file, may_overwrite=False)) as writer:
        writer.begin(StateHead("a", adapter.service, adapter.state_format, part_bytes, 11, 0, 1))
        writer.add(b"".join(adapter.take_state(11, adapter.state_format, part_bytes)), is_last=True)
        writer.finish()
    pair = Pair("ab" * 32, "a", cell.config.cell.name, "", position=10)
    target = WarmTarget(
        cell.config, pair, ignore, lambda state: bring_up(cell.config, cell.network, ignore, imported=state)
    )
    target.create(ImportedState(file, writer.content_digest.hex()))
    call = encode_call(1, NFS_PROGRAM, 3, Procedure.CREATE, ROOT, encode((ROOT_HANDLE, b"new", 0, changes())))
    request = encode_payload(Call(ADDRESS, call), is_read=False, signers=[signing_keys(b"primary")[0].sign]) + LABEL
    target.apply(Segment(10, 12, [Record(Kind.REQUEST, 11, 2, "", bytes(SEED_BYTES) + request)]), pair.base)

    def refusal_count() -> int:
        return sum("refuses the primary's NFS request 11" in str(one) for one in cell.events("standby_degraded"))

    cell.wait("a refusal by each domain, and by a restarted one", lambda: refusal_count() > 4)
    assert all((row["cursor"] or 0) <= 11 for row in cell.rows().values())
    (tmp_path / "key.pub").write_bytes(public_half(b"primary"))
    (tmp_path / "secrets/front_key").write_bytes(b"primary")
    cell.wait("current domains", lambda: all(row["cursor"] == 13 for row in cell.rows().values()))
    assert target.promote() == 12
    with mounted(cell, tmp_path) as client:
        assert client.read_file("new") == b""


def test_a_dump_warns_if_it_finds_only_the_passive_disks(make_cell: Callable[..., LiveCell], tmp_path: Path) -> None:
    """They lag behind, but confirm each other."""
    cell = nfs_cell(make_cell, tmp_path, "spare")
    cell.up()
    with mounted(cell, tmp_path) as client:
        client.write_file("last", b"acknowledged")
    lost = [next(cell.paths.state_dir.rglob(cell.domain(server, "active"))).parent for server in cell.servers]
    kill_and_wait(cell.processes())
    for directory in lost:
        directory.rename(directory.with_name("elsewhere"))
    code, _, said = cell.spare("service", "dump", str(tmp_path / "dump"))
    assert code == ExitCode.DEGRADED, said
    assert all(f"warning: {directory} cannot be read" in said for directory in lost)


@pytest.mark.long
def test_a_dump_fails_while_the_disks_lag_behind_the_logs(
    make_cell: Callable[..., LiveCell], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    cell = nfs_cell(make_cell, tmp_path, "spare")
    cell.up()
    with mounted(cell, tmp_path) as client:
        client.write_file("first", b"acknowledged")
        cell.ok("checkpoint")
        client.write_file("last", b"acknowledged")
        kill_and_wait(cell.processes())
    cell.down()
    cell.ok("service", "dump", str(tmp_path / "killed"))
    assert (tmp_path / "killed/files/last").read_bytes() == b"acknowledged"
    for file in cell.paths.state_dir.rglob(f"*{REDO_SUFFIX}"):  # A power cut loses what was not synced.
        file.write_bytes(b"")
    code, _, said = cell.spare("service", "dump", str(tmp_path / "cut"))
    assert (code, (tmp_path / "cut/files/last").exists()) == (ExitCode.DEGRADED, False), said

    monkeypatch.setattr(up, "start_member", Mock(side_effect=ProcessError("no server starts")))
    with pytest.raises(ProcessError):
        up.bring_up(cell.config, network_of(cell.config), print)
    for server in cell.servers:
        (cell.paths.state("server", server) / CLEAN).touch()  # as after a start that fails later
    assert cell.spare("service", "dump", str(tmp_path / "failed"))[0] == ExitCode.DEGRADED
    monkeypatch.undo()

    cell.up()
    cell.down()
    cell.ok("service", "dump", str(tmp_path / "started"))
    assert (tmp_path / "started/files/last").read_bytes() == b"acknowledged"


def test_a_dump_warns_after_a_crash_with_selective_execution(
    make_cell: Callable[..., LiveCell], tmp_path: Path
) -> None:
    cell = nfs_cell(make_cell, tmp_path, "pbft", execution="selective")
    cell.up()
    with mounted(cell, tmp_path) as client:
        client.write_file("last", b"acknowledged")
        kill_and_wait([cell.manager_process(server) for server in cell.servers])
    cell.down()
    code, _, said = cell.spare("service", "dump", str(tmp_path / "crashed"))
    assert (code, "start the cell and dump it again" in said) == (ExitCode.DEGRADED, True), said
    cell.up()
    with mounted(cell, tmp_path) as client:
        assert client.read_file("last") == b"acknowledged"
    cell.down()
    cell.ok("service", "dump", str(tmp_path / "stopped"))
    assert (tmp_path / "stopped/files/last").read_bytes() == b"acknowledged"
    for server, expected in enumerate((ExitCode.OK, ExitCode.DEGRADED)):  # The disks of f servers are not needed.
        Path(cell.config.server[server].storage[0]).rename(tmp_path / f"lost{server}")
        code, _, said = cell.spare("service", "dump", str(tmp_path / f"without{server}"))
        assert code == expected, said
        assert (tmp_path / f"without{server}/files/last").read_bytes() == b"acknowledged"


def test_a_dump_from_the_disks_always_warns_with_tentative_execution(
    make_cell: Callable[..., LiveCell], tmp_path: Path
) -> None:
    cell = nfs_cell(make_cell, tmp_path, "pbft", tentative=True)
    cell.up()
    with mounted(cell, tmp_path) as client:
        client.write_file("last", b"acknowledged")
    cell.ok("service", "dump", str(tmp_path / "running"))
    cell.down()
    code, _, said = cell.spare("service", "dump", str(tmp_path / "stopped"))
    assert (code, "execution is tentative, so later writes may be missing" in said) == (ExitCode.DEGRADED, True), said


def falsify(cell: LiveCell, domain: str) -> None:
    """Change a block, but not its checksum."""
    (file,) = (one for one in cell.paths.state_dir.rglob("records-*[0-9].db") if domain in str(one))
    with closing(sqlite3.connect(file, timeout=60)) as database, database:
        assert database.execute("UPDATE records SET value = ? WHERE value = ?", (b"pay 999", b"pay 250")).rowcount == 1


@pytest.mark.parametrize("mode", ["spare", pytest.param("pbft", marks=pytest.mark.release)])
def test_a_scrub_replaces_the_replica_of_a_damaged_file_that_nobody_reads(
    make_cell: Callable[..., LiveCell], tmp_path: Path, mode: str
) -> None:
    cell = nfs_cell(make_cell, tmp_path, mode, "[recovery]\nscrub_interval_s = 2\n")
    cell.up()
    with mounted(cell, tmp_path) as client:
        handle = client.write_file("invoice", b"pay 250")
        cell.ok("checkpoint")
        falsify(cell, "s1.g1")
        wait_for_replacement(cell, "s1.g1")
        assert "all equal" in cell.ok("checkpoint")
        assert client.read(handle) == b"pay 250"


def test_explain_names_the_file_of_a_disputed_write(make_cell: Callable[..., LiveCell], tmp_path: Path) -> None:
    cell = nfs_cell(make_cell, tmp_path, "spare")
    cell.up()
    with mounted(cell, tmp_path) as client:
        client.mkdir(client.root, "bills")
        handle = client.write_file("bills/invoice", b"pay 250")
        cell.ok("checkpoint")
        falsify(cell, "s1.g1")
        client.write(handle, offset=0, data=b"P")
    cell.wait("the conviction", lambda: bool(cell.events("vote_contradicts")))
    assert "/bills/invoice" in cell.ok("explain")
    assert list(cell.json("explain")["dispute"]["paths"].values()) == ["/bills/invoice"]
