"""Simulates streams: real listeners, leases and tables, between a cell that loses outcomes and a server that crashes.

Whatever happens, each side gets a prefix of what the other has sent. In the end, both have the same open streams, and
nothing is missing on these. Source: docs/internals/rules/streams.md.
"""

import heapq
import itertools
import random
import select
import socket
from collections.abc import Callable
from contextlib import ExitStack, closing, suppress
from functools import partial
from pathlib import Path
from unittest.mock import patch

from exec_wrapper.adapters.daemons.connection import ClientConnection
from exec_wrapper.adapters.daemons.streams import visits
from exec_wrapper.adapters.daemons.streams.leases import Leases
from exec_wrapper.adapters.daemons.streams.table import StreamTable
from exec_wrapper.protocol import http_messages as http
from exec_wrapper.protocol import streams
from exec_wrapper.protocol.description import Description
from exec_wrapper.service_adapter import RequestContext
from replica_manager.intake import stream_visits
from replica_manager.intake.stream_visits import StreamVisits
from replica_manager.protocol.identifiers import ClientId
from replica_manager.protocol.requests import Outcome, Submission

HANDSHAKE = b"GET / HTTP/1.1\r\nUpgrade: websocket\r\n\r\n"
SWITCH = b"HTTP/1.1 101 Switching Protocols\r\n\r\n"
BATCH_BYTES = 300
WEIGHTS = {"open": 30, "send": 80, "write": 160, "shut": 8, "leave": 6, "end": 6, "hold": 4, "crash": 1, "restore": 1}
FAULTY_S, QUIET_S = 90.0, 3.0 * streams.LEASE_S


class Link:
    """Both ends of one stream; a `StreamClient`."""

    def __init__(self, listener: StreamVisits) -> None:
        self.listener, self.name = listener, ""
        self.server: socket.socket | None = None
        self.client_sent = self.client_got = self.server_sent = self.server_got = b""
        self.is_open = self.has_ended = self.is_complete = False
        self.is_shut = self.has_read_end = False
        """Whether the client has ended its input, and whether the server has read that."""

    def on_output(self, data: bytes) -> None:
        assert not self.has_ended
        self.client_got += data

    def on_end(self, is_complete: bool) -> None:
        self.is_open, self.has_ended, self.is_complete = False, True, is_complete

    def on_input_taken(self) -> None:
        pass

    def read(self) -> None:
        with suppress(BlockingIOError):
            while self.server is not None:
                try:
                    data = self.server.recv(65536)
                except ConnectionResetError:
                    data = b""
                self.server_got += data
                if not data:
                    self._on_end_of_input(self.server)
                    return

    def _on_end_of_input(self, server: socket.socket) -> None:
        poll = select.poll()
        poll.register(server, select.POLLHUP)
        if poll.poll(0):
            self.hang_up()
        else:
            self.has_read_end = True

    def hang_up(self) -> None:
        if self.server is not None:
            self.server.close()
        self.server = None

    def check(self) -> None:
        got, arrived = self.client_got.partition(b"\r\n\r\n")[2], self.server_got.partition(b"\r\n\r\n")[2]
        assert self.server_sent.startswith(got), "H4: the client has got wrong output"
        assert self.client_sent.startswith(arrived), "H4: the server has got wrong input"
        assert self.is_open == (self.server is not None), "H5: only one side has closed"
        assert got == self.server_sent or not (self.is_open or self.is_complete), "output is missing"
        assert arrived == self.client_sent or not (self.is_open or self.has_read_end), "input is missing"
        assert self.is_shut or not self.has_read_end, "H5: the server has read an end that the client has not sent"
        assert self.has_read_end or not (self.is_shut and self.is_open), "H5: the end of the input is missing"


class Simulation:
    """It is the `IntakePort` of the listeners."""

    def __init__(self, seed: int, directory: Path) -> None:
        self._chance, self._path = random.Random(seed), str(directory / f"{seed}.sock")
        self._description = Description("chat", "unix:" + self._path)
        self._now_s, self._timers, self._numbers = 0.0, [], itertools.count(1)
        self._stored: dict[str, bytes] = {}
        self._backups: list[dict[str, bytes]] = [{}]
        self._life, self._table, self._bell = 1, StreamTable(), visits.Bell()
        self._held_until_s = 0.0
        self._late: dict[ClientId, bytes] = {}
        """Visits without an outcome that may yet be executed."""
        self._listeners: list[StreamVisits] = []
        self.links: list[Link] = []

    def run(self) -> None:
        with ExitStack() as stack:
            self._server = stack.enter_context(closing(socket.create_server(self._path, family=socket.AF_UNIX)))
            stack.callback(self._crash)
            stack.enter_context(patch.object(stream_visits, "_random_id", lambda: self._chance.randbytes(8).hex()))
            self._listeners = [StreamVisits(self, 1000, self._later) for _ in range(2)]
            for listener in self._listeners:
                listener.on_news(True, "")
            for _ in range(400):
                self._later(self._chance.uniform(0, FAULTY_S), self._act)
            for tick in range(int(FAULTY_S + QUIET_S)):
                self._later(tick, self._execute)
            while self._timers and self._now_s < FAULTY_S + QUIET_S:
                self._now_s, _, action = heapq.heappop(self._timers)
                action()
            for link in self.links:
                link.check()
        self._table.close()

    def _later(self, delay_s: float, action: Callable[[], None]) -> None:
        heapq.heappush(self._timers, (self._now_s + delay_s, next(self._numbers), action))

    def _is_faulty(self, share: float) -> bool:
        return self._now_s < FAULTY_S and self._chance.random() < share

    def _soon(self, action: Callable[[], None]) -> None:
        delay_s = 1.2 * streams.LEASE_S if self._is_faulty(0.001) else self._chance.expovariate(5)
        self._later(delay_s, action)

    # ── clients and the server ──

    def _act(self) -> None:
        (kind,) = self._chance.choices(list(WEIGHTS), list(WEIGHTS.values()))
        live = [link for link in self.links if link.is_open or link.server]
        link, data = self._chance.choice(live) if live else None, self._chance.randbytes(self._chance.choice([5, 900]))
        if kind == "hold":
            self._held_until_s = self._now_s + 2
        elif kind == "restore":
            self._crash()
            self._stored = dict(self._chance.choice(self._backups[-5:]))
        elif kind == "crash":
            self._crash()
        elif kind == "open" or link is None:
            self._open(Link(self._chance.choice(self._listeners)))
        elif kind == "send" and link.is_open and not link.is_shut:
            link.client_sent += data
            link.listener.send(link.name, data)
        elif kind == "shut" and link.is_open:
            link.is_shut = True
            link.listener.shut(link.name)
        elif kind == "leave":
            self._leave(link)
        elif link.server is not None:
            link.server.sendall(data)
            link.server_sent += data
            if kind == "end":
                link.hang_up()
            self._execute()

    def _open(self, link: Link) -> None:
        link.name, payload = link.listener.begin(link, HANDSHAKE)
        self.links.append(link)

        def accept(leases: Leases) -> None:
            request = http.parse_request(payload)
            tag, connection = streams.tag_in(request.lines), ClientConnection(self._description, request, 1 << 20, True)
            link.server = self._server.accept()[0]
            link.server.sendall(SWITCH)
            link.server.setblocking(False)
            self._table.add(tag, token := leases.grant(tag.listener), connection, 1 << 20)
            self._soon(partial(on_reply, token))

        def on_reply(token: str) -> None:
            if self._is_faulty(0.05):
                self._leave(link)
            elif not link.has_ended:
                link.is_open = True
                link.listener.opened(link.name, token)

        self._soon(partial(self._execute, accept))

    def _leave(self, link: Link) -> None:
        link.is_open, link.has_ended = False, True
        link.listener.close(link.name)

    def _crash(self) -> None:
        self._table.close()
        self._life, self._table = self._life + 1, StreamTable()
        for link in self.links:
            link.hang_up()

    # ── the cell ──

    def _execute(self, work: Callable[[Leases], None] | None = None, visit: streams.Visit | None = None) -> bytes:
        """Do what `KeptServer` does for one ordered request."""
        context = RequestContext(next(self._numbers), round(self._now_s * 1e6), self._chance.randbytes(8))
        leases, is_held = Leases(self._stored, context, self._life), visit and self._now_s < self._held_until_s
        if visit:
            visits.begin(visit, leases)
        leases.expire()
        if not is_held:
            self._run(leases, work, visit)
        reply = visits.answer(visit, leases, context, BATCH_BYTES, not is_held) if visit else http.MALFORMED
        for key, value in leases.writes().items():
            self._stored.pop(key) if value is None else self._stored.update({key: value})
        self._backups.append(dict(self._stored))
        for ring in sorted(self._bell.rings(leases, self._table.waiting_listeners, self._life, 2**62, context)):
            for listener in self._listeners * (not self._is_faulty(0.2)):
                self._soon(partial(listener.on_news, True, ring.encode()))
        return http.canonical_reply(reply, b"GET", context.timestamp_us, 1 << 20)

    def _run(self, leases: Leases, work: Callable[[Leases], None] | None, visit: streams.Visit | None) -> None:
        self._table.drop_orphans(leases, 1)
        if work:
            work(leases)
        if visit:
            self._table.take_input(visit, 1, refuses_writes=False)
        while self._table.pump():
            pass
        for link in self.links:
            link.read()
        self._table.hand_over(leases, 0, BATCH_BYTES, lambda *_: None)

    def open_client(self, sink: StreamVisits, token: int) -> None:
        client = None if self._is_faulty(0.1) else ClientId(self._chance.randbytes(8))
        self._soon(partial(sink.client_opened, token, client))

    def submit(self, sink: StreamVisits, submission: Submission) -> None:
        self._soon(partial(self._order, sink, submission))

    def _order(self, sink: StreamVisits, submission: Submission) -> None:
        client, number, payload = submission
        if (late := self._late.pop(client, None)) and self._chance.random() < 0.5:
            self._execute(visit=streams.decode_visit(late))
        failures = [Outcome.UNAVAILABLE, Outcome.UNKNOWN_CLIENT, Outcome.UNDECIDED, Outcome.REPLY_LOST]
        outcome = self._chance.choices(failures, [5, 2, 1, 1])[0] if self._is_faulty(0.04) else Outcome.ANSWERED
        is_executed = outcome in (Outcome.ANSWERED, Outcome.REPLY_LOST)
        reply = self._execute(visit=streams.decode_visit(payload)) if is_executed else b""
        if outcome is Outcome.UNDECIDED:
            self._late[client] = payload
        self._soon(partial(sink.replied, client, number, outcome, reply if outcome is Outcome.ANSWERED else b""))
