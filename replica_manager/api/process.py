"""Runs `spare dashboard` as a child process, for the demo and for tests. Imports no web framework."""

import select
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from replica_manager.api.tokens import load_tokens, login_url
from replica_manager.config.schema import Config
from replica_manager.protocol.control_errors import ProcessError

START_TIMEOUT_S = 120.0
STOP_TIMEOUT_S = 10.0


@contextmanager
def running_dashboard(config: Config, listen: str = "127.0.0.1:0", token_dir: Path | None = None) -> Iterator[str]:
    """Run the dashboard of a cell for the duration of the block, and yield the URL that logs in as an admin.

    The child also exits if this process is killed. It has a session of its own, so Ctrl-C reaches only the caller.

    Args:
        config: the cell's configuration.
        listen: the address; port 0 selects a free port.
        token_dir: where the tokens are kept; by default they are valid only for this run.

    Raises:
        ProcessError: the dashboard did not start.
    """
    with tempfile.TemporaryDirectory(prefix="spare-dashboard-") as scratch:
        directory = token_dir or Path(scratch)
        token = load_tokens(directory)["admin"]
        command = [sys.executable, "-P", "-m", "replica_manager", "dashboard", "-c", str(config.path)]
        command += ["--listen", listen, "--token-dir", str(directory), "--exit-with-stdin"]
        log = directory / "dashboard.log"
        with (
            log.open("wb") as errors,
            subprocess.Popen(
                command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=errors, start_new_session=True
            ) as child,
        ):
            try:
                yield login_url(_read_address(child, log), token)
            finally:
                _stop(child)


def _read_address(child: subprocess.Popen[bytes], log: Path) -> str:
    """Return the URL with which the child's first line of output ends."""
    assert child.stdout is not None
    if not select.select([child.stdout], [], [], START_TIMEOUT_S)[0]:
        raise ProcessError(f"the dashboard did not start within {START_TIMEOUT_S:g} s")
    if not (line := child.stdout.readline()):
        raise ProcessError(f"the dashboard did not start: {log.read_text(errors='replace').strip()}")
    return line.decode().split()[-1]


def _stop(child: subprocess.Popen[bytes]) -> None:
    child.terminate()
    try:
        child.wait(STOP_TIMEOUT_S)
    except subprocess.TimeoutExpired:
        child.kill()
