"""Ends each listing at the last entry that its directory had when the listing began. No I/O of its own.

The service gives each new entry the highest position, so a loop that adds an entry for each one that it reads would
never end. The cookies that a client gets therefore hold the end of its listing beside the position:

    0 | 1 | width (6 bits) | the end's highest bits (56 - width) | position (width)

Any proxy can continue such a listing. This is not the service's job, because its replies must not change in a roll-out.
"""

import struct
from collections.abc import Awaitable, Callable
from typing import NamedTuple

from exec_wrapper.protocol.nfs.constants import HANDLE_BYTES_MAX, NFS_PROGRAM, NFS_VERSION, Procedure, Status
from exec_wrapper.protocol.nfs.rpc import RpcCall, decode_reply, encode_call
from exec_wrapper.protocol.nfs.xdr import FALSE, TRUE, XdrError, opaque, uint64

Ask = Callable[[bytes], Awaitable[bytes]]
"""Returns the cell's reply to a call that changes nothing."""

PROBE_BYTES = 2048
"""The size of the replies with which the end is searched. It must hold an entry with the longest name."""
_HAS_END, _BITS = 1 << 62, 56
_ATTRIBUTES_BYTES = 84


class _Page(NamedTuple):
    status: int
    entries: list[tuple[int, int, int]]
    """Each entry's position, and the offsets of the entry and of its cookie in the reply."""
    is_last: bool


def encode_cookie(position: int, end: int) -> int:
    """Return the cookie. An end of 2**28 or more is rounded up, so its listing may include some later entries."""
    width = end.bit_length()
    return _HAS_END | width << _BITS | end >> _dropped_bits(width) << width | position


def decode_cookie(cookie: int) -> tuple[int, int | None]:
    """Return the position and the end. The cookie 0 has no end, and neither has one of the service itself."""
    width, rest = divmod(cookie - _HAS_END, 1 << _BITS)
    if not 0 < width <= _BITS:
        return cookie, None
    end, position = divmod(rest, 1 << width)
    return position, min((end + 1) << _dropped_bits(width), 1 << width) - 1


def _dropped_bits(width: int) -> int:
    return max(0, 2 * width - _BITS)


async def list_directory(call: RpcCall, record: bytes, ask: Ask) -> bytes:
    """Return the reply to READDIR or READDIRPLUS. A listing that already has an end keeps it."""
    try:
        handle, (start, end) = call.arguments.opaque(HANDLE_BYTES_MAX), decode_cookie(call.arguments.uint64())
    except XdrError:
        return await ask(record)
    reply = await ask(record[: call.arguments.offset - 8] + uint64(start) + call.arguments.rest())
    page = _decode_page(reply, is_plus=call.procedure == Procedure.READDIRPLUS)
    if not page.entries:
        return reply
    if end is None:
        found = page.entries[-1][0] if page.is_last else await _find_end(call, handle, page.entries[-1][0], ask)
        if isinstance(found, bytes):
            return found
        end = found
    changed, base = bytearray(reply), encode_cookie(0, end)
    for position, entry_offset, cookie_offset in page.entries:
        if position > end:
            return bytes(changed[:entry_offset]) + FALSE + TRUE
        struct.pack_into(">Q", changed, cookie_offset, base | position)
    return bytes(changed)


async def _find_end(call: RpcCall, handle: bytes, used: int, ask: Ask) -> int | bytes:
    """Return a position that the directory has used, and that no entry from before this search exceeds.

    The service refuses a position that it has not used yet, which allows a binary search. If a step fails otherwise,
    return its reply: READDIR and READDIRPLUS report a failure alike.
    """
    unused: int | None = None
    while unused is None or used + 1 < unused:
        position = 2 * used if unused is None else (used + unused) // 2
        arguments = opaque(handle) + struct.pack(">QQI", position, 0, PROBE_BYTES)
        reply = await ask(
            encode_call(call.xid, NFS_PROGRAM, NFS_VERSION, Procedure.READDIR, call.credentials, arguments)
        )
        page = _decode_page(reply, is_plus=False)
        if page.status == Status.BAD_COOKIE:
            unused = position
        elif page.status != Status.OK:
            return reply
        else:
            used = page.entries[-1][0] if page.entries else position
            if page.is_last:
                break
    return used


def _decode_page(reply: bytes, *, is_plus: bool) -> _Page:
    try:
        _, results = decode_reply(reply)
        if (status := results.uint32()) != Status.OK:
            return _Page(status, [], is_last=False)
        results.fixed(_ATTRIBUTES_BYTES * results.boolean() + 8)
        entries = []
        while results.boolean():
            start = results.offset - 4
            results.fixed(8)
            results.opaque()
            entries.append((results.uint64(), start, results.offset - 8))
            if is_plus:
                results.fixed(_ATTRIBUTES_BYTES * results.boolean())
                if results.boolean():
                    results.opaque()
        return _Page(status, entries, results.boolean())
    except XdrError:  # The procedure has not run.
        return _Page(Status.IO, [], is_last=False)
