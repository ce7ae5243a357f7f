"""Recognizes a stored reply, which the service does not mark. No I/O.

The reply to a change has the change time that its file or directory had before (`wcc_data` in RFC 1813). If that is
earlier than what a GETATTR showed before the change was submitted, the reply comes from an earlier execution.
"""

import contextlib
import math

from exec_wrapper.protocol.nfs.constants import HANDLE_BYTES_MAX, NFS_PROGRAM, NFS_VERSION, Procedure, Status
from exec_wrapper.protocol.nfs.rpc import decode_call, encode_call, encode_reply
from exec_wrapper.protocol.nfs.xdr import Reader, XdrError, opaque

_HEADER_BYTES = len(encode_reply(0))
_ATTRIBUTES_BYTES, _SIZE_AND_MTIME_BYTES = 84, 16
_CREATING = (Procedure.CREATE, Procedure.MKDIR, Procedure.SYMLINK, Procedure.MKNOD)


def time_question(record: bytes) -> bytes | None:
    """Return the GETATTR for the file or directory of a change; None if it names none."""
    call = decode_call(record)
    with contextlib.suppress(XdrError):
        if call.procedure == Procedure.LINK:
            call.arguments.opaque(HANDLE_BYTES_MAX)
        if handle := call.arguments.opaque(HANDLE_BYTES_MAX):
            return encode_call(call.xid, NFS_PROGRAM, NFS_VERSION, Procedure.GETATTR, call.credentials, opaque(handle))
    return None


def precedes(procedure: int, reply: bytes, answer: bytes) -> bool:
    """Return whether the reply to a change is older than the answer to its `time_question`."""
    results = Reader(reply[_HEADER_BYTES:])
    with contextlib.suppress(XdrError):  # An RPC error has no results.
        exists = Reader(answer[_HEADER_BYTES:]).uint32() == Status.OK
        has_created = results.uint32() == Status.OK and procedure in _CREATING
        if has_created and results.uint32():
            results.opaque(HANDLE_BYTES_MAX)
        if (has_created or procedure == Procedure.LINK) and results.uint32():
            results.fixed(_ATTRIBUTES_BYTES)
        if results.uint32():
            results.fixed(_SIZE_AND_MTIME_BYTES)
            return results.uint64() < (int.from_bytes(answer[-8:]) if exists else math.inf)
    return False
