"""HTTP clients on real sockets get one answer per request, in order. Violations are answered and reported."""

import asyncio
import socket
from functools import partial

import pytest

from replica_manager.intake import http_framing
from replica_manager.intake.arrival import PARTIAL_MS_MAX
from replica_manager.intake.front_door import IDLE_MS_MAX, FrontDoor
from replica_manager.intake.http_connection import LINGER_MS_MAX, PIPELINED_MAX
from replica_manager.intake.http_framing import HEAD_BYTES_MAX
from replica_manager.intake.http_listener import HttpListener
from replica_manager.intake.unread_replies import BACKLOG_BYTES_MAX, PAUSE_MS_MAX, STUCK, UnreadReplies
from replica_manager.protocol.identifiers import ClientId
from replica_manager.protocol.requests import Outcome, Submission
from replica_manager.system import event_loop
from tests.replica_manager.intake.http_requests import GET, post
from tests.replica_manager.intake.served_port import CONNECTIONS_MAX, REQUEST_BYTES_MAX, Run, Served, http_echo, serve
from tests.waiting import eventually

LOOPS = pytest.mark.parametrize("run", [asyncio.run, event_loop.run], ids=["asyncio", "chosen"])
LAST = b"GET /a HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n"


def large_reply(body_bytes: int) -> bytes:
    return b"HTTP/1.1 200 OK\r\nContent-Length: %d\r\n\r\n" % body_bytes + bytes(body_bytes)


def test_pipelined_requests_are_ordered_one_after_another_under_one_identity() -> None:
    """Each connection is a client; its requests are numbered from 1."""

    async def scenario(served: Served) -> None:
        client = await served.connect()
        client.send(GET + post(b"hello") + GET)
        sizes = [(await client.reply())[2] for _ in range(3)]
        assert sizes == [b"%d bytes" % len(raw) for raw in (GET, post(b"hello"), GET)]
        numbers = [submission.number for submission in served.port.submissions]
        assert (numbers, len(served.port.opened)) == ([1, 2, 3], 1)
        assert [submission.payload for submission in served.port.submissions] == [GET, post(b"hello"), GET]

    serve(HttpListener, scenario)


def test_a_client_that_pipelines_more_than_may_wait_is_read_again_when_they_are_answered() -> None:
    """Reading pauses above `PIPELINED_MAX`, and nothing is lost."""

    async def scenario(served: Served) -> None:
        served.port.held = []
        client = await served.connect()
        client.send(GET * (PIPELINED_MAX + 10))
        await eventually(lambda: bool(served.port.held))
        client.send(GET * 20)
        served.port.let_go()
        for _ in range(PIPELINED_MAX + 30):
            assert (await client.reply())[0] == 200

    serve(HttpListener, scenario)


@pytest.mark.slow
def test_thousands_of_tiny_requests_are_not_looked_at_at_once(monkeypatch: pytest.MonkeyPatch) -> None:
    """Votes and heartbeats wait for the same loop: peers would take the server for crashed."""
    looked_at = []
    monkeypatch.setattr(http_framing._SecondReader, "check", lambda _self, piece, **_: looked_at.append(piece))

    async def scenario(served: Served) -> None:
        served.port.held = []
        client = await served.connect()
        client.send(GET * 2_000)
        await eventually(lambda: bool(served.port.held))
        assert len(looked_at) <= PIPELINED_MAX + 2, "as many as wait, and the one that is under way"
        served.port.let_go()
        for _ in range(2_000):
            assert (await client.reply())[0] == 200

    serve(HttpListener, scenario)


@LOOPS
def test_pipelined_requests_that_are_refused_within_submit_take_a_turn_of_the_loop_each(run):
    async def scenario(served):
        unfinished = []

        def refuse(sink, submission):
            assert not unfinished
            unfinished.append(submission)
            asyncio.get_running_loop().call_soon(unfinished.clear)
            sink.replied(submission.client, submission.number, Outcome.UNAVAILABLE, b"")

        client = await served.connect()
        client.send(GET)
        assert (await client.reply())[0] == 200
        served.port.submit = refuse
        client.send(GET * 500)
        assert [(await client.reply())[0] for _ in range(500)] == [503] * 500

    serve(HttpListener, scenario, run=run)


def test_empty_lines_before_a_request_are_limited_in_size():
    async def scenario(served):
        client = await served.connect()
        lines = b"\r\n" * (HEAD_BYTES_MAX // 2)
        client.send(2 * (lines + GET) + lines + b"\r\n" + GET)
        assert [(await client.reply())[0] for _ in range(3)] == [200, 200, 431]

    serve(HttpListener, scenario)


@pytest.mark.parametrize(("count", "status"), [(1, 200), (2, 408)])
def test_more_than_one_empty_line_starts_the_clock_of_a_request(count, status):
    async def scenario(served):
        client = await served.connect()
        client.send(GET + count * b"\r\n")
        assert (await client.reply())[0] == 200
        served.listener.door = FrontDoor(client_timeout_ms=1000)
        served.sweep_after(1001)
        client.send(GET)
        assert (await client.reply())[0] == status

    serve(HttpListener, scenario)


def test_a_client_that_expects_100_continue_gets_it() -> None:
    """RFC 9110 section 10.1.1."""

    async def scenario(served: Served) -> None:
        client = await served.connect()
        request = post(b"hello", b"Expect: 100-continue\r\n")
        client.send(request[:-5])
        assert await client.line() == b"HTTP/1.1 100 Continue"
        assert await client.line() == b""
        client.send(request[-5:])
        assert (await client.reply())[0] == 200
        assert served.port.submissions[0].payload == request

    serve(HttpListener, scenario)


def test_100_continue_follows_the_replies_to_earlier_requests() -> None:
    """A `100` is an answer to the oldest open request."""

    async def scenario(served: Served) -> None:
        served.port.held = []
        client = await served.connect()
        request = post(b"hello", b"Expect: 100-continue\r\n")
        client.send(GET + request[:-5])
        await eventually(lambda: bool(served.port.held))
        served.port.let_go()
        assert (await client.reply())[0] == 200
        assert await client.line() == b"HTTP/1.1 100 Continue"
        assert await client.line() == b""
        client.send(request[-5:])
        assert (await client.reply())[0] == 200

    serve(HttpListener, scenario)


def test_the_connection_ends_after_the_reply_to_its_last_request() -> None:
    """`Connection: close`; what comes behind it is not executed."""

    async def scenario(served: Served) -> None:
        client = await served.connect()
        client.send(LAST + GET)
        assert (await client.reply())[0] == 200
        assert await client.rest() == b""
        assert len(served.port.submissions) == 1
        await eventually(lambda: served.port.forgotten == 1)

    serve(HttpListener, scenario)


def test_a_client_that_sends_no_more_still_gets_its_answers() -> None:
    """Half-close: `nc` and shell scripts do this."""

    async def scenario(served: Served) -> None:
        client = await served.connect()
        client.send(GET + GET)
        client.writer.write_eof()
        assert (await client.reply())[0] == 200
        assert (await client.reply())[0] == 200
        assert await client.rest() == b""

    serve(HttpListener, scenario)


def test_a_client_that_hangs_up_in_a_request_leaves_nothing_behind() -> None:
    """Nothing was executed; its bytes are not counted any more."""

    async def scenario(served: Served) -> None:
        client = await served.connect()
        client.send(post(b"hello")[:-2])
        await eventually(lambda: served.listener.held.byte_count > 0)
        await client.close()
        await eventually(lambda: not served.listener.connections)
        assert (served.listener.held.byte_count, served.port.submissions) == (0, [])

    serve(HttpListener, scenario)


def test_one_connection_too_many_is_asked_to_retry() -> None:
    """503 with `Retry-After`; the others are served on."""

    async def scenario(served: Served) -> None:
        clients = [await served.connect() for _ in range(CONNECTIONS_MAX)]
        await eventually(lambda: len(served.listener.connections) == CONNECTIONS_MAX)
        status, headers, _ = await (await served.connect()).reply()
        assert (status, headers[b"retry-after"], headers[b"connection"]) == (503, b"1", b"close")
        assert served.rejected == [f"more than {CONNECTIONS_MAX} connections"]
        clients[0].send(GET)
        assert (await clients[0].reply())[0] == 200

    serve(HttpListener, scenario)


def test_a_request_in_drops_is_swept_away_however_steadily_it_drips() -> None:
    """A request must be complete a while after its first byte, not after its latest."""

    async def scenario(served: Served) -> None:
        client = await served.connect()
        for letter in b"GET /a HT":
            client.send(bytes((letter,)))
            before = served.listener.held.byte_count
            await eventually(lambda: served.listener.held.byte_count > before)  # noqa: B023  (awaited at once)
            served.sweep_after(PARTIAL_MS_MAX / 10)
        assert served.rejected == []
        served.sweep_after(PARTIAL_MS_MAX / 5)
        assert served.rejected == ["a request was not completed in time"]
        assert (await client.reply())[0] == 408
        assert await client.rest() == b""

    serve(HttpListener, scenario)


@pytest.mark.parametrize(
    ("door", "status"),
    [(FrontDoor(), 200), (FrontDoor(body_bytes_per_s_min=100), 408), (FrontDoor(client_timeout_ms=1000), 408)],
)
def test_a_slow_body_is_served_unless_the_configuration_forbids_it(door: FrontDoor, status: int) -> None:
    async def scenario(served: Served) -> None:
        served.listener.door = door
        client = await served.connect()
        client.send(post(b"x" * 10)[:-10])
        for _ in range(9):
            before = served.listener.held.byte_count
            client.send(b"x")
            await eventually(lambda: served.listener.held.byte_count > before)  # noqa: B023  (awaited at once)
            served.sweep_after(PARTIAL_MS_MAX * 0.9)
            if served.rejected:
                break
        client.send(b"x")
        assert (await client.reply())[0] == status

    serve(HttpListener, scenario)


def test_each_request_has_its_own_time() -> None:
    """Many requests in a row are not one slow one."""

    async def scenario(served: Served) -> None:
        client = await served.connect()
        for _ in range(5):
            client.send(GET + GET[:10])
            assert (await client.reply())[0] == 200
            await eventually(lambda: served.listener.held.byte_count == 10)
            served.sweep_after(PARTIAL_MS_MAX * 0.9)
            client.send(GET[10:])
            assert (await client.reply())[0] == 200
        assert served.rejected == []

    serve(HttpListener, scenario)


def test_a_client_that_is_silent_for_long_is_hung_up_on() -> None:
    """Without a fault: connections are a limited good."""

    async def scenario(served: Served) -> None:
        client = await served.connect()
        client.send(GET)
        await client.reply()
        served.sweep_after(IDLE_MS_MAX - 1)
        assert served.listener.connections
        served.sweep_after(2)
        assert await client.rest() == b""
        assert served.rejected == []

    serve(HttpListener, scenario)


def test_a_client_that_waits_for_the_cell_is_not_silent() -> None:
    """While its request is in progress, time is not held against it."""

    async def scenario(served: Served) -> None:
        served.port.held = []
        client = await served.connect()
        client.send(GET)
        await eventually(lambda: bool(served.port.held))
        served.sweep_after(2 * IDLE_MS_MAX)
        served.port.let_go()
        assert (await client.reply())[0] == 200

    serve(HttpListener, scenario)


def test_an_identity_that_was_evicted_is_renewed_once_without_the_client_noticing() -> None:
    """`UNKNOWN_CLIENT` means surely not executed."""

    def answer(submission: Submission) -> tuple[Outcome, bytes]:
        is_first = submission.client == bytes(len(submission.client))
        return (Outcome.UNKNOWN_CLIENT, b"") if is_first else http_echo(submission)

    async def scenario(served: Served) -> None:
        client = await served.connect()
        client.send(GET)
        assert (await client.reply())[0] == 200
        assert [submission.number for submission in served.port.submissions] == [1, 1]
        assert len(served.port.opened) == 2

    serve(HttpListener, scenario, answer)


def test_an_identity_that_is_never_known_is_no_endless_loop() -> None:
    """The second time it is answered 503."""

    async def scenario(served: Served) -> None:
        client = await served.connect()
        client.send(GET)
        assert (await client.reply())[0] == 503
        assert len(served.port.submissions) == 2

    serve(HttpListener, scenario, lambda _: (Outcome.UNKNOWN_CLIENT, b""))


def test_while_the_cell_refuses_requests_clients_are_asked_to_retry() -> None:
    """503 with `Retry-After`, and the connection stays for the next attempt."""

    async def scenario(served: Served) -> None:
        served.port.is_available = False
        client = await served.connect()
        client.send(GET)
        status, headers, _ = await client.reply()
        assert (status, headers[b"retry-after"]) == (503, b"1")
        served.port.is_available = True
        client.send(GET)
        assert (await client.reply())[0] == 200

    serve(HttpListener, scenario)


def test_an_identity_that_is_refused_again_is_not_used_again() -> None:
    """503, and the next request begins with another one."""

    async def scenario(served: Served) -> None:
        client = await served.connect()
        for _ in range(2):
            client.send(GET)
            assert (await client.reply())[0] == 503
        assert len(served.port.opened) == 4
        assert len({submission.client for submission in served.port.submissions}) == 4

    serve(HttpListener, scenario, lambda _: (Outcome.UNKNOWN_CLIENT, b""))


@pytest.mark.parametrize(
    ("outcome", "status"),
    [
        (Outcome.UNAVAILABLE, 503),
        (Outcome.TOO_LARGE, 413),
        (Outcome.SKIPPED, 500),
        (Outcome.SUPERSEDED, 503),
        (Outcome.REPLY_LOST, 502),
        (Outcome.MALFORMED, 400),
        (Outcome.UNDECIDED, 504),
    ],
)
def test_every_outcome_without_a_reply_has_a_status_and_the_connection_continues(outcome: Outcome, status: int) -> None:
    """The client learns whether trying again makes sense."""

    async def scenario(served: Served) -> None:
        client = await served.connect()
        client.send(GET + GET)
        answers = [await client.reply() for _ in range(2)]
        assert [answer[0] for answer in answers] == [status, status]
        assert all((b"retry-after" in answer[1]) == (status == 503) for answer in answers)

    serve(HttpListener, scenario, lambda _: (outcome, b""))


@pytest.mark.parametrize(
    ("data", "status"),
    [
        (post(b"x" * (REQUEST_BYTES_MAX + 1)), 413),
        (b"POST / HTTP/1.1\r\nHost: x\r\nTransfer-Encoding: chunked\r\n\r\n" + b"1\r\na\r\n" * REQUEST_BYTES_MAX, 413),
        (b"GET /" + b"a" * HEAD_BYTES_MAX, 414),
        (b"GET / HTTP/1.1\r\nA: " + b"a" * HEAD_BYTES_MAX, 431),
        (b"GET / HTTP/1.1\r\nHost: x\r\nTransfer-Encoding: gzip\r\n\r\n", 501),
        (b"GET / HTTP/1.1\r\nHost: x\r\nExpect: magic\r\n\r\n", 417),
        (b"\x16\x03\x01\x02\x00\x01\x00\n\n", 400),
    ],
)
def test_an_invalid_request_is_answered_and_reported_and_the_connection_ends(data: bytes, status: int) -> None:
    """Behind the replies to what came before it."""

    async def scenario(served: Served) -> None:
        client = await served.connect()
        client.send(GET + data)
        assert (await client.reply())[0] == 200
        code, headers, _ = await client.reply()
        assert (code, headers[b"connection"]) == (status, b"close")
        assert await client.rest() == b""
        assert len(served.rejected) == 1
        assert len(served.port.submissions) == 1

    serve(HttpListener, scenario)


@LOOPS
def test_a_client_that_uploads_too_much_reads_why_it_was_rejected(run: Run) -> None:
    """Most send everything before they read, and a connection that was closed meanwhile is reset.

    Nothing behind the rejected request is executed.
    """

    async def scenario(served: Served) -> None:
        client = await served.connect()
        client.send(post(bytes(20_000_000)) + GET)
        await client.writer.drain()
        status, headers, _ = await client.reply()
        assert (status, headers[b"connection"]) == (413, b"close")
        assert await client.rest() == b""
        await client.close()
        await eventually(lambda: not served.listener.connections)
        assert served.port.submissions == []

    serve(HttpListener, scenario, run=run)


@LOOPS
def test_a_rejected_client_that_stays_holds_its_place_for_seconds_and_no_memory(run: Run) -> None:
    """A flood of them takes no more than one of silent connections, and for a shorter time."""

    async def scenario(served: Served) -> None:
        client = await served.connect()
        client.send(post(bytes(REQUEST_BYTES_MAX))[:-1])
        await eventually(lambda: bool(served.rejected))
        assert (await client.reply())[0] == 413
        served.sweep_after(LINGER_MS_MAX)
        assert (len(served.listener.connections), served.listener.held.byte_count) == (1, 0)
        served.sweep_after(1)
        await eventually(lambda: not served.listener.connections)

    serve(HttpListener, scenario, run=run)


@LOOPS
def test_a_client_that_leaves_before_its_rejection_does_no_harm(run: Run) -> None:
    """The system refuses to end the stream of a connection that was reset; uncaught, that would end the server."""

    async def scenario(served: Served) -> None:
        for _ in range(20):
            client = await served.connect()
            client.send(b"nonsense\r\n\r\n")
            client.writer.transport.abort()
            await eventually(lambda: not served.listener.connections)

    serve(HttpListener, scenario, run=run)


def test_a_client_that_does_not_read_its_replies_is_cut_off() -> None:
    """Bounded memory; the others are served on."""

    async def scenario(served: Served) -> None:
        client = await served.connect()
        client.writer.transport.pause_reading()
        client.send(GET * 3)
        await eventually(lambda: len(served.port.submissions) == 3)
        await eventually(lambda: served.listener.unread.byte_count > BACKLOG_BYTES_MAX)
        served.sweep_after(0)
        served.sweep_after(PAUSE_MS_MAX + 1)
        assert served.rejected == [STUCK]
        await eventually(lambda: not served.listener.connections)
        client.writer.transport.resume_reading()

    serve(HttpListener, scenario, lambda _: (Outcome.ANSWERED, large_reply(BACKLOG_BYTES_MAX)))


def test_a_client_that_reads_a_long_reply_is_not_silent() -> None:
    """Slow networks are no fault; what counts is that it continues."""
    piece_bytes, count = 4 * 1024 * 1024, 8

    async def scenario(served: Served) -> None:
        client = await served.connect()
        client.send(GET)
        while await client.line():
            pass
        for _ in range(count):
            await client.receive(piece_bytes)
            served.sweep_after(PAUSE_MS_MAX)
        assert served.now_ms > 2 * IDLE_MS_MAX
        client.send(GET)
        assert await client.line() == b"HTTP/1.1 200 OK"

    serve(HttpListener, scenario, lambda _: (Outcome.ANSWERED, large_reply(count * piece_bytes)))


def test_a_reader_that_only_the_kernel_sees_is_not_silent() -> None:
    """The kernel takes more of a reply only when a third of its buffer, up to megabytes, is free."""

    async def scenario(served: Served) -> None:
        client = await served.connect()
        client.writer.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 65536)
        client.send(GET)
        await client.line()
        for _ in range(12):
            await client.receive(300_000)
            await asyncio.sleep(0)
            served.sweep_after(PAUSE_MS_MAX * 0.4)
        assert served.rejected == []

    serve(HttpListener, scenario, lambda _: (Outcome.ANSWERED, large_reply(3 * BACKLOG_BYTES_MAX)))


def test_unread_replies_are_bounded_over_all_connections() -> None:
    """Each connection is within its own limit; the one that is furthest behind is closed."""
    large = large_reply(32 * 1024 * 1024)  # far more than the system's own buffers take
    limit = 2 * len(large)

    async def scenario(served: Served) -> None:
        served.listener.unread = UnreadReplies(limit)
        clients = [await served.connect() for _ in range(3)]
        for client in clients:
            client.writer.transport.pause_reading()
            client.send(GET)
        await eventually(lambda: bool(served.rejected))
        assert served.rejected == [f"the unread replies of all clients exceed {limit} bytes"]
        await eventually(lambda: len(served.listener.connections) == 2)
        assert 0 < served.listener.unread.byte_count <= limit
        for client in clients:
            client.writer.transport.resume_reading()

    serve(HttpListener, scenario, lambda _: (Outcome.ANSWERED, large))


def test_a_refused_head_request_has_no_body() -> None:
    """RFC 9110, 9.3.2: the client would read one as the reply to its next request, and send that again."""

    async def scenario(served: Served) -> None:
        served.port.is_available = False
        client = await served.connect()
        client.send(b"HEAD /a HTTP/1.1\r\nHost: x\r\n\r\n")
        lines = [await client.line()]
        while lines[-1]:
            lines.append(await client.line())
        assert lines[0] == b"HTTP/1.1 503 Service Unavailable"
        served.port.is_available = True
        client.send(GET)
        assert (await client.reply())[0] == 200

    serve(HttpListener, scenario)


def test_bytes_of_incomplete_requests_are_bounded_over_all_connections() -> None:
    """A limit per connection alone would allow its product with the number of connections."""

    async def scenario(served: Served) -> None:
        served.listener.held.bytes_max = 1000
        first, second = await served.connect(), await served.connect()
        first.send(post(b"a" * 900)[:-1])
        await eventually(lambda: served.listener.held.byte_count > 900)
        second.send(post(b"b" * 900)[:-1])
        assert (await second.reply())[0] == 503
        assert served.rejected == ["more than 1000 bytes of incomplete requests"]
        await second.close()
        first.send(b"a")
        assert (await first.reply())[0] == 200
        await eventually(lambda: served.listener.held.byte_count == 0)

    serve(HttpListener, scenario)


def test_a_listener_that_finishes_lets_clients_have_their_replies_and_submits_nothing_more() -> None:
    """Idle connections end at once; of what is refused its client learns that it was not executed."""
    echo = http_echo(Submission(ClientId(b""), 1, GET))[1]

    async def scenario(served: Served) -> None:
        idle, busy, pipelining, uploading = [await served.connect() for _ in range(CONNECTIONS_MAX)]
        for client in (idle, busy, pipelining):
            client.send(GET)
            await client.reply()
        served.port.held = []
        busy.send(GET)
        pipelining.send(GET * (PIPELINED_MAX + 2))
        uploading.send(post(b"hello")[:-1])
        await eventually(lambda: len(served.port.submissions) == 5 and served.listener.held.byte_count > len(GET) * 17)
        served.listener.finish()
        assert await idle.rest() == b""
        assert (await uploading.reply())[0] == 503
        served.port.let_go()
        assert await busy.rest() == echo
        assert (await pipelining.receive(len(echo))) == echo
        assert (await pipelining.reply())[0] == 503
        for client in (pipelining, uploading):
            assert await client.rest() == b""
            await client.close()
        await eventually(lambda: not served.listener.connections)
        assert await (await served.connect()).rest() == b""
        assert len(served.port.submissions) == 5

    serve(HttpListener, scenario)


def test_a_request_that_still_waits_for_an_identity_is_not_submitted_by_a_listener_that_finishes() -> None:
    """Its client learns that, and may try another address."""

    async def scenario(served: Served) -> None:
        served.port.held = []
        client = await served.connect()
        client.send(GET)
        await eventually(lambda: bool(served.port.held))
        served.listener.finish()
        served.port.let_go()
        assert (await client.reply())[0] == 503
        assert await client.rest() == b""
        assert served.port.submissions == []

    serve(HttpListener, scenario)


def test_a_listener_that_closes_ends_its_connections() -> None:
    """The server stops."""

    async def scenario(served: Served) -> None:
        client = await served.connect()
        client.send(GET)
        await client.reply()
        served.listener.close()
        assert await client.rest() == b""

    serve(HttpListener, scenario)


# -- reusing client ids ----------------------------------------------------------------------------------------

REUSING = partial(HttpListener, reuses_clients=True)


async def visit(served: Served, count: int = 1) -> list[int]:
    """Send one request on each of `count` connections that are open together. Close them, and return the statuses."""
    clients, statuses = [await served.connect() for _ in range(count)], []
    for client in clients:
        client.send(GET)
        statuses.append((await client.reply())[0])
    for client in clients:
        await client.close()
    await eventually(lambda: not served.listener.connections)
    return statuses


def ids_and_numbers(served: Served) -> list[tuple[int, int]]:
    return [(served.port.opened.index(one.client), one.number) for one in served.port.submissions]


@pytest.mark.parametrize(("reuses", "second"), [(True, [(0, 2), (1, 1)]), (False, [(1, 1), (2, 1)])])
def test_one_later_connection_continues_the_id_of_a_closed_one(reuses: bool, second: list[tuple[int, int]]) -> None:
    async def scenario(served: Served) -> None:
        await visit(served)
        await visit(served, 2)
        assert ids_and_numbers(served) == [(0, 1), *second]

    serve(partial(HttpListener, reuses_clients=reuses), scenario)


def test_an_id_with_a_pending_request_is_not_reused() -> None:
    async def scenario(served: Served) -> None:
        await visit(served)
        served.port.held = []
        (await served.connect()).send(GET)
        await eventually(lambda: bool(served.port.held))
        served.listener.close()
        await eventually(lambda: not served.listener.connections)
        served.port.held = None
        await visit(served)
        assert ids_and_numbers(served) == [(0, 1), (0, 2), (1, 1)]

    serve(REUSING, scenario)


def test_the_retry_after_an_eviction_does_not_take_another_old_id() -> None:
    async def scenario(served: Served) -> None:
        await visit(served, 3)
        evicted = set(served.port.opened)
        served.port.answer = lambda one: (Outcome.UNKNOWN_CLIENT, b"") if one.client in evicted else http_echo(one)
        assert await visit(served) == [200]

    serve(REUSING, scenario)
