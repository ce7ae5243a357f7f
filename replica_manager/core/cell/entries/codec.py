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
from replica_manager.core.cell.entries.images import RejectImage, ReplyDisputed
from replica_manager.core.cell.entries.lifecycle import (
    Paused,
    RebootWanted,
    RestartBegun,
    Restarted,
    VersionForced,
    VersionRaised,
)
from replica_manager.core.cell.entries.recovery import (
    Cloned,
    DomainReady,
    HaltRollOut,
    NextBooted,
    PointClosed,
    ProveImage,
    RecoveryAborted,
    RecoveryBegun,
    RecoveryPoint,
    RepairPoint,
    Resuming,
    RollOutBegun,
    SettleImage,
    Switch,
)
from replica_manager.core.cell.entries.requests import (
    ClockAccepted,
    Fragment,
    OpenClient,
    Progress,
    Request,
    Settle,
    Void,
)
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
    | ReplyDisputed
    | RejectImage
    | VersionRaised
    | VersionForced
    | SkipConsent
    | Settle
    | Void
    | Dissented
    | Ended
    | Retire
    | RebootWanted
    | Paused
    | AutoResolve
    | ClockAccepted
    | Resuming
    | Cloned
)

NEWEST_TAG_OF_VERSION = {1: 26, 2: 28, 3: 59, 4: 79, 5: 99, 6: 119, 7: 127}
"""The highest tag that may be proposed at each protocol version. A server cannot continue past an unknown entry."""

TAG_BYTE = 1
"""Index of the tag in an encoded entry.

Source: the msgpack specification, `fixarray` (no entry has more than 15 fields) and `positive fixint` (the tag).
"""
FRAGMENT_TAG = 50
DIGEST_INTERVAL = 1024

_encoder = msgspec.msgpack.Encoder()
_decoder: msgspec.msgpack.Decoder[CellEntry] = msgspec.msgpack.Decoder(CellEntry)


class EntryError(Exception):
    """Raised when an agreed payload is not a valid entry. Only trusted managers propose, so an invariant is broken."""


def encode_entry(entry: CellEntry) -> bytes:
    """Return the payload that agreement carries."""
    return _encoder.encode(entry)


def decode_entry(payload: bytes) -> CellEntry:
    """Return the entry in `payload`.

    Raises:
        EntryError: the payload is not an entry that this release knows.
    """
    try:
        return decode_in_place(_decoder.decode, payload) if len(payload) > LARGE_BYTES else _decoder.decode(payload)
    except (msgspec.DecodeError, UnicodeDecodeError) as error:
        raise EntryError(f"the agreed log contains an invalid entry: {error}") from error


def raises_version(payload: bytes) -> bool:
    """Whether the payload is a `VersionRaised` or a `VersionForced`."""
    return payload[TAG_BYTE] in (VersionRaised.__struct_config__.tag, VersionForced.__struct_config__.tag)


def is_offer(payload: bytes) -> bool:
    """Whether the payload is an `Offer`."""
    return isinstance(decode_entry(payload), Offer)


def command_name(agreed: Entry | Change) -> str:
    """Return the name under which `spare explain` shows an entry that no domain executes.

    Raises:
        EntryError: the payload is not an entry that this release knows.
    """
    command = decode_entry(agreed.payload) if isinstance(agreed, Entry) else agreed
    return "Request, not executed" if isinstance(command, Request) else type(command).__name__
