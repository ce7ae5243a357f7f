"""An HTTP service in which a request names the domain that answers it differently: `GET /CASE/DOMAIN`."""

import gzip
from collections.abc import Sequence

from exec_wrapper.service_adapter import Outcome, RequestContext
from tests.replica_manager.proxy.http.upload_service import UploadAdapter

LIE = b"\x1b[2J[bold]<script>99"
LARGE_BYTES = 2_000_000


class _Disputing(UploadAdapter):
    channel = ""

    def execute(self, request: bytes, context: RequestContext) -> Outcome:
        _, case, domain = bytes(request).split(b" ")[1].partition(b"?")[0].split(b"/")
        is_lying = self.channel.endswith(f"/{domain.decode()}.sock")
        value = LIE if is_lying else b"12"
        stored = value if case == b"update" else b"12"
        update = super().execute(b"PUT /price HTTP/1.1\r\n\r\n" + stored, context).update
        body, headers = b"price: %b euros" % (b"12" if case == b"update" else value), b""
        if case == b"large":
            body, headers = gzip.compress(b"." * LARGE_BYTES + body, mtime=0), b"Content-Encoding: gzip\r\n"
        head = b"HTTP/1.1 200 OK\r\nSet-Cookie: id=reply-secret\r\n%bContent-Length: %d\r\n\r\n" % (headers, len(body))
        return Outcome(head + body, update)


def create_adapter(arguments: Sequence[str]) -> UploadAdapter:
    """Return the adapter for `CHANNEL`."""
    adapter = _Disputing()
    (adapter.channel,) = arguments
    return adapter
