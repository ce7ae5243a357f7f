"""Clients on real sockets get a stream's bytes, and notice every end that is not the server's."""

import asyncio
import itertools
import random
import socket
from contextlib import nullcontext
from unittest.mock import Mock, call

import pytest
from websockets.frames import Close, CloseCode, Frame, Opcode

from exec_wrapper.protocol import http_messages as http
from exec_wrapper.protocol import streams
from exec_wrapper.protocol.streams import CUT, DATA, END, SHUT, Event
from replica_manager.intake.arrival import PARTIAL_MS_MAX
from replica_manager.intake.http_listener import HttpListener
from replica_manager.intake.stream_visits import StreamVisits
from replica_manager.intake.streamed_reply import StreamedReply
from replica_manager.protocol.requests import Outcome, Submission
from replica_manager.system import event_loop
from tests.replica_manager.intake.http_requests import GET
from tests.replica_manager.intake.served_port import REQUEST_BYTES_MAX, Run, Served, serve
from tests.waiting import eventually

HANDSHAKE = b"GET / HTTP/1.1\r\nHost: x\r\nUpgrade: websocket\r\nConnection: Upgrade\r\n\r\n"
SWITCH = b"HTTP/1.1 101 Switching Protocols\r\n\r\n"
WHOLE = b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok"
FAREWELL = Frame(Opcode.CLOSE, Close(CloseCode.SERVICE_RESTART, "").serialize()).serialize(mask=False)


class Server:
    """Makes a stream of each request."""

    def __init__(self, served: Served) -> None:
        self.names, self.received, self.shut, self.gone, self._output = [], b"", [], [], b""
        served.port.answer = self._answer
        self._visits = StreamVisits(served.port, REQUEST_BYTES_MAX, asyncio.get_running_loop().call_later)
        self._visits.on_news(True, "")
        served.listener.visits = self._visits

    def _answer(self, submission: Submission) -> tuple[Outcome, bytes]:
        if visit := streams.decode_visit(submission.payload):
            assert len(submission.payload) <= REQUEST_BYTES_MAX
            self.received += b"".join(one.data for one in streams.events_in(visit.events))
            self.shut += [one.stream for one in streams.events_in(visit.events) if one.kind == SHUT]
            self.gone += [one.stream for one in streams.events_in(visit.events) if one.kind == END]
            reply, self._output = streams.Visited("token", 1, True, False, self._output).reply(), b""
        else:
            self.names.append(streams.tag_in(http.parse_request(submission.payload).lines).stream)
            reply = streams.opened_reply("token")
        return Outcome.ANSWERED, http.canonical_reply(reply, b"GET", 0, 1 << 20)

    async def say(self, number: int, data: bytes, *kinds: int) -> None:
        await eventually(lambda: len(self.names) > number)
        self._output += Event(DATA, self.names[number], data).encode()
        self._output += b"".join(Event(kind, self.names[number]).encode() for kind in kinds)
        self._visits.on_news(True, streams.Ring(self._visits.listener, 1, 0).encode())


def test_without_a_kept_server_a_handshake_is_told_the_key() -> None:
    async def scenario(served: Served) -> None:
        client = await served.connect()
        client.send(HANDSHAKE)
        status, _, body = await client.reply()
        assert (status, b'server = "kept"' in body, served.port.submissions) == (501, True, [])

    serve(HttpListener, scenario)


def test_a_websocket_carries_early_and_long_input_and_output_after_its_end() -> None:
    async def scenario(served: Served) -> None:
        server, client, data = Server(served), await served.connect(), random.Random(0).randbytes(300_000)
        client.send(HANDSHAKE + b"early")
        await server.say(0, SWITCH[:20])
        await server.say(0, SWITCH[20:])
        assert await client.receive(len(SWITCH)) == SWITCH
        client.send(data)
        client.writer.write_eof()
        await eventually(lambda: server.shut)
        assert (server.received, server.shut, server.gone) == (b"early" + data, server.names, [])
        await server.say(0, b"last", END)
        assert await client.rest() == b"last"

    serve(HttpListener, scenario)


def test_a_client_that_is_still_sending_gets_the_last_frame() -> None:
    async def scenario(served: Served) -> None:
        server, client = Server(served), await served.connect()
        client.send(HANDSHAKE)
        await server.say(0, SWITCH + FAREWELL, END)
        assert await client.rest() == SWITCH + FAREWELL
        client.send(bytes(10_000_000))
        await client.writer.drain()  # A reset would raise an error.

    serve(HttpListener, scenario)


@pytest.mark.parametrize("is_stopping", [False, True])
def test_a_websocket_that_is_cut_gets_a_closing_frame(is_stopping: bool) -> None:
    async def scenario(served: Served) -> None:
        server, client = Server(served), await served.connect()
        client.send(HANDSHAKE)
        await server.say(0, SWITCH)
        await client.receive(len(SWITCH))
        served.listener.finish() if is_stopping else await server.say(0, b"", CUT)
        assert await client.rest() == FAREWELL

    serve(HttpListener, scenario)


def test_the_connection_goes_on_after_a_late_reply_or_none_but_not_after_a_part() -> None:
    async def scenario(served: Served) -> None:
        server, client = Server(served), await served.connect()
        client.send(GET * 4)
        await server.say(0, WHOLE, END)
        await server.say(1, b"", CUT)
        await server.say(2, WHOLE[:-1], CUT)
        assert [(await client.reply())[0] for _ in range(2)] == [200, 502]
        assert (await client.rest(), len(server.names)) == (WHOLE[:-1], 3)

    serve(HttpListener, scenario)


@pytest.mark.parametrize("server_closes", [False, True])
def test_the_server_learns_at_once_that_the_client_of_a_long_poll_has_left(server_closes: bool) -> None:
    async def scenario(served: Served) -> None:
        server, client = Server(served), await served.connect()
        client.send(GET)
        await server.say(0, b"")
        client.writer.write_eof()
        await eventually(lambda: server.shut)
        await server.say(0, b"", CUT) if server_closes else served.sweep_after(PARTIAL_MS_MAX + 1)
        assert await client.rest() == b""
        await eventually(lambda: server_closes or server.gone)

    serve(HttpListener, scenario)


def test_a_stream_that_was_idle_can_answer_the_end_of_its_input() -> None:
    async def scenario(served: Served) -> None:
        server, client = Server(served), await served.connect()
        client.send(HANDSHAKE)
        await server.say(0, SWITCH)
        await client.receive(len(SWITCH))
        served.sweep_after(PARTIAL_MS_MAX + 1)
        client.writer.write_eof()
        await eventually(lambda: server.shut)
        served.sweep_after(1)
        await server.say(0, b"last", END)
        assert await client.rest() == b"last"

    serve(HttpListener, scenario)


def test_only_the_last_request_of_a_pipeline_sees_its_end() -> None:
    async def scenario(served: Served) -> None:
        server, client = Server(served), await served.connect()
        client.send(GET * 2)
        client.writer.write_eof()
        await server.say(0, WHOLE, END)
        await eventually(lambda: server.shut)
        await server.say(1, WHOLE, END)
        assert (await client.rest(), server.shut) == (WHOLE * 2, server.names[1:])

    serve(HttpListener, scenario)


@pytest.mark.parametrize("run", [asyncio.run, event_loop.run])
@pytest.mark.parametrize("end", [END, CUT, None])
def test_a_reply_without_a_length_ends_with_a_reset_unless_it_is_complete(end: int | None, run: Run) -> None:
    async def scenario(served: Served) -> None:
        server, client, part = Server(served), await served.connect(), b"HTTP/1.1 200 OK\r\nConnection: close\r\n\r\na"
        client.send(b"GET / HTTP/1.0\r\n\r\n")
        await server.say(0, part)
        assert await client.receive(len(part)) == part
        await server.say(0, b"", end) if end else served.listener.close()
        with nullcontext() if end == END else pytest.raises(ConnectionResetError):
            assert await client.reader.read() == b""

    serve(HttpListener, scenario, run=run)


@pytest.mark.parametrize("run", [asyncio.run, event_loop.run])
@pytest.mark.parametrize("is_dropped", [False, True])
def test_a_reply_without_a_length_is_complete_only_once_the_kernel_has_it(is_dropped: bool, run: Run) -> None:
    async def scenario(served: Served) -> None:
        server, client = Server(served), await served.connect()
        whole = b"HTTP/1.1 200 OK\r\nConnection: close\r\n\r\n" + bytes(900_000)
        client.send(b"GET / HTTP/1.0\r\n\r\n")
        await eventually(lambda: server.names)
        (connection,) = served.listener.connections
        connection._transport.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 4096)
        client.writer.transport.pause_reading()
        await server.say(0, whole, END)
        await eventually(lambda: connection.unread_bytes)
        if is_dropped:
            served.listener.close()
        client.writer.transport.resume_reading()
        with pytest.raises(ConnectionResetError) if is_dropped else nullcontext():
            assert await client.reader.read() == whole

    serve(HttpListener, scenario, run=run)


@pytest.mark.parametrize("seed", range(5))
def test_a_closing_frame_is_sent_only_between_frames_and_never_twice(seed: int) -> None:
    chance = random.Random(seed)
    sizes = chance.choices([0, 1, 125, 126, 65535, 65536], k=8)
    frames = [Frame(Opcode.BINARY, chance.randbytes(size)).serialize(mask=False) for size in sizes]
    reply = StreamedReply()
    for part in [SWITCH, *frames]:
        cuts = sorted({0, 1, min(3, len(part)), chance.randrange(len(part)), len(part)})
        for start, end in itertools.pairwise(cuts):
            reply.feed(part[start:end])
            assert reply.farewell() == (FAREWELL if end == len(part) else b"")
    reply.feed(FAREWELL)
    assert reply.farewell() == b""


@pytest.mark.parametrize("has_id", [True, False])
def test_the_streams_are_closed_once_the_cell_has_been_away_for_a_lease(has_id: bool) -> None:
    timers, port, client = [], Mock(), Mock()
    visits = StreamVisits(port, REQUEST_BYTES_MAX, lambda _, action: timers.append(action))
    port.open_client.side_effect = lambda *_: visits.client_opened(0, b"id" if has_id else None)
    port.submit.side_effect = lambda _, sent: visits.replied(sent.client, sent.number, Outcome.UNAVAILABLE, b"")
    visits.on_news(True, "")
    visits.opened(visits.begin(client, GET)[0], "token")
    for elapsed_s in range(0, 2 * streams.LEASE_S, streams.RENEWAL_S):
        assert elapsed_s > streams.LEASE_S or not client.on_end.called
        for _ in range(len(timers)):
            timers.pop(0)()
    client.on_end.assert_called_once_with(is_complete=False)


def test_a_lease_that_has_ended_and_is_restored_repeats_no_output() -> None:
    timers, port, client = [], Mock(), Mock()
    visits = StreamVisits(port, REQUEST_BYTES_MAX, lambda _, action: timers.append(action))
    port.open_client.side_effect = lambda *_: visits.client_opened(0, b"id")
    visits.on_news(True, "")
    name = visits.begin(client, GET)[0]
    output = streams.Visited("token", 1, True, False, Event(DATA, name, b"once").encode(), "token.1")
    for visited in (output, streams.Visited("", 1, True, False, b"", ".0"), output):
        visits.on_news(True, streams.Ring(visits.listener, 1, 0).encode())
        while timers:
            timers.pop(0)()
        visits.replied(b"id", 0, Outcome.ANSWERED, http.canonical_reply(visited.reply(), b"GET", 0, 1 << 20))
    visits.opened(name, "token")
    assert client.mock_calls == [call.on_output(b"once"), call.on_end(is_complete=False)]
