"""Starts kept_site.py as the kept server of a `DaemonCell`, and sends it expressions."""

import ast
import sys
from collections import defaultdict
from dataclasses import replace

from exec_wrapper.protocol import outside_messages as m
from exec_wrapper.protocol import streams
from exec_wrapper.protocol.description import OutsideRule
from exec_wrapper.protocol.streams import DATA, Event, Tag, Visit
from replica_manager.proxy.gateway import core
from tests.exec_wrapper.adapters.daemons.conftest import HERE, DaemonCell, reply_to
from tests.exec_wrapper.adapters.outside.replicas import HOST, body


def begin(cell: DaemonCell, timeout_ms: int = 60_000, codes=("", ""), change=lambda kept: kept) -> None:
    """Each replica's server runs its one of `codes` at its start."""
    for code in codes:
        plain = cell.describe()
        command = [sys.executable, "-S", str(HERE / "kept_site.py"), plain.http_address.removeprefix("unix:")]
        server = replace(plain.processes[0], command=command, stop_signal="SIGTERM", environment={"AT_START": code})
        kept = replace(plain, processes=[server], read_prefixes=[], keeps_server=True, request_timeout_ms=timeout_ms)
        kept = replace(kept, outside=[OutsideRule(f"http://{HOST}/charge", ["POST"], m.EFFECT)])
        cell.active = [*getattr(cell, "active", ()), cell.start(change(kept))]


def post(expression: str, data: bytes = b"") -> bytes:
    content = expression.encode() + b"\n" + data
    return b"POST / HTTP/1.1\r\nHost: site\r\nContent-Length: %d\r\n\r\n%b" % (len(content), content)


def ask(cell: DaemonCell, expression: str, data: bytes = b""):
    return ast.literal_eval(body(reply_to(cell, post(expression, data))))


def through_gateway(cell: DaemonCell, *expressions: str) -> list:
    """Submit requests at the same time."""
    for number, expression in enumerate(expressions):
        cell.gateway.submit(number, post(expression), cell.now_us // 1000)
    cell.wait(3)
    replies: list[core.Reply] = sorted(cell.replies)
    cell.replies.clear()
    return [ast.literal_eval(body(one.reply)) for one in replies]


STREAM_SITE = r"""
peers, gone, bell = [], [], threading.Event()
def stay(self, head, on_input=lambda data: say(data), greeting=b''):
    self.wfile.write(head + b'\r\n\r\n' + greeting)
    peers.append(self.wfile)
    while data := self.rfile.read1():
        on_input(data)
    peers.remove(self.wfile), gone.append(1)
def say(data):
    for peer in peers: peer.write(data)
def ws(self, **options):
    stay(self, b'HTTP/1.1 101 Switching Protocols\r\nUpgrade: websocket\r\nConnection: upgrade', **options)
def events(self):
    stay(self, b'HTTP/1.1 200 OK\r\nContent-Type: text/event-stream')
"""
UPGRADE = b"Upgrade: websocket\r\nHost:"


class Listener:
    def __init__(self, cell: DaemonCell, name: str = "a") -> None:
        self._cell, self.name, self._count = cell, name * 16, 0
        self.output, self.ends, self.receipt = defaultdict(bytes), {}, ""

    def ask(self, expression: str) -> tuple[str, bytes]:
        self._count += 1
        name, request = f"{self._count:016}", post(expression)
        request = request.replace(b"Host:", UPGRADE) if expression.startswith("ws") else request
        return name, reply_to(self._cell, streams.tagged(request, Tag(self.name, name)))

    def ask_for_events(self) -> str:
        """Open a stream as an EventSource does."""
        request = b"GET /events(self) HTTP/1.1\r\nHost: site\r\nAccept: text/event-stream\r\n\r\n"
        reply_to(self._cell, streams.tagged(request, Tag(self.name, "e" * 16)))
        return "e" * 16

    def open(self, expression: str) -> str:
        name, reply = self.ask(expression)
        self.token = streams.token_in(reply)
        assert self.token, reply
        return name

    def visit(self, *events: Event, starts_over: bool = False) -> streams.Visited:
        visit = Visit(self.name, b"".join(one.encode() for one in events), starts_over, self.receipt)
        visited = streams.decode_visited(reply_to(self._cell, visit.encode()))
        self.receipt = visited.receipt
        for kind, name, data in streams.events_in(visited.events):
            assert name not in self.ends
            self.output[name] += data
            self.ends |= {} if kind == DATA else {name: kind}
        return visited

    def body(self, name: str) -> bytes:
        return self.output[name].partition(b"\r\n\r\n")[2]
