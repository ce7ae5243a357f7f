"""Runs `spare` in a new interpreter, as a shell does."""

import os
import subprocess
import sys
from pathlib import Path

from replica_manager.deploy.machine.cell import loopback_members

SPARE = [sys.executable, "-m", "replica_manager"]
TIMEOUT_S = 120.0
CELL = """\
[cell]
name = "{name}"
network = "{network}"
state_dir = "state"
runtime_dir = "run"
restart = "{restart}"
[service]
command = ["{python}", "-m", "exec_wrapper", "--link", "unix:{{channel}}", "exec_wrapper.examples.key_value"]
[hypervisor]
driver = "subprocess"
isolation = "none"
"""


def start(*words: str, **environment: str) -> subprocess.Popen[str]:
    """Start `spare` with `words`, its outputs in pipes, as leader of a process group as a shell does."""
    return subprocess.Popen(
        [*SPARE, *words],
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
        env={**os.environ, **environment},
        process_group=0,
    )


def finish(process: subprocess.Popen[str]) -> tuple[int, str, str]:
    """Wait for the end; return exit code and outputs."""
    out, err = process.communicate(timeout=TIMEOUT_S)
    return process.returncode, out, err


def run(*words: str) -> tuple[int, str, str]:
    """Run `spare` with `words`."""
    return finish(start(*words))


def cell_file(directory: Path, network: str, name: str, restart: str = "always") -> Path:
    """Write the configuration of a key-value cell; on loopback with ports of its own."""
    text = CELL.format(name=name, network=network, python=sys.executable, restart=restart)
    if network == "loopback":
        text += loopback_members()
    file = directory / "spare.toml"
    file.write_text(text)
    return file
