"""Refuses the file locks of NFS clients. The cell has no lock manager.

A client asks the portmapper at port 111 of the server's address for the lock manager, and Linux waits without end if
there is none. This listener therefore plays both, and denies each lock, so that the program gets ENOLCK. It has no
state, and tells nothing about the cell, so it answers anyone.

Source: RFC 1833 (portmapper), RFC 1813, appendix II (NLM 4).
"""

import asyncio
import socket
from collections.abc import Callable
from contextlib import suppress

from exec_wrapper.protocol.nfs.rpc import AcceptStatus, CallRefused, RpcCall, decode_call, encode_reply
from exec_wrapper.protocol.nfs.xdr import XdrError, opaque, uint32
from replica_manager.protocol.addresses import PORTMAPPER_PORT
from replica_manager.proxy.nfs.listener import CONNECTIONS_MAX, STALL_S, RecordError, RecordReader, marked

PORTMAPPER_PROGRAM, LOCK_PROGRAM = 100000, 100021
CALL_BYTES_MAX = 8192
"""A call of NLM has at most four strings of 1 KiB."""
_NULL, _FIND_PORT = 0, 3
_LOCK_VERSION = 4
_GRANTED, _DENIED_NOLOCKS = 0, 2
_LOCK_STATUSES = {1: _DENIED_NOLOCKS, 2: _DENIED_NOLOCKS, 3: _GRANTED, 4: _GRANTED, 22: _DENIED_NOLOCKS}
"""For TEST, LOCK, CANCEL, UNLOCK and NM_LOCK. Linux also unlocks a file whose lock was denied."""


def answer(record: bytes, host: str) -> bytes:
    """Return the reply to a call that has arrived at the address `host`."""
    try:
        call = decode_call(record)
    except CallRefused as refusal:
        return refusal.reply
    if call.program not in (PORTMAPPER_PROGRAM, LOCK_PROGRAM):
        return encode_reply(call.xid, status=AcceptStatus.PROG_UNAVAIL)
    try:
        results = _results(call, host)
    except XdrError:
        return encode_reply(call.xid, status=AcceptStatus.GARBAGE_ARGS)
    if results is None:
        return encode_reply(call.xid, status=AcceptStatus.PROC_UNAVAIL)
    return encode_reply(call.xid, results)


def _results(call: RpcCall, host: str) -> bytes | None:
    if call.procedure == _NULL:
        return b""
    if (call.program, call.version) == (LOCK_PROGRAM, _LOCK_VERSION) and call.procedure in _LOCK_STATUSES:
        cookie = call.arguments.opaque()
        return opaque(cookie) + uint32(_LOCK_STATUSES[call.procedure])
    if (call.program, call.procedure) != (PORTMAPPER_PROGRAM, _FIND_PORT):
        return None
    is_known = call.arguments.uint32() == LOCK_PROGRAM
    if call.version == 2:
        return uint32(PORTMAPPER_PORT if is_known else 0)
    return opaque(f"{host}.0.{PORTMAPPER_PORT}".encode() if is_known else b"")


async def refuse_locks(listening: socket.socket, on_asked: Callable[[], None]) -> None:
    """Answer the clients of a bound socket until this is cancelled."""
    writers: set[asyncio.StreamWriter] = set()

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writers.add(writer)
        try:
            with suppress(OSError, RecordError):  # A client connects again for its next lock.
                if len(writers) <= CONNECTIONS_MAX:
                    async with asyncio.timeout(STALL_S):
                        await _answer_calls(reader, writer, on_asked)
        finally:
            writers.remove(writer)
            writer.transport.abort()

    server = await asyncio.start_server(serve, sock=listening, limit=CALL_BYTES_MAX)
    try:
        await asyncio.Event().wait()
    finally:
        server.close()
        for writer in writers:
            writer.transport.abort()


async def _answer_calls(
    reader: asyncio.StreamReader, writer: asyncio.StreamWriter, on_asked: Callable[[], None]
) -> None:
    records, host = RecordReader(CALL_BYTES_MAX), writer.get_extra_info("sockname")[0]
    while data := await reader.read(CALL_BYTES_MAX):
        records.feed(data)
        while (record := records.take()) is not None:
            if int.from_bytes(record[12:16]) == LOCK_PROGRAM:
                on_asked()
            writer.write(marked(answer(record, host)))
            await writer.drain()
