"""`spare cell up` and `down` start, watch and stop real processes, and clean up after any crash."""

import os
import shutil
import signal
import socket
import subprocess
import sys
import time
from pathlib import Path

import msgspec
import pytest

from replica_manager.admin.cell_view import look
from replica_manager.config.paths import OWNER_MARK, SERVED_MARK
from replica_manager.deploy.machine.cleanup import find_machines, find_marked, find_mounts, has_leftovers
from replica_manager.deploy.machine.down import discard, plan_down, plan_fresh, take_down
from replica_manager.deploy.machine.restart_plan import Restart
from replica_manager.deploy.machine.up import bring_up, is_running, stored_config
from replica_manager.protocol.control_errors import ControlTimeout, ForeignDirectory, ProcessError
from replica_manager.records.processes import ProcessRecords
from replica_manager.system.processes import identify, is_alive
from tests.replica_manager.deploy.machine.fake_members import FILE, Cell
from tests.tiers import long
from tests.waiting import until

pytestmark = pytest.mark.slow


def test_up_returns_when_every_server_serves_and_down_leaves_nothing(cell: Cell) -> None:
    """The processes are detached. `down` removes the runtime files and keeps the state."""
    cell.behaviour["server", 1] = "slow"
    cell.up()
    assert is_running(cell.config)
    assert [line for line in cell.lines if "server 1: " in line][1:] == ["server 1: starting", "server 1: serving"]
    assert all(os.getsid(pid) == pid for pid in cell.pids)
    assert "behaving: serve" in cell.paths.log("server", 0).read_text()
    assert stored_config(cell.paths.runtime_dir) == cell.config
    pids = cell.pids
    cell.down()
    assert not any(identify(pid) for pid in pids)
    assert not cell.paths.runtime_dir.exists()
    assert cell.paths.keys.is_dir()
    assert not is_running(cell.config)
    cell.down()


def test_every_member_gets_private_keys_in_the_state_directory(cell: Cell) -> None:
    cell.up()
    names = sorted(path.name for path in cell.paths.keys.iterdir())
    assert [
        f"{name}.{kind}" for name in ("authority", "server-0", "server-1", "witness-0") for kind in ("crt", "key")
    ] == names
    assert all(path.stat().st_mode & 0o077 == 0 for path in cell.paths.keys.glob("*.key"))


def test_a_member_that_fails_ends_the_start_and_shows_its_log(cell: Cell) -> None:
    """The other members are stopped."""
    cell.behaviour["server", 1] = "fail"
    with pytest.raises(ProcessError, match="server 1 exited with code 7") as raised:
        cell.up()
    assert "the disk is on fire" in raised.value.hint
    assert not cell.paths.runtime_dir.exists()
    assert find_marked(cell.paths) == []


def test_after_a_failed_first_start_the_next_one_bootstraps_again(cell: Cell) -> None:
    """No client has received a reply, so the state can be discarded."""
    cell.behaviour["server", 1] = "fail"
    with pytest.raises(ProcessError):
        cell.up()
    half = cell.paths.state("server", 0) / "agreement.db"
    half.parent.mkdir(exist_ok=True)
    half.touch()
    cell.behaviour.clear()
    cell.up()
    assert not half.exists()
    assert all("--bootstrap" in Path(f"/proc/{pid}/cmdline").read_text() for pid in cell.pids)
    cell.down()
    cell.up()
    assert not any("--bootstrap" in Path(f"/proc/{pid}/cmdline").read_text() for pid in cell.pids)


def test_a_state_directory_with_other_files_is_refused(cell: Cell) -> None:
    """`--purge` and `--fresh` would later delete files in it."""
    cell.paths.keys.mkdir(parents=True)
    cell.up()
    cell.down(purge=True)
    (cell.paths.state_dir / "s0").mkdir(parents=True)
    with pytest.raises(ForeignDirectory, match="contains files that no cell created: s0"):
        cell.up()
    assert (cell.paths.state_dir / "s0").exists()


def test_only_the_log_of_this_start_is_shown(cell: Cell) -> None:
    log = cell.paths.log("server", 1)
    log.parent.mkdir(parents=True)
    log.write_text("yesterday's error\n")
    cell.behaviour["server", 1] = "fail"
    with pytest.raises(ProcessError) as raised:
        cell.up()
    assert "yesterday" not in raised.value.hint


def test_state_of_an_earlier_run_survives_a_failed_start(cell: Cell) -> None:
    """Only what this start made is discarded."""
    cell.up()
    cell.down()
    kept = cell.paths.state("server", 0) / "agreement.db"
    kept.parent.mkdir(exist_ok=True)
    kept.touch()
    cell.behaviour["server", 1] = "fail"
    with pytest.raises(ProcessError):
        cell.up()
    assert kept.exists()
    assert plan_fresh(cell.config) == [cell.paths.state_dir / name for name in (SERVED_MARK, "s0", "s1", "w0")]
    discard(plan_fresh(cell.config))
    assert not kept.exists()


def test_a_server_that_never_serves_causes_a_timeout(cell: Cell) -> None:
    """The limit is `boot_ms` and a margin."""
    cell.behaviour["server", 0] = "quiet"
    timeouts = msgspec.structs.replace(cell.config.timeouts, boot_ms=1)
    cell.config = msgspec.structs.replace(cell.config, timeouts=timeouts)
    with pytest.raises(ControlTimeout, match=r"server 0 is not serving after 0.501 s: starting"):
        bring_up(cell.config, cell.network, cell.lines.append, cell.command, margin_s=0.5)
    assert not cell.paths.runtime_dir.exists()


def test_the_operator_s_limit_replaces_the_one_from_boot_ms(cell: Cell) -> None:
    cell.behaviour["server", 0] = "quiet"
    with pytest.raises(ControlTimeout, match=r"server 0 is not serving after 1 s"):
        bring_up(cell.config, cell.network, cell.lines.append, cell.command, restart=Restart(wait_s=1))


def impatient(cell: Cell) -> str:
    """Start the cell with a short timeout that begins once both servers listen; return how it is then."""

    def report(line: str) -> None:
        cell.lines.append(line)
        if line.endswith(": starting"):  # The timeout restarts after this report.
            until(lambda: all(cell.paths.control_socket(server).exists() for server in range(2)), "the servers listen")

    timeouts = msgspec.structs.replace(cell.config.timeouts, boot_ms=1)
    cell.config = msgspec.structs.replace(cell.config, timeouts=timeouts)
    return bring_up(cell.config, cell.network, report, cell.command, margin_s=1.5)


@pytest.mark.parametrize(
    ("state", "shown", "hint"),
    [
        ("returning", "returning; waiting for server 1", "--without N"),
        long("restarting", "restarting", "spare logs -d DOMAIN"),
        long("learning", "learning", "--accept-loss"),
    ],
)
def test_a_restart_that_does_not_end_says_what_it_waits_for(cell: Cell, state: str, shown: str, hint: str) -> None:
    """The members are stopped, the state is kept, and the hint says how to continue."""
    cell.behaviour["server", 0] = cell.behaviour["server", 1] = f"={state}"
    with pytest.raises(ControlTimeout, match=f"server 0 is not serving after 1.501 s: {shown}") as raised:
        impatient(cell)
    assert hint in raised.value.hint
    assert f"server 0: {shown}" in cell.lines


@pytest.mark.parametrize("state", ["degraded", long("learning")])
def test_a_cell_that_serves_while_it_repairs_is_not_stopped(cell: Cell, state: str) -> None:
    cell.behaviour["server", 1] = f"={state}"
    assert impatient(cell) == "degraded"
    assert is_running(cell.config)


def test_an_import_that_makes_progress_does_not_time_out(cell: Cell) -> None:
    """A state can have any size. This import takes over twice as long as the timeout."""
    cell.behaviour["server", 0] = "importing"
    assert impatient(cell) == "serving"
    assert "server 0: starting; s0.g1 is loading the imported state, 50 %" in cell.lines


def test_a_new_cell_does_not_start_without_a_server(cell: Cell) -> None:
    with pytest.raises(ProcessError, match="a new cell must start with all its servers"):
        bring_up(cell.config, cell.network, cell.lines.append, cell.command, restart=Restart(without=(1,)))
    assert not cell.paths.runtime_dir.exists()


def test_a_restart_without_a_server_passes_that_option_to_the_others(cell: Cell) -> None:
    cell.up()
    cell.down()
    bring_up(cell.config, cell.network, cell.lines.append, cell.command, restart=Restart((1,), accepts_loss=True))
    words = [Path(f"/proc/{pid}/cmdline").read_bytes().split(b"\0") for pid in cell.pids]
    assert [b"--without" in line for line in words] == [True, False]
    assert all(b"--accept-loss" in line for line in words)


def test_a_server_that_left_does_not_count_as_missing(cell: Cell) -> None:
    cell.up()
    ProcessRecords(cell.paths.processes).hold("server", 1)
    cell.kill(cell.pids[1])
    assert is_running(cell.config)


def test_ctrl_c_during_the_start_ends_what_was_started(cell: Cell) -> None:
    """The interrupt comes between two progress lines, as from a terminal."""

    def report(line: str) -> None:
        if "server 1: starting" in line:
            raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        bring_up(cell.config, cell.network, report, cell.command)
    assert not cell.paths.runtime_dir.exists()
    assert find_marked(cell.paths) == []


def test_down_after_kill_9_of_everything(cell: Cell) -> None:
    """The children of killed members are found by the cell's mark."""
    cell.behaviour["server", 0] = "child"
    cell.up()
    marked = {identity.pid for identity in find_marked(cell.paths)}
    children = marked - set(cell.pids)
    assert len(children) == 1
    for pid in cell.pids:
        cell.kill(pid)
    cell.down()
    assert not any(identify(pid) for pid in marked)
    assert not cell.paths.runtime_dir.exists()


def test_up_after_kill_9_cleans_up_by_itself(cell: Cell) -> None:
    cell.up()
    old = cell.pids
    for pid in old:
        cell.kill(pid)
    assert has_leftovers(cell.paths, cell.network)
    cell.up()
    assert is_running(cell.config)
    assert not set(old) & set(cell.pids)


def test_up_refuses_a_cell_that_runs_in_part(cell: Cell) -> None:
    cell.up()
    cell.kill(cell.pids[1])
    with pytest.raises(ProcessError, match="is running without server 1") as raised:
        is_running(cell.config)
    assert "spare deploy --stop" in raised.value.hint


def test_a_witness_that_ended_degrades_the_cell(cell: Cell) -> None:
    """The cell needs it only when a server is silent, and the operator must know before that."""
    cell.up()
    assert (look(cell.config).state, look(cell.config).witnesses) == ("serving", {0: "running"})
    cell.kill(cell.pids[2])
    assert (look(cell.config).state, look(cell.config).witnesses) == ("degraded", {0: "ended"})


def test_a_member_that_ignores_sigterm_is_killed_and_reported(cell: Cell) -> None:
    cell.behaviour["server", 0] = "stubborn"
    cell.up()
    take_down(cell.config, cell.network, plan_down(cell.config, purge=False), cell.lines.append, patience_s=0.5)
    assert "did not exit in 0.5 s and was killed" in cell.lines[-1]
    assert not cell.paths.runtime_dir.exists()


def test_machines_are_found_by_their_arguments_and_by_their_pid_files(cell: Cell) -> None:
    """Another process is never mistaken for a virtual machine, even if a stale file names it."""
    root = cell.paths.hypervisor_root(0)
    (root / "run/qemu").mkdir(parents=True)
    program = cell.directory / "qemu-system-x86_64"
    shutil.copy(shutil.which("sleep") or "/bin/sleep", program)
    by_file = subprocess.Popen([program, "1000"])
    channel = str(root / "lib/qemu/monitor.sock")
    by_argument = subprocess.Popen([program, "-c", "import signal; signal.pause()", channel], executable=sys.executable)
    stranger = subprocess.Popen(["sleep", "1000"])
    (root / "run/qemu/s0.g1.pid").write_text(str(by_file.pid))
    (root / "run/qemu/s0.g9.pid").write_text(str(stranger.pid))
    try:
        deadline_s = time.monotonic() + 30
        for process in (by_file, by_argument, stranger):
            while not Path(f"/proc/{process.pid}/cmdline").read_bytes():  # a program that just began has no arguments
                assert time.monotonic() < deadline_s
        assert {identity.pid for identity in find_machines(cell.paths)} == {by_file.pid, by_argument.pid}
        cell.down()
        for process in (by_file, by_argument):
            # 0 stands for a status that was taken: who kills a process and waits for its end may be the faster one.
            assert process.wait(30) in (-signal.SIGKILL, 0)
        assert stranger.poll() is None
    finally:
        for process in (by_file, by_argument, stranger):
            process.kill()
            process.wait()


def test_mounts_below_the_runtime_directory_are_found_innermost_first() -> None:
    """`/proc` has mounts on every Linux; a directory's own mount is not below it."""
    mounts = find_mounts(Path("/"))
    assert Path("/proc") in mounts
    assert Path("/") not in mounts
    assert list(mounts) == sorted(mounts, reverse=True)


def test_purge_deletes_only_what_a_cell_made(cell: Cell) -> None:
    """A directory without the cell's mark may belong to anyone."""
    cell.up()
    cell.down(purge=True)
    assert not cell.paths.state_dir.exists()
    cell.paths.state_dir.mkdir()
    (cell.paths.state_dir / "thesis.tex").touch()
    with pytest.raises(ForeignDirectory, match="was not created by a cell"):
        plan_down(cell.config, purge=True)
    assert (cell.paths.state_dir / "thesis.tex").exists()


@pytest.mark.parametrize("deleted", range(3))
def test_after_an_interrupted_purge_the_cell_starts_anew_or_is_purged(
    cell: Cell, monkeypatch: pytest.MonkeyPatch, deleted: int
) -> None:
    """The remaining files still belong to the cell, but are not mistaken for a usable state."""
    cell.up()
    cell.down()
    delete, left = shutil.rmtree, iter(range(deleted))

    def interrupted(directory: Path) -> None:
        if next(left, None) is None:
            raise KeyboardInterrupt
        delete(directory)

    with monkeypatch.context() as patched:
        patched.setattr(shutil, "rmtree", interrupted)
        with pytest.raises(KeyboardInterrupt):
            cell.down(purge=True)
    cell.up()
    assert all("--bootstrap" in Path(f"/proc/{pid}/cmdline").read_text() for pid in cell.pids)
    cell.down(purge=True)
    assert not cell.paths.state_dir.exists()


def test_purge_and_fresh_reach_disks_outside_of_the_state_directory(cell: Cell) -> None:
    """They delete only the files that are named after this server's domains."""
    storage = ['storage = ["a", "b"]', 'storage = ["c", "d"]']
    cell.config = cell.load(FILE + "".join(f"[[server]]\nid = {i}\n{line}\n" for i, line in enumerate(storage)))
    for name in ("a/s0.g1.qcow2", "a/other.txt", "a/s1.g1.qcow2", "d/s1.g22/data"):
        (cell.directory / name).parent.mkdir(parents=True, exist_ok=True)
        (cell.directory / name).touch()
    assert plan_fresh(cell.config) == []
    cell.paths.state_dir.mkdir()
    (cell.paths.state_dir / OWNER_MARK).touch()
    assert plan_fresh(cell.config) == [cell.directory / "a/s0.g1.qcow2", cell.directory / "d/s1.g22"]


def test_a_member_inherits_the_socket_of_its_published_port(cell: Cell) -> None:
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    cell.config = cell.load(FILE + f'[[server]]\nid = 0\npublish = "127.0.0.1:{port}"\n[[server]]\nid = 1\n')
    cell.up()
    with socket.create_connection(("127.0.0.1", port), timeout=10):
        pass
    record = next(record for record in ProcessRecords(cell.paths.processes).read() if record.name == "server 0")
    assert b"SPARE_PUBLISH_FD=3" in Path(f"/proc/{record.identity.pid}/environ").read_bytes()
    cell.down()
    with socket.create_server(("127.0.0.1", port)):
        pass
    assert not is_alive(record.identity)


def test_a_port_in_use_is_reported_with_its_address(cell: Cell) -> None:
    with socket.create_server(("127.0.0.1", 0)) as taken:
        address = f"127.0.0.1:{taken.getsockname()[1]}"
        cell.config = cell.load(FILE + f'[[server]]\nid = 0\npublish = "{address}"\n[[server]]\nid = 1\n')
        with pytest.raises(ProcessError, match=f"publish = {address} cannot be opened"):
            cell.up()
