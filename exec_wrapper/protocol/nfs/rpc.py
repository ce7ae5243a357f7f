"""RPC calls and replies, without record marking. Source: RFC 5531."""

import struct
from enum import IntEnum
from functools import lru_cache
from typing import NamedTuple

from exec_wrapper.protocol.nfs.xdr import Reader, XdrError, opaque, uint32

RPC_VERSION = 2
CALL, REPLY = 0, 1
MSG_ACCEPTED, MSG_DENIED = 0, 1
RPC_MISMATCH, AUTH_ERROR = 0, 1
AUTH_NONE, AUTH_SYS = 0, 1
AUTH_BADCRED = 1
AUTH_BYTES_MAX = 400
MACHINE_NAME_BYTES_MAX = 255
GROUPS_MAX = 16
LAST_FRAGMENT = 0x80000000


class AcceptStatus(IntEnum):
    SUCCESS = 0
    PROG_UNAVAIL = 1
    PROG_MISMATCH = 2
    PROC_UNAVAIL = 3
    GARBAGE_ARGS = 4
    SYSTEM_ERR = 5


class Credentials(NamedTuple):
    """The user that a client claims to act for."""

    uid: int
    gid: int
    groups: tuple[int, ...] = ()


class RpcCall(NamedTuple):
    """A call. `credentials` is None for `AUTH_NONE`, and `arguments` stands at the first argument."""

    xid: int
    program: int
    version: int
    procedure: int
    credentials: Credentials | None
    arguments: Reader
    machine_name: bytes = b""


class CallRefused(ValueError):
    """The client's record has no acceptable call header. `reply` is the record that tells it so."""

    def __init__(self, reason: str, reply: bytes) -> None:
        super().__init__(reason)
        self.reply = reply


def decode_call(record: bytes) -> RpcCall:
    """Decode the header of a call, or raise `CallRefused`."""
    reader, xid = Reader(record), 0
    try:
        xid = reader.uint32()
        reader.uint32(CALL)
        if reader.uint32() != RPC_VERSION:
            raise CallRefused("the RPC version is not 2", _denied(xid, RPC_MISMATCH, RPC_VERSION, RPC_VERSION))
        program, version, procedure, flavor = struct.unpack(">4I", reader.fixed(16))
        body = reader.opaque(AUTH_BYTES_MAX)
        reader.uint32()  # The verifier means nothing with either flavor.
        reader.opaque(AUTH_BYTES_MAX)
    except XdrError as error:
        raise CallRefused(str(error), encode_reply(xid, status=AcceptStatus.GARBAGE_ARGS)) from error
    try:
        machine_name, credentials = _decode_credentials(flavor, body)
        return RpcCall(xid, program, version, procedure, credentials, reader, machine_name)
    except XdrError as error:
        raise CallRefused(str(error), _denied(xid, AUTH_ERROR, AUTH_BADCRED)) from error


def encode_call(
    xid: int, program: int, version: int, procedure: int, credentials: Credentials | None, arguments: bytes = b""
) -> bytes:
    flavor, body = AUTH_NONE, b""
    if credentials is not None:
        uid, gid, groups = credentials
        flavor, body = AUTH_SYS, b"".join(map(uint32, (0, 0, uid, gid, len(groups), *groups)))
    header = struct.pack(">7I", xid, CALL, RPC_VERSION, program, version, procedure, flavor)
    return header + opaque(body) + uint32(AUTH_NONE) + opaque(b"") + arguments


def encode_reply(xid: int, results: bytes = b"", status: AcceptStatus = AcceptStatus.SUCCESS) -> bytes:
    return struct.pack(">6I", xid, REPLY, MSG_ACCEPTED, AUTH_NONE, 0, status) + results


def decode_reply(record: bytes) -> tuple[int, Reader]:
    """Return the transaction id and the results. Raises `XdrError` unless the server ran the procedure."""
    reader = Reader(record)
    xid, kind, outcome, _ = struct.unpack(">4I", reader.fixed(16))
    if (kind, outcome) != (REPLY, MSG_ACCEPTED):
        raise XdrError("the server did not accept the call's RPC version or credentials")
    reader.opaque(AUTH_BYTES_MAX)
    status = AcceptStatus(reader.uint32(AcceptStatus.SYSTEM_ERR))
    if status != AcceptStatus.SUCCESS:
        raise XdrError(f"the server answered {status.name}")
    return xid, reader


@lru_cache(maxsize=256)
def _decode_credentials(flavor: int, encoded: bytes) -> tuple[bytes, Credentials | None]:
    body = Reader(encoded)
    if flavor == AUTH_NONE:
        return b"", None
    if flavor != AUTH_SYS:
        raise XdrError(f"the authentication flavor {flavor} is not supported; mount with sec=sys")
    body.uint32()  # An arbitrary stamp.
    machine_name, uid, gid = body.opaque(MACHINE_NAME_BYTES_MAX), body.uint32(), body.uint32()
    return machine_name, Credentials(uid, gid, tuple(body.uint32() for _ in range(body.uint32(GROUPS_MAX))))


def _denied(xid: int, *details: int) -> bytes:
    return b"".join(map(uint32, (xid, REPLY, MSG_DENIED, *details)))
