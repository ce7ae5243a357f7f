"""The binary format of a recording. No I/O.

All numbers are unsigned and big-endian::

    file        = head, entry…
    head        = "SPARE recording\\n" (16 bytes) | version u16 | server u16 | state_part_bytes_max u32
                  | frame_bytes_max u32
    entry       = kind u8 | length of the body u64 | body
    request     = kind 1: sequence u64 | timestamp_us u64 | seed (32 bytes)
                  | length of payload u32 | length of reply u32 | length of update u32 | payload | reply | update
    checkpoint  = kind 2: point u64 | number of domains u16 | per domain: length of name u8 | name | digest (32 bytes)

Requests appear in ascending order and none is omitted; a missing sequence number belonged to a command. A checkpoint is
written once its digests are known, so it may follow requests with sequence numbers above its snapshot position.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from struct import Struct, error
from typing import Final, NamedTuple

from exec_wrapper.protocol.wire import SEED_BYTES

MAGIC: Final = b"SPARE recording\n"
VERSION: Final = 1
DIGEST_BYTES: Final = 32
_HEAD: Final = Struct(">16sHHII")
HEAD_BYTES: Final = _HEAD.size
_ENTRY: Final = Struct(">BQ")
ENTRY_HEAD_BYTES: Final = _ENTRY.size
_REQUEST: Final = Struct(f">QQ{SEED_BYTES}sIII")
_CHECKPOINT: Final = Struct(">QH")
_KIND_REQUEST: Final = 1
_KIND_CHECKPOINT: Final = 2


class MalformedRecording(Exception):
    """Raised when a file is not a recording or is damaged, so that it cannot be replayed."""


@dataclass(frozen=True, slots=True)
class RecordingHead:
    """The header of a recording."""

    server: int
    """The server that wrote the file. All servers record the same entries."""
    state_part_bytes_max: int
    """The maximum size of a snapshot part in the cell. State digests depend on where a snapshot is split."""
    frame_bytes_max: int


class RecordedRequest(NamedTuple):
    """An agreed request with its stable reply and update."""

    sequence: int
    timestamp_us: int
    seed: bytes
    payload: bytes
    reply: bytes
    update: bytes


class RecordedCheckpoint(NamedTuple):
    """The state digests of all domains after every entry before the snapshot position `point`."""

    point: int
    digests: Mapping[str, bytes]
    """Content digest by domain."""


RecordedEntry = RecordedRequest | RecordedCheckpoint


def encode_head(head: RecordingHead) -> bytes:
    """Encode the header."""
    return _HEAD.pack(MAGIC, VERSION, head.server, head.state_part_bytes_max, head.frame_bytes_max)


def decode_head(data: bytes) -> RecordingHead:
    """Decode the header.

    Raises:
        MalformedRecording: the data is too short, is not a recording, or has another format version.
    """
    if len(data) < HEAD_BYTES or not data.startswith(MAGIC):
        raise MalformedRecording("the file is not a recording")
    _, version, server, part_bytes_max, frame_bytes_max = _HEAD.unpack_from(data)
    if version != VERSION:
        raise MalformedRecording(f"the recording has version {version}, but this release reads only version {VERSION}")
    return RecordingHead(server, part_bytes_max, frame_bytes_max)


def encode_request(request: RecordedRequest) -> bytes:
    """Encode a request entry."""
    sequence, timestamp_us, seed, payload, reply, update = request
    sizes = (len(payload), len(reply), len(update))
    head = _ENTRY.pack(_KIND_REQUEST, _REQUEST.size + sum(sizes)) + _REQUEST.pack(sequence, timestamp_us, seed, *sizes)
    return b"".join((head, payload, reply, update))


def encode_checkpoint(checkpoint: RecordedCheckpoint) -> bytes:
    """Encode a checkpoint entry."""
    body = _CHECKPOINT.pack(checkpoint.point, len(checkpoint.digests))
    for domain, digest in sorted(checkpoint.digests.items()):
        name = domain.encode()
        body += bytes((len(name),)) + name + digest
    return _ENTRY.pack(_KIND_CHECKPOINT, len(body)) + body


def decode_entry_head(data: bytes) -> tuple[int, int]:
    """Return an entry's kind and body length, given its first `ENTRY_HEAD_BYTES` bytes."""
    kind, length = _ENTRY.unpack(data)
    return kind, length


def decode_body(kind: int, body: bytes) -> RecordedEntry:
    """Decode the body of an entry.

    Raises:
        MalformedRecording: the lengths are inconsistent, or the kind is unknown.
    """
    try:
        if kind == _KIND_REQUEST:
            return _decode_request(body)
        if kind == _KIND_CHECKPOINT:
            return _decode_checkpoint(body)
    except (error, UnicodeDecodeError, IndexError) as problem:
        raise MalformedRecording(f"an entry of kind {kind} cannot be decoded: {problem}") from problem
    raise MalformedRecording(f"the entry kind {kind} is unknown")


def _decode_request(body: bytes) -> RecordedRequest:
    sequence, timestamp_us, seed, payload_bytes, reply_bytes, update_bytes = _REQUEST.unpack_from(body)
    reply_at = _REQUEST.size + payload_bytes
    update_at = reply_at + reply_bytes
    if update_at + update_bytes != len(body):
        raise MalformedRecording(f"the parts of request {sequence} do not add up to its {len(body)} bytes")
    payload, reply, update = body[_REQUEST.size : reply_at], body[reply_at:update_at], body[update_at:]
    return RecordedRequest(sequence, timestamp_us, seed, payload, reply, update)


def _decode_checkpoint(body: bytes) -> RecordedCheckpoint:
    point, count = _CHECKPOINT.unpack_from(body)
    digests: dict[str, bytes] = {}
    position = _CHECKPOINT.size
    for _ in range(count):
        name_end = position + 1 + body[position]
        digests[body[position + 1 : name_end].decode()] = body[name_end : name_end + DIGEST_BYTES]
        position = name_end + DIGEST_BYTES
    if position != len(body):
        raise MalformedRecording(f"the digests of checkpoint {point} do not add up to its {len(body)} bytes")
    return RecordedCheckpoint(point, digests)
