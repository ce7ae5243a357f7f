"""The application alone: an ordinary gunicorn, which repeats the requests of one program."""

import os
import socket
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path

from tests.applications.programs import IN_BACKGROUND, Exchange, ask
from tests.waiting import BOOT_TIMEOUT_S


class Server:
    def __init__(self, state: str) -> None:
        self._state, self._listener = state, socket.create_server(("127.0.0.1", 0))
        self.port = self._listener.getsockname()[1]
        self._start()

    def _start(self) -> None:
        options = ["--no-control-socket", "--timeout=0", "--log-level=error", f"--bind=fd://{self._listener.fileno()}"]
        self._process = subprocess.Popen(
            [sys.executable, "-m", "gunicorn", *options, "program_site:application"],
            cwd=Path(__file__).parent,
            env=os.environ | {"STATE_DIRECTORIES": self._state},
            pass_fds=[self._listener.fileno()],
        )

    def _stop(self) -> None:
        self._process.terminate()
        self._process.wait(BOOT_TIMEOUT_S)

    def restart(self, program: str) -> None:
        """Let the timers that are due soon fire first, as a cell promises."""
        ask(self.port, [program, "finish_work"])
        self._stop()
        self._start()

    def close(self) -> None:
        self._stop()
        self._listener.close()


@contextmanager
def alone() -> Iterator[Server]:
    with tempfile.TemporaryDirectory() as state, closing(Server(state)) as server:
        yield server


def first_difference(exchanges: list[Exchange]) -> str:
    """Describe the first reply that the twin does not give; return an empty string if there is none."""
    with alone() as twin:
        for earlier, seen in zip([*exchanges[:1], *exchanges], exchanges, strict=False):
            program, action, *arguments = seen.request
            if seen.life != earlier.life:
                for _ in range(max(seen.start_count - earlier.start_count, 1)):
                    twin.restart(program)
            if action == "read" and arguments[0] in IN_BACKGROUND:
                ask(twin.port, [program, "finish_work"])
            right = ask(twin.port, seen.request).result
            assert not isinstance(right, str), f"{seen.request} fails even alone: {right}"
            if right != seen.result:
                return f"{seen.request}: the reply was {seen.result}, and alone it is {right}"
    return ""
