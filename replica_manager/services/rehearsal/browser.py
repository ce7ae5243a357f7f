"""An HTTP client with cookies for the warm instance, and a crawler that uses it to follow a site's links."""

import re
from collections import Counter, deque
from collections.abc import Callable, Iterable
from html.parser import HTMLParser
from typing import Final
from urllib.parse import parse_qsl, quote, urljoin, urlsplit

from exec_wrapper.protocol.description import Description
from replica_manager.services.rehearsal.messages import Reply, encode_request, split_reply

_URL_CHARACTERS: Final = "%/?:@!$&'()*+,;=[]~"
_COOKIE_DELETED: Final = re.compile(r"max-age=(0\b|-)|expires=[^;]*1970", re.IGNORECASE)
_LOG_OUT: Final = re.compile(r"(log|sign)[-_]?(out|off)", re.IGNORECASE)
_SEARCH_TEXT: Final = "a"


class Browser:
    """Sends requests as they would arrive through a cell's proxy."""

    def __init__(self, send: Callable[[bytes], bytes], description: Description) -> None:
        self._send = send
        self.host = description.host
        self.origin = f"{urlsplit(description.environment.get('SITE_URL', '')).scheme or 'http'}://{self.host}"
        self.visited: list[str] = []
        """The targets of the GET requests so far."""
        self._cookies: dict[str, str] = {}

    def request(self, method: str, target: str, headers: Iterable[tuple[str, str]] = (), body: bytes = b"") -> Reply:
        """Send one request. A cookie that the site has set overrides one of the same name in `headers`."""
        cookies: dict[str, str] = {}
        lines = [("Host", self.host), ("X-Forwarded-For", "127.0.0.1")]
        lines.append(("X-Forwarded-Proto", urlsplit(self.origin).scheme))
        for name, value in headers:
            if name.lower() == "cookie":
                cookies.update(pair.strip().partition("=")[::2] for pair in value.split(";"))
            else:
                lines.append((name, value))
        if cookies := cookies | self._cookies:
            lines.append(("Cookie", "; ".join(f"{name}={value}" for name, value in cookies.items())))
        if method == "GET":
            self.visited.append(target)
        reply = split_reply(self._send(encode_request(method, quote(target, _URL_CHARACTERS), lines, body)))
        self._keep_cookies(reply)
        return reply

    def _keep_cookies(self, reply: Reply) -> None:
        for line in reply.headers("set-cookie"):
            name, _, value = line.partition(";")[0].partition("=")
            if _COOKIE_DELETED.search(line):
                self._cookies.pop(name, None)
            else:
                self._cookies[name] = value


def crawl(browser: Browser, targets: Iterable[str], request_count: int) -> None:
    """Follow links, redirects and GET forms within the site, for at most `request_count` requests.

    Links with a rarely seen URL pattern (see `_shape`) go first, so that a long list or a calendar does not use up the
    requests. Logout links are skipped.
    """
    queues: dict[int, deque[str]] = {}
    shapes: Counter[str] = Counter()
    seen: set[str] = set()

    def enqueue(target: str) -> None:
        if target not in seen and not _LOG_OUT.search(target):
            seen.add(target)
            queues.setdefault(shapes[_shape(target)], deque()).append(target)
            shapes[_shape(target)] += 1

    for target in targets:
        enqueue(target)
    for _ in range(request_count):
        ranks = [rank for rank, queue in queues.items() if queue]
        if not ranks:
            return
        target = queues[min(ranks)].popleft()
        reply = browser.request("GET", target, [("User-Agent", "spare-rehearsal"), ("Accept", "*/*")])
        for link in _links(reply):
            if local := _local_target(browser, target, link):
                enqueue(local)


def _local_target(browser: Browser, base: str, link: str) -> str:
    try:
        url = urlsplit(urljoin(browser.origin + base, link.strip()))
    except ValueError:
        return ""
    is_local = url.scheme in ("http", "https") and url.netloc == browser.host
    return (url.path or "/") + ("?" + url.query if url.query else "") if is_local else ""


def _shape(target: str) -> str:
    """Return a target's URL pattern: the target without numbers and long values, or a static file's extension."""
    path, _, query = target.partition("?")
    if extension := re.search(r"\.(css|js|png|jpe?g|gif|svg|ico|woff2?)$", path):
        return extension[1]
    fields = sorted(f"{name}={value if len(value) < 16 else ''}" for name, value in parse_qsl(query))
    return re.sub(r"\d+", "", f"{path}?{'&'.join(fields)}")


def _links(reply: Reply) -> list[str]:
    parser = _LinkParser()
    if any("html" in kind for kind in reply.headers("content-type")):
        try:
            parser.feed(reply.body.decode(errors="replace"))
        except AssertionError:  # HTMLParser raises it for a malformed `<![`.
            parser.reset()
    return [*reply.headers("location"), *parser.links]


class _LinkParser(HTMLParser):
    """Collects links, and the addresses that submitting the GET forms would lead to."""

    def __init__(self) -> None:
        super().__init__()
        self.links: list[str] = []
        self._form: str | None = None

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        attributes = {name: value or "" for name, value in attrs}
        self.links += [attributes[name] for name in ("href", "src") if name in attributes]
        if tag == "form" and attributes.get("method", "get").lower() == "get":
            self._form = attributes.get("action", "").partition("?")[0] + "?"
        elif tag == "input" and self._form is not None and "name" in attributes:
            self._form += f"{quote(attributes['name'])}={quote(attributes.get('value') or _SEARCH_TEXT)}&"

    def handle_endtag(self, tag: str) -> None:
        if tag == "form" and self._form is not None:
            self.links.append(self._form.rstrip("&?"))
            self._form = None
