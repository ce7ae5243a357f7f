"""A service on the record store that adds 1 MiB of rows for each request, and counts the requests."""

import random
from collections.abc import Sequence

from exec_wrapper.records import RecordAdapter, Rows
from exec_wrapper.service_adapter import RequestContext

ROW_BYTES, ROWS_PER_REQUEST = 64 * 1024, 16


def _handle(_request: bytes, _context: RequestContext, rows: Rows) -> bytes:
    count = int(rows.get(b"count") or b"0") + 1
    value = random.Random(count).randbytes(ROW_BYTES)
    for index in range(ROWS_PER_REQUEST):
        rows.put(b"row %08d %02d" % (count, index), value)
    rows.put(b"count", b"%d" % count)
    return b"%d" % count


def create_adapter(arguments: Sequence[str]) -> RecordAdapter:
    """Open the store in the directory that is the only argument."""
    return RecordAdapter(_handle, arguments[0], service="generated-records", quota_bytes=1 << 40)
