"""What the proxy and the domains exchange. Requests and replies have the form of HTTP. No I/O.

    step        a client's messages up to a Query, Sync or Flush
    transcript  a transaction's steps so far, as framed messages: the client's, and those of the kinds defined here
    tail        the end of the transcript, which is in the request; the rest is *staged* in the replicated state
    turn        the right to write and to lock, which the proxy gives to one transaction, or to the rounds
    round       one request with the next step of each of several concurrent writers
    pin         a name for the state that a reading transaction sees
    window      the staged pins, open transactions and recent updates, from which a replica rebuilds its transactions

See docs/internals/rules/postgresql.md and docs/internals/rules/postgresql-concurrency.md.
"""

import base64
import json
import struct
import zlib
from collections.abc import Sequence
from functools import lru_cache
from itertools import takewhile
from typing import Any, NamedTuple

from exec_wrapper.protocol.sql.wire import message, read_messages

READ_PREFIX, WRITE_PREFIX = b"POST /sql/read ", b"POST /sql/write "
PAGE_BYTES = 960 * 1024
"""A longer result is fetched in pages. Each fits into the reply to an unordered read."""
PART_BYTES = 2 * 1024 * 1024
"""A longer step or update is staged in parts."""
SESSION_BYTES_MAX = 512 * 1024
"""For the settings, PREPARE statements and advisory locks of a session, which every request has."""
HOLD = bytes(8)
"""The key under which a large update is staged. While it exists, other transactions get `BUSY`."""
WINDOW = bytes(7) + b"\1"
"""The key under which the window is staged."""
REVISION, REVISION_KEY = 2, bytes(7) + b"\2"
"""The latest revision of the replies, and the key under which a state has its own. A state without one has revision 1.
It gets the replies of that revision, because stored requests carry their digests, and images of 0.5.0 vote on them."""
FINISH_UPGRADE = "finish-upgrade"
"""The built-in management command that gives a state the latest revision."""
NO_PIN, LATEST = bytes(8), bytes(7) + b"\1"
"""Special pins. `NO_PIN`: the read has only one request. `LATEST`: each step reads the latest state."""
NO_PROXY = bytes(8)
"""Stands for a management command, and for a proxy that does not name itself."""
NO_TERMS: tuple[int, ...] = 0, 0
NEVER = 2**64 - 1
"""An offset that no transcript reaches."""
EXCLUSIVE, BESIDE_READERS, IN_ROUND = range(3)
"""The values of `Request.sharing`. Beside a writer, they allow nothing else, only readers, and also writers."""

# The kinds of message that only a transcript has.
STEP = b"b"
"""Begins a step: its time in microseconds (8 bytes), and its seed."""
PLAIN_STEP = b"q"
"""Replaces `STEP` once a step has proved to be queries without an effect."""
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
"""Execute the last step. `READ` may not write, `TRY` may write but not commit, and `COMMIT` has no restriction."""
BATCH = b"b"
"""Like `READ`, for one step with the queries of several sessions. It has no effect unless all of them succeed."""
PROBE = b"p"
"""Like `READ`, for a step that waits for the turn. It ends with `WRITES` where it first uses a table."""
ROUND, ORDERED_ROUND = b"o", b"O"
"""Execute steps of several transactions; see `rounds`."""
PIN = b"P"
"""Make `Request.pin` name the present state, and drop all other pins that the tail does not list."""
CLAIM, CHECK_TERMS = b"C", b"T"
"""`CLAIM` makes the proxy the owner of the subjects in the tail. `CHECK_TERMS` only checks the terms. See `owners`."""
STAGE, UNSTAGE, CANCEL, VERIFIER = b"s", b"u", b"x", b"v"

# The status of a reply is that of ReadyForQuery, or one of the others.
IDLE, IN_BLOCK, ABORTED = b"I", b"T", b"E"
UNSYNCED, COPYING = b"H", b"G"
"""The server waits for a Sync, or for the data of COPY."""
WRITES, NEEDS_TURN, LOCKED, BUSY = b"w", b"t", b"l", b"b"
"""The step had no effect. The proxy repeats it as a write (`WRITES`), with the turn (`NEEDS_TURN`), after an unlock
(`LOCKED`), or when `HOLD` is gone (`BUSY`)."""
BLOCKED, POSTPONED, NEEDS_ALL, NEEDS_PIN = b"k", b"a", b"e", b"p"
"""Likewise. The proxy repeats it after a transaction has released locks (`BLOCKED`), in the next round (`POSTPONED`),
as `EXCLUSIVE` (`NEEDS_ALL`), or on another pin than `LATEST` (`NEEDS_PIN`)."""
EXECUTED_ROUND = b"o"
"""The output has a reply for each step."""
STALE, UNDONE = b"s", b"u"
"""A whole round had no effect. `STALE`: its transactions are lost. `UNDONE`: a step could not be undone by itself."""
NOT_OWNER = b"n"
"""The request had no effect, because one of its terms has ended."""
FAILED = b"f"
"""The step had no effect. The output is an ErrorResponse."""

DIGEST_BYTES = 16
_UNUSED = bytes(16)
"""Begins the body of a request. Stored requests may have any bytes there."""
_REQUEST = struct.Struct(">c8s8sQ??III")
_REPLY = struct.Struct(">c16sI")
_SHARING = struct.Struct(">B8sQ")
_VERSION, _SHARING_VERSION = b"\1", b"\2"
"""The first lacks the fields of `_SHARING`."""
_OWNER_VERSION, _OWNER = b"\4", struct.Struct(_SHARING.format + "I8sQQ")
"""For a state of revision 2."""
_VERSION_BYTES = {_VERSION: 1, _SHARING_VERSION: 1 + _SHARING.size, _OWNER_VERSION: 1 + _OWNER.size}
_encode_facts = json.JSONEncoder(sort_keys=True, check_circular=False).encode
_decode_facts = json.JSONDecoder().raw_decode

OPTIONS = "_pq_.spare"
"""The startup parameter that has the `Options`. No client can set it, because the proxy removes such names."""
DEFAULTS = "_pq_.spare_defaults"
"""Likewise, for the fact `defaults` of the session's greeting, as JSON."""
Drawn = tuple[int, str, str]
"""The OID of a sequence, and the arguments of `setval` for its states before and after some steps."""
Reservation = tuple[int, int, list[Drawn]]
"""Where those steps start and end in their transcript, and what they have drawn."""


class Options(NamedTuple):
    """The proxy's additions to a session. A session of the proxy itself has none, and gets fewer facts."""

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
    """Only with this or a pin may the step leave a transaction open, take an advisory lock, or have several pages."""
    reorders: bool = False
    """The replicas have differed on this step, so first give the rows of its tables the same order everywhere."""
    page: int = 0
    part: int = 0
    """Stage this part of the step's update, counted from 1. The number after the last applies the update."""
    session: bytes = b""
    """JSON: the startup parameters, the statements that restore the session, and the OID of its temporary schema."""
    tail: bytes = b""
    sharing: int = EXCLUSIVE
    pin: bytes = NO_PIN
    """A transaction that only reads uses this pin if the window has it, and otherwise the latest state."""
    pinned_bytes: int = NEVER
    """The steps from this offset on were executed while the window had the pin."""
    commits: int = 0
    """The fact `commits` of the step that has opened a cursor. Unless it is 0, another state gives 40001."""
    proxy: bytes = NO_PROXY
    """Names the sender's process."""
    terms: tuple[int, ...] = NO_TERMS
    """For each of `owners.SUBJECTS`: the term on which sessions of the proxy rely, or 0."""

    @property
    def must_be_ordered(self) -> bool:
        """Whether the request cannot run in a lane."""
        return self.reorders or self.action in (COMMIT, STAGE, UNSTAGE, ORDERED_ROUND, PIN, CLAIM)

    def encode(self, headers: Sequence[bytes] = ()) -> bytes:
        """Return the payload. `headers` follow its first line."""
        # Use the shortest version that has the needed fields. `self[-6:]` are those from `sharing` to `terms`.
        if self.commits or self.proxy != NO_PROXY:
            version = _OWNER_VERSION + _OWNER.pack(*self[-6:-1], *self.terms)
        else:
            version = _SHARING_VERSION + _SHARING.pack(*self[-6:-3]) if self.sharing else _VERSION
        body = version + _REQUEST.pack(*self[:8], len(self.session)) + self.session + self.tail
        prefix = WRITE_PREFIX if self.must_be_ordered else READ_PREFIX
        lines = b"\r\n".join([prefix + b"HTTP/1.1", *headers])
        head = b"%s\r\nHost: sql\r\nContent-Length: %d\r\n\r\n" % (lines, len(body) + len(_UNUSED))
        return head + _UNUSED + body


def decode_request(payload: bytes, offset: int = 0) -> Request | None:
    """Return the request that begins at `offset`, or None if it is malformed. The sender is not checked."""
    body = payload[payload.find(b"\r\n\r\n", offset) + 4 + len(_UNUSED) :]
    version_bytes = _VERSION_BYTES.get(body[:1])
    if version_bytes is None or len(body) < version_bytes + _REQUEST.size:
        return None
    *fields, session_bytes = _REQUEST.unpack_from(body, version_bytes)
    end = version_bytes + _REQUEST.size + session_bytes
    fields += body[end - session_bytes : end], body[end:]
    if body[:1] == _OWNER_VERSION:
        added = _OWNER.unpack_from(body, 1)
        return Request._make([*fields, *added[:-2], added[-2:]])
    return Request(*fields, *(_SHARING.unpack_from(body, 1) if version_bytes > 1 else ()))


def prologue(step: bytes) -> bytes:
    """Return the messages that give a step its time, its seed and its context."""
    return b"".join(
        message(*item) for item in takewhile(lambda item: item[0] in (STEP, CONTEXT), read_messages([step]))
    )


class Reply(NamedTuple):
    """The answer to a `Request`."""

    status: bytes = IDLE
    output: bytes = b""
    """One page of the messages for the client, without ReadyForQuery."""
    digest: bytes = b""
    """Of all pages. From revision 2, also of what the step has written; see `Result.digest`."""
    facts: dict[str, Any] = {}  # noqa: RUF012 - a default of a NamedTuple
    """What the proxy must know, if it applies:

    failed_at   the number of Parse, Close and executed statements before an error
    inspected   for each `INSPECT`: the parameter types in hexadecimal, and the signature
    locks       the calls of advisory lock functions
    xact_locks  if some may have been released: the advisory locks that the transaction still has
    uses        those of `owners.SUBJECTS` that the step or the round has used
    terms       with `uses`: the proxy's term for each subject, or 0 if it is not the owner
    subjects    with `NOT_OWNER`: those whose terms have ended
    is_strict   the transaction's isolation level is above READ COMMITTED
    is_stateful the step has changed its session
    has_prepared  from revision 2: it has run PREPARE or DEALLOCATE, and the transaction is still open
    has_locks   the transaction holds a lock of LOCK TABLE, or of a clause such as FOR UPDATE
    has_cursors a cursor was open before or after the step; at revision 1, not for a writer with the turn
    has_closed  the step has closed the last cursor
    commits     if a cursor or a portal may be open: a number that each commit changes, whoever has sent it
    portals     the names of the open cursors
    has_read    the step has used a table, in a transaction that only reads
    tables      the table locks of such a step, if its context asks for them; see `tables`
    timeouts    the `Timeouts` after the step, or where it would wait
    is_nowait   the statement that would wait has NOWAIT
    awaited     with `LOCKED`: the advisory lock or table lock; at revision 1, only in a round
    holders     with `BLOCKED`, if the step asks: the keys of the transactions for which it would wait
    lost        with `STALE`: the keys of the only transactions that are lost; other steps must follow their rollbacks
    index       with `UNDONE`: the step that was the cause
    reply       with `UNDONE`: its packed reply in hexadecimal
    drawn       with `Options.reserves`, or in a round: a `Drawn` for each sequence that was used
    role        for `VERIFIER`: the role's OID
    revision    for `VERIFIER`: that of the state, unless it is 1
    defaults    for `GREET`: the settings of ALTER DATABASE and ALTER ROLE, which the session keeps
    progress    with `BUSY`: a text that changes while the large update is being staged
    setup       the statements that restore the session from now on
    schema      with `setup`: the OID of the session's temporary schema, or 0
    schemas     for `VERIFIER`: the OIDs of all temporary schemas
    sequences   the new values of `currval` and `lastval`
    cursors     the name of each cursor WITH HOLD, and where its rows start in the output
    warning     a text for the client
    ends        where the output of each query of a `BATCH` ends
    has_more    `UNSTAGE` or `PIN` must be repeated
    has_pins    for `VERIFIER`: the window has pins
    pages       their number
    parts       the number of parts of an update that is not yet applied
    """

    def encode(self) -> bytes:
        """Return the payload."""
        body = self.pack()
        return b"HTTP/1.1 200 SQL\r\nContent-Length: %d\r\n\r\n%s" % (len(body), body)

    def pack(self) -> bytes:
        """Return the body of the payload."""
        facts = _encode_facts(self.facts).encode() if self.facts else b""
        return _REPLY.pack(self.status, self.digest, len(facts)) + facts + self.output


def decode_reply(payload: bytes) -> Reply | None:
    """Return None if the payload is another HTTP reply."""
    if not payload.startswith(b"HTTP/1.1 200 SQL\r\n"):
        return None
    return unpack_reply(payload[payload.index(b"\r\n\r\n") + 4 :])


def unpack_reply(body: bytes) -> Reply:
    """Reverse `Reply.pack`."""
    (status, digest, size), start = _REPLY.unpack_from(body), _REPLY.size
    facts = _decode_facts(body[start : start + size].decode())[0] if size else {}
    return Reply(status, body[start + size :], digest, facts)


def pack_part(data: bytes) -> bytes:
    """Return data as the text that is staged."""
    return base64.b64encode(zlib.compress(data, 1))


def unpack_part(text: bytes) -> bytes:
    """Reverse `pack_part`."""
    return zlib.decompress(base64.b64decode(text))
