"""The end of a reply on a real socket. Source: RFC 9112, section 8."""

import socket
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import pytest

from exec_wrapper.adapters.daemons.connection import ClientConnection
from exec_wrapper.adapters.errors import RequestFailed
from exec_wrapper.adapters.http.exchange import exchange
from exec_wrapper.protocol.description import Description
from exec_wrapper.protocol.http_messages import parse_request

REQUEST = parse_request(b"POST / HTTP/1.1\r\nHost: site\r\nContent-Length: 6\r\n\r\nunread")


@pytest.mark.parametrize(
    ("header", "size", "shuts_down", "status"),
    [
        (b"Content-Length: 4", 4, False, 200),
        (b"Connection: close", 4, True, 200),
        (b"Connection: close", 50_000_000, True, 502),
    ],
)
def test_a_reset_does_not_complete_a_reply(header: bytes, size: int, shuts_down: bool, status: int) -> None:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        description = Description("site", f"tcp:127.0.0.1:{listener.getsockname()[1]}")
        with closing(ClientConnection(description, REQUEST, size)) as client:
            with listener.accept()[0] as server:
                server.send(b"HTTP/1.0 200 OK\r\n%b\r\n\r\n%b" % (header, bytes(size)), socket.MSG_DONTWAIT)
                if shuts_down:
                    server.shutdown(socket.SHUT_WR)
            while not client.is_over and client.is_ready(60):
                client.receive()
            assert client.reply().status == status


def test_nor_does_it_for_a_replaceable_server() -> None:
    with socket.create_server(("127.0.0.1", 0)) as listener, ThreadPoolExecutor() as pool:
        reply = pool.submit(exchange, f"tcp:127.0.0.1:{listener.getsockname()[1]}", REQUEST, time.monotonic() + 60, 99)
        with listener.accept()[0] as server:
            server.recv(1)
            server.send(b"HTTP/1.0 200 OK\r\n\r\nhalf")
        with pytest.raises(RequestFailed, match="reset"):
            reply.result()
