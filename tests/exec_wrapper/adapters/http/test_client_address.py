"""A service sees a peer on loopback only if the client is there."""

import os
import socket
import subprocess
import time
from concurrent.futures import ThreadPoolExecutor

from exec_wrapper.adapters.http.client_address import PEER, add_peer
from exec_wrapper.adapters.http.exchange import exchange
from exec_wrapper.adapters.outside.terminator import require_own_network
from exec_wrapper.protocol.http_messages import parse_request
from tests.needs import need


def peer_seen(headers: str) -> str:
    """Return the address from which a server gets a request."""
    request = parse_request(f"GET / HTTP/1.1\r\nHost: site\r\n{headers}\r\n".encode())
    with socket.create_server(("127.0.0.1", 8000)) as listener, ThreadPoolExecutor(1) as pool:
        listener.settimeout(60)
        reply = pool.submit(exchange, "tcp:127.0.0.1:8000", request, time.monotonic() + 60, 100)
        connection, (peer, *_) = listener.accept()
        with connection:
            connection.sendall(b"HTTP/1.1 204 No Content\r\n\r\n")
            assert reply.result().status == 204
    return peer


def test_only_a_client_on_loopback_arrives_from_there():
    need("busybox", "root")

    def check():
        os.unshare(os.CLONE_NEWNET)
        subprocess.run(["busybox", "ip", "link", "set", "lo", "up"], check=True)
        for _ in range(2):  # Each lane does so.
            require_own_network()
            add_peer()
        for client in ("192.0.2.7", "2001:db8::1", "::12", "127.example", "127.0.0.1, 192.0.2.7", ""):
            assert peer_seen(f"X-Forwarded-For: {client}\r\n") == PEER
        assert peer_seen("") == peer_seen("Not-X-Forwarded-For: 127.0.0.1\r\n") == PEER
        for client in ("127.0.0.1", "::1"):
            assert peer_seen(f"x-forwarded-for: {client}\r\n") == "127.0.0.1"

    with ThreadPoolExecutor(1) as pool:  # The network belongs to this thread.
        pool.submit(check).result()
