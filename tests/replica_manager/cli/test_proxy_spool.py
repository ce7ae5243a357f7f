"""The proxy keeps large values on a disk, also where /tmp is in memory."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.slow

CELL = """\
cell = {name = "shop", network = "loopback"}
hypervisor = {driver = "subprocess", isolation = "none"}
service = {command = ["true", "{channel}"], listen = "http"}
"""
PROXY = """
import runpy, tempfile
from replica_manager.cli import proxy
proxy._run_failover = lambda *_: print(tempfile.gettempdir())
runpy.run_module("replica_manager", run_name="__main__")
"""


@pytest.mark.parametrize("variable", ["", "STATE_DIRECTORY", "TMPDIR"])
def test_temporary_files_are_not_in_tmp(tmp_path: Path, variable: str) -> None:
    (file := tmp_path / "spare.toml").write_text(CELL)
    environment = {name: value for name, value in os.environ.items() if name not in ("STATE_DIRECTORY", "TMPDIR")}
    environment |= {variable: str(tmp_path)} if variable else {}
    command = [sys.executable, "-c", PROXY, "proxy", "--config", file, "--listen", "127.0.0.1:1"]
    chosen = subprocess.check_output(command, env=environment, text=True).strip()
    assert chosen == (str(tmp_path) if variable else "/var/tmp")
