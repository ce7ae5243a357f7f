"""Updates and snapshots of the record store. No I/O. The decoders raise `ValueError` for malformed input.

Source: docs/internals/formats/records.md.
"""

import struct
from collections.abc import Iterable, Iterator, Sequence
from typing import NamedTuple

from exec_wrapper.protocol import operator_requests
from exec_wrapper.protocol.buckets import BUCKET_COUNT
from exec_wrapper.records.quota import ZEROS, Quota

UPDATE_MAGIC = b"REC1"
SNAPSHOT_MAGIC = b"records 1\n"
ROW_OVERHEAD_BYTES = 32
"""What a row counts towards the quota besides its key and value. Replies depend on it, so it must not change."""
UNCOUNTED_MARK = b"\xffexempt\xff"
"""A row counts nothing if this follows the first byte of its key. It is not text, and too long to occur by chance."""
QUOTA_BYTES_MAX = operator_requests.QUOTA_BYTES_MAX

_UPDATE_HEAD = struct.Struct(">4sBII")
_USED = struct.Struct(">Bq")
_USED_BYTES_MAX = 1 << 56
"""The sum over all buckets still fits into a share."""
_SHARES = struct.Struct(f">{BUCKET_COUNT}q")
_QUOTA = struct.Struct(">Q")
_LENGTHS = struct.Struct(">II")
_ABSENT = 0xFFFFFFFF

Row = tuple[bytes, bytes]
Pair = tuple[bytes, bytes | None]


class Update(NamedTuple):
    """What one request has changed."""

    ranges: Sequence[Pair]
    """The start and the end of each deleted range, sorted. They are applied first. An end of None is no limit."""
    values: Sequence[Pair]
    """Keys and their new values, sorted. None deletes the key."""
    used: Sequence[tuple[int, int]] = ()
    """Buckets and their new used bytes, sorted."""
    quota: Quota | None = None
    """The new quota, or None to keep it."""


NO_CHANGE = Update((), ())


def row_bytes(key: bytes, value: bytes) -> int:
    """Return what a row counts towards the quota."""
    return 0 if key.startswith(UNCOUNTED_MARK, 1) else len(key) + len(value) + ROW_OVERHEAD_BYTES


def key_bucket(key: bytes) -> int:
    """Return the bucket of a key."""
    return key[0] % BUCKET_COUNT if key else 0


def uncounted_key(bucket: int, rest: bytes) -> bytes:
    """Return a key for bookkeeping that users cannot delete, and that must therefore not use their quota."""
    return bytes([bucket]) + UNCOUNTED_MARK + rest


def is_uncounted(key: bytes) -> bool:
    """Return whether `key` is from `uncounted_key`."""
    return key.startswith(UNCOUNTED_MARK, 1)


def encode_update(update: Update) -> bytes:
    """Return the encoding, which is empty if nothing has changed."""
    if not any(update):
        return b""
    ranges, values, used, quota = update
    pieces = [_UPDATE_HEAD.pack(UPDATE_MAGIC, len(used), len(ranges), len(values)), _encode_quota(quota)]
    pieces += [_USED.pack(*entry) for entry in used]
    for first, second in (*ranges, *values):  # `_encode_pair` would copy each value once more.
        pieces += (_LENGTHS.pack(len(first), _ABSENT if second is None else len(second)), first, second or b"")
    return b"".join(pieces)


def decode_update(data: bytes) -> Update:
    """Reverse `encode_update`."""
    if not data:
        return Update([], [])
    reader = _Reader([data], "update")
    magic, used_count, range_count, value_count = _UPDATE_HEAD.unpack(reader.take(_UPDATE_HEAD.size))
    if magic != UPDATE_MAGIC:
        raise ValueError("this is not an update of the record store")
    quota = reader.quota()
    used = list(_USED.iter_unpack(reader.take(used_count * _USED.size)))
    if any(bucket >= BUCKET_COUNT or abs(size) > _USED_BYTES_MAX for bucket, size in used):
        raise ValueError("the update has a bucket or a size that is out of range")
    ranges = [reader.pair() for _ in range(range_count)]
    values = [reader.pair() for _ in range(value_count)]
    reader.require_end()
    return Update(ranges, values, used, quota)


def encode_snapshot(rows: Iterable[Row], quota_bytes: int = 0, shares: tuple[int, ...] = ZEROS) -> Iterator[bytes]:
    """Yield the pieces of a snapshot of `rows`, which are sorted by key. A quota of 0 leaves it to the service."""
    yield SNAPSHOT_MAGIC + _encode_quota(Quota(quota_bytes, shares))
    for key, value in rows:
        yield _encode_pair(key, value)
    yield _encode_pair(b"", None)


def decode_snapshot(parts: Iterable[bytes]) -> tuple[int, Iterator[Row]]:
    """Like `decode_snapshot_with_shares`, but return only the total of the quota."""
    quota, rows = decode_snapshot_with_shares(parts)
    return quota.total_bytes, rows


def decode_snapshot_with_shares(parts: Iterable[bytes]) -> tuple[Quota, Iterator[Row]]:
    """Return the quota and the rows. The iterator reads `parts` as it goes, and to their end."""
    reader = _Reader(parts, "snapshot")
    if reader.take(len(SNAPSHOT_MAGIC)) != SNAPSHOT_MAGIC:
        raise ValueError("this is not a snapshot of the record store")
    return reader.quota() or Quota(), _decode_rows(reader)


def _decode_rows(reader: "_Reader") -> Iterator[Row]:
    previous = None
    for key, value in iter(reader.pair, (b"", None)):
        if value is None or (previous is not None and key <= previous):
            raise ValueError("the snapshot has a key that is out of order or has no value")
        yield key, value
        previous = key
    reader.require_end()


def _encode_quota(quota: Quota | None) -> bytes:
    if quota is None or not quota.total_bytes:
        return _QUOTA.pack(0)
    return _QUOTA.pack(quota.total_bytes) + _SHARES.pack(*quota.shares)


def _encode_pair(first: bytes, second: bytes | None) -> bytes:
    return _LENGTHS.pack(len(first), _ABSENT if second is None else len(second)) + first + (second or b"")


class _Reader:
    """Reads fields that may span several parts."""

    def __init__(self, parts: Iterable[bytes], subject: str) -> None:
        self._parts, self._subject = iter(parts), subject
        self._rest = memoryview(b"")

    def take(self, count: int) -> bytes:
        if count <= len(self._rest):
            field, self._rest = self._rest[:count], self._rest[count:]
            return field.tobytes()
        pieces = []
        while count > len(self._rest):
            pieces.append(self._rest)
            count -= len(self._rest)
            part = next(self._parts, None)
            if part is None:
                raise ValueError(f"the {self._subject} is truncated")
            self._rest = memoryview(part)
        pieces.append(self._rest[:count])
        self._rest = self._rest[count:]
        return b"".join(pieces)

    def quota(self) -> Quota | None:
        (total_bytes,) = _QUOTA.unpack(self.take(_QUOTA.size))
        if total_bytes > QUOTA_BYTES_MAX:
            raise ValueError(f"the {self._subject} has a quota that is out of range")
        return Quota(total_bytes, _SHARES.unpack(self.take(_SHARES.size))) if total_bytes else None

    def pair(self) -> Pair:
        first, second = _LENGTHS.unpack(self.take(_LENGTHS.size))
        return self.take(first), None if second == _ABSENT else self.take(second)

    def require_end(self) -> None:
        if self._rest or any(self._parts):
            raise ValueError(f"the {self._subject} has bytes after its end")
