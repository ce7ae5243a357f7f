"""The layout of a replica's log in a `StableStorage`, and how it is read after a restart.

| Key after `PREFIX` | Value | Deleted |
| --- | --- | --- |
| `p` | `Position` | never |
| `n` | the `NewView` of the last view that began | when the epoch ends |
| `h` epoch | `Handover` or `SignedHandover` | never |
| `f` 0 key | the `CastVote` that proves that the log has lost votes of this key | never |
| `a` slot, `c` slot | `Acceptance`, prepared `Certificate` | at a stable checkpoint |
| `b` slot digest | `Batch` | when the log is cut |
| `l` slot | `Logged` | when the log is cut |
| `s` slot | `AgreementState` at a checkpoint; the lowest is the base of the log | when the log is cut |

An attested cell also has the `ATTESTED` tables; see the package `attested`.
"""

from collections.abc import Iterable
from dataclasses import dataclass, field

import msgspec

from agreement.errors import StorageError
from agreement.pbft.membership import Digest, Number, Value
from agreement.pbft.messages import AgreementState, AnyHandover, Batch, Certificate, Handover, Head, NewView
from agreement.storage import DeleteRange, Put

PREFIX, PREFIX_END = b"pbft/", b"pbft0"
"""The range of all keys. An application may store its own records outside it."""
FORMAT = 3
POSITION, NEW_VIEW, HANDOVER, ACCEPTANCE, PREPARED = b"p", b"n", b"h", b"a", b"c"
BATCH, LOGGED, STATE, FORGOTTEN = b"b", b"l", b"s", b"f"
ATTESTED = PATH, ENTRY, ANCHOR, UNCHECKED, WISHES = b"t", b"e", b"q", b"u", b"w"
_LAST_SLOT = 2**63


class Position(Value, frozen=True):
    """The owner of the log, and its place in the current epoch."""

    format: int
    cell_id: bytes
    server: int
    view: Number
    wanted_view: Number
    stable: Certificate | None


class Acceptance(Value, frozen=True):
    """This server's `Prepare` in the highest view."""

    view: Number
    digest: Digest


class Logged(Value, frozen=True):
    """A delivered slot: either its commit certificate, or an adopted head with the application's body."""

    certificate: Certificate | None
    head: Head | None = None
    body: bytes | None = None


def put(table: bytes, number: int, value: Value, digest: bytes = b"") -> Put:
    """Return the write that stores a record."""
    return Put(PREFIX + table + number.to_bytes(8) + digest, msgspec.msgpack.encode(value))


def delete(table: bytes, first: int = 0, last: int = _LAST_SLOT) -> DeleteRange:
    """Return the write that deletes the records of a table from `first` through `last`."""
    return DeleteRange(PREFIX + table + first.to_bytes(8), PREFIX + table + (last + 1).to_bytes(8))


@dataclass(slots=True)
class Stored:
    """The decoded log. Each dictionary is in ascending order of slots."""

    position: Position | None = None
    new_view: NewView | None = None
    handovers: list[Handover] = field(default_factory=list)
    acceptances: dict[int, Acceptance] = field(default_factory=dict)
    prepared: dict[int, Certificate] = field(default_factory=dict)
    batches: dict[int, dict[bytes, Batch]] = field(default_factory=dict)
    logged: dict[int, Logged] = field(default_factory=dict)
    base: AgreementState | None = None
    barred_keys: list[bytes] = field(default_factory=list)
    attested: dict[bytes, dict[int, bytes]] = field(default_factory=dict)
    """The encoded records of the `ATTESTED` tables."""

    def add(self, key: bytes, value: bytes) -> None:
        """Decode one record."""
        table, rest = key[len(PREFIX) : len(PREFIX) + 1], key[len(PREFIX) + 1 :]
        slot, decode = int.from_bytes(rest[:8]), msgspec.msgpack.decode
        if table == POSITION:
            self.position = decode(value, type=Position)
        elif table == NEW_VIEW:
            self.new_view = decode(value, type=NewView)
        elif table == HANDOVER:
            self.handovers.append(decode(value, type=AnyHandover))
        elif table == ACCEPTANCE:
            self.acceptances[slot] = decode(value, type=Acceptance)
        elif table == PREPARED:
            self.prepared[slot] = decode(value, type=Certificate)
        elif table == BATCH:
            batch = decode(value, type=Batch)
            if batch.digest != rest[8:]:
                raise StorageError(f"a batch of slot {slot} in the agreement log does not match its digest")
            self.batches.setdefault(slot, {})[batch.digest] = batch
        elif table == LOGGED:
            self.logged[slot] = decode(value, type=Logged)
        elif table == FORGOTTEN:
            self.barred_keys.append(rest[8:])
        elif table in ATTESTED:
            self.attested.setdefault(table, {})[slot] = value
        elif table != STATE:
            raise StorageError(f"the agreement log has the unknown record {key!r}; a newer release may have written it")
        elif self.base is None:
            self.base = decode(value, type=AgreementState)

    def table[Record: Value](self, table: bytes, kind: type[Record]) -> dict[int, Record]:
        """Return one of the `ATTESTED` tables. Raises `StorageError` if a record is damaged."""
        try:
            return {key: msgspec.msgpack.decode(data, type=kind) for key, data in self.attested.get(table, {}).items()}
        except (msgspec.DecodeError, UnicodeDecodeError) as error:
            raise StorageError(f"the table {table!r} of the agreement log cannot be decoded: {error}") from error


def read(records: Iterable[tuple[bytes, bytes]]) -> Stored:
    """Decode the records between `PREFIX` and `PREFIX_END`, in ascending order of keys.

    Raises:
        StorageError: a record is damaged, or has another format.
    """
    stored = Stored()
    for key, value in records:
        try:
            stored.add(key, value)
        except (msgspec.DecodeError, UnicodeDecodeError) as error:
            raise StorageError(f"the record {key!r} of the agreement log cannot be decoded: {error}") from error
    if stored.position is not None and stored.position.format != FORMAT:
        raise StorageError(f"the agreement log has format {stored.position.format}; this release reads {FORMAT}")
    return stored
