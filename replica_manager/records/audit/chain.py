"""The format of an audit log: its records, their hash chain, and how to find the breaks in it. No I/O.

Whether unparsable bytes count as a break depends on the record that follows them. They are accepted if that record
continues the chain and is a `line_torn` record with exactly their offset and length. A server that finds a torn line,
at start-up or after its disk was full, can therefore keep appending without modifying the file.
"""

import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from hashlib import sha256
from typing import Any, NamedTuple

import msgspec

# -- records and their hashes ----------------------------------------------------------------------------------
# Each line consists of the hash in hexadecimal, a space, and the record's canonical bytes: JSON with sorted keys and no
# whitespace. The hash is SHA-256 over the previous record's hash (32 bytes) followed by the canonical bytes. The first
# record uses 32 zero bytes as the previous hash. Verification hashes the bytes in the file, never a re-encoding of
# them.

_ENDS = ("roll_out_complete", "rolled_back", "roll_out_incomplete")
ROLL_OUT_KINDS = frozenset(
    ("image_settled", "roll_out_began", "image_proved", "roll_out_halted", "state_format_raised", *_ENDS)
)
"""Record kinds for image roll-outs."""
AGREED_KINDS = ROLL_OUT_KINDS | {"role_changed", "membership_changed", "domain_suspected", "cell_restarted"}
"""Changes that every server records identically, with their position in the agreed log."""
_BYZANTINE = {
    "server_equivocated",
    "results_contradicted",
    "read_outvoted",
    "early_reply_differed",
    "epoch_began",
    "domain_replaced",
}
NOTED_KINDS = AGREED_KINDS | _BYZANTINE | {"request_resolved", "vote_contradicts", "drill_began", "drill_ended"}
"""All events that are audited. The additional kinds have no log position, so they are not compared."""
LOG_OPENED = "log_opened"
"""A server opened its log. The data has its member state (`standing`) and whether the operator accepted a log loss."""
BORN = "serving"
"""The member state in `LOG_OPENED` that marks the bootstrap of a new cell."""
LOG_CLOSED = "log_closed"
"""The server shut down cleanly, so no record of this process run is missing."""
ROLES_READ = "roles_read"
"""The changes after position `since` up to `through` are not in this log. The data has the roles at `through`."""
LINE_TORN = "line_torn"
"""The `bytes` bytes at `offset` are not a complete record: a power failure or a full disk interrupted a write."""
RECORDS_LOST = "records_lost"
"""The records up to `head_number` had been durable, but some are no longer in the file."""
CHANGES_DROPPED = "changes_dropped"
"""Writes failed for so long that `count` changes, from position `since` to `through`, were dropped."""
COMMAND = "command"
"""The member admitted a call of `method`: `by` whom, in which `role`, `from` where, `via` what, and its `parameters`.

The record precedes the call, so it does not say whether the call had an effect. In the record of a read, `omitted`
counts the same caller's calls of that method since the previous record.
"""
COMMAND_REFUSED = "command_refused"
"""The member refused a call or a connection for `reason`. The other data is as for a read in `COMMAND`."""
COMMAND_KINDS = frozenset((COMMAND, COMMAND_REFUSED))

GENESIS = bytes(32)
LINE_BYTES_MAX = 256 * 1024
"""Longer lines are invalid. Real lines are much shorter, because values are truncated when they are recorded."""
_LINE = re.compile(rb"([0-9a-f]{64}) (\{.*\})", re.DOTALL)


class AuditRecord(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """One record of an audit log."""

    number: int
    """Counts up from 1 within a file, without gaps."""
    at_us: int
    """The server's clock, microseconds since 1970-01-01 UTC."""
    server: int
    kind: str
    position: int
    """The position in the agreed log; 0 for a record that is local to this server."""
    data: dict[str, Any]
    """The evidence for the change. Identical on all servers unless `position` is 0."""

    @property
    def content(self) -> bytes:
        """The kind and data in canonical form, for comparing records between servers and for detecting duplicates."""
        return content_of(self.kind, self.data)

    @property
    def is_bootstrap(self) -> bool:
        """Whether this record marks the bootstrap of a new cell, after which positions start again from 1."""
        return self.kind == LOG_OPENED and self.data.get("standing") == BORN

    def number_in(self, key: str) -> int:
        """Return an integer from `data`, or 0 if there is none. The file is untrusted, so the type is checked."""
        value = self.data.get(key)
        return value if isinstance(value, int) else 0


class Line(msgspec.Struct, frozen=True):
    """One parsed line of an audit log."""

    stated: bytes
    """The hash that the line claims."""
    body: bytes
    record: AuditRecord

    def continues(self, previous: bytes) -> bool:
        """Return whether the claimed hash is correct, given the hash `previous` of the preceding record."""
        return chain(previous, self.body) == self.stated


def content_of(kind: str, data: Mapping[str, Any]) -> bytes:
    """Return the canonical encoding of a change."""
    return msgspec.json.encode([kind, data], order="sorted")


def chain(previous: bytes, body: bytes) -> bytes:
    """Return the hash of the record `body` that follows the record with the hash `previous`."""
    return sha256(previous + body).digest()


def encode(record: AuditRecord, previous: bytes) -> tuple[bytes, bytes]:
    """Return the line for `record`, including the newline, and the record's hash."""
    body = msgspec.json.encode(record, order="sorted")
    stated = chain(previous, body)
    return stated.hex().encode() + b" " + body + b"\n", stated


def parse(line: bytes) -> Line | None:
    """Parse a line without its newline; return `None` if it is not a valid record."""
    found = _LINE.fullmatch(line) if len(line) <= LINE_BYTES_MAX else None
    if found is None:
        return None
    try:
        record = msgspec.json.decode(found[2], type=AuditRecord)
    except msgspec.DecodeError, UnicodeDecodeError:
        return None
    return Line(bytes.fromhex(found[1].decode()), found[2], record)


# -- the chain -------------------------------------------------------------------------------------------------

HEAD_BYTES = 86
"""A head file has 20 digits, a space, 64 hex digits and a newline. That fits in a sector, so writes are atomic."""


class Head(NamedTuple):
    """The number and hash of the newest record that is known to be durable."""

    number: int
    stated: bytes

    def encode(self) -> bytes:
        """Return the content of the head file."""
        return f"{self.number:020d} {self.stated.hex()}\n".encode()


def decode_head(content: bytes) -> Head | None:
    """Parse the content of a head file; return `None` if it is invalid."""
    number, _, stated = content.strip().partition(b" ")
    try:
        head = Head(int(number), bytes.fromhex(stated.decode()))
    except ValueError:
        return None
    return head if len(head.stated) == len(GENESIS) else None


class End(NamedTuple):
    """The number and hash of the last valid record, from which the next record continues the chain."""

    number: int = 0
    stated: bytes = GENESIS
    offset: int = 0
    """The file offset just after that record's newline."""


@dataclass(slots=True)
class Chain:
    """The parsed content of an audit log."""

    records: list[AuditRecord] = field(default_factory=list)
    """All records that can be parsed, in file order, including those that break the chain."""
    first_break: str = ""
    """Describes the first record that does not continue the chain; empty if the chain is intact."""
    break_count: int = 0
    notes: list[str] = field(default_factory=list)
    """Harmless irregularities, such as torn lines."""
    losses: list[str] = field(default_factory=list)
    """Losses of records that the server detected and recorded in the log itself."""
    end: End = field(default_factory=End)
    hashes: dict[int, bytes] = field(default_factory=dict)
    """The hashes of the valid records, by record number."""

    def knows(self, head: Head) -> bool:
        """Return whether the record that `head` names is valid and still has the hash in `head`."""
        return not head.number or self.hashes.get(head.number) == head.stated

    @property
    def is_closed(self) -> bool:
        """Whether the newest record shows that the process shut down cleanly."""
        return bool(self.records) and self.records[-1].kind == LOG_CLOSED


def read_chain(content: bytes, server: int) -> Chain:
    """Parse and verify the audit log of `server`."""
    # `pending` describes the invalid lines since the last valid one. The next valid one decides if they are breaks.
    chain, pending = Chain(), list[str]()
    previous = End()
    """The previous record, even if it is invalid, so that one modified record counts as only one break."""
    for offset, raw in _lines(content):
        line = parse(raw.rstrip(b"\n"))
        if line is not None and _is_torn_record(line, chain.end, offset):
            chain.notes.append(_torn_note(line.record, pending))
            pending.clear()
        elif line is None or not _is_next(line, previous, server):
            pending.append(_describe(line, previous, server))
        else:
            _count_breaks(chain, pending)
            pending.clear()
        if line is None:
            continue
        chain.records.append(line.record)
        previous = End(line.record.number, line.stated, offset + len(raw))
        if not pending:
            chain.end = previous
            chain.hashes[line.record.number] = line.stated
            _note_losses(chain, line.record)
    if len(pending) == 1 and not content.endswith(b"\n"):
        # The server is writing this line, or exited while writing it. Its next start then appends a `line_torn` record.
        chain.notes.append(f"the last line is incomplete: {pending.pop()}")
    _count_breaks(chain, pending)
    return chain


def check_head(chain: Chain, head: Head | None) -> str:
    """Compare a log with its head file. Return a description of the problem, or an empty string."""
    if head is None:
        return "the head file cannot be read, so this server's files cannot show whether the log was truncated"
    newest = max((record.number for record in chain.records), default=0)
    if head.number > newest:
        return f"{_missing(newest + 1, head.number)} missing at the end: the log was truncated"
    if not chain.knows(head) and (head.number in chain.hashes or not chain.first_break):
        return f"record {head.number} does not match the head file: the log was replaced"
    return ""


def _lines(content: bytes) -> Iterator[tuple[int, bytes]]:
    offset = 0
    # `splitlines` would also split at a carriage return, and a torn line may contain any byte.
    for raw in content.split(b"\n"):
        is_last = offset + len(raw) == len(content)
        if raw or not is_last:
            yield offset, raw if is_last else raw + b"\n"
        offset += len(raw) + 1


def _is_next(line: Line, previous: End, server: int) -> bool:
    record = line.record
    return record.number == previous.number + 1 and record.server == server and line.continues(previous.stated)


def _is_torn_record(line: Line, end: End, offset: int) -> bool:
    record = line.record
    return (
        record.kind == LINE_TORN
        and record.data == {"offset": end.offset, "bytes": offset - end.offset}
        and record.number == end.number + 1
        and line.continues(end.stated)
    )


def _describe(line: Line | None, previous: End, server: int) -> str:
    expected = previous.number + 1
    if line is None:
        return f"record {expected} cannot be read"
    number = line.record.number
    if number > expected:
        return f"{_missing(expected, number - 1)} missing before record {number}"
    if number < expected:
        return f"record {number} appears where record {expected} was expected"
    if line.record.server != server:
        return f"record {number} belongs to server {line.record.server}"
    return f"record {number} was changed: its hash does not match its content and the hash of record {number - 1}"


def _missing(first: int, last: int) -> str:
    return f"record {first} is" if first == last else f"records {first} to {last} are"


def _torn_note(record: AuditRecord, pending: Sequence[str]) -> str:
    what = "an incomplete line" if len(pending) == 1 else "incomplete lines"
    return f"record {record.number} reports {what} of {record.data['bytes']} bytes before it"


def _note_losses(chain: Chain, record: AuditRecord) -> None:
    if record.kind == RECORDS_LOST:
        chain.losses.append(
            f"record {record.number} reports that records up to {record.data.get('head_number')} were lost"
        )
    elif record.kind == CHANGES_DROPPED:
        chain.losses.append(
            f"record {record.number} reports that {record.data.get('count')} changes could not be written to disk"
        )
    elif record.kind == LOG_OPENED and record.data.get("is_head_missing"):
        chain.losses.append(f"record {record.number} reports that the head file was missing when the server started")


def _count_breaks(chain: Chain, pending: Sequence[str]) -> None:
    if pending and not chain.first_break:
        chain.first_break = pending[0]
    chain.break_count += len(pending)
