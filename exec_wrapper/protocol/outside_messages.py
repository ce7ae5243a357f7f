"""What the adapter and the gateway both know: calls, mail, their limits, the allow-list and the wire format. No I/O.

The gateway sends a `Message` as a signed request to `PATH`. The adapter answers with a `Status`, and also uses one to
tell the gateway that a client's request has parked or must wait. Records of the same types are part of the cell's
state, so add fields last, and with a default.

A service's HTTP *call* is of one of three kinds. A *deferred* call waits in the *outbox*, as mail does. A *lookup* may
be repeated, and an *effect* is made at most once. Both need an answer, so their request is undone and *parked* until a
`resume` brings it. From its first effect on, a request has the *hold*: no other request may write. A gateway must win
the *claim* for a call or a mail before it sends it. See docs/internals/rules/outside.md.
"""

import json
import re
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple, TypeVar
from urllib.parse import unquote, urlsplit

from exec_wrapper.protocol import http_messages as http
from exec_wrapper.protocol.description import ANY_HOST, OutsideRule
from exec_wrapper.protocol.wire import CONTINUATION_PREFIX, GATEWAY_PREFIX

DEFERRED, LOOKUP, EFFECT, MAIL = "deferred", "lookup", "effect", "mail"
"""The three kinds of rule, and the kind of a mail."""
PROBE = "probe"
"""The kind of the gateway's own request to a remote side that has been silent."""

ANSWER_BYTES_MAX = 512 * 1024
"""The body of an answer."""
CALLS_MAX = 16
"""The lookups and effects of one request."""
RECORD_BYTES_MAX = 4 * 1024 * 1024
"""A parked request with its answers, its call, and the changes that were undone when it parked."""
PARKED_MAX = 64
ITEM_BYTES_MAX = 10 * 1024 * 1024
"""One mail or deferred call."""
OUTBOX_BYTES_MAX = 64 * 1024 * 1024
OUTBOX_ITEMS_MAX = 10_000
LEASE_MS = 60_000
"""How long a gateway has to deliver an item of the outbox, or to renew its lease, before another gateway may try."""
VALID_US = 60_000_000
"""How far the time in a signed message may be from the agreed time."""
TEXT_CHARACTERS_MAX = 300
"""The reason for a failure."""

Headers = Sequence[tuple[str, str]]
"""Names and values, decoded as Latin-1, without `Host` and the headers that describe a connection or a length."""


class Call(NamedTuple):
    """An HTTP request of the service."""

    method: str
    url: str
    headers: Headers = ()
    body: bytes = b""

    def describe(self) -> str:
        """Return the method and the URL without its query, which may hold a secret."""
        return "{} {}".format(self.method, self.url.partition("?")[0][:TEXT_CHARACTERS_MAX])


class Mail(NamedTuple):
    """A mail with its envelope."""

    sender: str
    recipients: Sequence[str]
    data: bytes


Item = Call | Mail


class Answer(NamedTuple):
    """What the service receives for a call."""

    status: int
    """0 means that the call may have been made but was not answered. The service's connection is then closed."""
    headers: Headers = ()
    body: bytes = b""


NO_ANSWER = Answer(0)


def error_answer(status: int, name: str, text: str) -> Answer:
    """Return an answer that comes from the cell or the gateway instead of the remote side."""
    headers = [("Content-Type", "text/plain; charset=utf-8"), (http.ERROR_HEADER.decode(), name)]
    return Answer(status, headers, text.encode(errors="replace") + b"\n")


# ── the allow-list ──

_URL = re.compile(r"https?://[A-Za-z0-9._-]+(:[0-9]{1,5})?([/?][\x21\x22\x24-\x7e]*)?")
_AMBIGUOUS_PATH = re.compile(r"[/\\]\.\.?([/\\;]|$)")
_PUBLIC_NAME = re.compile(
    r"(?=.{,253}$)([a-z0-9_-]{1,63}\.)+(?!(localhost|localdomain|local|internal|arpa)$)([a-z]{2,63}|xn--[a-z0-9-]{1,59})",
    re.ASCII | re.IGNORECASE,
)


def is_public_name(host: str) -> bool:
    """Return whether a name could be in the public DNS.

    Its last label has no digit, which excludes every spelling of an IP address, and a domain's name, such as `s0.g1`.
    """
    return _PUBLIC_NAME.fullmatch(host) is not None


def find_rule(rules: Sequence[OutsideRule], method: str, url: str) -> OutsideRule | None:
    """Return the rule with the longest path prefix that allows the call. A prefix matches only whole segments.

    A rule for `ANY_HOST` applies if no other does, to a public name and the default port of the scheme.
    """
    origin, path = split_url(url) or ("", "")
    best, best_length = None, -1
    for rule in rules:
        rule_origin, prefix = split_url(rule.url) or (None, "")
        is_below = path == prefix or path.startswith(prefix if prefix.endswith("/") else prefix + "/")
        if rule_origin == origin and is_below and method in rule.methods and len(prefix) > best_length:
            best, best_length = rule, len(prefix)
    at_default_port = re.fullmatch(r"http://(.*):80|https://(.*):443", origin)
    if best is None and at_default_port and is_public_name(at_default_port[1] or at_default_port[2]):
        return next((rule for rule in rules if rule.url == ANY_HOST and method in rule.methods), None)
    return best


def split_url(url: str) -> tuple[str, str] | None:
    """Return `SCHEME://HOST:PORT` and the path, or None if a server could understand the URL as another one.

    That includes a dot segment, even a percent-encoded one, with which a call could leave the prefix of its rule.
    """
    if not _URL.fullmatch(url):
        return None
    parts = urlsplit(url)
    if _AMBIGUOUS_PATH.search(unquote(unquote(parts.path))):
        return None
    host, _, port = parts.netloc.lower().partition(":")
    host = host[:-1] if host.endswith(".") and host != "." else host  # An absolute name must not evade its host's rule.
    return "{}://{}:{}".format(
        parts.scheme, host, int(port or (443 if parts.scheme == "https" else 80))
    ), parts.path or "/"


# ── encoding ──

Record = TypeVar("Record", bound=tuple[Any, ...])


def pack(value: object) -> bytes:
    """Encode a value as one line of JSON, followed by the byte strings that it contains. It must contain no dict."""
    strings: list[bytes] = []

    def set_aside(string: bytes) -> object:
        strings.append(string)
        return {"bytes": len(string)}

    return b"".join([json.dumps(value, default=set_aside, separators=(",", ":")).encode(), b"\n", *strings])


def unpack(kind: type[Record], data: bytes) -> Record:
    """Reverse `pack` for a named tuple. Tuples inside it become lists, and fields of a later release are ignored."""
    end = position = data.index(b"\n") + 1

    def take(reference: Any) -> bytes:
        nonlocal position
        start, position = position, position + reference["bytes"]
        return data[start:position]

    fields = json.loads(data[:end], object_hook=take)
    return kind(*fields[: len(kind._fields)])  # type: ignore[attr-defined]


# ── from the gateway to the adapter ──

LIST, CLAIM, DONE, FAILED, RESUME, ABANDON, WORK = "list", "claim", "done", "failed", "resume", "abandon", "work"
RENEW = "renew"
DAEMON = "daemon:"
"""Begins the name of a worker that is a daemon."""
START, RUN, STOP = "start", "run", "stop"
"""The token of a daemon's step is one of these, a dot, and the number of the daemon's life."""
MESSAGE_START, PATH = GATEWAY_PREFIX, GATEWAY_PREFIX.split()[1].decode()
SIGNATURE_BYTES = 64
_SIGNED_AS = b"SPARE gateway message 1\n"


class Message(NamedTuple):
    """A message of the gateway."""

    kind: str
    id: str = ""
    """The parked request, the item of the outbox, or the worker."""
    step: int = 0
    """Which call of the request, or which attempt to deliver the item, counted from 0."""
    nonce: str = ""
    """Identifies one claim. In `work`, the token of the job."""
    answer: bytes = b""
    """In `resume`: the packed `Answer`."""
    keeps_reply: bool = True
    """In `resume`: whether the final reply is stored, so that a repetition can fetch it."""
    failure: str = ""
    """In `failed`: the reason. In `work`: why the job could not be run; it is then not run again."""
    is_permanent: bool = False
    """In `failed`: another attempt would fail too."""
    recipients: Sequence[str] = ()
    """In `failed`: those who have not received the mail, if others have."""
    has_relay: bool = True
    """In `list`: whether the gateway can deliver mail."""
    issued_us: int = 0
    continues: bool = False
    """It lets a daemon run on, which only replicas that have kept that daemon can do; see `CONTINUATION_PREFIX`."""


def work_message(worker: str, token: str, failure: str = "") -> Message:
    """Return the message that runs a job or a daemon's step, or that reports its failure."""
    continues = worker.startswith(DAEMON) and not (failure or token.startswith(START))
    return Message(WORK, worker, nonce=token, failure=failure, continues=continues)


def encode_message(message: Message, now_us: int, sign: Callable[[bytes], bytes]) -> bytes:
    """Return the HTTP request for a message. `now_us` is the wall clock, and `sign` makes an Ed25519 signature."""
    content = pack(message._replace(issued_us=now_us))
    head = b"Host: localhost\r\nContent-Length: %d\r\n\r\n" % (SIGNATURE_BYTES + len(content))
    return b"".join(
        [CONTINUATION_PREFIX if message.continues else MESSAGE_START, head, sign(_SIGNED_AS + content), content]
    )


def decode_message(payload: bytes, is_signed: Callable[[bytes, bytes], bool]) -> Message | None:
    """Return the message in a request that begins with `MESSAGE_START`, if `is_signed(data, signature)` accepts it."""
    body = payload.partition(b"\r\n\r\n")[2]
    signature, content = body[:SIGNATURE_BYTES], body[SIGNATURE_BYTES:]
    message = unpack(Message, content) if content and is_signed(_SIGNED_AS + content, signature) else None
    return message if message and message.continues == payload.startswith(CONTINUATION_PREFIX) else None


# ── from the adapter to the gateway ──

STATUS_HEADER = b"X-Spare-Outside"
PARKED = "parked"
"""The request `id` waits for a claim of its call number `step`."""
BUSY = "busy"
"""Another request has the hold. This one was not executed."""
CLAIMED = "claimed"
"""The claim has won. The body is a `Claimed`."""
RENEWED = "renewed"
"""The lease has begun again."""
TAKEN = "taken"
"""Another claim has won, or the item is not due, or a job of the worker is parked."""
ENDED, ABANDONED = "ended", "abandoned"
"""The request is over. The body is the reply for its client, or empty if that reply was not kept."""
GONE = "gone"
"""There is no such record, or no longer."""
LISTED = "listed"
"""The body is a `Listing`."""
REFUSED = "refused"
"""The message has a wrong signature, time or kind. The body says which."""
_STATUS = re.compile(rb"HTTP/1\.1 [^\r]*\r\nDate: [^\r]*\r\n%s: (\w+) (\w+) (\d+)\r\n" % STATUS_HEADER)


class Status(NamedTuple):
    """The content of a reply that is meant for the gateway."""

    state: str
    id: str = ""
    step: int = 0
    body: bytes = b""

    def reply(self, shown: http.HttpReply | None = None) -> http.HttpReply:
        """Return the HTTP reply. `shown` is what a client sees if it has not connected through the gateway."""
        shown = shown or http.HttpReply(200, b"OK", [], [self.body])
        line = b"%s: %s %s %d" % (STATUS_HEADER, self.state.encode(), self.id.encode() or b"0", self.step)
        return shown._replace(header_lines=[line, *shown.header_lines])


def read_status(reply: bytes) -> Status | None:
    """Return the status in a canonical reply, or None for an ordinary reply, of which it reads only the start."""
    start = bytes(reply[:512])
    found = _STATUS.match(start)
    if found is None:
        return None
    return Status(found[1].decode(), found[2].decode(), int(found[3]), bytes(reply[start.index(b"\r\n\r\n") + 4 :]))


class Claimed(NamedTuple):
    """What the winner of a claim is to send."""

    kind: str
    packed_item: bytes
    timeout_ms: int = 0
    is_holding: bool = False
    """Other writes wait for this call."""
    continues: bool = False
    """The call is a daemon's, so its `resume` has `Message.continues`."""

    @property
    def item(self) -> Item:
        """The call or the mail."""
        return unpack(Mail, self.packed_item) if self.kind == MAIL else unpack(Call, self.packed_item)


class Listing(NamedTuple):
    """What there is to do for a gateway. The first three fields have pairs of an id and a step."""

    calls: Sequence[tuple[str, int]] = ()
    mail: Sequence[tuple[str, int]] = ()
    deferred: Sequence[tuple[str, int]] = ()
    jobs: Sequence[tuple[str, str]] = ()
    """The name of each worker that has a job, and the token of that job."""
