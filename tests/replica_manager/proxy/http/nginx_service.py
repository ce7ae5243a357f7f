"""A service without state that passes every request to a web server, as the generic adapter does.

Runs in domains: standard library only.  Its argument is the server's address, `tcp:HOST:PORT`.
"""

import time
from collections.abc import Sequence

from exec_wrapper.adapters.http.exchange import exchange
from exec_wrapper.protocol.http_messages import MALFORMED, canonical_reply, parse_request
from exec_wrapper.service_adapter import Outcome, RequestContext
from tests.replica_manager.proxy.token_service import TokenAdapter

REPLY_BYTES_MAX = 8 * 1024 * 1024


class PassingAdapter(TokenAdapter):
    """Never stores a token."""

    def __init__(self, address: str) -> None:
        """Use the web server at `address`."""
        super().__init__()
        self._address = address

    def execute(self, request: bytes, context: RequestContext) -> Outcome:
        """Return the web server's reply."""
        self._cursor = context.sequence + 1
        parsed = parse_request(request)
        if parsed is None:
            return Outcome(canonical_reply(MALFORMED, b"GET", 0, REPLY_BYTES_MAX), b"")
        reply = exchange(self._address, parsed, time.monotonic() + 60, REPLY_BYTES_MAX)
        return Outcome(canonical_reply(reply, parsed.method, 0, REPLY_BYTES_MAX), b"")


def create_adapter(arguments: Sequence[str]) -> PassingAdapter:
    """Return the adapter for the command line."""
    return PassingAdapter(arguments[0])
