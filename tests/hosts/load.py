"""Clients that add tokens and never retry; see `token_site.py`."""

import contextlib
import json
import subprocess
from collections.abc import Callable, Iterator
from pathlib import Path

from tests.waiting import until


class Load:
    def __init__(self, command: list[str], log: Path) -> None:
        self._command, self._log = command, log

    @contextlib.contextmanager
    def running(self) -> Iterator[None]:
        with self._log.open("wb") as log, subprocess.Popen(self._command, stdin=subprocess.PIPE, stdout=log) as clients:
            self.require_progress()
            yield
        assert clients.returncode == 0

    def requests(self) -> list[tuple[str, str, float]]:
        """Return the token, outcome and duration of each finished request. None may have failed."""
        requests = [json.loads(line) for line in self._log.read_text().split("\n")[:-1]]
        assert [request for request in requests if request[1] != "200 added"] == []
        return requests

    def require_progress(self) -> None:
        wanted = len(self.requests()) + 20
        until(lambda: len(self.requests()) >= wanted, "more acknowledged writes")

    def slowest_during(self, work: Callable[[], object]) -> float:
        count = len(self.requests())
        work()
        self.require_progress()
        return max(duration_s for _, _, duration_s in self.requests()[count:])
