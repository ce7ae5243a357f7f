"""A key-value service that can be rewound, and that stops for ever in one stage of the work on a clean disk.

The file `gate` beside the cell's state names the stage. Whoever has reached it creates the file `reached` there.
"""

import os
import pickle
import threading
from collections.abc import Iterator, Sequence
from pathlib import Path

from exec_wrapper.examples.key_value import KeyValueAdapter
from exec_wrapper.service_adapter import Outcome, RequestContext, SequencedUpdate
from replica_manager.system.durable_files import replace_file


class Gated(KeyValueAdapter):
    def __init__(self, directory: Path) -> None:
        super().__init__()
        self._file, self._gates = directory / "state", Path(os.environ["GATES"])
        self._is_updater, self._has_given_state, self._is_new_clone = ".clean-" in directory.name, False, False
        self._synced: dict[bytes, bytes] = {}
        self._unsynced: list[SequencedUpdate] = []
        if self._file.exists():
            self._cursor, self._synced, is_clean_disk = pickle.loads(self._file.read_bytes())
            self._is_new_clone = is_clean_disk and not self._is_updater
        self.rewind(self._cursor)

    def _maybe_stop(self, stage: str) -> None:
        gate = self._gates / "gate"
        if gate.exists() and gate.read_text() == stage:
            (self._gates / "reached").touch()
            threading.Event().wait()

    def execute(self, request: bytes, context: RequestContext) -> Outcome:
        outcome = super().execute(request, context)
        self._unsynced += [(context.sequence, outcome.update)] if outcome.update else []
        return outcome

    def apply_updates(self, updates: Sequence[SequencedUpdate], up_to: int) -> None:
        super().apply_updates(updates, up_to)
        self._unsynced += updates
        if self._is_updater:
            self.sync()  # The disk is now ahead of the server's notes.
            self._maybe_stop("update")
        elif self._is_new_clone:
            self._maybe_stop("catch-up")

    def take_state(self, point: int, state_format: int, part_bytes_max: int) -> Iterator[bytes]:
        if self._has_given_state:  # The first snapshot is that of the checkpoint which shows the size.
            self._maybe_stop("snapshot")
        self._has_given_state = True
        return super().take_state(point, state_format, part_bytes_max)

    def set_state(self, point: int, state_format: int, parts: Iterator[bytes]) -> None:
        super().set_state(point, state_format, parts)
        self._synced, self._unsynced = dict(self._values), []
        self.sync()
        if self._is_updater:
            self._maybe_stop("build")

    def limit_results(self, bytes_max: int) -> None:
        """The results are small."""

    def sync(self) -> int:
        return self.sync_before(self._cursor)

    def sync_before(self, cursor: int) -> int:
        self._synced, self._is_new_clone = self._before(cursor), False
        self._unsynced = [one for one in self._unsynced if one[0] >= cursor]
        replace_file(self._file, pickle.dumps((cursor, self._synced, self._is_updater)))
        return cursor

    def rewind(self, cursor: int) -> None:
        self._cursor, self._values, self._sorted_keys = cursor, self._before(cursor), None
        self._unsynced = [one for one in self._unsynced if one[0] < cursor]

    def _before(self, cursor: int) -> dict[bytes, bytes]:
        scratch = KeyValueAdapter()
        scratch.apply_updates([one for one in self._unsynced if one[0] < cursor], cursor - 1)
        return self._synced | scratch._values  # The clients of these tests delete no key.


def create_adapter(arguments: Sequence[str]) -> Gated:
    return Gated(Path(arguments[-1]))
