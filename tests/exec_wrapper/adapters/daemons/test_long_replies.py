"""How far a kept server gets with a long reply does not depend on real time."""

import socket
from dataclasses import replace

import pytest

from exec_wrapper.protocol.streams import DATA, Event
from tests.exec_wrapper.adapters.daemons.conftest import DaemonCell
from tests.exec_wrapper.adapters.daemons.kept_cell import STREAM_SITE, Listener, ask, begin, post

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


@pytest.mark.parametrize(
    ("count", "calls_itself", "is_cut"), [(2000, False, False), (2000, True, True), (20_000, False, True)]
)
def test_few_writes_to_clients_are_points_unless_the_server_may_be_its_own_client(cell, count, calls_itself, is_cut):
    begin(cell, codes=[OVER_TCP + STREAM_SITE] * 2, change=over_tcp)
    listener = Listener(cell)
    name = listener.open(f"ws(self, on_input=lambda data: [say(data) for _ in range({count})])")
    if calls_itself:
        ask(cell, "__import__('socket').create_connection(sys.argv[1]).close()")
    listener.visit()
    listener.visit(Event(DATA, name, b"x"))
    assert (len(listener.body(name)) < count) == is_cut
