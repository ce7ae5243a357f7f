"""An HTTP listener with TLS, the PROXY protocol and large values, on real sockets."""

import asyncio
import contextlib
import random
import socket
import ssl
from collections.abc import Callable
from ipaddress import ip_network
from pathlib import Path

import pytest

from replica_manager.intake.arrival import BYTES_PER_S_MIN, PARTIAL_MS_MAX, Arrival, HeldBytes
from replica_manager.intake.front_door import FrontDoor
from replica_manager.intake.http_framing import HttpFramer, HttpRejected
from replica_manager.intake.http_listener import HttpListener
from replica_manager.intake.http_replies import ends_connection
from replica_manager.intake.site_certificate import SiteCertificate
from replica_manager.intake.value_spool import ValueSpool
from replica_manager.protocol.large_values import LARGE_BYTES, collect, is_view
from replica_manager.protocol.requests import Outcome, Submission
from replica_manager.system import event_loop
from replica_manager.system.errors import CertificateUnusable
from tests.replica_manager.intake.certificates import issue
from tests.replica_manager.intake.served_port import TIMEOUT_S, Run, ServicePort
from tests.waiting import eventually

GET = b"GET / HTTP/1.1\r\nHost: x\r\n\r\n"
PROXY_LINE = b"PROXY TCP4 192.0.2.7 10.0.0.1 4711 80\r\n"
LOOPBACK = (ip_network("127.0.0.0/8"),)
BODY = random.Random(1).randbytes(5 * LARGE_BYTES)


def talk(client: Callable[[socket.socket], bytes], run: Run = asyncio.run, **door: object) -> tuple[bytes, list[str]]:
    """Return what `client` returns, and why connections were rejected.

    The service answers with the request, in a reply that ends with its connection.
    """

    async def main() -> tuple[bytes, list[str]]:
        loop, rejected = asyncio.get_running_loop(), list[str]()
        loop.set_exception_handler(lambda _, context: rejected.append(f"uncaught: {context}"))
        spool = ValueSpool(None, rejected.append)

        def echo(submission: Submission) -> tuple[Outcome, bytes]:
            assert is_view(submission.payload) == (len(submission.payload) > LARGE_BYTES)
            return Outcome.ANSWERED, collect(spool.new_buffer, b"HTTP/1.1 200 OK\r\n\r\n", submission.payload)

        settings = FrontDoor(new_buffer=spool.new_buffer, **door)
        listener = HttpListener(ServicePort(echo), 2 * len(BODY), 4, rejected.append, lambda: 0.0, settings)
        server = await loop.create_server(listener.connection, "127.0.0.1", 0)
        with contextlib.closing(server), socket.create_connection(server.sockets[0].getsockname(), TIMEOUT_S) as link:
            result = await asyncio.to_thread(client, link)
        await eventually(lambda: not listener.connections)
        assert listener.held.byte_count == listener.held.spooled_bytes == 0
        return result.removeprefix(b"HTTP/1.1 200 OK\r\n\r\n"), rejected

    return run(main())


def sending(data: bytes, tls: ssl.SSLContext | None = None, before: bytes = b"") -> Callable[[socket.socket], bytes]:
    def client(link: socket.socket) -> bytes:
        link.sendall(before, socket.MSG_MORE)  # in one segment with what follows
        if tls is not None:
            link = tls.wrap_socket(link, server_hostname="localhost", suppress_ragged_eofs=False)
        with link, link.makefile("rb") as stream:
            link.sendall(data)
            return stream.read()

    return client


def certificate_in(directory: Path) -> SiteCertificate:
    return SiteCertificate(directory / "site.crt", directory / "site.key")


def chunked(body: bytes, size: int) -> bytes:
    chunks = (body[at : at + size] for at in range(0, len(body), size))
    head = b"PUT / HTTP/1.1\r\nHost: x\r\nTransfer-Encoding: chunked\r\n\r\n"
    return head + b"".join(b"%x\r\n%b\r\n" % (len(chunk), chunk) for chunk in chunks) + b"0\r\n\r\n"


UPLOAD = b"PUT / HTTP/1.1\r\nHost: x\r\nContent-Length: %d\r\n\r\n" % len(BODY) + BODY


@pytest.mark.parametrize("run", [asyncio.run, event_loop.run])
@pytest.mark.parametrize("is_https", [False, True])
@pytest.mark.slow
def test_a_large_request_and_its_large_reply_pass_through_files(run: Run, is_https: bool, tmp_path: Path) -> None:
    tls = issue(tmp_path) if is_https else None
    certificate = certificate_in(tmp_path) if is_https else None
    assert talk(sending(UPLOAD, tls), run, certificate=certificate) == (UPLOAD, [])


@pytest.mark.parametrize("chunk_bytes", [512, 70_001, len(BODY)])
@pytest.mark.parametrize("read_bytes", [9_973, 300_000])
def test_a_large_chunked_request_ends_where_it_ends_however_it_arrives(chunk_bytes: int, read_bytes: int) -> None:
    request = chunked(BODY, chunk_bytes)
    stream, framer = request + GET, HttpFramer(len(request))
    reads = (stream[at : at + read_bytes] for at in range(0, len(stream), read_bytes))
    assert [one.raw for data in reads for one in framer.feed(data)] == [request, GET]
    with pytest.raises(HttpRejected, match="exceeds"):
        HttpFramer(len(request) - 1).feed(request)


def test_one_byte_over_the_limit_is_refused_before_the_body() -> None:
    head = UPLOAD[: -len(BODY)]
    assert HttpFramer(len(UPLOAD)).feed(head) == []
    with pytest.raises(HttpRejected) as rejected:
        HttpFramer(len(UPLOAD) - 1).feed(head)
    assert rejected.value.status == 413


def test_uploads_beyond_the_spool_are_asked_to_retry() -> None:
    reply, rejected = talk(sending(UPLOAD), spool_bytes_max=2 * LARGE_BYTES)
    assert reply.startswith(b"HTTP/1.1 503")
    assert rejected == [f"more than {2 * LARGE_BYTES} bytes of incomplete requests"]


def test_a_slow_upload_has_time_while_it_moves() -> None:
    arrival = Arrival(HeldBytes())
    for second in range(600):
        arrival.hold(second * BYTES_PER_S_MIN)
        arrival.note(is_partial=True, is_new=False, now_ms=1000 * second)
        assert not arrival.is_late(1000 * second + 999)
    assert arrival.is_late(600_000 + PARTIAL_MS_MAX)


def test_the_proxy_protocol_comes_before_tls(tmp_path: Path) -> None:
    tls = issue(tmp_path)
    door = {"forwards_headers": True, "has_proxy_protocol": True, "trusted_proxies": LOOPBACK}
    forged = GET.replace(b"Host", b"X-Forwarded-For: 10.0.0.9\r\nHost")
    seen, _ = talk(sending(forged, tls, PROXY_LINE), certificate=certificate_in(tmp_path), **door)
    assert seen == GET[:-2] + b"X-Forwarded-For: 192.0.2.7\r\nX-Forwarded-Proto: https\r\n\r\n"


def test_a_trusted_proxy_must_send_the_header_and_no_other_client_may() -> None:
    door = {"forwards_headers": True, "has_proxy_protocol": True}
    assert talk(sending(GET), trusted_proxies=LOOPBACK, **door) == (
        b"",
        ["a trusted proxy sent no PROXY protocol header"],
    )
    others = (ip_network("10.0.0.0/8"),)
    assert talk(sending(PROXY_LINE + GET), trusted_proxies=others, **door)[0].startswith(b"HTTP/1.1 400")
    assert b"X-Forwarded-For: 127.0.0.1\r\n" in talk(sending(GET), trusted_proxies=others, **door)[0]


def test_by_default_headers_pass_unchanged() -> None:
    request = GET.replace(b"Host", b"X-Forwarded-For: 10.0.0.9\r\nHost")
    assert talk(sending(request)) == (request, [])


def test_a_plain_client_of_an_https_address_gets_an_explanation(tmp_path: Path) -> None:
    issue(tmp_path)
    reply, rejected = talk(sending(GET), certificate=certificate_in(tmp_path))
    assert reply.endswith(b"this address requires HTTPS\n")
    assert rejected == ["TLS failed: HTTP_REQUEST"]


@pytest.mark.parametrize("run", [asyncio.run, event_loop.run])
def test_a_refusal_reaches_a_client_over_tls(run: Run, tmp_path: Path) -> None:
    tls = issue(tmp_path)
    too_large = b"PUT / HTTP/1.1\r\nHost: x\r\nContent-Length: 99999999\r\n\r\n" + BODY
    reply, rejected = talk(sending(too_large, tls), run, certificate=certificate_in(tmp_path))
    assert reply.startswith(b"HTTP/1.1 413")
    assert len(rejected) == 1


@pytest.mark.parametrize(
    ("damage", "reason"),
    [
        (lambda directory: (directory / "site.key").unlink(), "No such file"),
        (lambda directory: (directory / "site.crt").write_text("x"), "no certificate in PEM format"),
        (lambda directory: (directory / "site.key").write_text("x"), "no usable key"),
        (lambda directory: issue(directory, passphrase=b"secret"), "encrypted"),
        (lambda directory: issue(directory, days=-1), "expired"),
    ],
)
def test_a_bad_new_certificate_is_named_once_and_the_former_one_stays(
    damage: Callable[[Path], object], reason: str, tmp_path: Path
) -> None:
    former = issue(tmp_path)
    certificate = certificate_in(tmp_path)
    damage(tmp_path)
    assert not certificate.maybe_reload()
    with pytest.raises(CertificateUnusable, match=reason):
        certificate.maybe_reload()
    assert not certificate.maybe_reload()
    assert talk(sending(GET, former), certificate=certificate) == (GET, [])
    renewed = issue(tmp_path)
    assert [certificate.maybe_reload() for _ in range(3)] == [False, True, False]
    assert talk(sending(GET, renewed), certificate=certificate) == (GET, [])


@pytest.mark.parametrize(
    ("sent", "ordered"),
    [
        (b"GET / HTTP/1.1\r\nHost: x\r\nConnection: Upgrade\r\nUpgrade: TLS/1.2", b"GET / HTTP/1.1\r\nHost: x"),
        (b"GET http://a:81/b?c HTTP/1.1\r\nHost: x", b"GET /b?c HTTP/1.1\r\nHost: a:81"),
        (b"GET HTTPS://a?c HTTP/1.0", b"GET /?c HTTP/1.0\r\nHost: a"),
        ("GET /?q=grüße HTTP/1.1\r\nHost: x".encode(), b"GET /?q=gr%C3%BC%C3%9Fe HTTP/1.1\r\nHost: x"),
    ],
)
def test_a_head_is_ordered_in_the_form_that_every_web_server_reads(sent: bytes, ordered: bytes) -> None:
    assert [one.raw for one in HttpFramer(1000).feed(sent + b"\r\n\r\n")] == [ordered + b"\r\n\r\n"]


@pytest.mark.parametrize("target_bytes", [17_000, 40_000])
def test_a_long_target_is_reported_as_such(target_bytes: int) -> None:
    with pytest.raises(HttpRejected) as rejected:
        HttpFramer(100_000).feed(GET.replace(b"/", b"/" * target_bytes, 1))
    assert rejected.value.status == 414


def test_a_client_of_http_1_0_gets_no_interim_reply() -> None:
    framer = HttpFramer(1000)
    assert framer.feed(b"PUT / HTTP/1.0\r\nExpect: 100-continue\r\nContent-Length: 1\r\n\r\n") == []
    assert not framer.wants_continue


@pytest.mark.parametrize(
    ("head", "is_head_request", "ends"),
    [
        (b"HTTP/1.1 200 OK\r\nContent-Length: 0", False, False),
        (b"HTTP/1.1 200 OK\r\nTransfer-Encoding: Chunked", False, False),
        (b"HTTP/1.1 304 Not Modified", False, False),
        (b"HTTP/1.1 200 OK", True, False),
        (b"HTTP/1.1 100 Continue\r\n\r\nHTTP/1.1 200 OK\r\nContent-Length: 0", False, False),
        (b"HTTP/1.1 200 OK\r\nX-Content-Length: 0", False, True),
        (b"HTTP/1.0 200 OK\r\nContent-Length: 0", False, True),
        (b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\nConnection: Close", False, True),
    ],
)
def test_whether_a_reply_ends_its_connection(head: bytes, is_head_request: bool, ends: bool) -> None:
    assert ends_connection(head + b"\r\n\r\n", is_head_request=is_head_request) is ends
