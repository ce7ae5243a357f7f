"""How far a kept server gets with a long reply does not depend on real time."""

import socket
from dataclasses import replace

import pytest

from tests.exec_wrapper.adapters.daemons.conftest import DaemonCell
from tests.exec_wrapper.adapters.daemons.kept_cell import ask, begin, post

pytestmark = pytest.mark.slow

ADDRESS = "tcp:127.0.0.1:8080"
OVER_TCP = "sys.argv[1], socketserver.ThreadingUnixStreamServer = ('127.0.0.1', 8080), socketserver.ThreadingTCPServer"


def over_tcp(kept):
    return replace(kept, http_address=ADDRESS, processes=[replace(kept.processes[0], ready_address=ADDRESS)])


def test_the_kernel_takes_a_long_reply_at_once(cell: DaemonCell) -> None:
    begin(cell, codes=(OVER_TCP, OVER_TCP), change=over_tcp)
    reply = r"b'HTTP/1.1 200 OK\r\nContent-Length: 20000000\r\n\r\n' + bytes(20_000_000)"
    cell.decide(post(f"notes.append(self.request.send({reply}, {socket.MSG_DONTWAIT:d}))"))
    assert ask(cell, "notes[0]") > 20_000_000
