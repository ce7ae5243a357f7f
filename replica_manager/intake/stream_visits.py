"""A listener's end of its streams: orders the visits, one at a time, and hands out what they bring. No I/O.

See `exec_wrapper.protocol.streams` for the terms, and docs/internals/rules/streams.md for the rules.
"""

import secrets
from collections.abc import Callable
from functools import partial
from typing import Protocol

from exec_wrapper.protocol import streams
from exec_wrapper.protocol.streams import CUT, DATA, END, EVENT_BYTES, SHUT, Event, Ring, Tag, Visit, Visited
from replica_manager.intake.port import IntakePort
from replica_manager.protocol.identifiers import ClientId
from replica_manager.protocol.large_values import LARGE_BYTES
from replica_manager.protocol.requests import Outcome, Submission

INPUT_BYTES_MAX = 256 * 1024
"""For one visit. A client that has more waiting is not read."""
HELD_BYTES_MAX = 128 << 20
"""For the input of all clients. Beyond it, a client that sends more is disconnected."""
RETRY_S, LATER_RETRY_S = 0.05, 1.0
_NOT_EXECUTED = (Outcome.UNAVAILABLE, Outcome.UNKNOWN_CLIENT)


class StreamClient(Protocol):
    """The connection of a stream."""

    def on_output(self, data: bytes) -> None:
        """Send the next bytes of the reply."""

    def on_end(self, is_complete: bool) -> None:
        """No more bytes follow."""

    def on_input_taken(self) -> None:
        """There is room for more input."""


class _Stream:
    def __init__(self, client: StreamClient) -> None:
        self.client = client
        self.token = ""
        """Empty until the reply to its request has come."""
        self.opened_after = 0
        """The number of visits that had been sent by then."""
        self.is_shut = self.has_output = False
        self.early: list[Event] = []
        """Those that have overtaken that reply."""


class StreamVisits:
    """The streams of one listener. It is the `ReplySink` of its visits."""

    def __init__(
        self, port: IntakePort, request_bytes_max: int, call_later: Callable[[float, Callable[[], None]], object]
    ) -> None:
        """`port` must admit visits. `call_later` takes a delay in seconds."""
        self._port, self._call_later = port, call_later
        self._tagged_bytes_max = min(request_bytes_max, LARGE_BYTES) - streams.TAG_BYTES
        self._input_bytes_max = min(INPUT_BYTES_MAX, request_bytes_max // 2)
        self.listener = _random_id()
        self.is_offered = False
        """Whether the cell has a kept server."""
        self._streams: dict[str, _Stream] = {}
        self._token_counts: dict[str, int] = {}
        self._inputs: dict[str, bytearray] = {}
        """In the order of their turns."""
        self._held_bytes = 0
        self._ends: dict[str, int] = {}
        """The last event of a stream that the server has yet to get, after the input."""
        self._client: ClientId | None = None
        self._number = self._sent_count = 0
        self._visit: Visit | None = None
        """The one that is under way, or that must be repeated."""
        self._is_waiting = self._is_wanted = self._renews = self._has_stopped = False
        self._receipt = ""
        self._silent_s = 0
        """For about how long it has had streams and no reply from the cell."""
        self._visited = -1
        """The position of the last visit."""
        self._rung: set[int] = set()
        """The positions of the rings since that visit was sent."""

    @property
    def is_busy(self) -> bool:
        """Whether the server has yet to learn something."""
        return self._visit is not None or bool(self._inputs or self._ends)

    def stop(self) -> None:
        """Order no more visits."""
        self._has_stopped = True

    # ── for the connections ──

    def begin(self, client: StreamClient, request: bytes) -> tuple[str, bytes]:
        """Return a new stream's id, and the request with its tag. The id is empty if the request gets none."""
        if not self.is_offered or len(request) > self._tagged_bytes_max:
            return "", request
        name = _random_id()
        self._streams[name] = _Stream(client)
        return name, streams.tagged(bytes(request), Tag(self.listener, name))

    def opened(self, name: str, token: str) -> None:
        """The reply to the request says that it has become a stream."""
        stream = self._streams[name]
        stream.token, stream.opened_after = token, self._sent_count
        self._silent_s = 0
        self._token_counts[token] = self._token_counts.get(token, 0) + 1
        if not (stream.early or self._is_waiting):  # Its ring is late, or a restore has set the positions back.
            self._want_visit()
        early, stream.early = stream.early, []
        for event in early:
            self._hand_out(event)
        self._renew_later()

    def send(self, name: str, data: bytes) -> bool:
        """Queue a client's input. Return whether there is room for more."""
        if self._held_bytes + len(data) > HELD_BYTES_MAX:
            self._streams[name].client.on_end(is_complete=False)
            return True
        waiting = self._inputs.setdefault(name, bytearray())
        waiting += data
        self._held_bytes += len(data)
        self._want_visit()
        return len(waiting) < self._input_bytes_max

    def shut(self, name: str) -> None:
        """The client sends no more. This may be repeated."""
        stream = self._streams.get(name)
        if stream is not None and not stream.is_shut:
            stream.is_shut = True
            self._report_end(name, SHUT)

    def close(self, name: str) -> None:
        """The client has gone, or its request has got another reply."""
        stream = self._remove(name)
        if stream is not None and (stream.token or stream.early):
            self._report_end(name, END)

    def _remove(self, name: str) -> _Stream | None:
        stream = self._streams.pop(name, None)
        if stream is not None and stream.token:
            self._token_counts[stream.token] -= 1
            if not self._token_counts[stream.token]:
                del self._token_counts[stream.token]
        return stream

    def _report_end(self, name: str, kind: int) -> None:
        self._ends[name] = kind
        self._want_visit()

    # ── when to visit ──

    def on_news(self, is_offered: bool, text: str) -> None:
        """Take a server's offer, and a domain's ring if there is one. That may be for another listener."""
        self.is_offered, ring = is_offered, streams.decode_ring(text)
        if ring is not None and ring.listener == self.listener:
            self._call_later(ring.delay_ms / 1000, partial(self._on_ring, ring))

    def _on_ring(self, ring: Ring) -> None:
        if ring.sequence >= self._visited:
            self._rung.add(ring.sequence)
            self._maybe_visit()

    def _renew_later(self) -> None:
        if not self._renews:
            self._renews = True
            self._call_later(streams.RENEWAL_S, self._renew)

    def _renew(self) -> None:
        self._renews = False
        if self._token_counts:
            self._silent_s += streams.RENEWAL_S
            self._want_visit()
            self._renew_later()

    def _want_visit(self) -> None:
        if not self._is_wanted:
            self._is_wanted = True
            self._call_later(0, self._maybe_visit)  # Other clients may have input too.

    # ── visits ──

    def _maybe_visit(self) -> None:
        if self._is_waiting or self._has_stopped or not (self._is_wanted or self._rung or self.is_busy):
            return
        self._visit = self._visit or Visit(self.listener, self._take_input(), receipt=self._receipt)
        self._is_waiting, self._is_wanted = True, False
        self._rung.clear()
        self._sent_count += 1
        if self._client is None:
            self._port.open_client(self, 0)
        else:
            self.client_opened(0, self._client)

    def _take_input(self) -> bytes:
        events = bytearray()
        for name in list(self._inputs):
            if (room := self._input_bytes_max - len(events) - EVENT_BYTES) <= 0:
                break
            waiting = self._inputs.pop(name)
            events += Event(DATA, name, bytes(waiting[:room])).encode()
            self._held_bytes -= min(room, len(waiting))
            del waiting[:room]
            if waiting:
                self._inputs[name] = waiting
            if name in self._streams and len(waiting) < self._input_bytes_max:
                self._streams[name].client.on_input_taken()
        for name in [one for one in self._ends if one not in self._inputs][: self._input_bytes_max // EVENT_BYTES // 2]:
            events += Event(self._ends.pop(name), name).encode()
        return bytes(events)

    def client_opened(self, token: int, client: ClientId | None) -> None:
        """Send the visit under this id."""
        assert self._visit is not None
        if client is None:
            self._repeat()
            return
        self._number = self._number + 1 if client == self._client else 1
        self._client = client
        self._port.submit(self, Submission(client, self._number, self._visit.encode()))

    def replied(self, client: ClientId, number: int, outcome: Outcome, reply: bytes) -> None:
        """Hand out the result of the visit. After an unknown one, no stream goes on (H4)."""
        visited = streams.decode_visited(reply) if outcome is Outcome.ANSWERED else None
        if outcome is Outcome.UNKNOWN_CLIENT:
            self._client = None
        if visited is not None:
            self._on_visited(visited)
            self._go_on(RETRY_S if self._visit else 0)
        elif outcome in _NOT_EXECUTED:
            self._repeat()
        else:
            self._go_on(LATER_RETRY_S if self._visit and self._visit.starts_over else RETRY_S)
            self._start_over()

    def _repeat(self) -> None:
        """The visit was not executed. No client waits for a cell that has been away for longer than a lease (H5)."""
        self._go_on(RETRY_S)
        if self._silent_s > streams.LEASE_S:
            self._start_over()

    def _go_on(self, delay_s: float) -> None:
        def go_on() -> None:
            self._is_waiting = False
            self._maybe_visit()

        self._call_later(delay_s, go_on)

    def _on_visited(self, visited: Visited) -> None:
        assert self._visit is not None
        is_repeated = bool(self._visit.events) and not visited.has_taken_input
        self._visit = self._visit._replace(receipt=visited.receipt) if is_repeated else None
        if streams.origin_in(visited.receipt) != streams.origin_in(self._receipt):
            # Their lease has ended. A restore could bring it back with the same output, and no receipt would show it.
            self._cut(lambda stream: stream.has_output)
        self._visited, self._receipt, self._silent_s = visited.sequence, visited.receipt, 0
        self._rung = {sequence for sequence in self._rung if sequence >= visited.sequence}
        self._is_wanted |= visited.has_more
        for event in streams.events_in(visited.events):
            self._hand_out(event)
        if not visited.has_more and self._token_counts.keys() - {visited.token}:
            self._cut(lambda one: one.token not in ("", visited.token) and one.opened_after < self._sent_count)

    def _start_over(self) -> None:
        self._visit = Visit(self.listener, starts_over=True) if self.is_offered or self._streams else None
        self._cut(lambda stream: bool(stream.token))
        self._inputs.clear()
        self._held_bytes = self._silent_s = 0
        self._ends.clear()

    def _cut(self, is_dead: Callable[[_Stream], bool]) -> None:
        for name in [name for name, stream in self._streams.items() if is_dead(stream)]:
            self._hand_out(Event(CUT, name))

    def _hand_out(self, event: Event) -> None:
        stream = self._streams.get(event.stream)
        if stream is None:
            if event.kind == DATA:
                self._report_end(event.stream, END)
            return
        stream.has_output = True
        if not stream.token:
            stream.early.append(event)
        elif event.kind == DATA:
            stream.client.on_output(event.data)
        else:
            self._remove(event.stream)
            self._held_bytes -= len(self._inputs.pop(event.stream, b""))
            stream.client.on_end(is_complete=event.kind == END)


def _random_id() -> str:
    return secrets.token_hex(streams.ID_CHARACTERS // 2)
