"""An HTTP service on the record store, which replies with the number of requests that it has executed."""

import os

from exec_wrapper.records import RecordAdapter


def handle(request, _context, rows):
    if request.startswith(b"POST /process "):  # No two replicas agree on this.
        return b"HTTP/1.1 200 OK\r\nContent-Length: 9\r\n\r\n%09d" % os.getpid()
    count = b"%d" % (int(rows.get(b"count") or 0) + 1)
    rows.put(b"count", count)
    return b"HTTP/1.1 200 OK\r\nContent-Length: %d\r\n\r\n%b" % (len(count), count)


def create_adapter(_arguments):
    return RecordAdapter(handle, "data", service="counting")
