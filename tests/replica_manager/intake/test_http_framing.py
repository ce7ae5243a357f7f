"""Message boundaries of HTTP/1.1 requests.  Source: RFC 9112."""

import h11
import pytest
from hypothesis import given
from hypothesis import strategies as st

from replica_manager.intake.http_framing import CHUNKS_MAX, HEAD_BYTES_MAX, HttpFramer, HttpRejected
from replica_manager.intake.http_payloads import is_one_request
from tests.fuzz.long_runs import find_slow

GET = b"GET /a HTTP/1.1\r\nHost: x\r\n\r\n"
POST = b"POST /b?c=d HTTP/1.1\r\nHost: x\r\nContent-Length: 5\r\n\r\nhello"
CHUNKED = b"POST /c HTTP/1.1\r\nHost: x\r\nTransfer-Encoding: chunked\r\n\r\n4\r\nwiki\r\n5;a=b\r\npedia\r\n0\r\n\r\n"


def frame(data: bytes, limit: int = 100_000) -> list[bytes]:
    return [request.raw for request in HttpFramer(limit).feed(data)]


@pytest.mark.parametrize("message", [GET, POST, CHUNKED])
def test_a_request_comes_out_byte_for_byte(message: bytes) -> None:
    assert frame(message) == [message]


def test_pipelined_requests_are_cut_at_their_boundaries() -> None:
    assert frame(POST + GET + CHUNKED + GET) == [POST, GET, CHUNKED, GET]


@given(st.lists(st.sampled_from([GET, POST, CHUNKED]), max_size=6), st.lists(st.integers(1, 50), min_size=1))
def test_boundaries_do_not_depend_on_how_bytes_arrive(messages: list[bytes], sizes: list[int]) -> None:
    framer, stream, got, position, turn = HttpFramer(100_000), b"".join(messages), [], 0, 0
    while position < len(stream):
        size = sizes[turn % len(sizes)]
        got += [request.raw for request in framer.feed(stream[position : position + size])]
        position, turn = position + size, turn + 1
    assert got == messages
    assert framer.is_between_requests


@pytest.mark.parametrize(
    "bad",
    [
        b"GET /a HTTP/1.1\nHost: x\n\n",
        b"GET /a HTTP/1.1\r\nHost: x\r\nHost: y\r\n\r\n",
        b"GET /a HTTP/1.1\r\n\r\n",
        b"GET /a HTTP/1.1\r\nHost : x\r\n\r\n",
        b"GET /a HTTP/1.1\r\nHost: x\r\n folded\r\n\r\n",
        b"POST /a HTTP/1.1\r\nHost: x\r\nContent-Length: 1\r\nContent-Length: 1\r\n\r\na",
        b"POST /a HTTP/1.1\r\nHost: x\r\nContent-Length: +1\r\n\r\na",
        b"POST /a HTTP/1.1\r\nHost: x\r\nContent-Length: 1, 1\r\n\r\na",
        b"POST /a HTTP/1.1\r\nHost: x\r\nContent-Length: 1\r\nTransfer-Encoding: chunked\r\n\r\n0\r\n\r\n",
        b"POST /a HTTP/1.1\r\nHost: x\r\nTransfer-Encoding: xchunked\r\n\r\n0\r\n\r\n",
        b"POST /a HTTP/1.1\r\nHost: x\r\nTransfer-Encoding: gzip, chunked\r\n\r\n0\r\n\r\n",
        b"POST /a HTTP/1.1\r\nHost: x\r\nTransfer-Encoding: chunked\r\n\r\n-1\r\n\r\n",
        b"POST /a HTTP/1.1\r\nHost: x\r\nTransfer-Encoding: chunked\r\n\r\n1\r\nab\r\n0\r\n\r\n",
        b"POST /a HTTP/1.1\r\nHost: x\r\nTransfer-Encoding: chunked\r\n\r\n0\r\nGET /b HTTP/1.1\r\n\r\n",
        b"CONNECT a:1 HTTP/1.1\r\nHost: x\r\n\r\n",
        b"GET http://user@a/ HTTP/1.1\r\nHost: x\r\n\r\n",
        b"POST /a HTTP/1.0\r\nTransfer-Encoding: chunked\r\n\r\n0\r\n\r\n",
        b"GET /a HTTP/2.0\r\nHost: x\r\n\r\n",
        b"GET /a\x00 HTTP/1.1\r\nHost: x\r\n\r\n",
        b"get /a HTTP/1.1\r\nHost: x\r\n\r\n",
        b"GET /a HTTP/1.1\r\nHost: x\r\nA: b\x01\r\n\r\n",
        b"GET /a HTTP/1.1\r\nHost: x\r\nExpect: magic\r\n\r\n",
        b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\x03\r\n\r\n",
    ],
)
def test_requests_that_two_parsers_could_read_differently_are_refused(bad: bytes) -> None:
    with pytest.raises(HttpRejected) as rejected:
        frame(bad)
    assert rejected.value.status in {400, 417, 501, 505}


@pytest.mark.parametrize("offer", [b"websocket", b"h2c, WebSocket"])
def test_a_handshake_offers_only_a_websocket_and_is_the_last_request(offer: bytes) -> None:
    framer = HttpFramer(10_000)
    (request,) = framer.feed(GET.replace(b"Host", b"Connection: Upgrade\r\nUpgrade: %b\r\nHost" % offer) + GET)
    assert request.raw.endswith(b"\r\nUpgrade: websocket\r\nConnection: Upgrade\r\n\r\n")
    assert (b"h2c" in request.raw, request.wants_websocket, request.is_last) == (False, True, True)
    assert framer.take_rest() == GET


def test_a_client_cannot_tag_its_request() -> None:
    (request,) = HttpFramer(10_000).feed(GET.replace(b"Host", b"X-Spare-Stream: a b\r\nHost"))
    assert request.raw == GET


@pytest.mark.parametrize(("connection", "is_last"), [(b"Upgrade, HTTP2-Settings", False), (b"upgrade, close", True)])
def test_an_offer_of_http_2_is_not_forwarded(connection: bytes, is_last: bool) -> None:
    """Java's client adds it to every first request, and continues as the reply does. RFC 9110 section 7.8."""
    offer = b"Connection: " + connection + b"\r\nHTTP2-Settings: AAEAAEAA\r\nUpgrade: h2c\r\n"
    first, second = HttpFramer(1000).feed(POST.replace(b"Host", offer + b"Host") + GET)
    assert (first.raw, first.is_last) == (POST, is_last)
    assert second.raw == GET


@pytest.mark.slow
def test_no_line_keeps_the_server_busy() -> None:
    """A head of 32 KiB from one client could otherwise delay all other requests for hours."""
    assert find_slow(frame, HttpRejected, [CHUNKED, POST.replace(b"hello", b"hello" + GET)]) == ""


def test_blanks_around_a_value_are_not_part_of_it() -> None:
    """RFC 9112 section 5.1."""
    padded = POST.replace(b" 5", b" \t 5\t ").replace(b" x", b"x")
    assert frame(padded + GET) == [padded, GET]


def test_limits_are_named() -> None:
    with pytest.raises(HttpRejected) as too_long:
        frame(b"GET /a HTTP/1.1\r\nHost: x\r\nA: " + b"b" * HEAD_BYTES_MAX)
    assert too_long.value.status == 431
    with pytest.raises(HttpRejected) as too_large:
        frame(b"POST /a HTTP/1.1\r\nHost: x\r\nContent-Length: 5000\r\n\r\n", limit=1000)
    assert too_large.value.status == 413
    endless = b"POST /a HTTP/1.1\r\nHost: x\r\nTransfer-Encoding: chunked\r\n\r\n" + b"1\r\na\r\n" * 500
    with pytest.raises(HttpRejected) as endless_chunks:
        frame(endless, limit=1000)
    assert endless_chunks.value.status == 413


@pytest.mark.parametrize("piece_bytes", [1, 1000, 100_000])
@pytest.mark.slow
def test_many_small_chunks_are_merged_however_they_arrive(piece_bytes: int) -> None:
    """The framed port takes the merged form only, and the next request begins to count again."""

    def request(small_chunks: int, rest: bytes = b"") -> bytes:
        head = b"POST /c HTTP/1.1\r\nHost: x\r\nTransfer-Encoding: chunked\r\n\r\n"
        return head + b"1\r\na\r\n" * small_chunks + rest + b"0\r\n\r\n"

    most = request(CHUNKS_MAX)
    more = request(CHUNKS_MAX + 1, b"10000\r\n" + b"b" * 65536 + b"\r\n")
    merged = request(CHUNKS_MAX - 1, b"10000\r\naa" + b"b" * 65534 + b"\r\n2\r\nbb\r\n")
    framer, stream = HttpFramer(200_000), more + most
    pieces = [stream[start : start + piece_bytes] for start in range(0, len(stream), piece_bytes)]
    assert [one.raw for piece in pieces for one in framer.feed(piece)] == [merged, most]
    assert [is_one_request(one, 200_000) for one in (most, merged, more)] == [True, True, False]


def test_trailers_are_dropped() -> None:
    sent = CHUNKED[:-2] + b"Digest: a\r\nX-Forwarded-For: 192.0.2.1\r\n\r\n"
    assert frame(sent + GET) == [CHUNKED, GET]
    assert not is_one_request(sent, 1000)


def test_bytes_after_the_wanted_requests_are_read_later() -> None:
    framer = HttpFramer(1000)
    assert [request.raw for request in framer.feed(GET + POST + GET, count_max=1)] == [GET]
    assert [request.raw for request in framer.feed(b"")] == [POST, GET]


@pytest.mark.parametrize(
    ("head", "is_last"),
    [
        (b"GET / HTTP/1.1\r\nHost: x\r\n\r\n", False),
        (b"GET / HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n", True),
        (b"GET / HTTP/1.0\r\n\r\n", True),
        (b"GET / HTTP/1.0\r\nConnection: keep-alive\r\n\r\n", True),
    ],
)
def test_whether_the_connection_continues(head: bytes, is_last: bool) -> None:
    assert HttpFramer(1000).feed(head)[0].is_last is is_last


_token = st.text("abcdefghijklmnopqrstuvwxyz-", min_size=1, max_size=10).filter(
    lambda name: name not in {"host", "content-length", "transfer-encoding", "upgrade", "expect", "connection"}
)


@given(st.dictionaries(_token, st.text("abc 123;=/", max_size=20), max_size=5), st.binary(max_size=50))
def test_well_formed_requests_end_where_h11_ends_them(headers: dict[str, str], body: bytes) -> None:
    lines = [(b"Host", b"x"), (b"Content-Length", str(len(body)).encode())]
    lines += [(name.encode(), value.strip().encode()) for name, value in headers.items()]
    client = h11.Connection(h11.CLIENT)
    sent = client.send(h11.Request(method="POST", target="/p", headers=lines)) or b""
    sent += (client.send(h11.Data(data=body)) or b"") + (client.send(h11.EndOfMessage()) or b"")
    assert frame(sent + GET) == [sent, GET]


@given(st.binary(max_size=400))
def test_garbage_is_refused_or_waited_for_and_never_forwarded_by_accident(data: bytes) -> None:
    try:
        requests = frame(data, limit=300)
    except HttpRejected:
        return
    assert all(b"HTTP/1." in raw for raw in requests)
