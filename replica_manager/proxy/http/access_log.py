"""Formats the lines of the proxy's access log. No I/O.

Every line is printable ASCII, whatever a client sends. The only headers that appear are `Host`, `Referer` and
`User-Agent`, and credentials in URLs are masked.
"""

import datetime
import json
import re
from collections.abc import Callable
from typing import NamedTuple

URL_BYTES_MAX, HEADER_BYTES_MAX = 2048, 512
"""Longer values are cut, which bounds the size of a line and the work of masking."""

_MONTHS = ("Jan", "Feb", "Mar", "Apr", "May", "Jun", "Jul", "Aug", "Sep", "Oct", "Nov", "Dec")
_UNSAFE = re.compile(rb'[^ -~]|["\\]')
_TOKEN = re.compile(rb"(?<=[?&=#])(?=[^&=#]{0,64}[0-9])[^&=#]{20,}")
"""A part of a query that may be a token, whatever its name."""


class Access(NamedTuple):
    """One finished request."""

    time: datetime.datetime
    """When it ended, in UTC."""
    client: str
    lines: list[bytes]
    """The request line and the header lines. Empty if the request was refused before it was complete."""
    status: int
    body_bytes: int
    duration_ms: float
    outcome: str
    sequence: int | None


class AccessFormat:
    """The format `combined` or `json`."""

    def __init__(self, name: str, mask: Callable[[bytes], bytes]) -> None:
        """`mask` replaces the credentials in a request line."""
        self._is_json, self._mask = name == "json", mask

    def line(self, access: Access) -> str:
        """Return the line for one request, without its end."""
        method, target, protocol = access.lines[0].split(b" ") if access.lines else (b"", b"", b"")
        headers = {name.lower(): value for name, _, value in (line.partition(b":") for line in access.lines[1:])}
        host, referer, agent = (headers.get(name, b"").strip(b" \t") for name in (b"host", b"referer", b"user-agent"))
        target, referer, agent = self._url(target), self._url(referer), agent[:HEADER_BYTES_MAX]
        if self._is_json:
            texts = {"host": host[:HEADER_BYTES_MAX], "method": method, "target": target, "protocol": protocol}
            return _json_line(access, texts | {"referer": referer, "user_agent": agent})
        time, request = access.time, b" ".join((method, target, protocol)).strip()
        return (
            f"{access.client or '-'} - - [{time:%d}/{_MONTHS[time.month - 1]}/{time:%Y:%H:%M:%S} +0000] "
            f"{_quoted(request)} {access.status} {access.body_bytes} {_quoted(referer)} {_quoted(agent)} "
            f"sequence={access.sequence or '-'} outcome={access.outcome} duration_ms={access.duration_ms:.1f}"
        )

    def _url(self, url: bytes) -> bytes:
        path, mark, query = self._mask(b"GET /" + url[:URL_BYTES_MAX])[len(b"GET /") :].partition(b"?")
        return path + _TOKEN.sub(b"[masked]", mark + query)


def _json_line(access: Access, texts: dict[str, bytes]) -> str:
    fields = {
        "time": access.time.isoformat(timespec="milliseconds").replace("+00:00", "Z"),
        "client": access.client or None,
        **{name: value.decode(errors="replace") or None for name, value in texts.items()},
        "status": access.status,
        "body_bytes": access.body_bytes,
        "duration_ms": round(access.duration_ms, 1),
        "outcome": access.outcome,
        "sequence": access.sequence,
    }
    return json.dumps(fields, separators=(",", ":"))


def _quoted(value: bytes) -> str:
    escaped = _UNSAFE.sub(lambda found: b"\\x%02X" % found[0][0], value)
    return f'"{escaped.decode() or "-"}"'
