"""Which processes of a kept server get the stop signal."""

import subprocess
import sys
from functools import partial
from pathlib import Path

import pytest

from exec_wrapper.adapters.daemons.group import Group
from exec_wrapper.adapters.http import process_table
from exec_wrapper.protocol.description import Process
from tests.waiting import until

WAIT = "import os, sys, time; open(sys.argv[1], 'w').write(str(os.getpid())); time.sleep(600)"


@pytest.mark.parametrize("listen", ["('127.0.0.1', 0)", "'socket', family=socket.AF_UNIX"])
def test_a_job_beside_the_server_keeps_its_grace_period(tmp_path: Path, listen: str) -> None:
    server = f"import socket; port = socket.create_server({listen}); {WAIT}"
    script = '"$0" -c "$1" server & while :; do "$0" -c "$2" job; sleep 60; done'
    spec = Process(name="site", command=["sh", "-c", script, sys.executable, server, WAIT])
    group, files = Group(spec, members=[spec]), [tmp_path / "server", tmp_path / "job"]
    tag = partial(process_table.set_tag, group.tag)
    group.children.append(subprocess.Popen(spec.command, cwd=tmp_path, preexec_fn=tag))
    try:
        until(lambda: all(file.exists() and file.read_text() for file in files), "both programs")
        server_id, job_id = (int(file.read_text()) for file in files)
        group.signal_stop()
        group.first.wait()
        group.signal_stop()
        until(lambda: server_id not in process_table.tagged(group.tag), "the server's end")
        assert not group.signal_stop()
        assert process_table.tagged(group.tag) == [job_id]
    finally:
        group.kill()
