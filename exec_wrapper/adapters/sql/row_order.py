"""Gives rows the same order on all replicas, wherever their statement leaves the order open.

The order in which a server finds rows depends on its history. Rows are therefore sorted if their statement reads only
tables and has no ORDER BY, and so are rows that ORDER BY considers equal. `preload/queries.c` decides that from the
server's query tree. If in doubt, the server's order stays.
"""

import heapq
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack
from functools import lru_cache
from itertools import chain, groupby, islice
from typing import Any

from exec_wrapper.protocol.sql import wire
from exec_wrapper.protocol.sql.statements import name_of, split
from exec_wrapper.stores.sql_records import spooled

REPORT = b"O"
"""Starts the notice that follows a plan's rows: `keep`, `open` or `cursor`, the columns of ORDER BY, and `:portal`.
Rows are sorted only if their order is `open`."""
_INTEGERS = (20, 21, 23, 26)  # The types bigint, smallint, integer and oid.
_BINARY_HEADER_BYTES = 19
_split = lru_cache(1)(split)


class OrderReports:
    """What the server has reported about the statements of one step."""

    def __init__(self, run_bytes: int) -> None:
        """More than `run_bytes` of rows are sorted in temporary files."""
        self._run_bytes = run_bytes
        self.current = b""
        """The report on the running statement. It has none if it runs no plan."""
        self._cursors: dict[bytes, bytes] = {}

    def add(self, notice: bytes) -> None:
        """Take a notice that starts with `REPORT`."""
        self.current, _, portal = notice[1:-1].partition(b":")
        self._cursors[portal] = self.current

    def arrange(
        self, rows: Iterator[bytes], report: bytes, text: bytes, index: int, description: bytes
    ) -> Iterator[bytes]:
        """Order the rows of the statement at `index` in `text`. Without a description, they are the lines of COPY."""
        if not description or b"declare" in text.lower():
            tokens = next((statement.tokens for statement in _split(text)[index : index + 1]), [b""])
            if not description:
                is_unordered_copy = tokens[0] == b"copy" and report in (b"", b"open")
                return _sort_copy(rows, tokens, self._run_bytes) if is_unordered_copy else rows
            if tokens[0] == b"declare":  # All that is left of a cursor WITH HOLD. Any other could still move back.
                report = self._cursors.get(name_of(tokens[1]), b"").replace(b"cursor", b"open")
        if not report.startswith(b"open"):
            return rows
        return in_canonical_order(rows, description, [*map(int, report.split()[1:])], self._run_bytes)


def _sort_copy(lines: Iterator[bytes], tokens: list[bytes], run_bytes: int) -> Iterator[bytes]:
    """Sort the lines of COPY TO, except a header. A binary header is in the first message; its trailer sorts last."""
    options = [name_of(token).strip(b"'") for token in tokens[-tokens[::-1].index(b"to") :]] + [b""]
    values = [options[at + 1].lower() for at, word in enumerate(options) if word in (b"header", b"&")]  # as in U&"..."
    yield from islice(lines, any(value not in (b"false", b"off", b"0") for value in values))
    first = next(lines)
    size = _BINARY_HEADER_BYTES if first.startswith(b"PGCOPY\n\xff") else 0
    ordered = in_canonical_order(chain([first[size:]], lines), b"", [], run_bytes)
    yield first[:size] + next(ordered)
    yield from ordered


def in_canonical_order(rows: Iterable[bytes], description: bytes, fixed: list[int], run_bytes: int) -> Iterator[bytes]:
    """Sort the rows that are equal in the `fixed` columns. Without a description, they are the lines of COPY."""
    columns = wire.columns(description)
    # A row's bytes start with the length of its first value, which sorts integers well and text badly.
    key = _line_key if not columns else None if columns[0].type in _INTEGERS else _text_key
    if not fixed:
        yield from _sorted(rows, key, run_bytes)
        return
    for _, ties in groupby(rows, lambda row: [*map(wire.values(row).__getitem__, fixed)]):
        yield from _sorted(ties, key, run_bytes)


def _line_key(line: bytes) -> tuple[int, bytes]:
    return len(line) - len(line.lstrip(b"0123456789")), line  # Sorts leading numbers by their value.


def _text_key(row: bytes) -> tuple[bytes, bytes]:
    return row[6:70], row  # Skips the number of columns and the first value's length.


def _sorted(rows: Iterable[bytes], key: Callable[[bytes], Any] | None, run_bytes: int) -> Iterator[bytes]:
    with ExitStack() as files:
        runs, run, size = [], [], 0
        for row in rows:
            run.append(row)
            size += len(row) + 100
            if size > run_bytes:
                runs.append(files.enter_context(spooled(sorted(run, key=key))))
                run, size = [], 0
        run.sort(key=key)
        yield from heapq.merge(*runs, run, key=key) if runs else run
