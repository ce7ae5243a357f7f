"""Checks every request before the application sees it, and adds the security headers to every response.

The API authenticates with a bearer header and sets no cookie, so a browser never attaches credentials by itself. That
also keeps the token from the replicated site: cookies are shared between all ports of a host, session storage is not.
The checks of `Host` and `Origin` are a second line of defence.
"""

import ipaddress
from collections.abc import Collection
from urllib.parse import urlsplit

from starlette.datastructures import Headers, MutableHeaders
from starlette.responses import JSONResponse
from starlette.types import ASGIApp, Message, Receive, Scope, Send

BODY_BYTES_MAX = 4096
"""The largest valid body is under 100 bytes."""
SECURITY_HEADERS = {
    # Trusted Types make the browser refuse `innerHTML` and similar sinks, whatever the page's code does.
    "Content-Security-Policy": (
        "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; base-uri 'none'; "
        "form-action 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'; trusted-types 'none'"
    ),
    "Cache-Control": "no-store",
    "Cross-Origin-Opener-Policy": "same-origin",
    "Cross-Origin-Resource-Policy": "same-origin",
    "Referrer-Policy": "no-referrer",
    "X-Content-Type-Options": "nosniff",
    "X-Frame-Options": "DENY",
}


class Guard:
    """ASGI middleware that refuses unknown host names, requests from other sites, and large bodies."""

    def __init__(self, app: ASGIApp, host_names: Collection[str]) -> None:
        """`host_names` are accepted in `Host`, in addition to `localhost` and IP addresses."""
        self._app = app
        self._host_names = {"localhost", *(name.lower() for name in host_names)}

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Handle one request."""

        async def send_with_headers(message: Message) -> None:
            if message["type"] == "http.response.start":
                MutableHeaders(scope=message).update(SECURITY_HEADERS)
            await send(message)

        await (self._refusal(scope) or self._app)(scope, receive, send_with_headers)

    def _refusal(self, scope: Scope) -> JSONResponse | None:
        headers = Headers(scope=scope)
        if not self._is_own_host(headers.get("host", "")):
            return problem(421, "the dashboard does not serve this host name", "allow the name with --host-name")
        if _is_from_other_site(headers, is_page=scope["path"] == "/" and scope["method"] == "GET"):
            return problem(403, "the dashboard refuses requests from other sites")
        if "transfer-encoding" in headers or int(headers.get("content-length", 0)) > BODY_BYTES_MAX:
            return problem(413, f"a request body needs a Content-Length of at most {BODY_BYTES_MAX}")
        return None

    def _is_own_host(self, host: str) -> bool:
        """DNS rebinding needs a name that the attacker controls, so any IP address is safe. Tunnels change the port."""
        try:
            name = urlsplit(f"//{host}").hostname or ""
            return name in self._host_names or ipaddress.ip_address(name) is not None
        except ValueError:
            return False


def _is_from_other_site(headers: Headers, *, is_page: bool) -> bool:
    """Another site may link to the page, and nothing more. Another port of the same host counts as another site."""
    origin, host = headers.get("origin"), headers["host"]
    if origin is not None and origin not in (f"http://{host}", f"https://{host}"):
        return True
    return not is_page and headers.get("sec-fetch-site", "none") not in ("none", "same-origin")


def problem(status: int, message: str, hint: str = "", headers: dict[str, str] | None = None) -> JSONResponse:
    """Return an error response; `models.Problem` describes its body."""
    return JSONResponse({"message": message, "hint": hint}, status, headers)
