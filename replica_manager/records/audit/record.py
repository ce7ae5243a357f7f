"""The format of an audit record and its hash. No I/O.

Each line consists of the hash in hexadecimal, a space, and the record's canonical bytes: JSON with sorted keys and no
whitespace. The hash is SHA-256 over the previous record's hash (32 bytes) followed by the canonical bytes. The first
record uses 32 zero bytes as the previous hash. Verification hashes the bytes in the file, never a re-encoding of them.
"""

import re
from collections.abc import Mapping
from hashlib import sha256
from typing import Any

import msgspec

_ENDS = ("roll_out_complete", "rolled_back", "roll_out_incomplete")
ROLL_OUT_KINDS = frozenset(
    ("image_settled", "roll_out_began", "image_proved", "roll_out_halted", "state_format_raised", *_ENDS)
)
"""Record kinds for image roll-outs."""
AGREED_KINDS = ROLL_OUT_KINDS | {"role_changed", "membership_changed", "domain_suspected", "cell_restarted"}
"""Changes that every server records identically, with their position in the agreed log."""
_BYZANTINE = {"server_equivocated", "results_contradicted", "epoch_began", "domain_replaced"}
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
HASH_CHARACTERS = 64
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

    # Alias for release 0.1.0.
    is_birth = is_bootstrap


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
    except (msgspec.DecodeError, UnicodeDecodeError):
        return None
    return Line(bytes.fromhex(found[1].decode()), found[2], record)
