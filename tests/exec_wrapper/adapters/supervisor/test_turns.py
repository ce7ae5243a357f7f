"""What a blocked thread sees does not depend on how fast it wakes."""

import errno
import subprocess
import sys
from pathlib import Path

import pytest

from exec_wrapper.protocol.description import Process
from replica_manager.deploy.machine.loopback_ports import free_port
from tests.exec_wrapper.adapters.http.conftest import USER, Sites, execute, post
from tests.exec_wrapper.adapters.shim.supervised import supervised

pytestmark = [pytest.mark.slow, pytest.mark.needs("gcc", "mounts")]

READER = """
import socket, sys
listener = socket.create_server(("127.0.0.1", int(sys.argv[1])))
while True:
    with listener.accept()[0] as link:
        sizes = []
        while (piece := link.recv(1 << 20)) and not piece.endswith(b"!"):
            sizes.append(len(piece))
        if piece:
            link.sendall(b"HTTP/1.1 200 OK\\r\\n\\r\\n%a" % sizes)
"""


def test_a_woken_thread_does_not_race_with_the_one_that_has_the_turn(shim_library: str, tmp_path: Path) -> None:
    program, place = tmp_path / "races", tmp_path / "files"
    place.mkdir()
    subprocess.run(["gcc", "-pthread", "-o", program, Path(__file__).with_name("races.c")], check=True)
    assert supervised([str(program)], shim_library, place).splitlines() == [
        "both: 2 2 2",
        "taken back: 0",
        f"signal: {-errno.EINTR} {-errno.EINTR}",
        "bytes: 100",
    ]


def test_a_large_request_always_arrives_in_the_same_pieces(sites: Sites) -> None:
    port = free_port()
    address = f"tcp:127.0.0.1:{port}"
    server = Process("app", [sys.executable, "-S", "-c", READER, str(port)], USER, ready_address=address)
    adapter = sites.start(periodic=[], keeps_server=True, http_address=address, processes=[server])
    (reply,) = {execute(adapter, post("/", b"x" * 2_000_000 + b"!")).reply for _ in range(10)}
    assert reply.startswith(b"HTTP/1.1 200 ")
