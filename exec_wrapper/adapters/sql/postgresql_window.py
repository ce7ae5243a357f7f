"""The window: the part of the replicated state from which any replica can rebuild pins and open transactions (C5).

It is a series of staged parts with the key `WINDOW`, one for each ordered request. The start of a part follows the end
of the one before. The last part has the current `Head`. A *pin* names an earlier state that readers still use.
"""

import json
from base64 import b64decode, b64encode
from collections.abc import Iterable, Iterator
from typing import Any, NamedTuple

from exec_wrapper.adapters.sql.postgresql_session import STAGED, SqlSession
from exec_wrapper.protocol.sql.requests import WINDOW, pack_part, unpack_part
from exec_wrapper.protocol.sql.rounds import NO_BASE
from exec_wrapper.stores.fields import pack_fields, unpack_fields
from exec_wrapper.stores.postgresql.connection import Connection
from exec_wrapper.stores.postgresql.rows import row_records
from exec_wrapper.stores.store import Change

_LAST = """
    SELECT (SELECT min(start) FROM spare_capture.staged WHERE key = $1), start + length(data), split_part(data, '.', 1)
    FROM spare_capture.staged WHERE key = $1 ORDER BY start DESC LIMIT 1
"""
_RANGE = "SELECT start, data FROM spare_capture.staged WHERE key = $1 AND start >= $2 AND start < $3 ORDER BY start"
_ADVANCE = """
    WITH gone AS (DELETE FROM spare_capture.staged WHERE key = $1 AND start >= $2 AND start < $3 RETURNING tableoid, *),
    new AS (INSERT INTO spare_capture.staged SELECT $1, $4::bigint, 0, $5::text WHERE $5 <> '' RETURNING tableoid, *),
    kept AS (
        INSERT INTO spare_capture.history SELECT $6::bigint, tableoid, is_new, ROW(key, start, staged_s, data)::text
        FROM (SELECT false is_new, * FROM gone UNION ALL SELECT true, * FROM new) changed WHERE $6 > 0
    ) SELECT start, data FROM gone ORDER BY start
"""
_ADD_AS_CLIENT = """
    WITH new AS (INSERT INTO spare_capture.staged VALUES ($1, $2, 0, $3) RETURNING tableoid, *)
    INSERT INTO spare_capture.changed_rows SELECT tableoid, true, ROW(key, start, staged_s, data)::text FROM new
"""


class Head(NamedTuple):
    """The pins and the open transactions, by their names in hexadecimal, each with the start of its first part."""

    pins: dict[str, int] = {}  # noqa: RUF012 - a default of a NamedTuple
    writers: dict[str, int] = {}  # noqa: RUF012 - a default of a NamedTuple
    base: str = NO_BASE.hex()
    """The name of the last ordered round, if there are writers."""
    commits: dict[str, int] = {}  # noqa: RUF012 - a default of a NamedTuple
    """From revision 2: `SqlStore.commits` for each pin."""

    @property
    def starts(self) -> list[int]:
        """Empty if nothing needs the window."""
        return [*self.pins.values(), *self.writers.values()]


class Part(NamedTuple):
    """What one ordered request has done, in this order."""

    earlier: bytes = b""
    """The records of the steps before `update` whose transactions are still open. `later` has those after it."""
    update: bytes = b""
    later: bytes = b""


class _Extent(NamedTuple):
    start: int = 0
    end: int = 0
    head: Head = Head()


class Window:
    """Reads and extends the window. Methods raise `StoreError`."""

    def __init__(self, connection: Connection[SqlSession]) -> None:
        self._connection = connection
        self._known: _Extent | None = None

    def forget(self) -> None:
        """Call this when anything else may have changed the staged parts."""
        self._known = None

    @property
    def head(self) -> Head:
        """What needs the window."""
        return self._extent.head

    @property
    def is_full(self) -> bool:
        """Whether further writers must wait for the oldest pin or transaction."""
        _, end, head = self._extent
        return end - min(head.starts, default=end) > self._connection.session.limits.window_bytes_max

    @property
    def has_unused_parts(self) -> bool:
        """Whether `advance` would remove something."""
        start, end, head = self._extent
        return start < min(head.starts, default=end)

    def advance(
        self, part: Part, pins: Iterable[str], writers: Iterable[str], base: str, timestamp_us: int, commits: int = 0
    ) -> Change:
        """Add a part if these pins or writers need it, remove parts that they do not need, and return that change."""
        start, end, old = self._extent
        if start == end:  # Unused keys spare the index the rows that a vacuum cannot remove yet.
            start = end = timestamp_us
        places = {key: old.writers.get(key, end) for key in writers}
        head = Head({pin: old.pins.get(pin, end) for pin in pins}, places, base if places else NO_BASE.hex())
        if commits or old.commits:
            head = head._replace(commits={pin: old.commits.get(pin, commits) for pin in head.pins})
        kept_from = min([*head.starts, end, start + self._connection.session.limits.removed_bytes_max])
        is_needed = head.starts or (kept_from < end and head != old)  # Whether to add a part, if only for its head.
        if not is_needed and start == end:
            return Change(b"", b"")
        text = _encode(head, part if head.starts else Part()) if is_needed else ""
        self._known = None
        removed = self._execute(_ADVANCE, start, kept_from, end, text, self._connection.history.number)
        self._known = _Extent(start + sum(len(data) for _, data in removed), end + len(text), head)
        gone, new = [_row(*row) for row in removed], [_row(end, text)] if text else []
        self._connection.session.count_changes(STAGED, len(gone + new) + len(text) // 2000, is_weighted=False)
        return Change(_replacement(gone, new), _replacement(new, gone))

    def end(self) -> None:
        """Drop all pins and writers, as a part of the change that the store captures next."""
        _, end, head = self._extent
        if head.starts:
            self._known = None
            self._execute(_ADD_AS_CLIENT, end, _encode(Head(), Part()))

    def parts(self, first: int, is_backward: bool) -> Iterator[tuple[int, Part]]:
        """Yield the parts from `first` on, each with its start."""
        direction, size = -1 if is_backward else 1, self._connection.session.limits.part_bytes
        for low in range(first, self._extent.end, size)[::direction]:
            for start, data in self._execute(_RANGE, low, low + size)[::direction]:
                yield start, Part(*unpack_fields(unpack_part(data.partition(".")[2].encode())))

    @property
    def _extent(self) -> _Extent:
        if self._known is None:
            with self._connection.errors():
                found = self._connection.session.look_up(_LAST, WINDOW.hex())
            extents = (_Extent(start, end, Head(*json.loads(b64decode(head)))) for start, end, head in found)
            self._known = next(extents, _Extent())
        return self._known

    def _execute(self, statement: str, *arguments: object) -> list[tuple[Any, ...]]:
        with self._connection.errors():
            return self._connection.session.look_up(statement, WINDOW.hex(), *arguments)


def _encode(head: Head, part: Part) -> str:
    text = json.dumps(head if head.commits else head[:-1], sort_keys=True)
    return (b64encode(text.encode()) + b"." + pack_part(pack_fields(list(part)))).decode()


def _row(start: int, data: str) -> bytes:
    return (f"({WINDOW.hex()},{start},0,{data})").encode()


def _replacement(gone: list[bytes], new: list[bytes]) -> bytes:
    return pack_fields([*row_records(b"delete", STAGED, gone), *row_records(b"rows", STAGED, new)])
