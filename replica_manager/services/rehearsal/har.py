"""Replays the requests of a HAR file, which browsers export from their developer tools.

The rehearsed site issues different cookies and form tokens from the recorded site. `Browser` keeps the new cookies.
Tokens are matched by name between each recorded reply and its replay, and replaced in later requests.

Source: "HTTP Archive (HAR) format", version 1.2.
"""

import base64
import re
from collections import defaultdict
from pathlib import Path
from typing import Final
from urllib.parse import quote, urlencode, urlsplit

import msgspec

from images.input_limits import load_json, read_limited
from images.typed_text import NotText, decode_text
from replica_manager.services.errors import ServiceError
from replica_manager.services.rehearsal.browser import Browser

_DROPPED_HEADERS: Final = frozenset(
    {"host", "content-length", "transfer-encoding", "connection", "accept-encoding"}
    | {"x-forwarded-for", "x-forwarded-proto"}
)
_FIELD: Final = r"[\w-]{0,40}(?:token|nonce|csrf|sectok)[\w-]{0,40}|sid"
_TOKEN: Final = re.compile(
    rf"""\b({_FIELD})(?:["'][^<>]{{0,200}}?\b(?:value|content)=["']|["']?\s?[=:(]\s?["']?)([\w+/\\.-]{{8,}})""".encode(),
    re.IGNORECASE,
)
"""Matches the name and the value of a token in a form field, a meta tag, JSON or a script."""
_FILE_BYTES_MAX = 512 << 20
_HINT: Final = 'Export it from the network tab of a browser with "Save all as HAR".'


class _Pair(msgspec.Struct):
    name: str
    value: str = ""


class _PostData(msgspec.Struct):
    text: str = ""
    params: list[_Pair] = []


class _Request(msgspec.Struct, rename="camel"):
    method: str
    url: str
    headers: list[_Pair] = []
    post_data: _PostData | None = None


class _Content(msgspec.Struct):
    text: str = ""
    encoding: str = ""


class _Response(msgspec.Struct):
    status: int = 0
    content: _Content = msgspec.field(default_factory=_Content)


class Entry(msgspec.Struct):
    """One recorded exchange."""

    request: _Request
    response: _Response = msgspec.field(default_factory=_Response)


class _Log(msgspec.Struct):
    entries: list[Entry]


class _Archive(msgspec.Struct):
    log: _Log


def read_har(path: Path) -> list[Entry]:
    """Return the entries for the host of the first request, omitting those for other hosts.

    Raises:
        ServiceError: the file is not a HAR file, or contains no HTTP request.
    """
    try:
        entries = load_json(decode_text(read_limited(path, _FILE_BYTES_MAX)).encode(), _Archive).log.entries
        entries = [entry for entry in entries if urlsplit(entry.request.url).scheme in ("http", "https")]
    except NotText as error:
        raise ServiceError(f"{path} {error}.", error.hint) from error
    except (msgspec.DecodeError, ValueError) as error:
        raise ServiceError(f"{path} is not a HAR file: {error}", _HINT) from error
    if not entries:
        raise ServiceError(f"{path} has no HTTP request.", _HINT)
    host = urlsplit(entries[0].request.url).netloc
    return [entry for entry in entries if urlsplit(entry.request.url).netloc == host]


def replay_har(browser: Browser, entries: list[Entry]) -> list[str]:
    """Send the requests; return a line for each one whose status differs from the recorded one.

    A long poll may wait for a later request. It is then given up, and what follows on its path cannot be as recorded.
    """
    first = urlsplit(entries[0].request.url)
    replacements = {f"{first.scheme}://{first.netloc}": browser.origin}
    mismatches, polled = [], set()
    for entry in entries:
        request, url = entry.request, urlsplit(entry.request.url)
        target = _replace((url.path or "/") + ("?" + url.query if url.query else ""), replacements)
        headers = [(name, _replace(value, replacements)) for name, value in _headers(request)]
        body = _replace(_body(request), replacements).encode(errors="replace")
        reply = browser.request(request.method, target, headers, body)
        replacements |= _pair_tokens(_content(entry.response.content), reply.body)
        if not reply.status:
            polled.add(url.path)
        if entry.response.status not in (0, 304, reply.status) and reply.status != 304 and url.path not in polled:
            mismatches.append(f"{request.method} {url.path}: {reply.status} instead of {entry.response.status}")
    return mismatches


def _headers(request: _Request) -> list[tuple[str, str]]:
    kept = (pair for pair in request.headers if pair.name[:1] != ":" and pair.name.lower() not in _DROPPED_HEADERS)
    return [(pair.name, " ".join(pair.value.splitlines())) for pair in kept]


def _body(request: _Request) -> str:
    data = request.post_data or _PostData()
    return data.text or urlencode([(pair.name, pair.value) for pair in data.params])


def _content(content: _Content) -> bytes:
    try:
        return base64.b64decode(content.text) if content.encoding == "base64" else content.text.encode()
    except ValueError:
        return b""


def _pair_tokens(recorded: bytes, replayed: bytes) -> dict[str, str]:
    replayed_tokens = _tokens(replayed)
    return {
        old: new
        for name, values in _tokens(recorded).items()
        for old, new in zip(values, replayed_tokens[name], strict=False)
        if old != new
    }


def _tokens(page: bytes) -> defaultdict[bytes, list[str]]:
    tokens = defaultdict(list)
    for name, value in _TOKEN.findall(page):
        tokens[name].append(value.decode())
    return tokens


def _replace(text: str, replacements: dict[str, str]) -> str:
    for old, new in replacements.items():
        text = text.replace(old, new).replace(quote(old, ""), quote(new, ""))
    return text
