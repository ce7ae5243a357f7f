"""A web site whose domain lies, with markup and terminal escapes, when a request names it in `X-Liar`.

Runs in domains: standard library only. Its argument is the name of the domain.
"""

from collections.abc import Sequence

from exec_wrapper.service_adapter import Outcome, RequestContext
from tests.replica_manager.proxy.token_service import TokenAdapter

REPLY_COOKIE = b"cookie-from-the-reply"
LIE = b"<script>window.attacked=1</script><img src=x onerror=window.attacked=2>\x1b[2J\xe2\x80\xae" + b"W" * 300


class LyingSite(TokenAdapter):
    """Answers every request with the same account page."""

    def __init__(self, domain: str) -> None:
        super().__init__()
        self._order = f"X-Liar: {domain}\r\n".encode()

    def execute(self, request: bytes, context: RequestContext) -> Outcome:
        self._cursor = context.sequence + 1
        body = b"<h1>Account</h1>\n<p>Balance: %b</p>\n<p>Thank you</p>" % (LIE if self._order in request else b"100")
        head = b"HTTP/1.1 200 OK\r\nContent-Length: %d\r\nSet-Cookie: id=%b\r\n\r\n" % (len(body), REPLY_COOKIE)
        return Outcome(head + body, b"")


def create_adapter(arguments: Sequence[str]) -> LyingSite:
    """Return the adapter for the command line."""
    return LyingSite(arguments[0])
