"""The NFS listener on loopback, before a cell whose answers the test gives."""

import asyncio
import inspect
import socket
import struct
from collections.abc import Callable, Coroutine
from ipaddress import ip_network
from typing import Any

import pytest

from exec_wrapper.adapters.outside.signatures import signature_check
from exec_wrapper.protocol.buckets import LABEL_BYTES
from exec_wrapper.protocol.nfs.constants import MOUNT_PROGRAM, NFS_PROGRAM, MountProcedure, Procedure
from exec_wrapper.protocol.nfs.payloads import REFUSED, Call, encode_too_old, payload_decoder
from exec_wrapper.protocol.nfs.rpc import LAST_FRAGMENT, AcceptStatus, encode_call, encode_reply
from images.services.front_key import SEPARATOR, public_half
from replica_manager.cli.proxy import NFS_REQUEST_BYTES
from replica_manager.intake.front_door import FrontDoor
from replica_manager.protocol.identifiers import ClientId
from replica_manager.protocol.requests import Outcome, ReplySink, Submission
from replica_manager.proxy.nfs.listener import (
    CALLS_MAX,
    CLIENT_CALLS_MAX,
    FIRST_CALLS,
    FRAGMENTS_MAX,
    PRIVILEGED_PORTS,
    RECORD_BYTES_MAX,
    RESERVED_CALLS,
    STALL_S,
    NfsListener,
    marked,
)
from replica_manager.proxy.nfs.relay import Relay
from replica_manager.system.event_loop import run

REPLY, FAILURE = encode_reply(1), encode_reply(1, status=AcceptStatus.SYSTEM_ERR)
BALANCER = "127.0.1.1"


def call(xid: int = 1, procedure: int = Procedure.WRITE, size: int = 0) -> bytes:
    return marked(encode_call(xid, NFS_PROGRAM, 3, procedure, None, bytes(size)))


def decoded(payload: bytes, secret: bytes = b"new") -> Call | None:
    return payload_decoder(signature_check([public_half(secret).decode()]))(payload[:-LABEL_BYTES])


async def until(condition: Callable[[], object]) -> None:
    while not condition():
        await asyncio.sleep(0.001)


async def reply_on(reader: asyncio.StreamReader) -> bytes:
    return await reader.readexactly(int.from_bytes(await reader.readexactly(4)) - LAST_FRAGMENT)


class Front:
    """A listener, and the `IntakePort` behind it."""

    def __init__(self) -> None:
        self.pending: list[tuple[ReplySink, Submission]] = []
        self.lines: list[str] = []
        self.writers: list[asyncio.StreamWriter] = []
        self.now_s, self.port, self.peak_count = 0.0, 0, 0
        relay = Relay(self, b"new" + SEPARATOR + b"old", self.log)
        door = FrontDoor(trusted_proxies=[ip_network(BALANCER)], has_proxy_protocol=True)
        limits = [ip_network("127.0.0.0/24")], door, 8
        self.listener = NfsListener(relay, *limits, self.lines.append, lambda: self.now_s, believes_any_port=True)

    def log(self, kind: str, line: str) -> None:
        if kind != "nfs-unknown":  # Most clients of these tests do not mount.
            self.lines.append(line)

    def open_client(self, sink: ReplySink, token: int) -> None:
        sink.client_opened(token, ClientId(b"id"))

    def submit(self, sink: ReplySink, submission: Submission) -> None:
        self.pending.append((sink, submission))
        self.peak_count = max(self.peak_count, len(self.pending))

    def forget(self, sink: ReplySink) -> None:
        pass

    async def send(self, data: bytes, source: str = "127.0.0.1") -> asyncio.StreamReader:
        reader, writer = await asyncio.open_connection("127.0.0.1", self.port, local_addr=(source, 0))
        self.writers.append(writer)
        writer.write(data)
        return reader

    async def decide(self, result: Outcome | bytes | None = None) -> bytes:
        """Answer the oldest request, and return its payload."""
        await until(lambda: self.pending)
        sink, (client, number, payload) = self.pending.pop(0)
        result = decoded(payload).record[:4] + REPLY[4:] if result is None else result
        outcome, reply = (result, b"") if isinstance(result, Outcome) else (Outcome.ANSWERED, b"\xff" + result)
        sink.replied(client, number, outcome, reply)
        return payload


def with_front(test: Callable[..., Coroutine[Any, Any, None]]) -> Any:
    async def serve(**arguments: Any) -> None:
        front = Front()
        server = await asyncio.get_running_loop().create_server(front.listener.connection, "127.0.0.1", 0)
        front.port = server.sockets[0].getsockname()[1]
        try:
            await asyncio.wait_for(test(front, **arguments), 30)
        finally:
            for writer in front.writers:
                writer.transport.abort()
            front.listener.close()
            server.close()

    def wrapper(**arguments: Any) -> None:
        run(serve(**arguments))

    vars(wrapper)["__signature__"] = inspect.Signature(list(inspect.signature(test).parameters.values())[1:])
    return wrapper


@pytest.mark.parametrize(("procedure", "prefix"), [(Procedure.WRITE, b"W"), (Procedure.READ, b"R")])
@with_front
async def test_the_largest_call_is_joined_and_signed_with_both_keys(
    front: Front, procedure: int, prefix: bytes
) -> None:
    record = call(1, procedure, RECORD_BYTES_MAX - 40)[4:]
    reader = await front.send(b"\0\0\0\5" + record[:5] + marked(record[5:]))
    payload = await front.decide()
    assert (payload[:1], await reply_on(reader)) == (prefix, REPLY)
    assert decoded(payload)[:2] == decoded(payload, b"old")[:2] == (b"\x7f\0\0\1", record)
    assert decoded(payload, b"other") is None
    assert len(payload) <= NFS_REQUEST_BYTES


FINAL = (Outcome.SKIPPED, Outcome.TOO_LARGE, Outcome.MALFORMED)


@pytest.mark.parametrize("result", [REFUSED, *(one for one in Outcome if one not in FINAL)])
@with_front
async def test_a_change_without_a_reply_is_submitted_again_unchanged(front: Front, result: Outcome | bytes) -> None:
    reader = await front.send(call())
    assert await front.decide(result) == await front.decide()
    assert await reply_on(reader) == REPLY


@pytest.mark.parametrize("outcome", [*FINAL, b"error: the store is full"])
@with_front
async def test_a_change_fails_only_if_no_attempt_can_have_had_an_effect(front: Front, outcome: Outcome | bytes) -> None:
    reader = await front.send(call(2))
    await front.decide(Outcome.UNDECIDED)
    await front.decide(outcome)
    front.writers[0].write(call(1))
    await front.decide(outcome)
    assert await reply_on(reader) == FAILURE


@pytest.mark.parametrize("has_expired", [False, True])
@with_front
async def test_a_change_with_a_lost_outcome_is_not_signed_again_above_the_floor(
    front: Front, has_expired: bool
) -> None:
    reader = await front.send(call())
    stamp_us = decoded(await front.decide(Outcome.UNDECIDED)).stamp_us
    await front.decide(encode_too_old(stamp_us + has_expired * 10**9))
    if has_expired:
        await front.decide()
    assert await reply_on(reader) == (REPLY if has_expired else FAILURE)


@with_front
async def test_a_wrong_key_fails_a_read_and_is_logged(front: Front) -> None:
    reader = await front.send(call(1, Procedure.NULL))
    await front.decide(REFUSED)
    assert await reply_on(reader) == FAILURE
    assert "front_key" in front.lines[0]


@with_front
async def test_a_front_whose_clock_is_behind_signs_again_above_the_floor(front: Front) -> None:
    reader = await front.send(call())
    await front.decide(encode_too_old(2**60))
    assert decoded(await front.decide()).stamp_us > 2**60
    assert await reply_on(reader) == REPLY


@pytest.mark.parametrize(
    ("names", "is_new"),
    [("MNT", True), ("NULL MNT", True), ("", False), ("FSINFO", False), ("GETATTR MNT", False)],
)
@with_front
async def test_a_stored_reply_of_any_age_counts_unless_the_client_is_new(
    front: Front, names: str, is_new: bool
) -> None:
    reader, sent = await front.send(b""), []
    mount = marked(encode_call(1, MOUNT_PROGRAM, 3, MountProcedure.MNT, None, b""))
    for name in [*names.split(), "WRITE"]:
        front.writers[0].write(mount if name == "MNT" else call(len(sent), Procedure[name]))
        sent.append(decoded(await front.decide()))
        await reply_on(reader)
    assert (sent[-1].since_us > 0) == is_new


@with_front
async def test_a_repetition_of_a_pending_call_is_dropped(front: Front) -> None:
    await front.send(call(1) * 50 + call(2))
    await until(lambda: len(front.pending) >= 2)
    assert [marked(decoded(one.payload).record) for _, one in front.pending] == [call(1), call(2)]


@with_front
async def test_a_closed_connection_ends_the_attempts_and_returns_its_permits(front: Front) -> None:
    for _ in range(CLIENT_CALLS_MAX + 1):
        await front.send(call() + call(2)[:10])
        await until(lambda: front.pending)
        front.writers[-1].close()
        await until(lambda: not front.listener.connections)
        await front.decide(Outcome.UNDECIDED)
    await until(lambda: not front.listener.tasks)


@pytest.mark.parametrize(("addresses", "limit"), [(1, CLIENT_CALLS_MAX), (4, CALLS_MAX)])
@with_front
async def test_calls_beyond_the_limit_wait_and_none_is_lost(front: Front, addresses: int, limit: int) -> None:
    calls = b"".join(call(xid, Procedure.READ, xid * 400) for xid in range(20))
    readers = [await front.send(calls, f"127.0.0.{1 + number % addresses}") for number in range(4)]
    await until(lambda: len(front.pending) >= limit)
    for _ in range(80):
        await front.decide()
    assert [await reply_on(reader) for reader in readers for _ in range(20)] == list(map(encode_reply, range(20))) * 4
    assert limit <= front.peak_count < limit + len(readers)


@with_front
async def test_stalled_clients_leave_a_limited_reserve_for_the_others(front: Front) -> None:
    front.listener.connections_max = 100
    for number in range(CALLS_MAX + FIRST_CALLS):  # Each connection stalls in its second call.
        reader = await front.send(call(1, Procedure.READ) + call(2)[:10], f"127.0.0.{1 + number % 3}")
        await front.decide()
        await reply_on(reader)
    others = [await front.send(call(1) + call(2), f"127.0.0.{10 + number}") for number in range(RESERVED_CALLS + 4)]
    await until(lambda: len(front.pending) >= RESERVED_CALLS)
    for _ in range(2 * len(others)):
        await front.decide()
    assert {await reply_on(reader) for reader in others} == {REPLY}
    assert (front.peak_count, front.lines) == (RESERVED_CALLS, [])


@with_front
async def test_a_client_that_reads_nothing_holds_back_only_itself_until_it_is_dropped(front: Front) -> None:
    await front.send(b"".join(map(call, range(100))))
    for number in range(CLIENT_CALLS_MAX):
        await front.decide(None if number else encode_reply(0, bytes(16 * 1024 * 1024)))
    await until(lambda: not front.listener.tasks)
    for source in ("127.0.0.1", "127.0.0.2"):
        other = await front.send(call(1, Procedure.READ), source)
        await front.decide()
        assert (await reply_on(other), front.pending) == (REPLY, [])
    front.now_s += STALL_S
    front.listener.sweep()
    assert len(front.lines) == 1


@with_front
async def test_an_incomplete_call_times_out_but_a_slow_cell_ends_no_connection(front: Front) -> None:
    await front.send(call() + call(2)[:10], "127.0.0.2")
    await front.send(b"".join(map(call, range(100))))
    await until(lambda: len(front.pending) > CLIENT_CALLS_MAX)
    front.now_s += STALL_S
    front.listener.sweep()
    assert ["127.0.0.2: it has not completed" in line for line in front.lines] == [True]


def header(client: str) -> bytes:
    return f"PROXY TCP4 {client} 127.0.0.1 700 2049\r\n".encode()


@with_front
async def test_a_trusted_proxy_supplies_the_address(front: Front) -> None:
    await front.send(header("127.0.0.9") + call(), BALANCER)
    assert decoded(await front.decide()).address == b"\x7f\0\0\x09"


TOO_WEAK = struct.pack(">5I", 1, 1, 1, 1, 5)


def test_only_privileged_ports_are_believed_by_default() -> None:
    assert NfsListener(None, [], FrontDoor(), 8, print, float).believed_ports == range(1, 1024)


@pytest.mark.parametrize(("program", "procedure"), [(NFS_PROGRAM, Procedure.READ), (MOUNT_PROGRAM, MountProcedure.MNT)])
@with_front
async def test_an_ordinary_port_may_only_probe(front: Front, program: int, procedure: int) -> None:
    front.listener.believed_ports = PRIVILEGED_PORTS
    reader = await front.send(marked(encode_call(1, program, 3, procedure, None)))
    assert (await reply_on(reader), front.pending) == (TOO_WEAK, [])
    assert ["is not below 1024" in line for line in front.lines] == [True]
    front.writers[0].write(call(procedure=Procedure.NULL))
    await front.decide()
    assert await reply_on(reader) == REPLY
    front.now_s += STALL_S
    front.listener.sweep()
    await until(lambda: not front.listener.connections)


def headers_from(port: int) -> list[bytes]:
    start, ports = b"\r\n\r\n\0\r\nQUIT\n\x21", struct.pack(">HH", port, 700)
    client, mapped = bytes([127, 0, 0, 9]), bytes(10) + b"\xff\xff"
    return [
        b"PROXY TCP4 127.0.0.9 127.0.0.1 %d 700\r\n" % port,
        start + b"\x11\0\x0c" + 2 * client + ports,
        start + b"\x21\0\x24" + 2 * (mapped + client) + ports,
    ]


@pytest.mark.parametrize("form", range(3))
@with_front
async def test_a_trusted_proxy_supplies_the_port(front: Front, form: int) -> None:
    front.listener.believed_ports = set(range(1 << 16)) - {1024}  # The test may be unable to bind a privileged one.
    assert await reply_on(await front.send(headers_from(1024)[form] + call(), BALANCER)) == TOO_WEAK
    reader = await front.send(headers_from(1023)[form] + call(), BALANCER)
    await front.decide()
    assert await reply_on(reader) == REPLY


@with_front
async def test_an_ordinary_user_of_a_trusted_proxys_machine_cannot_supply_a_header(front: Front) -> None:
    front.listener.believed_ports = PRIVILEGED_PORTS
    await front.send(header("127.0.0.9") + call(), BALANCER)
    await until(lambda: front.lines)
    assert ("must connect from a port below 1024" in front.lines[0], front.pending) == (True, [])


REFUSALS = {
    "127.0.2.1: its address is in no network": (call(), "127.0.2.1"),
    "127.0.2.2: its address is in no network": (header("127.0.2.2") + call(), BALANCER),
    "without an address": (b"PROXY UNKNOWN\r\n" + call(), BALANCER),
    "no PROXY protocol header": (call(), BALANCER),
    "header has more than": (b"\r\n\r\n\0\r\nQUIT\n\x21\x11\xff\xff" + bytes(5000), BALANCER),
    "does not speak RPC": (header("127.0.0.9") + call(), "127.0.0.1"),
    "a call of more than": (b"\0\0\0\1x" + RECORD_BYTES_MAX.to_bytes(4), "127.0.0.1"),
    "fragments": (bytes(4 * FRAGMENTS_MAX) + call(), "127.0.0.1"),
    "not an RPC call": (marked(REPLY * 2), "127.0.0.1"),
}


@pytest.mark.parametrize("words", REFUSALS)
@with_front
async def test_a_refused_client_does_not_reach_the_cell(front: Front, words: str) -> None:
    await front.send(*REFUSALS[words])
    await until(lambda: front.lines and not front.listener.connections)
    assert ([words in line for line in front.lines], front.pending) == ([True], [])


@with_front
async def test_connections_are_limited(front: Front) -> None:
    for _ in range(9):
        await front.send(b"")
    await until(lambda: front.lines)
    assert ("already 8 connections" in front.lines[0], len(front.listener.connections)) == (True, 8)


def test_replies_are_not_delayed_without_uvloop() -> None:
    """asyncio sets `TCP_NODELAY` only on a socket that names its protocol, which the proxy's sockets do not."""

    async def option() -> int:
        front, listening = Front(), socket.create_server(("127.0.0.1", 0))
        async with await asyncio.get_running_loop().create_server(front.listener.connection, sock=listening):
            with socket.create_connection(listening.getsockname()):
                await until(lambda: front.listener.connections)
                (connection,) = front.listener.connections
                value = connection.transport.get_extra_info("socket").getsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY)
                front.listener.close()
        return value

    assert asyncio.run(option())
