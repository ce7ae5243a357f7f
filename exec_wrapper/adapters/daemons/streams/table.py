"""The streams in one life of a kept server. An idle stream costs no work in a run."""

import itertools
import select
from collections import defaultdict
from collections.abc import Iterable
from operator import attrgetter

from exec_wrapper.adapters.daemons.connection import ClientConnection
from exec_wrapper.adapters.daemons.streams.leases import WAITING_BYTES_MAX, Leases
from exec_wrapper.adapters.daemons.streams.stream import OnReply, Stream
from exec_wrapper.protocol.streams import DATA, LEASE_S, SHUT, STREAMS_MAX, Tag, Visit, events_in

HELD_BYTES_MAX = 128 << 20
"""What all streams together may hold. Beyond it, the one that holds the most is cut."""
_SHARE_BYTES_MIN = 16 << 10


def _in_order(streams: Iterable[Stream]) -> list[Stream]:
    return sorted(streams, key=attrgetter("number"))


class StreamTable:
    """All its attributes are equal on the replicas that have the same history."""

    def __init__(self) -> None:
        self._streams: dict[Tag, Stream] = {}
        self._tokens: dict[str, str] = {}
        """By listener."""
        self._poll, self._numbers = select.epoll(), itertools.count()
        self._open: dict[int, Stream] = {}
        """Those that are still connected to the server, by descriptor."""
        self._sending: set[Stream] = set()
        self._touched: set[Stream] = set()
        """Those on which something has happened in this run."""
        self._queue: dict[Stream, None] = {}
        """Those with events for their listeners, in the order of their turns."""
        self._held: dict[Stream, int] = {}
        self._held_bytes = 0
        self.has_changed = False
        """Whether this run has changed a stream, so that it needs an update (H2)."""

    def __bool__(self) -> bool:
        """Whether it has any stream."""
        return bool(self._streams)

    def close(self) -> None:
        """Forget all streams."""
        for stream in list(self._streams.values()):
            self._remove(stream)
        self._poll.close()

    # ── the beginning and the end of a stream ──

    def admits(self, tag: Tag) -> bool:
        """Return whether a request with this tag can become a stream."""
        return len(self._streams) < STREAMS_MAX and tag not in self._streams

    def add(self, tag: Tag, token: str, connection: ClientConnection, bytes_max: int) -> None:
        """Make a stream of a connection. Its first event lets a listener end it whose client has gone meanwhile."""
        stream = self._streams[tag] = Stream(tag, token, next(self._numbers), connection, bytes_max)
        self._tokens[tag.listener] = token
        self._open[connection.socket.fileno()] = stream
        self._poll.register(connection.socket, select.EPOLLIN)
        self._queue[stream] = None
        self._sending.add(stream)
        self._touch(stream)

    def drop_orphans(self, leases: Leases, now_us: int) -> None:
        """Close the streams whose leases have ended (H5), or whose last input the server does not read."""
        for stream in _in_order(self._sending):
            if stream.client_ended_us is not None and now_us - stream.client_ended_us > LEASE_S * 1_000_000:
                self._remove(stream)
        for listener in [one for one, token in self._tokens.items() if leases.token(one) != token]:
            del self._tokens[listener]
            for stream in [one for one in self._streams.values() if one.tag.listener == listener]:
                self._remove(stream)

    def owes_reply(self) -> bool:
        """Return whether a client waits for a reply that should have an end."""
        return not all(stream.connection.is_endless for stream in self._open.values())

    def hang_up(self) -> None:
        """Close all connections. The clients get as much of the output as the next `hand_over` records (H6)."""
        for stream in _in_order(self._open.values()):
            self._disconnect(stream)

    def cut_all(self) -> None:
        """Close all connections, and drop the output that no record has yet."""
        for stream in list(self._streams.values()):
            self._cut(stream)

    def _cut(self, stream: Stream) -> None:
        stream.discard()
        self._disconnect(stream)

    def _disconnect(self, stream: Stream) -> None:
        if self._open.pop(stream.connection.socket.fileno(), None):
            self._poll.unregister(stream.connection.socket)
        stream.connection.close()
        self._sending.discard(stream)
        self._touch(stream)

    def _remove(self, stream: Stream) -> None:
        self._disconnect(stream)
        del self._streams[stream.tag]
        self._touched.discard(stream)
        self._queue.pop(stream, None)
        self._held_bytes -= self._held.pop(stream)

    def _touch(self, stream: Stream) -> None:
        self.has_changed = True
        self._touched.add(stream)
        self._measure(stream)

    def _measure(self, stream: Stream) -> None:
        size = stream.waiting_bytes
        self._held_bytes += size - self._held.get(stream, 0)
        self._held[stream] = size

    # ── moving bytes ──

    def take_input(self, visit: Visit, now_us: int, refuses_writes: bool) -> None:
        """Queue the events of a visit. Only a WebSocket takes data, or a client could send requests past the cell."""
        for kind, name, data in events_in(visit.events):
            stream = self._streams.get(Tag(visit.listener, name))
            if stream is None:
                continue
            if kind == SHUT:
                stream.has_all_input = True
            elif kind != DATA:
                stream.client_ended_us = stream.client_ended_us or now_us
            elif refuses_writes or not stream.connection.has_switched:
                self._cut(stream)
            elif not stream.connection.is_over:
                stream.connection.queue(data)
            self._sending.add(stream)
            self._touch(stream)

    def pump(self) -> bool:
        """Read all output, and send one piece on each stream that has input. Return whether the server can go on."""
        ready = self._poll.poll(0, len(self._open)) if self._open else ()
        has_moved = False
        for stream in _in_order(self._open[descriptor] for descriptor, _ in ready):
            has_moved |= self._receive(stream)
        for stream in _in_order(self._sending):
            has_moved |= self._send(stream)
        while self._held_bytes > HELD_BYTES_MAX:
            self._cut(max(self._held, key=self._held.__getitem__))
            has_moved = True
        return has_moved

    def _receive(self, stream: Stream) -> bool:
        has_read = stream.connection.receive()
        if stream.is_overrun:
            self._cut(stream)
        elif stream.connection.is_over or stream.connection.body.pieces is None:
            self._disconnect(stream)
        self._touch(stream)
        return has_read

    def _send(self, stream: Stream) -> bool:
        if stream.connection.send_piece():
            self._touch(stream)
            return True
        if stream.connection.unsent_bytes:
            return False
        self._sending.discard(stream)
        if stream.client_ended_us is not None:
            self._remove(stream)
            return True
        if stream.has_all_input and not stream.connection.is_shut:
            stream.connection.shut()
            self._touch(stream)
            return True
        return False

    # ── the end of a run ──

    @property
    def waiting_listeners(self) -> set[str]:
        """Those for which it has events."""
        return {stream.tag.listener for stream in self._queue}

    def hand_over(self, leases: Leases, now_us: int, bytes_max: int, on_reply: OnReply) -> None:
        """Add about `bytes_max` of events to the leases. The streams take turns, so that a long reply delays none."""
        for stream in _in_order(self._touched):
            stream.frame(now_us, stream.connection.socket.fileno() not in self._open, on_reply)
            if stream.has_output or stream.is_finished:
                self._queue.setdefault(stream)
        self._touched.clear()
        events: defaultdict[str, bytearray] = defaultdict(bytearray)
        share = max(bytes_max // max(len(self._queue), 1), min(_SHARE_BYTES_MIN, bytes_max))
        for stream in list(self._queue):
            listener = stream.tag.listener
            if bytes_max > 0 and leases.by_listener[listener].waiting_bytes < WAITING_BYTES_MAX:
                taken = self._take_turn(stream, share)
                events[listener] += taken
                bytes_max -= len(taken)
        for listener, joined in events.items():
            leases.add(listener, bytes(joined))

    def _take_turn(self, stream: Stream, bytes_max: int) -> bytes:
        taken, self.has_changed = stream.take(bytes_max), True
        del self._queue[stream]
        self._measure(stream)
        if stream.is_finished:
            self._remove(stream)
        elif stream.has_output:
            self._queue[stream] = None
        return taken
