"""The union of all entries, their encoding, and the tags that each protocol version knows."""

import msgspec

from agreement.changes import Change, Entry
from replica_manager.core.cell.entries.faults import (
    AutoResolve,
    Consent,
    Convicted,
    Demote,
    Dissented,
    Ended,
    Offer,
    Promote,
    Resolve,
    Retire,
    SkipConsent,
    Stalled,
    Stopped,
    Suspected,
)
from replica_manager.core.cell.entries.lifecycle import Paused, RebootWanted, RestartBegun, Restarted, VersionRaised
from replica_manager.core.cell.entries.recovery import (
    DomainReady,
    HaltRollOut,
    NextBooted,
    PointClosed,
    ProveImage,
    RecoveryAborted,
    RecoveryBegun,
    RecoveryPoint,
    RepairPoint,
    RollOutBegun,
    SettleImage,
    Switch,
)
from replica_manager.core.cell.entries.requests import Fragment, OpenClient, Progress, Request, Settle, Void
from replica_manager.protocol.large_values import LARGE_BYTES, decode_in_place

CellEntry = (
    OpenClient
    | Fragment
    | Request
    | Stopped
    | Offer
    | Progress
    | RecoveryPoint
    | PointClosed
    | Stalled
    | Convicted
    | Suspected
    | Promote
    | Demote
    | RepairPoint
    | DomainReady
    | Resolve
    | Consent
    | RestartBegun
    | Restarted
    | RecoveryBegun
    | NextBooted
    | Switch
    | RecoveryAborted
    | SettleImage
    | RollOutBegun
    | ProveImage
    | HaltRollOut
    | VersionRaised
    | SkipConsent
    | Settle
    | Void
    | Dissented
    | Ended
    | Retire
    | RebootWanted
    | Paused
    | AutoResolve
)

NEWEST_TAG_OF_VERSION = {1: 26, 2: 28, 3: 59}
"""Entries with a higher tag may be ordered only when the cell speaks a newer version: who does not know an entry that
is in the order cannot go on."""

TAG_BYTE = 1
"""Where an encoded entry has its tag.

Source: the msgpack specification, `fixarray` (no entry has more than 15 fields) and `positive fixint` (the tag).
"""
FRAGMENT_TAG = 50
DIGEST_INTERVAL = 1024

_encoder = msgspec.msgpack.Encoder()
_decoder: msgspec.msgpack.Decoder[CellEntry] = msgspec.msgpack.Decoder(CellEntry)


class EntryError(Exception):
    """Raised for agreed bytes that are no entry: a broken invariant, since only managers propose entries."""


def encode_entry(entry: CellEntry) -> bytes:
    """Return the bytes that agreement carries."""
    return _encoder.encode(entry)


def decode_entry(payload: bytes) -> CellEntry:
    """Return the entry in `payload`.

    Raises:
        EntryError: the bytes are no entry of this version.
    """
    try:
        return decode_in_place(_decoder.decode, payload) if len(payload) > LARGE_BYTES else _decoder.decode(payload)
    except (msgspec.DecodeError, UnicodeDecodeError) as error:
        raise EntryError(f"agreed bytes are no entry: {error}") from error


def is_known_to(version: int, payload: bytes) -> bool:
    """Say whether every program that speaks `version` can read an entry."""
    return payload[TAG_BYTE] <= NEWEST_TAG_OF_VERSION[version]


def is_offer(payload: bytes) -> bool:
    """Say whether an entry is an `Offer`."""
    return isinstance(decode_entry(payload), Offer)


def command_name(agreed: Entry | Change) -> str:
    """Return what an agreed entry is called that no domain executes.

    Raises:
        EntryError: the bytes are no entry of this version.
    """
    command = decode_entry(agreed.payload) if isinstance(agreed, Entry) else agreed
    return "Request, not executed" if isinstance(command, Request) else type(command).__name__
