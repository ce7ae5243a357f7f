"""File handles: the bucket, the inode number and the generation.

A restore to an earlier point hands out inode numbers again. The generation is random, so that a client's old handle
is then stale, and does not name another file.
"""

import hashlib
import struct
from typing import NamedTuple

from exec_wrapper.protocol.buckets import BUCKET_COUNT

_HANDLE = struct.Struct(">BQQ")

# The first number in bucket 0, because programs take the inode number 0 for a deleted entry.
ROOT_NUMBER = BUCKET_COUNT


class Handle(NamedTuple):
    number: int
    generation: int


def bucket_of(number: int) -> int:
    """Return the bucket of an inode. It is in the low bits, so that numbers stay small enough for 32-bit programs."""
    return number % BUCKET_COUNT


def directory_bucket(parent: int, name: bytes) -> int:
    """Return the bucket of a new directory. Any other file is created in the bucket of its directory."""
    return hashlib.sha256(parent.to_bytes(8, "big") + name).digest()[0] % BUCKET_COUNT


def encode_handle(number: int, generation: int) -> bytes:
    return _HANDLE.pack(bucket_of(number), number, generation)


def decode_handle(handle: bytes) -> Handle | None:
    """Return None for bytes that this server cannot have issued."""
    if len(handle) != _HANDLE.size:
        return None
    bucket, number, generation = _HANDLE.unpack(handle)
    return Handle(number, generation) if bucket == bucket_of(number) else None


ROOT_HANDLE = encode_handle(ROOT_NUMBER, 0)
