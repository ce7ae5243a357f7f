"""The messages between a replica manager and the wrapper in a domain.

docs/internals/formats/wrapper-protocol.md specifies their encoding, for wrappers written in other languages.

Sequence numbers start at 1. A wrapper's *cursor* is the first sequence number that it has not yet received. A `point`
is a snapshot position: the snapshot includes every sequence number below it.

`Execute`, `ApplyUpdates` and `TakeState` are *feed frames*. Their `previous` field is the last sequence number that the
preceding feed frame on this connection covered (for the first frame, the wrapper's cursor - 1). This lets the wrapper
detect a gap.
"""

import json
from typing import NamedTuple

PROTOCOL_VERSION = 1
EPOCH_BYTES = 16
SEED_BYTES = 32
FRAME_BYTES_MAX = 16 * 1024 * 1024
"""Default frame size limit. A request's reply and update must fit in one frame together with its header."""
TEXT_BYTES_MAX = 1024
READS_TOKEN = 2**64 - 1
"""A wrapper that supports `Read` answers a `Ping` with this token by `Readable`. Any other wrapper answers `Pong`."""
READ_PREFIXES_MAX = 64
NOTICES_TOKEN = 2**64 - 2
"""After its `Pong` for a `Ping` with this token, a wrapper may send `Notice` frames on this connection."""
WARM_TOKEN = 2**64 - 3
"""Before its `Pong` for a `Ping` with this token, a wrapper may use the memory that it wants to keep while passive."""
SCRUB_START_TOKEN, SCRUB_STEP_TOKEN = 2**64 - 4, 2**64 - 5
"""A `Ping` with the first token starts a new check of the domain's disk, and one with the second continues it.

The wrapper does a few milliseconds of work, and sends a `ScrubReport` before its `Pong`. If it cannot check its disk,
it sends only the `Pong`.
"""
DETACH_TOKEN = 2**64 - 6
"""After its `Pong` for a `Ping` with this token, a wrapper may send `ReadDetached` frames on this connection."""
DETACHED_READS_MAX = 64
"""A wrapper has at most this many detached reads at a time."""
TRY_TOKEN = 2**64 - 7
"""A wrapper that supports `Try` and `Stage` answers a `Ping` with this token by `Triable`. Any other answers `Pong`."""
TRY_IN_ORDER_TOKEN = 2**64 - 8
"""Like `TRY_TOKEN`, for a manager that tries every request after the cursor, in order. Requests need no label then."""
CLOSE_TOKEN = 2**64 - 9
"""A `Ping` with this token follows a sync, and the domain is stopped after the `Pong`.

Before it answers, a wrapper may put its disk into a state from which the next start is quick. It gets no further frame.
"""
OVERLAY_UPDATES_MAX, OVERLAY_BYTES_MAX = 1 << 18, 1 << 30
"""The limits of the non-empty updates that were tried or staged, and that the cursor has not yet passed."""
SCRUB = "scrub"
"""The kind of `Notice` whose text is a `ScrubReport`."""
SCRUB_RUNNING, SCRUB_CLEAN, SCRUB_DAMAGED, SCRUB_FAILED = "running", "clean", "damaged", "failed"
"""The states of a check. A failed check could not be completed, and says nothing about the disk."""
STRAY_CHANGE, WARM_UP_FAILED, REQUESTS_FAILING = "stray_change", "warm_up_failed", "requests_failing"
"""The kinds of `Notice` about the service itself."""
UNSAVED_WORK = "unsaved_work"
"""The kind of `Notice` about a discarded process that still owed a write. The text names the process and the place."""
DAEMON_FAILING = "daemon_failing"
"""The kind of `Notice` whose text says why a background process keeps failing or differing; empty when that is over."""
STARTING = "starting"
"""The kind of `Notice` with which a domain says that it is starting its application; empty when that is over."""
PLANS_RESTARTS = "plans_restarts"
"""The kind of `Notice` with which a domain asks for the job `RESTART_JOB` before a recovery replaces it."""
DAEMONS = "daemons"
"""Its text if the domain has daemons, which need a gateway."""
BACKGROUND_SKIPPED = "background_skipped"
"""The kind of `Notice` whose text says which background work could not run, and why."""
SERVER_ERROR = "status "
"""Begins the text of `REQUESTS_FAILING` if the service itself has returned the errors."""
REFUSED_ATTEMPT = "a process of the service tried to "
"""Begins the text of a `STRAY_CHANGE` about mail or a call between requests. It has changed no store."""
STRAY_CHANGES, REFUSE = "stray_changes", "refuse"
"""The kind and the text of the `Notice` that a domain's reports of lost writes count towards refusing writes."""
WRITES_REFUSED = "writes_refused"
"""The kind of `Notice` that says that the domain refuses writes because of such reports; empty when that is over."""
UNREPLICATED_FILE = "unreplicated_file"
"""The kind of `Notice` whose text is the path of a file that a request has left outside the stores."""
UNLISTED_CALL, EFFECT_ABANDONED, OUTBOX_FULL, JOB_DEAD = "unlisted_call", "effect_abandoned", "outbox_full", "job_dead"
"""The kinds of `Notice` that report one incident each. The text of the first two is `METHOD URL`, without the query."""
STORE = "store"
"""The kind of `Notice` whose text is a `StoreReport`."""
OUTBOX = "outbox"
"""The kind of `Notice` whose text is an `OutboxReport`."""
OPERATOR_PREFIX = b"\x00SPARE-OPERATOR "
"""Begins the payload of a management command or a periodic job. A manager refuses it from clients."""
UNVOTED_PREFIX = b"POST /sql/read HTTP/1.1\r\nSpare-Unvoted: 1\r\n"
"""Begins a request whose client asks for one domain's reply. As an unordered read, its replies are not compared."""
GATEWAY_PREFIX = b"POST /.spare/outside HTTP/1.1\r\n"
"""Begins the payload of a gateway's message, which the generic adapter answers itself."""
GATEWAY_PREFIX_BYTES = len(GATEWAY_PREFIX)
CONTINUATION_PREFIX = GATEWAY_PREFIX + b"X-Spare-Continues: 1\r\n"
"""Begins a gateway's message whose result depends on a daemon's memory, which a correct domain may lack."""
DAEMON_LOST = (
    b"HTTP/1.1 409 Conflict\r\nX-Spare-Error: daemon-lost\r\nContent-Length: 33\r\n\r\n"
    b"a replica has not kept its memory"
)
"""The reply of such a domain. It has no update."""
new_tuple = tuple.__new__
"""`new_tuple(Class, fields)` builds a `NamedTuple` in half the time of `Class(*fields)`; for hot paths."""


class WireError(Exception):
    """Raised when the other side sends bytes that are not a valid frame.

    The reader closes the connection. A replica manager also records the error as misbehavior of that domain.
    """

    messages: tuple[object, ...] = ()
    """Complete messages that came before the offending bytes in the same read; the reader may still use them."""


class Hello(NamedTuple):
    """The first frame of every connection, sent by the manager. It discards input until the wrapper echoes `epoch`."""

    epoch: bytes
    """16 random bytes that identify the connection; chosen by the manager and echoed by the wrapper."""
    frame_bytes_max: int
    """Upper limit of the `length` field in both directions."""
    state_part_bytes_max: int
    protocol: int = PROTOCOL_VERSION
    former_epoch: bytes = bytes(EPOCH_BYTES)
    """The last epoch that this wrapper echoed to this manager, or zeros if there is none.

    Clients cannot know it, so the wrapper can use it to find this frame even inside a frame that the previous
    disconnect truncated.
    """


class Ping(NamedTuple):
    """Asks for a `Pong` with the same token."""

    token: int


class Execute(NamedTuple):
    """Execute one request. The result is as if requests executed one at a time, in order."""

    previous: int
    sequence: int
    timestamp_us: int
    """Agreed time, microseconds since 1970-01-01 UTC; the only clock the service may use."""
    seed: bytes
    """32 bytes; the only randomness the service may use."""
    payload: bytes


class ApplyUpdates(NamedTuple):
    """Apply the updates of requests that other replicas executed, up to and including sequence number `up_to`.

    Sequence numbers without an update (read-only requests, commands) are omitted from `updates`.
    """

    previous: int
    up_to: int
    updates: tuple[tuple[int, bytes], ...]


class TakeState(NamedTuple):
    """Take a snapshot that includes every entry before `point`. The manager pulls its parts with `NextPart`."""

    previous: int
    point: int
    state_format: int


class NextPart(NamedTuple):
    """Allows the wrapper to send `count` more snapshot parts."""

    count: int  # type: ignore[assignment]  # shadows tuple.count, which is unused


class CancelState(NamedTuple):
    """Stop sending the snapshot at position `point`."""

    point: int


class SetState(NamedTuple):
    """Replace the whole state with the snapshot whose parts follow; afterwards the cursor is `point`."""

    point: int
    state_format: int


class SetPart(NamedTuple):
    """One part of the snapshot that `SetState` announced."""

    index: int  # type: ignore[assignment]  # shadows tuple.index, which is unused
    is_last: bool
    data: bytes


class Sync(NamedTuple):
    """Make everything executed or applied so far durable; answered by `Synced`."""


class OmitUpdates(NamedTuple):
    """Omit the update from every later `Executed` frame on this connection.

    Sent only in cells where every replica executes every request, so that no replica applies updates.
    """


class SyncBefore(NamedTuple):
    """Make the state before `cursor` durable, and nothing later; answered by `Synced`.

    Replaces `Sync` in cells with best-effort determinism, where later requests may still be undone.
    """

    cursor: int


class Rewind(NamedTuple):
    """Undo every request from `cursor` on; answered by `Rewound`. Only in cells with best-effort determinism."""

    cursor: int


class Read(NamedTuple):
    """Execute a request on the current state with writes prevented; answered by `ReadDone`. The cursor stays.

    Sent only to a wrapper that has answered `Readable`.
    """

    token: int
    sequence: int
    """The sequence number that the service sees. It is above every request that the state includes."""
    timestamp_us: int
    seed: bytes
    payload: bytes


class Try(NamedTuple):
    """Execute a request without committing it or moving the cursor; answered by `Tried`.

    The request sees the committed state and the *overlay's* updates with lower sequence numbers. Its own update joins
    the overlay, until the cursor passes it or the connection ends. Sent only to a wrapper that has answered `Triable`.
    """

    sequence: int
    """At least the cursor. Requests may be tried in any order."""
    timestamp_us: int
    seed: bytes
    request: bytes


class Stage(NamedTuple):
    """Put an update into the overlay, in place of any with this sequence number. There is no answer."""

    sequence: int
    """At least the cursor."""
    update: bytes


class WrapperHello(NamedTuple):
    """The wrapper's answer to `Hello`."""

    epoch: bytes
    cursor: int
    """The wrapper's cursor: the first sequence number that the service's state does not include."""
    state_format: int
    is_snapshot_concurrent: bool
    """Whether the service can keep executing requests while it streams a snapshot."""
    service: str
    version: str
    image: str
    protocol: int = PROTOCOL_VERSION


class Pong(NamedTuple):
    """Answer to `Ping`."""

    token: int


class Executed(NamedTuple):
    """The outcome of `Execute(sequence)`, sent after the service has committed."""

    sequence: int
    reply: bytes
    update: bytes
    """Empty if the request changed nothing."""


class Applied(NamedTuple):
    """Every update up to and including `up_to` is committed."""

    up_to: int


class Synced(NamedTuple):
    """Everything before `cursor` is on the domain's disk."""

    cursor: int


class StatePart(NamedTuple):
    """One part of the snapshot at position `point`."""

    point: int
    index: int  # type: ignore[assignment]  # shadows tuple.index, which is unused
    is_last: bool
    data: bytes


class StateSet(NamedTuple):
    """The snapshot at position `point` has been loaded and committed."""

    point: int


class Rewound(NamedTuple):
    """Every request from `cursor` on has been undone."""

    cursor: int


class Readable(NamedTuple):
    """The answer to `Ping(READS_TOKEN)` of a wrapper that supports `Read`."""

    lanes: int
    """How many reads the service executes at the same time."""
    prefixes: tuple[bytes, ...]
    """A request that starts with one of these is likely to change nothing. At most `READ_PREFIXES_MAX`."""


class ReadDone(NamedTuple):
    """The outcome of `Read(token)`. Reads may finish in any order, but before any later feed frame is answered."""

    token: int
    is_answered: bool
    """False if the request tried to write or could not complete. It changed nothing, and `reply` is empty."""
    reply: bytes


class ReadDetached(NamedTuple):
    """The reply to `Read(token)` no longer depends on later frames. Its `ReadDone` may follow their answers."""

    token: int


class Triable(NamedTuple):
    """The answer to a `Ping` with `TRY_TOKEN` or `TRY_IN_ORDER_TOKEN`, if the wrapper supports what that asks for."""


class Tried(NamedTuple):
    """The outcome of `Try(sequence)`. It equals that of `Execute` if no earlier update of its buckets was missing."""

    sequence: int
    reply: bytes
    update: bytes


class Notice(NamedTuple):
    """Tells the operator about the service. It is only the domain's claim, and is not voted on.

    `STRAY_CHANGE`, `UNSAVED_WORK` and `BACKGROUND_SKIPPED` report one event each. `WARM_UP_FAILED`, `REQUESTS_FAILING`
    and `DAEMON_FAILING` report a condition, which an empty text ends. A manager ignores unknown kinds.
    """

    kind: str
    text: str


class OutboxReport(NamedTuple):
    """The state of a domain's outbox. A wrapper sends it whenever it changes, and it replaces the previous report.

    Times are agreed times, in microseconds since 1970-01-01 UTC.
    """

    waiting: int = 0
    """The mails and deferred calls that are still to be delivered."""
    failed: int = 0
    """Those that have failed for good, and stay until an operator retries or deletes them."""
    used_bytes: int = 0
    bytes_max: int = 0
    oldest_us: int = 0
    """When the oldest waiting item was queued; 0 if none waits."""
    gateway_us: int = 0
    """When this domain last executed a poll of a gateway; 0 if it has not since it started."""
    lacks_relay: bool = False
    """Whether mail waits, and the gateway has said that it has no relay."""
    error: str = ""
    """Why the latest attempt to deliver an item that is still in the outbox has failed."""
    items_max: int = 0
    """The limit of `waiting` and `failed` together; 0 if there is none."""

    def notice(self) -> Notice:
        """Return the report as a JSON object. The error is reduced to what fits `TEXT_BYTES_MAX`."""
        return Notice(OUTBOX, json.dumps(self._replace(error=_printable(self.error))._asdict()))


class StoreReport(NamedTuple):
    """How full a record store is."""

    used_bytes: int
    quota_bytes: int
    has_refused: bool
    """Whether it has refused a write, and has gained no room since."""

    def is_still_full(self, refused_at_bytes: int) -> bool:
        """Return whether a refusal with that many free bytes still counts.

        A client that fails often deletes what it has begun, so a gain of 1 % solves nothing. Below half of the quota,
        it was the request that was too large.
        """
        has_gained = self.quota_bytes - self.used_bytes > refused_at_bytes + self.quota_bytes // 100
        return not has_gained and 2 * self.used_bytes >= self.quota_bytes

    def notice(self) -> Notice:
        """Return the notice that carries this report."""
        return Notice(STORE, f"{self.used_bytes} {self.quota_bytes} {int(self.has_refused)}")


def parse_store_report(text: str) -> StoreReport | None:
    """Reverse `StoreReport.notice`, and ignore further words. Return None for a malformed report."""
    words = text.split(" ", 3)[:3]
    if len(words) < 3 or not all(word.isdecimal() and len(word) <= 18 for word in words):
        return None
    return StoreReport(int(words[0]), int(words[1]), words[2] == "1")


class ScrubReport(NamedTuple):
    """The progress or the result of a domain's check of its own disk."""

    state: str
    checked_bytes: int = 0
    pause_ms: int = 0
    """How long the manager should wait before the next step, so that the check has a low priority."""
    text: str = ""
    """What is damaged, why the check has failed, or what a clean check could not cover. It quotes no content."""

    def notice(self) -> Notice:
        """Return the report as a JSON object. The text is reduced to what fits `TEXT_BYTES_MAX`."""
        return Notice(SCRUB, json.dumps(self._replace(text=_printable(self.text))._asdict()))

    @classmethod
    def parse(cls, text: str) -> "ScrubReport":
        """Reverse `notice`, and ignore unknown keys. A malformed report counts as a failed check."""
        try:
            report = cls(**{key: value for key, value in json.loads(text).items() if key in cls._fields})
        except (ValueError, TypeError, AttributeError, RecursionError):
            report = cls("")
        is_valid = (
            report.state in (SCRUB_RUNNING, SCRUB_CLEAN, SCRUB_DAMAGED, SCRUB_FAILED)
            and all(type(number) is int and 0 <= number < 2**63 for number in (report.checked_bytes, report.pause_ms))
            and isinstance(report.text, str)
        )
        if not is_valid:
            return cls(SCRUB_FAILED, text="the domain has sent a malformed report")
        return report._replace(text=_printable(report.text))


def _printable(text: str) -> str:
    return "".join(character if " " <= character <= "~" else "?" for character in text[:300])


class Failed(NamedTuple):
    """Reports a service failure or a protocol error. It is the last frame of the connection."""

    text: str


ToWrapper = (
    Hello
    | Ping
    | Execute
    | ApplyUpdates
    | TakeState
    | NextPart
    | CancelState
    | SetState
    | SetPart
    | Sync
    | OmitUpdates
    | SyncBefore
    | Rewind
    | Read
    | Try
    | Stage
)
FromWrapper = (
    WrapperHello
    | Pong
    | Executed
    | Applied
    | Synced
    | StatePart
    | StateSet
    | Rewound
    | Failed
    | Readable
    | ReadDone
    | ReadDetached
    | Notice
    | Triable
    | Tried
)
