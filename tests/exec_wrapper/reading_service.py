"""A key-value store whose reads may write, block or fail, and which checks how the wrapper calls it."""

import os
import threading
import time
from collections.abc import Sequence
from pathlib import Path

from exec_wrapper.examples import key_value_commands as commands
from exec_wrapper.examples.key_value import KeyValueAdapter
from exec_wrapper.service_adapter import Outcome, RequestContext

BLOCKED = commands.encode_get(b"blocked")
WATCHED = commands.encode_get(b"watched")
"""Both create the file `KEY.PID` in the directory of gates. `BLOCKED` then waits until the file `gate` exists."""
BROKEN = commands.encode_get(b"broken")


class Misuse(BaseException):
    """The wrapper broke the calling rules. It is no `Exception`, which would merely decline a read."""


class ReadingService(KeyValueAdapter):
    """A get of `hit…` always writes, and a get of `lazy…` writes if the key is missing. Replies show the context."""

    def __init__(self, lanes: int = 0, gates: Path | None = None) -> None:
        super().__init__(snapshot="blocking")
        self.lanes = lanes or self.lanes
        self.reads: list[bytes] = []
        self._gates = gates
        self._busy: set[int] = set()
        self._exclusive_threads: set[int] = set()

    def execute(self, request: bytes, context: RequestContext) -> Outcome:
        if not self._is_reading:
            self._check_exclusive()
        elif not self._busy:
            raise Misuse("execute was called during a run of reads")
        if request == BROKEN:
            raise RuntimeError("a bug in the service")
        if request in (BLOCKED, WATCHED) and self._gates is not None:
            (self._gates / f"{request[5:].decode()}.{os.getpid()}").touch()
            while request == BLOCKED and not (self._gates / "gate").exists():
                time.sleep(0.01)
        update, key = b"", request[5:]
        is_due = key.startswith(b"hit") or (key.startswith(b"lazy") and key not in self._values)
        if request[:1] == commands.GET and is_due:
            update = super().execute(commands.encode_stamp(key), context).update
        outcome = super().execute(request, context)
        return Outcome(outcome.reply + b"%d %d %s" % context[:3], update or outcome.update)

    def begin_reads(self) -> None:
        self._check_exclusive()
        super().begin_reads()

    def read(self, lane: int, request: bytes, context: RequestContext) -> bytes | None:
        if not self._is_reading or lane in self._busy or not 0 <= lane < self.lanes:
            raise Misuse(f"lane {lane} is not available")
        self._busy.add(lane)
        self.reads.append(request)
        try:
            return super().read(lane, request, context)
        finally:
            self._busy.remove(lane)

    def end_reads(self, up_to: int) -> None:
        super().end_reads(up_to)
        self._check_exclusive()

    def sync(self) -> int:
        self._check_exclusive()
        return super().sync()

    def _check_exclusive(self) -> None:
        self._exclusive_threads.add(threading.get_ident())
        if self._is_reading or self._busy or len(self._exclusive_threads) > 1:
            raise Misuse("a call that needs the adapter for itself came during a run of reads or in another thread")


def create_adapter(arguments: Sequence[str]) -> ReadingService:
    """Return the service for the command line `GATES-DIRECTORY`."""
    return ReadingService(gates=Path(arguments[0]))
