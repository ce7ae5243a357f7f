"""The lock on a cell's hosts. Each host is a directory, and its SSH session is a shell on this machine."""

import contextlib
import fcntl
import os
import subprocess
import sys
from pathlib import Path

import pytest

from replica_manager.config.loader import load
from replica_manager.deploy.errors import DeployError
from replica_manager.deploy.hosts import deployment, host_lock
from replica_manager.deploy.hosts.cell_file import Host
from replica_manager.deploy.hosts.host_lock import lock_descriptors, locking_hosts
from replica_manager.deploy.hosts.new_cell import create_cell
from replica_manager.deploy.interface import Options
from tests.waiting import until

pytestmark = pytest.mark.slow
SSH = """#!/bin/sh
while [ "$1" != -- ]; do shift; done
cd "$(dirname "$0")/$2" && echo welcome && exec sh -c "exec $3"
"""
OTHER = """
import subprocess, sys
from pathlib import Path
from replica_manager.config.loader import load
from replica_manager.deploy.hosts import host_lock
host_lock.LOCK = "lock-{slot}"
with host_lock.locking_hosts(load(Path(sys.argv[1])), host_lock.Options()):
    subprocess.run(["sh", "-c", "echo running; exec cat"], pass_fds=host_lock.lock_descriptors())
"""


@pytest.fixture(autouse=True)
def hosts(tmp_path, monkeypatch):
    (tmp_path / "ssh").write_text(SSH)
    (tmp_path / "ssh").chmod(0o755)
    for name in "abcd":
        (tmp_path / name / "lock-0").mkdir(parents=True)
    monkeypatch.setenv("PATH", str(tmp_path), prepend=os.pathsep)
    monkeypatch.setattr(host_lock, "LOCK", "lock-{slot}")
    monkeypatch.setattr(host_lock, "RELEASE_S", 0)


def cell(directory, mode="spare", slot=0):
    hosts = [Host(name) for name in ("abc" if mode == "spare" else "abcd")]
    return load(create_cell(directory / f"cell{slot}", "kv", "libvirt", hosts, mode=mode, slot=slot)[0])


@contextlib.contextmanager
def taken(directory, names):
    with contextlib.ExitStack() as stack:
        for name in names:
            stack.callback(os.close, descriptor := os.open(directory / name / "lock-0", os.O_RDONLY))
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        yield


def is_free(directory, names="abc"):
    with contextlib.suppress(BlockingIOError), taken(directory, names):
        return True
    return False


def test_a_second_command_is_refused_until_the_killed_one_and_its_playbook_have_ended(tmp_path, monkeypatch):
    config, pipes = cell(tmp_path), {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    monkeypatch.setattr(deployment, "run_role", lambda *_: pytest.fail("a host was changed"))
    with subprocess.Popen([sys.executable, "-c", OTHER, config.path], cwd=Path(__file__).parents[4], **pipes) as other:
        assert other.stdout.readline() == b"running\n"
        other.kill()
        other.wait()
        for command in (deployment.deploy, deployment.stop_cell):
            with pytest.raises(DeployError, match="another deployment is running on c, a, b"):
                command(config, Options(), print)
        with locking_hosts(config, Options(), dry_run=True), locking_hosts(cell(tmp_path, slot=1), Options()):
            assert len(lock_descriptors()) == 3
    until(lambda: is_free(tmp_path), "the end of the locks")


def test_an_unreachable_host_is_passed_over_and_lost_locks_end_the_command(tmp_path):
    (tmp_path / "c").rename(tmp_path / "lost")
    with locking_hosts(config := cell(tmp_path), Options()), locking_hosts(config, Options()):
        assert (is_free(tmp_path, "a"), is_free(tmp_path, "b"), len(lock_descriptors())) == (False, False, 2)
        for session in host_lock._held[config.cell.name, 0]:
            session.kill()
            session.wait()
        with pytest.raises(DeployError, match="were lost"):
            lock_descriptors()


@pytest.mark.parametrize(
    ("mode", "busy", "lost", "is_refused"),
    [("spare", "c", "", True), ("pbft", "d", "", False), ("pbft", "cd", "", True), ("pbft", "d", "a", True)],
)
def test_only_hosts_that_may_lie_are_outvoted(tmp_path, mode, busy, lost, is_refused):
    for name in lost:
        (tmp_path / name).rename(tmp_path / "lost")
    outcome = pytest.raises(DeployError, match="another deployment") if is_refused else contextlib.nullcontext()
    with taken(tmp_path, busy), outcome, locking_hosts(cell(tmp_path, mode), Options()):
        assert not is_free(tmp_path, "b")
    until(lambda: is_free(tmp_path, "b"), "the end of the lock")
