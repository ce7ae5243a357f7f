"""Buckets of the record store, and the labels that say which of them a request may touch. No I/O.

Source: docs/internals/formats/records.md.
"""

import struct

BUCKET_COUNT = 64
ALL_BUCKETS = (1 << BUCKET_COUNT) - 1
"""In a set of buckets, the bit with the value `1 << n` stands for bucket `n`."""

ANSWERED = 0xFF
"""As the first byte of a reply: the service's reply follows. A byte below 64 names a bucket that the label lacks."""
INVALID_LABEL = 0xFE

_LABEL = struct.Struct(">BQ")
LABEL_BYTES = _LABEL.size


def encode_label(home: int, buckets: int) -> bytes:
    """Return the label to append to a request. The set `buckets` must include the bucket `home`."""
    return _LABEL.pack(home, buckets)


def decode_label(payload: bytes) -> tuple[int, int] | None:
    """Return the home bucket and the set of buckets at the end of `payload`, or None if that is no valid label."""
    if len(payload) < LABEL_BYTES:
        return None
    home, buckets = _LABEL.unpack_from(payload, len(payload) - LABEL_BYTES)
    return (home, buckets) if buckets >> home & 1 else None
