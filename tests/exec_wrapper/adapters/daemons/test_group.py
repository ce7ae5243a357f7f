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

PROGRAM = """
import os, socket, sys, time
name = sys.argv[1]
tcp, unix = socket.create_server(("127.0.0.1", 0)), socket.create_server(name + ".sock", family=socket.AF_UNIX)
with open(name, "w") as file:
    print(os.getpid(), tcp.getsockname()[1], file=file)
time.sleep(600)
"""
RUN = f"{sys.executable} program.py"
LOOP = f"while :; do {RUN} job; sleep 60; done"
FORWARD = """
import signal, subprocess
child = subprocess.Popen("./entry")
signal.signal(signal.SIGTERM, lambda *_: child.terminate())
child.wait()
"""
COMMANDS = {
    "foreground": ["sh", "entry"],
    "subshell": ["sh", "-c", f"({LOOP}) & {RUN} server & wait"],
    "script": ["./entry"],
    "init": [sys.executable, "-c", FORWARD],
}


@pytest.mark.parametrize("is_tcp", [True, False])
@pytest.mark.parametrize("form", COMMANDS)
def test_a_job_beside_the_server_keeps_its_grace_period(tmp_path: Path, form: str, is_tcp: bool) -> None:
    (tmp_path / "program.py").write_text(PROGRAM)
    (tmp_path / "entry").write_text(f"#!/bin/sh\n{RUN} server & {LOOP}\n")
    (tmp_path / "entry").chmod(0o700)
    spec, files = Process(name="site", command=COMMANDS[form]), [tmp_path / "server", tmp_path / "job"]
    group = Group(spec, members=[spec])
    tag = partial(process_table.set_tag, group.tag)
    group.children.append(subprocess.Popen(spec.command, cwd=tmp_path, preexec_fn=tag))
    try:
        until(lambda: all(file.exists() and file.read_text() for file in files), "both programs")
        (_, port), (job, _) = (map(int, file.read_text().split()) for file in files)
        group._address = f"tcp:127.0.0.1:{port}" if is_tcp else "unix:/run/server.sock"
        until(lambda: not group.signal_stop() and len(process_table.tagged(group.tag)) <= 1, "the server's end")
        assert process_table.tagged(group.tag) == [job]
        assert group._jobs == {job}
    finally:
        group.kill()
