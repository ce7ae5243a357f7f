"""The listener that refuses file locks. `tests/nfs/test_locks.py` tries it with Linux's client."""

import asyncio
import socket
from contextlib import closing

import pytest

from exec_wrapper.protocol.nfs.constants import NFS_PROGRAM
from exec_wrapper.protocol.nfs.rpc import AcceptStatus, encode_call, encode_reply
from exec_wrapper.protocol.nfs.xdr import opaque, uint32
from replica_manager.protocol.addresses import Address
from replica_manager.proxy.nfs.listener import marked
from replica_manager.proxy.nfs.no_locks import CALL_BYTES_MAX, LOCK_PROGRAM, PORTMAPPER_PROGRAM, answer, refuse_locks
from replica_manager.proxy.nfs.own_machine import refusing_local_locks
from replica_manager.proxy.nfs.part import bind_portmapper, refusing_locks

COOKIE = opaque(b"cookie")
DENIED, GRANTED = (encode_reply(7, COOKIE + uint32(status)) for status in (2, 0))


@pytest.mark.parametrize(
    ("program", "version", "procedure", "arguments", "reply"),
    [
        (PORTMAPPER_PROGRAM, 2, 3, uint32(LOCK_PROGRAM), encode_reply(7, uint32(111))),
        (PORTMAPPER_PROGRAM, 2, 3, uint32(NFS_PROGRAM), encode_reply(7, uint32(0))),
        (PORTMAPPER_PROGRAM, 4, 3, uint32(LOCK_PROGRAM), encode_reply(7, opaque(b"2001:db8::9.0.111"))),
        (PORTMAPPER_PROGRAM, 3, 3, uint32(NFS_PROGRAM), encode_reply(7, opaque(b""))),
        (PORTMAPPER_PROGRAM, 2, 5, b"", encode_reply(7, status=AcceptStatus.PROC_UNAVAIL)),
        (LOCK_PROGRAM, 4, 0, b"", encode_reply(7)),
        *((LOCK_PROGRAM, 4, procedure, COOKIE, DENIED) for procedure in (1, 2, 22)),
        *((LOCK_PROGRAM, 4, procedure, COOKIE, GRANTED) for procedure in (3, 4)),
        (LOCK_PROGRAM, 4, 2, COOKIE[:6], encode_reply(7, status=AcceptStatus.GARBAGE_ARGS)),
        (NFS_PROGRAM, 3, 1, b"", encode_reply(7, status=AcceptStatus.PROG_UNAVAIL)),
    ],
    ids=lambda value: "" if isinstance(value, bytes) else None,
)
def test_no_call_gets_a_lock(program, version, procedure, arguments, reply):
    assert answer(encode_call(7, program, version, procedure, None, arguments), "2001:db8::9") == reply


def test_a_lock_is_reported_and_a_long_call_ends_its_connection():
    async def scenario():
        asked, listening = [], bind_portmapper(Address("127.0.0.1", 0), pytest.fail)
        serving = asyncio.create_task(refuse_locks(listening, lambda: asked.append(True)))
        reader, writer = await asyncio.open_connection(*listening.getsockname())
        with closing(writer):
            writer.write(marked(encode_call(7, LOCK_PROGRAM, 4, 2, None, COOKIE)))
            assert (await reader.readexactly(len(marked(DENIED))), asked) == (marked(DENIED), [True])
            writer.write(marked(bytes(CALL_BYTES_MAX + 1))[:4])
            assert await reader.read() == b""
        serving.cancel()

    asyncio.run(asyncio.wait_for(scenario(), 20))


def test_an_occupied_port_causes_a_warning():
    with socket.create_server(("127.0.0.1", 0)) as other:
        lines = []
        with refusing_locks(Address(*other.getsockname()), lines.append) as listening:
            assert listening is None
    assert ["stop rpcbind" in line for line in lines] == [True]


@pytest.mark.parametrize("has_server", [False, True])
def test_the_table_of_the_machines_own_nfs_server_is_left_alone(tmp_path, has_server):
    (channel := tmp_path / "auth.unix.ip/channel").parent.mkdir()
    channel.touch()
    if has_server:
        (tmp_path / "nfsd").touch()
    with refusing_local_locks(tmp_path):
        pass
    assert [line.split()[1] for line in channel.read_text().splitlines()] == ["127.0.0.1", "::1"] * (not has_server)
