"""An HTTP service that records each execution of a path below `/slow/`, and answers it once the test opens a gate."""

import os
import time
from collections.abc import Callable, Sequence
from pathlib import Path

from exec_wrapper.examples.key_value import KeyValueAdapter
from exec_wrapper.service_adapter import Outcome, RequestContext


class SlowAdapter(KeyValueAdapter):
    read_prefixes = (b"GET ",)
    detached_reads_max = 2

    def __init__(self, directory: Path) -> None:
        super().__init__()
        self._gates = directory

    def use_detaching(self, detach: Callable[[int], bool]) -> None:
        self._detach = detach

    def read(self, lane: int, request: bytes, context: RequestContext) -> bytes | None:
        if request.startswith(b"GET /slow/detached"):
            self._detach(lane)
        return self.execute(request, context).reply

    def execute(self, request: bytes, context: RequestContext) -> Outcome:
        path = request.split()[1].decode().partition("?")[0]
        if (name := path.removeprefix("/slow/")) != path:
            with (self._gates / f"{name}.runs").open("a") as runs:
                runs.write(f"{os.getpid()}\n")
            while not (self._gates / f"{name}.gate").exists():
                time.sleep(0.05)
        return Outcome(b"HTTP/1.1 200 OK\r\nContent-Length: 4\r\n\r\ndone", b"")


def create_adapter(arguments: Sequence[str]) -> SlowAdapter:
    return SlowAdapter(Path(arguments[0]))
