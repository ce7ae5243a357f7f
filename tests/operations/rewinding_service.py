"""A list of all requests that survives a restart and can be rewound, as a best-effort cell needs it."""

import json
from collections.abc import Iterator, Sequence
from pathlib import Path

from exec_wrapper.service_adapter import Outcome, RequestContext, SequencedUpdate


class ListAdapter:
    service, version, state_format, snapshot = "list", "1", 1, "concurrent"

    def __init__(self, directory: Path) -> None:
        self._file = directory / "list.json"
        self._cursor, self._items = json.loads(self._file.read_text()) if self._file.exists() else (1, [])

    def execute(self, request: bytes, context: RequestContext) -> Outcome:
        self.apply_updates([(context.sequence, request)], context.sequence)
        return Outcome(b"added", request)

    def apply_updates(self, updates: Sequence[SequencedUpdate], up_to: int) -> None:
        self._items += [(sequence, update.hex()) for sequence, update in updates]
        self._cursor = up_to + 1

    def take_state(self, point: int, state_format: int, part_bytes_max: int) -> Iterator[bytes]:
        return iter([json.dumps([item for _, item in self._items]).encode()])

    def set_state(self, point: int, state_format: int, parts: Iterator[bytes]) -> None:
        self._cursor, self._items = point, [(0, item) for item in json.loads(b"".join(parts))]
        self.sync()

    def cursor(self) -> int:
        return self._cursor

    def sync(self) -> int:
        return self.sync_before(self._cursor)

    def limit_results(self, bytes_max: int) -> None:
        pass

    def sync_before(self, cursor: int) -> int:
        (staged := self._file.with_suffix(".new")).write_text(json.dumps([cursor, self._before(cursor)]))
        staged.replace(self._file)
        return cursor

    def rewind(self, cursor: int) -> None:
        self._cursor, self._items = cursor, self._before(cursor)

    def _before(self, cursor: int) -> list[tuple[int, str]]:
        return [one for one in self._items if one[0] < cursor]


def create_adapter(arguments: Sequence[str]) -> ListAdapter:
    return ListAdapter(Path(arguments[-1]))
