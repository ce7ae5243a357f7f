"""The keys and values of the file service's rows, as docs/internals/formats/nfs-rows.md describes them.

A key begins with its bucket and a letter for its kind. Numbers are big-endian, so keys sort in their order.
"""

import struct
from typing import NamedTuple

from exec_wrapper.protocol.buckets import BUCKET_COUNT
from exec_wrapper.protocol.nfs.constants import FileType
from exec_wrapper.protocol.nfs.handles import ROOT_NUMBER, bucket_of
from exec_wrapper.records.encoding import UNCOUNTED_MARK, is_uncounted, uncounted_key

SERVICE = "nfs"
STATE_FORMAT = 1

BLOCK_BYTES = 8192
DIRECTORY_BYTES = 4096  # The size that every directory reports.
FIRST_COOKIE = 3  # 0 starts a listing, and 1 and 2 belong to "." and "..", which have no rows.
FIRST_SERIAL = 2  # The root has the serial number 1.
TIME_NS_MAX = 2**32 * 10**9 - 1  # NFS 3 has 32 unsigned bits for the seconds.

# Rows of an inode.
INODE, NAME, COOKIE, BLOCK = b"i", b"n", b"l", b"b"
# Rows of a bucket.
SERIAL, REPLY, REPLY_SLOT, REPLY_COUNT = b"s", b"r", b"q", b"p"

_PREFIX = struct.Struct(">BcQ")
_INODE = struct.Struct(">BHIIIQQQQQQQQII?8s")


class Inode(NamedTuple):
    """A file of any type. `number` is stored in the key, and the other fields in the value."""

    number: int
    type: int  # A `FileType`.
    mode: int  # The twelve permission bits.
    uid: int
    gid: int
    link_count: int  # For a directory, 2 plus the number of its subdirectories.
    size: int = 0
    block_count: int = 0  # The number of stored blocks.
    atime_ns: int = 0
    mtime_ns: int = 0
    ctime_ns: int = 0
    generation: int = 0
    parent: int = 0  # Only for a directory. The root is its own parent.
    next_cookie: int = FIRST_COOKIE  # Only for a directory.
    major: int = 0  # Only for a device.
    minor: int = 0
    has_verifier: bool = False  # True from an exclusive CREATE until the first SETATTR or WRITE.
    verifier: bytes = bytes(8)


# The root as long as it has no row. As in /tmp, every user may create files in it.
EMPTY_ROOT = Inode(ROOT_NUMBER, FileType.DIRECTORY, 0o1777, 0, 0, 2, DIRECTORY_BYTES, parent=ROOT_NUMBER)


def inode_number(bucket: int, serial: int) -> int:
    return serial * BUCKET_COUNT + bucket


def inode_key(number: int) -> bytes:
    return _prefix(INODE, number)


def name_key(directory: int, name: bytes) -> bytes:
    return _prefix(NAME, directory) + name


def cookie_key(directory: int, cookie: int) -> bytes:
    return _prefix(COOKIE, directory) + encode_number(cookie)


def block_key(number: int, index: int) -> bytes:
    """Name a block of a file, or with index 0 the target of a symbolic link. Missing bytes of a file are zeros."""
    return _prefix(BLOCK, number) + encode_number(index)


def cookie_range(directory: int, first_cookie: int = 0) -> tuple[bytes, bytes]:
    return cookie_key(directory, first_cookie), _prefix(COOKIE, directory) + b"\xff"


def block_range(number: int, first_index: int = 0) -> tuple[bytes, bytes]:
    return block_key(number, first_index), _prefix(BLOCK, number) + b"\xff"


def bucket_key(bucket: int, kind: bytes, suffix: bytes = b"") -> bytes:
    """Name a row of bookkeeping. No user can delete it, so it does not count towards the quota."""
    return uncounted_key(bucket, kind + suffix)


def serial_key(bucket: int) -> bytes:
    """Name the serial number of the bucket's next inode. Without the row, it is `FIRST_SERIAL`."""
    return bytes((bucket,)) + SERIAL


def split_key(key: bytes) -> tuple[bytes, int, bytes]:
    """Return the kind, the inode number and the rest of a key. The number is 0 if the row belongs to no inode."""
    if is_uncounted(key):
        key = key[:1] + key[1 + len(UNCOUNTED_MARK) :]
    kind = key[1:2]
    if kind in (INODE, NAME, COOKIE, BLOCK):
        return kind, decode_number(key[2 : _PREFIX.size]), key[_PREFIX.size :]
    return kind, 0, key[2:]


def encode_number(number: int) -> bytes:
    return number.to_bytes(8, "big")


def decode_number(value: bytes) -> int:
    return int.from_bytes(value, "big")


def encode_inode(inode: Inode) -> bytes:
    return _INODE.pack(*inode[1:])


def decode_inode(number: int, value: bytes) -> Inode:
    return Inode(number, *_INODE.unpack(value))


def encode_name_row(number: int, cookie: int) -> bytes:
    return encode_number(number) + encode_number(cookie)


def decode_name_row(value: bytes) -> tuple[int, int]:
    """Return the inode number and the cookie."""
    return decode_number(value[:8]), decode_number(value[8:])


def encode_cookie_row(number: int, name: bytes) -> bytes:
    return encode_number(number) + name


def decode_cookie_row(value: bytes) -> tuple[int, bytes]:
    """Return the inode number and the name."""
    return decode_number(value[:8]), value[8:]


def _prefix(kind: bytes, number: int) -> bytes:
    return _PREFIX.pack(bucket_of(number), kind, number)
