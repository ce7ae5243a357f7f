"""What the proxy and the domains exchange. Requests and replies have the form of HTTP. No I/O.

A transcript is a series of framed messages. Besides those of a client, it has the kinds that are defined here.
"""

import base64
import hashlib
import hmac
import json
import struct
import zlib
from functools import lru_cache
from typing import Any, Dict, List, NamedTuple, Optional, Sequence, Tuple

READ_PREFIX, WRITE_PREFIX = b"POST /sql/read ", b"POST /sql/write "
PAGE_BYTES = 960 * 1024
"""A longer result is fetched in pages. Each fits into the reply to an unordered read."""
PART_BYTES = 2 * 1024 * 1024
"""A longer step or update is staged in parts."""
SESSION_BYTES_MAX = 512 * 1024
"""For the settings, PREPARE statements and advisory locks of a session, which every request has."""
HOLD = bytes(8)
"""The key under which a large update is staged. While it exists, other transactions get `BUSY`."""

# The kinds of message that only a transcript has.
STEP = b"b"
"""Begins a step: its time in microseconds (8 bytes), and its seed."""
CONTEXT = b"x"
"""JSON for the functions whose state is in the proxy; see `install.sql`."""
DIGEST = b"="
"""Ends every step but the last. If it is empty, any result is accepted."""
REPARSE = b"p"
"""A Parse whose reply the client does not get, after the statement's signature and a NUL."""
INSPECT = b"i"
"""Asks for the parameter types and the signature of the unnamed statement."""
RAISE = b"r"
"""A statement that fails. The client gets only its error."""
GREET = b"g"
"""Asks for the ParameterStatus messages of a new session."""

# Actions.
READ, TRY, COMMIT = b"r", b"t", b"c"
"""Execute the last step: read-only; with writes but without committing; without restriction."""
BATCH = b"b"
"""Like `READ`, for one step with the queries of several sessions. It has no effect unless all of them succeed."""
PROBE = b"p"
"""Like `READ`, for a step that waits for the turn. It ends with `WRITES` where it first uses a table."""
STAGE, UNSTAGE, CANCEL, VERIFIER = b"s", b"u", b"x", b"v"

# The status of a reply is that of ReadyForQuery, or one of the others.
IDLE, IN_BLOCK, ABORTED = b"I", b"T", b"E"
UNSYNCED, COPYING = b"H", b"G"
"""The server waits for a Sync, or for the data of COPY."""
WRITES, NEEDS_TURN, LOCKED, BUSY = b"w", b"t", b"l", b"b"
"""The step had no effect, and the proxy repeats it: as a write; with the turn; after an unlock; after the hold."""
FAILED = b"f"
"""The step had no effect. The output is an ErrorResponse."""

DIGEST_BYTES = 16
_REQUEST = struct.Struct(">c8s8sQ??III")
_REPLY = struct.Struct(">c16sI")
_VERSION = b"\1"

OPTIONS = "_pq_.spare"
"""The startup parameter that has the `Options`. The server in an image of release 0.3.0 ignores a name with this
prefix. No client can choose its role with it, because the proxy of every release removes such names."""
Drawn = Tuple[int, str, str]
"""The OID of a sequence, and the arguments of `setval` for its states before and after some steps."""
Reservation = Tuple[int, int, List[Drawn]]
"""Where those steps start and end in their transcript, and what they have drawn."""


class Options(NamedTuple):
    """The proxy's additions to a session. Without them, replies have only the facts that release 0.3.0 knows."""

    role: int = 0
    """The OID of the role that has logged in."""
    reservations: Sequence[Reservation] = ()
    reserves: bool = False
    """The last step is the proxy's own rollback, and the transaction may be replayed later."""


@lru_cache(16)
def options_of(session: bytes) -> Options:
    """Return the options in a `Request.session`."""
    return Options(*json.loads(json.loads(session)[0].get(OPTIONS, "[]")))


class Timeouts(NamedTuple):
    """PostgreSQL's settings with these names. 0 is no limit."""

    statement_ms: int = 0
    lock_ms: int = 0
    idle_in_transaction_session_ms: int = 0
    idle_session_ms: int = 0
    transaction_ms: int = 0


class Request(NamedTuple):
    """One request of the proxy."""

    action: bytes
    key: bytes = HOLD
    """Names the staged beginning of the transcript."""
    attempt: bytes = bytes(8)
    """Requests with equal attempts have transcripts of which one continues the other."""
    staged_bytes: int = 0
    has_turn: bool = False
    """Only then may the step leave a transaction open, take an advisory lock, or have several pages."""
    reorders: bool = False
    """The replicas have differed on this step, so first give the rows of its tables the same order everywhere."""
    page: int = 0
    part: int = 0
    """Stage this part of the step's update, counted from 1. The number after the last applies the update."""
    session: bytes = b""
    """JSON: the startup parameters, the statements that restore the session, and the OID of its temporary schema."""
    tail: bytes = b""

    @property
    def must_be_ordered(self) -> bool:
        """Whether the request cannot run in a lane."""
        return self.reorders or self.action in (COMMIT, STAGE, UNSTAGE)

    def encode(self, secret: bytes) -> bytes:
        """Return the payload, authenticated with the proxy's key."""
        body = _VERSION + _REQUEST.pack(*self[:8], len(self.session)) + self.session + self.tail
        prefix = WRITE_PREFIX if self.must_be_ordered else READ_PREFIX
        head = b"%sHTTP/1.1\r\nHost: sql\r\nContent-Length: %d\r\n\r\n" % (prefix, len(body) + DIGEST_BYTES)
        return head + _authenticator(body, secret) + body


def decode_request(payload: bytes, secret: Optional[bytes]) -> Optional[Request]:
    """Return None unless a proxy with this key has sent the payload. Without a key, the sender is not checked."""
    start = payload.find(b"\r\n\r\n") + 4 + DIGEST_BYTES
    given, body = payload[start - DIGEST_BYTES : start], payload[start:]
    is_authentic = secret is None or hmac.compare_digest(given, _authenticator(body, secret))
    if not is_authentic or body[:1] != _VERSION or len(body) <= _REQUEST.size:
        return None
    *fields, session_bytes = _REQUEST.unpack_from(body, 1)
    end = 1 + _REQUEST.size + session_bytes
    return Request._make([*fields, body[end - session_bytes : end], body[end:]])


class Reply(NamedTuple):
    """The answer to a `Request`."""

    status: bytes = IDLE
    output: bytes = b""
    """One page of the messages for the client, without ReadyForQuery."""
    digest: bytes = b""
    """Of all pages."""
    facts: Dict[str, Any] = {}
    """What the proxy must know, if it applies:

    failed_at   the number of Parse, Close and executed statements before an error
    inspected   for each `INSPECT`: the parameter types in hexadecimal, and the signature
    locks       the calls of advisory lock functions
    is_strict   the transaction's isolation level is above READ COMMITTED
    is_stateful the step has changed its session
    has_locks   the transaction holds a lock of LOCK TABLE, or of a clause such as FOR UPDATE
    has_cursors a cursor was open before or after the step, in a transaction that only reads
    timeouts    the `Timeouts` after the step, or where it would wait
    is_nowait   for `PROBE`: the statement that would wait has NOWAIT
    drawn       with `Options.reserves`: a `Drawn` for each sequence that has moved
    role        for `VERIFIER`: the role's OID
    progress    with `BUSY`: a text that changes while the large update is being staged
    setup       the statements that restore the session from now on
    schema      with `setup`: the OID of the session's temporary schema, or 0
    schemas     for `VERIFIER`: the OIDs of all temporary schemas
    sequences   the new values of `currval` and `lastval`
    cursors     the name of each cursor WITH HOLD, and where its rows start in the output
    warning     a text for the client
    ends        where the output of each query of a `BATCH` ends
    has_more    `UNSTAGE` must be repeated
    pages       their number
    parts       the number of parts of an update that is not yet applied
    """

    def encode(self) -> bytes:
        """Return the payload."""
        facts = json.dumps(self.facts, sort_keys=True).encode() if self.facts else b""
        body = _REPLY.pack(self.status, self.digest, len(facts)) + facts + self.output
        return b"HTTP/1.1 200 SQL\r\nContent-Length: %d\r\n\r\n%s" % (len(body), body)


def decode_reply(payload: bytes) -> Optional[Reply]:
    """Return None if the payload is another HTTP reply."""
    if not payload.startswith(b"HTTP/1.1 200 SQL\r\n"):
        return None
    start = payload.index(b"\r\n\r\n") + 4 + _REPLY.size
    status, digest, size = _REPLY.unpack_from(payload, start - _REPLY.size)
    return Reply(status, payload[start + size :], digest, json.loads(payload[start : start + size]) if size else {})


def pack_part(data: bytes) -> bytes:
    """Return data as the text that is staged."""
    return base64.b64encode(zlib.compress(data, 1))


def unpack_part(text: bytes) -> bytes:
    """Reverse `pack_part`."""
    return zlib.decompress(base64.b64decode(text))


def _authenticator(body: bytes, secret: bytes) -> bytes:
    return hashlib.blake2b(body, key=secret[:64], digest_size=DIGEST_BYTES).digest()
