"""Sorts more data than fits in memory."""

import heapq
from collections.abc import Iterable, Iterator

from exec_wrapper.stores.fields import pack_fields, unpack_fields
from exec_wrapper.stores.sql_records import Spool

_RUN_BYTES = 8 << 20
_ITEM_OVERHEAD_BYTES = 160
_MERGED_RUNS = 4
"""A merge holds one item of each run, and an item may be as large as an update."""


def sorted_on_disk(items: Iterable[list[bytes]], spool: Spool) -> Iterator[list[bytes]]:
    """Consume the items at once, and return them in order."""

    def stored(run: Iterable[list[bytes]]) -> Iterator[list[bytes]]:
        return map(unpack_fields, spool.add(map(pack_fields, run))())

    runs, run, size = [], [], 0
    for item in items:
        run.append(item)
        size += sum(map(len, item)) + _ITEM_OVERHEAD_BYTES
        if size >= _RUN_BYTES:
            runs.append(stored(sorted(run)))
            run, size = [], 0
    while len(runs) > _MERGED_RUNS:
        runs = [*runs[_MERGED_RUNS:], stored(heapq.merge(*runs[:_MERGED_RUNS]))]
    return iter(heapq.merge(*runs, sorted(run)))
