"""The record store, with which a service is one function over keys and values.

In:     a function `handle(request, context, rows) -> reply`, and a directory.
Out:    a strict `ServiceAdapter` with updates, concurrent snapshots, unordered reads and a check of its disk.
Owns:   the files of the store, its quota, the overlay of tried requests, and the encoding of updates and snapshots.
Never:  interprets a value, or lets a reply depend on the free space of a real disk.
Source: docs/serve/adapter.md; docs/internals/formats/records.md.
"""

from exec_wrapper.records.adapter import QUOTA_BYTES_DEFAULT, RESULT_TOO_LARGE, STORE_FULL, RecordAdapter
from exec_wrapper.records.rows import Rows, StoreFull

__all__ = ["QUOTA_BYTES_DEFAULT", "RESULT_TOO_LARGE", "STORE_FULL", "RecordAdapter", "Rows", "StoreFull"]
