"""A small web client: cookies, redirects and HTML forms, on top of any function that exchanges bytes."""

import hashlib
import html
import http.client
import io
import re
import socket
import ssl
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from email.message import Message
from html.parser import HTMLParser
from typing import Any, Final, NamedTuple
from urllib.parse import urlencode, urljoin, urlsplit

Send = Callable[[bytes], bytes]
"""Takes one whole HTTP/1.1 request and returns the whole reply."""

REDIRECTS_MAX: Final = 5
_REDIRECT_STATUSES: Final = (301, 302, 303)
_COOKIE_DELETED: Final = re.compile(r"max-age=0\b", re.IGNORECASE)


class FlowFailed(Exception):
    """Raised when a reply is missing or is not what the user expects. The message names the request."""


class Upload(NamedTuple):
    """The value of a file field."""

    name: str
    content_type: str
    content: bytes


Fields = Mapping[str, str | Upload]


@dataclass(frozen=True)
class Page:
    """A reply, with the request that led to it."""

    method: str
    url: str
    status: int
    headers: Message
    body: bytes

    @property
    def text(self) -> str:
        """The body as text."""
        return self.body.decode("utf-8", "replace")

    def expect(self, *texts: str) -> Page:
        """Return this page if its body contains all `texts`, and raise `FlowFailed` otherwise."""
        for text in texts:
            if text.encode() not in self.body:
                raise self.failure(f"the reply does not contain {text!r}")
        return self

    def expect_content(self, content: bytes) -> None:
        """Raise `FlowFailed` unless the body equals `content`."""
        if self.body != content:
            raise self.failure(f"the reply ({len(self.body)} bytes) differs from the upload ({len(content)} bytes)")

    def find(self, pattern: str) -> str:
        """Return the first group of a regular expression in the body, without HTML escapes."""
        match = re.search(pattern, self.text)
        if match is None:
            raise self.failure(f"nothing in the reply matches {pattern!r}")
        return html.unescape(match.group(1))

    def failure(self, reason: str) -> FlowFailed:
        """Return an error that names the request and quotes the start of the visible text."""
        visible = re.sub(r"(?s)<(script|style)\b.*?</\1>|<[^>]*>", " ", self.text[:200_000])
        return FlowFailed(
            f"{self.method} {self.url}: {reason}; the page starts with {' '.join(visible.split())[:300]!r}"
        )


class Client:
    """One user's browser. It follows redirects, and every page must end with status 200 or 201."""

    def __init__(self, send: Send, origin: str = "http://localhost") -> None:
        """Make a client without cookies. `origin` is the scheme, host and port that the user typed."""
        self._send = send
        self._origin = origin
        self._cookies: dict[str, str] = {}
        self.step = ""
        """What the user is doing, such as `log in`. Flows set it; reports group requests by it."""

    def get(self, url: str) -> Page:
        """Load a page."""
        return self.request("GET", url)

    def submit(self, page: Page, field_name: str, values: Fields) -> Page:
        """Submit the form of `page` that has the field `field_name`, with its own values and `values`."""
        parser = _FormParser()
        parser.feed(page.text)
        for form in parser.forms:
            if field_name in form.names:
                return self.post(urljoin(page.url, form.action), {**form.values, **values})
        raise page.failure(f"the reply has no form with the field {field_name!r}")

    def post(self, url: str, fields: Fields) -> Page:
        """Post form fields; as `multipart/form-data` if there is a file among them."""
        if any(isinstance(value, Upload) for value in fields.values()):
            content_type, body = _multipart(fields)
        else:
            content_type, body = "application/x-www-form-urlencoded", urlencode(fields).encode()
        return self.request("POST", url, body, {"Content-Type": content_type})

    def request(self, method: str, url: str, body: bytes = b"", headers: Mapping[str, str] | None = None) -> Page:
        """Send a request and follow its redirects.

        Raises:
            FlowFailed: there is no reply, the final status is not 200 or 201, or the URL is on another site.
        """
        page = self._exchange(method, urljoin(self._origin, url), body, headers or {})
        for _ in range(REDIRECTS_MAX):
            if page.status not in _REDIRECT_STATUSES:
                break
            page = self._exchange("GET", urljoin(page.url, page.headers.get("Location", "")), b"", {})
        if page.status not in (200, 201):
            raise page.failure(f"status {page.status}")
        return page

    def _exchange(self, method: str, url: str, body: bytes, headers: Mapping[str, str]) -> Page:
        parts = urlsplit(url)
        if f"{parts.scheme}://{parts.netloc}" != self._origin:
            raise FlowFailed(f"{method} {url}: the site at {self._origin} links or redirects to another address")
        fields = {"Host": parts.netloc, "User-Agent": "spare-demo", "Accept": "*/*", **headers}
        if self._cookies:
            fields["Cookie"] = "; ".join(f"{name}={value}" for name, value in self._cookies.items())
        if method != "GET":
            fields |= {"Referer": url, "Content-Length": str(len(body))}
        target = parts._replace(scheme="", netloc="", fragment="").geturl() or "/"
        lines = [f"{method} {target} HTTP/1.1", *(f"{name}: {value}" for name, value in fields.items()), "", ""]
        try:
            reply = _read_reply(io.BytesIO(self._send("\r\n".join(lines).encode() + body)))
            page = Page(method, url, reply.status, reply.headers, reply.read())
        except (OSError, http.client.HTTPException) as error:
            raise FlowFailed(f"{method} {url}: no complete reply: {error!r}") from error
        self._keep_cookies(page)
        return page

    def _keep_cookies(self, page: Page) -> None:
        # Expiry dates are ignored: the agreed time of a cell need not be the time of this machine.
        for line in page.headers.get_all("Set-Cookie", []):
            name, _, value = line.partition(";")[0].partition("=")
            if _COOKIE_DELETED.search(line):
                self._cookies.pop(name, None)
            else:
                self._cookies[name] = value


def send_to(address: tuple[str, int] | str, timeout_s: float = 120.0, tls: ssl.SSLContext | None = None) -> Send:
    """Return a `Send` that opens one connection per request, to a host and port or to the path of a Unix socket."""

    def connect() -> socket.socket:
        if isinstance(address, str):
            connection = socket.socket(socket.AF_UNIX)
            connection.settimeout(timeout_s)
            try:
                connection.connect(address)
            except OSError:
                connection.close()
                raise
            return connection
        connection = socket.create_connection(address, timeout_s)
        return tls.wrap_socket(connection, server_hostname=address[0]) if tls else connection

    def send(request: bytes) -> bytes:
        with connect() as connection:
            connection.sendall(request)
            recorder = _Recorder(connection)
            _read_reply(io.BufferedReader(recorder)).read()
            return bytes(recorder.received)

    return send


class _Recorder(io.RawIOBase):
    """Reads from a socket and keeps a copy, so that `http.client` can find the end of a reply."""

    def __init__(self, connection: socket.socket) -> None:
        self._connection = connection
        self.received = bytearray()

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        count = self._connection.recv_into(buffer)
        self.received += buffer[:count]
        return count


class _StreamSocket(NamedTuple):
    """The part of the socket interface that `HTTPResponse` uses."""

    stream: io.BufferedIOBase

    def makefile(self, mode: str) -> io.BufferedIOBase:
        return self.stream


def _read_reply(stream: io.BufferedIOBase) -> http.client.HTTPResponse:
    reply = http.client.HTTPResponse(_StreamSocket(stream))  # type: ignore[arg-type]
    reply.begin()
    return reply


def _multipart(fields: Fields) -> tuple[str, bytes]:
    parts = []
    for name, value in fields.items():
        head = f'Content-Disposition: form-data; name="{name}"'
        if isinstance(value, Upload):
            head += f'; filename="{value.name}"\r\nContent-Type: {value.content_type}'
        parts.append(f"{head}\r\n\r\n".encode() + (value.content if isinstance(value, Upload) else value.encode()))
    boundary = hashlib.sha256(b"".join(parts)).hexdigest()
    body = b"".join(f"--{boundary}\r\n".encode() + part + b"\r\n" for part in parts) + f"--{boundary}--\r\n".encode()
    return f"multipart/form-data; boundary={boundary}", body


@dataclass
class _Form:
    action: str
    names: set[str] = field(default_factory=set)
    values: dict[str, str] = field(default_factory=dict)
    """What a browser sends if the user changes nothing, without buttons and selection lists."""


class _FormParser(HTMLParser):
    """Collects the forms of a page."""

    def __init__(self) -> None:
        super().__init__()
        self.forms: list[_Form] = []
        self._textarea = ""

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        attributes = {name: value or "" for name, value in attrs}
        if tag == "form":
            self.forms.append(_Form(attributes.get("action", "")))
        name, kind = attributes.get("name", ""), attributes.get("type", "text")
        if tag not in ("input", "textarea") or not name or not self.forms:
            return
        self.forms[-1].names.add(name)
        is_unchecked = kind in ("checkbox", "radio") and "checked" not in attributes
        if kind not in ("submit", "button", "file") and not is_unchecked:
            self.forms[-1].values[name] = attributes.get("value", "")
        self._textarea = name if tag == "textarea" else ""

    def handle_data(self, data: str) -> None:
        if self._textarea:
            self.forms[-1].values[self._textarea] += data

    def handle_endtag(self, tag: str) -> None:
        self._textarea = ""
