"""File attributes on the wire. Source: RFC 1813, section 2.6."""

import struct

from exec_wrapper.nfs.errors import require
from exec_wrapper.nfs.layout import BLOCK_BYTES, Inode
from exec_wrapper.nfs.permissions import NO_ID, Changes
from exec_wrapper.protocol.nfs.constants import Status, TimeSetting
from exec_wrapper.protocol.nfs.handles import encode_handle
from exec_wrapper.protocol.nfs.xdr import FALSE, TRUE, Reader, opaque, uint64

FILE_SYSTEM_ID = 1
SECOND_NS = 10**9

_ATTRIBUTES = struct.Struct(">5I2Q2I2Q6I")
_TIME = struct.Struct(">II")


def handle_of(inode: Inode) -> bytes:
    return opaque(encode_handle(inode.number, inode.generation))


def encode_time(time_ns: int) -> bytes:
    return _TIME.pack(*divmod(time_ns, SECOND_NS))


def attributes(inode: Inode) -> bytes:
    """Encode `fattr3`."""
    ownership = (inode.type, inode.mode, inode.link_count, inode.uid, inode.gid)
    used = inode.block_count * BLOCK_BYTES
    times = divmod(inode.atime_ns, SECOND_NS) + divmod(inode.mtime_ns, SECOND_NS) + divmod(inode.ctime_ns, SECOND_NS)
    place = (inode.major, inode.minor, FILE_SYSTEM_ID, inode.number)
    return _ATTRIBUTES.pack(*ownership, inode.size, used, *place, *times)


def before(inode: Inode | None) -> bytes:
    """Encode `pre_op_attr`. A client keeps its cache only if this matches what it has seen last."""
    if inode is None:
        return FALSE
    return TRUE + uint64(inode.size) + encode_time(inode.mtime_ns) + encode_time(inode.ctime_ns)


def after(inode: Inode | None) -> bytes:
    """Encode `post_op_attr`."""
    return FALSE if inode is None else TRUE + attributes(inode)


def read_changes(reader: Reader, now_ns: int) -> Changes:
    """Decode `sattr3`."""
    mode = reader.uint32() & 0o7777 if reader.boolean() else None
    uid, gid = _read_id(reader), _read_id(reader)
    size = reader.uint64() if reader.boolean() else None
    times, has_client_time = [], False
    for _ in ("atime", "mtime"):
        setting = reader.uint32(TimeSetting.CLIENT_TIME)
        time_ns = now_ns if setting == TimeSetting.SERVER_TIME else None
        if setting == TimeSetting.CLIENT_TIME:
            seconds, nanoseconds = reader.uint32(), reader.uint32()
            require(nanoseconds < SECOND_NS, Status.INVAL)
            time_ns, has_client_time = seconds * SECOND_NS + nanoseconds, True
        times.append(time_ns)
    return Changes(mode, uid, gid, size, times[0], times[1], has_client_time)


def _read_id(reader: Reader) -> int | None:
    value = reader.uint32() if reader.boolean() else NO_ID
    return None if value == NO_ID else value
