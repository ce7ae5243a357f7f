"""A command that replaces the state of a cell loses none of its acknowledged writes."""

import os
import re
import subprocess
import sys
import threading
from contextlib import suppress
from pathlib import Path

import pytest

from exec_wrapper.examples.key_value_commands import encode_get, encode_set
from replica_manager.deploy.machine.cell import kill_and_wait
from tests.operations.backups import BACKUP
from tests.operations.live_cell import REPOSITORY, UNSUPERVISED
from tests.restores.vault import create_repository

pytestmark = [pytest.mark.slow, pytest.mark.long]


@pytest.mark.needs("restic")
@pytest.mark.parametrize(("mode", "source"), [("spare", "repository"), ("pbft", "file")])
def test_the_former_timeline_has_the_writes_during_a_restore(make_cell, tmp_path, monkeypatch, mode, source):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    cell = make_cell(cell=UNSUPERVISED, rest=BACKUP, mode=mode, crash_ms=30_000)
    create_repository(cell.directory)
    cell.ok("deploy")
    cell.ok("backup", "--no-load")
    cell.ok("state", "export", file := str(tmp_path / "early.state"))
    timeline = re.search(r"\d{8}T\d{6}Z", cell.ok("backup", "--list"))[0]
    acknowledged = []

    def write():
        with suppress(Exception):  # It ends with the first request that is not answered.
            while True:
                cell.send(encode_set(key := b"key%d" % len(acknowledged), b"kept"), patience_s=20)
                if (cell.paths.state_dir / ".spare-bootstrap").exists() or any(cell.paths.state_dir.glob("*former-*")):
                    return  # The new cell may have answered.
                acknowledged.append(key)

    (writer := threading.Thread(target=write, daemon=True)).start()
    cell.wait("some writes", lambda: len(acknowledged) > 3)
    cell.ok("restore", *[file] * (source == "file"), "--fresh", "--yes")
    writer.join()
    cell.ok("backup", "--no-load")
    cell.ok("restore", "--timeline", timeline, "--fresh", "--yes")
    assert all(b"kept" in reply for reply in cell.send(*map(encode_get, acknowledged)))


@pytest.mark.parametrize("mode", ["spare", "pbft"])
def test_the_manual_brings_back_the_replaced_state_of_a_crashed_cell(make_cell, tmp_path, mode):
    cell = make_cell(cell=UNSUPERVISED, mode=mode, crash_ms=30_000)
    cell.ok("deploy")
    cell.ok("state", "export", file := str(tmp_path / "early.state"))
    value = cell.put_and_get(b"late", b"the only copy")
    kill_and_wait(cell.processes())
    cell.ok("restore", file, "--fresh", "--yes")
    assert cell.send(encode_get(b"late")) != [value]

    (time,) = set(re.findall(r"former-cell-(\w+)", cell.ok("disks", "list", "-o", "json")))
    script = re.search(r"```sh\n(.* disks put-back .*)\n```", (REPOSITORY / "docs/reference/backups.md").read_text())
    environment = os.environ | {"TIME": time, "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}"}
    subprocess.run(["sh", "-c", script[1]], cwd=cell.directory, env=environment, check=True, timeout=600)
    assert cell.send(encode_get(b"late")) == [value]

    kept = [one["path"] for one in cell.json("disks", "list")["set_aside"] if "former-cell" in one["path"]]
    assert len(kept) == len(cell.servers)
    cell.ok("disks", "prune", "--force", "--yes", *kept)
    assert not any(map(os.path.exists, kept))
