"""What the service learns about a client, and which proxies are trusted."""

import struct
from ipaddress import ip_address, ip_network

import pytest
from hypothesis import given
from hypothesis import strategies as st

from replica_manager.intake.forwarding import ADDED_BYTES_MAX, ForwardedHeaders, Origin
from replica_manager.intake.http_framing import HttpFramer
from replica_manager.intake.http_payloads import UntrustedPayloads, is_one_request
from replica_manager.intake.proxy_protocol import ProxyHeaderError, read_proxy_header
from replica_manager.protocol.identifiers import ClientId
from replica_manager.protocol.large_values import MemoryBuffer
from replica_manager.protocol.requests import Submission
from tests.replica_manager.core.lockstep_cell import RecordingSink
from tests.replica_manager.intake.served_port import ServicePort

TRUSTED = [ip_network("10.0.0.0/24")]
V2 = b"\r\n\r\n\x00\r\nQUIT\n"
V4_ADDRESSES = bytes((192, 0, 2, 7, 10, 0, 0, 1, 1, 2, 0, 80))


def told(peer: str, *lines: bytes) -> list[bytes]:
    return ForwardedHeaders(Origin(ip_address(peer)), TRUSTED)(list(lines))


def version_2(command: int, family: int, body: bytes) -> bytes:
    return V2 + struct.pack(">BBH", command, family, len(body)) + body


@pytest.mark.parametrize(
    "claim",
    [
        b"X-Forwarded-For: 10.0.0.9",
        b"x-forwarded-proto: https",
        b"X_Forwarded_For: 10.0.0.9",
        b"X-Forwarded-Host: other",
        b"X-Forwarded-Ssl: on",
        b"Forwarded: for=10.0.0.9",
        b"X-Real-IP: 10.0.0.9",
        b"Client-IP: 10.0.0.9",
    ],
)
def test_forwarded_headers_from_a_client_are_removed(claim: bytes) -> None:
    assert told("192.0.2.7", b"Host: x", claim) == [
        b"Host: x",
        b"X-Forwarded-For: 192.0.2.7",
        b"X-Forwarded-Proto: http",
    ]


@pytest.mark.parametrize(
    ("chains", "client"),
    [
        ([], b"10.0.0.1"),
        ([b"192.0.2.7"], b"192.0.2.7"),
        ([b"10.0.0.3, 192.0.2.7"], b"192.0.2.7"),
        ([b"198.51.100.1, 192.0.2.7:4711", b"10.0.0.2"], b"192.0.2.7"),
        ([b"[2001:DB8::1]:80"], b"2001:db8::1"),
        ([b"::ffff:192.0.2.7"], b"192.0.2.7"),
        ([b"fe80::1%<script>"], b"fe80::1"),
        ([b"192.0.2.7, unknown"], b"10.0.0.1"),
    ],
)
def test_a_trusted_proxy_is_believed_up_to_the_first_untrusted_address(chains: list[bytes], client: bytes) -> None:
    lines = [b"X-Forwarded-For: " + chain for chain in chains]
    assert told(
        "10.0.0.1", *lines, b"X-Forwarded-Proto: HTTPS", b"X-Forwarded-Host: a", b"X_Forwarded_For: 1.1.1.1"
    ) == [
        b"X-Forwarded-Host: a",
        b"X-Forwarded-For: " + client,
        b"X-Forwarded-Proto: https",
    ]


def test_a_request_of_the_largest_size_passes_a_server_with_the_lines_that_the_proxy_added() -> None:
    request = b"PUT / HTTP/1.1\r\nHost: x\r\nContent-Length: 1\r\n\r\nx"
    origin = Origin(ip_address("ffff:" * 7 + "ffff"), is_https=True)
    (edited,) = HttpFramer(len(request), edit=ForwardedHeaders(origin, ())).feed(request)
    assert is_one_request(edited.raw, len(request) + ADDED_BYTES_MAX)


def test_a_framed_client_that_is_not_trusted_cannot_name_a_client() -> None:
    port = ServicePort()
    port.held = []
    forged = Submission(ClientId(bytes(24)), 1, b"GET / HTTP/1.1\r\nX-Forwarded-For: 10.0.0.9\r\nHost: x\r\n\r\n")
    UntrustedPayloads(port, 1000, MemoryBuffer).submit(RecordingSink(), forged)
    assert [one.payload for one in port.submissions] == [b"GET / HTTP/1.1\r\nHost: x\r\n\r\n"]


@pytest.mark.parametrize(
    ("header", "address", "is_https"),
    [
        (b"PROXY TCP4 192.0.2.7 10.0.0.1 4711 80\r\n", "192.0.2.7", False),
        (b"PROXY TCP6 2001:db8::1 ::1 4711 80\r\n", "2001:db8::1", False),
        (b"PROXY UNKNOWN\r\n", None, False),
        (version_2(0x21, 0x11, V4_ADDRESSES), "192.0.2.7", False),
        (version_2(0x21, 0x11, V4_ADDRESSES + b"\x04\x00\x01x\x20\x00\x05\x01\x00\x00\x00\x00"), "192.0.2.7", True),
        (version_2(0x21, 0x21, ip_address("2001:db8::1").packed + bytes(20)), "2001:db8::1", False),
        (version_2(0x20, 0x11, V4_ADDRESSES), None, False),
    ],
)
def test_a_proxy_header_is_read_when_it_is_complete(header: bytes, address: str | None, is_https: bool) -> None:
    assert all(read_proxy_header(header[:end]) is None for end in range(len(header)))
    assert read_proxy_header(header + b"GET") == (
        Origin(ip_address(address) if address else None, is_https),
        len(header),
    )


@pytest.mark.parametrize(
    "data",
    [
        b"GET / HTTP/1.1\r\n",
        b"PROXY TCP4 999.0.2.7 10.0.0.1 4711 80\r\n",
        b"PROXY TCP4 192.0.2.7\r\n",
        b"PROXY UNKNOWN" + b" " * 100,
        version_2(0x31, 0x11, V4_ADDRESSES),
        version_2(0x21, 0x21, V4_ADDRESSES),
    ],
)
def test_anything_else_is_refused(data: bytes) -> None:
    with pytest.raises(ProxyHeaderError):
        read_proxy_header(data)


@given(st.integers(0, 255), st.binary(max_size=60))
def test_no_content_of_a_binary_header_raises_another_error(family: int, body: bytes) -> None:
    try:
        found = read_proxy_header(version_2(0x21, family, body))
    except ProxyHeaderError:
        return
    assert found is not None
    assert found[1] == 16 + len(body)
