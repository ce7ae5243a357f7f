"""Passes large results between servers in parts, so that they neither fill a link's queue nor delay heartbeats.  Pure.

A server sends one result at a time to each peer, and only a few parts ahead of the peer's acknowledgement.  A transfer
may be abandoned at any time: a server that lacks a result asks for it again, and checks it against its digest.

Source: `docs/decisions/0031-front-door.md`.
"""

from collections import deque
from dataclasses import dataclass

from replica_manager.core.execution.request_log import RequestLog
from replica_manager.core.fragmentation import FragmentSettings
from replica_manager.core.output import CoreOutput
from replica_manager.protocol.large_values import MemoryBuffer, NewBuffer, ValueBuffer, compact
from replica_manager.protocol.peer_messages import Result, ResultPart, ResultReceived

QUEUED_MAX = 64
"""Results that wait for one peer."""
RESEND_MS = 250
"""Without an acknowledgement for so long the parts are sent again; doubles with each attempt."""
ATTEMPTS_MAX = 6


@dataclass(slots=True)
class _Outgoing:
    result: Result
    size: int
    transfer: int
    sent: int = 0
    received: int = 0
    attempts: int = 0
    moved_ms: int = 0


@dataclass(slots=True)
class _Incoming:
    transfer: int
    sequence: int
    buffer: ValueBuffer


class ResultTransfer:
    """Both directions, for all peers of one server."""

    def __init__(self, settings: FragmentSettings, requests: RequestLog, life: int) -> None:
        """Transfer nothing yet; `life` is a number that no former process of this server had."""
        self._settings = settings
        self._requests = requests
        self.new_buffer: NewBuffer = MemoryBuffer
        self._outgoing: dict[int, deque[_Outgoing]] = {}
        self._incoming: dict[int, _Incoming] = {}
        self._transfer = life

    def divert(self, now_ms: int, output: CoreOutput) -> None:
        """Replace the large results among `output.sends` by their first parts."""
        sends, output.sends = output.sends, []
        for server, message in sends:
            size = len(message.reply) + len(message.update) if isinstance(message, Result) else 0
            if not isinstance(message, Result) or size <= self._settings.entry_bytes_max:
                output.sends.append((server, message))
                continue
            queue = self._outgoing.setdefault(server, deque())
            if len(queue) < QUEUED_MAX and all(one.result.sequence != message.sequence for one in queue):
                self._transfer += 1
                queue.append(_Outgoing(message, size, self._transfer))
                self._send(server, now_ms, output)

    def _send(self, server: int, now_ms: int, output: CoreOutput) -> None:
        if not self._outgoing[server]:
            del self._outgoing[server]
            return
        first, part_bytes = self._outgoing[server][0], self._settings.fragment_bytes
        reply, update = first.result.reply, first.result.update
        while first.sent < min(first.size, first.received + self._settings.in_flight_max * part_bytes):
            source, start = (reply, first.sent) if first.sent < len(reply) else (update, first.sent - len(reply))
            data = source[start : start + part_bytes]
            part = ResultPart(first.transfer, first.result.sequence, len(reply), first.size, first.sent, data)
            output.sends.append((server, part))
            first.sent += len(data)
            first.moved_ms = now_ms

    def on_received(self, server: int, message: ResultReceived, now_ms: int, output: CoreOutput) -> None:
        """A peer says how much it has."""
        queue = self._outgoing.get(server)
        if not queue or queue[0].transfer != message.transfer or message.byte_count <= queue[0].received:
            return
        first = queue[0]
        first.received, first.attempts, first.moved_ms = message.byte_count, 0, now_ms
        first.sent = max(first.sent, first.received)
        if first.received >= first.size:
            queue.popleft()
        self._send(server, now_ms, output)

    def on_timer(self, now_ms: int, output: CoreOutput) -> None:
        """Send again what was not acknowledged; forget what is not wanted any more."""
        for server, queue in list(self._outgoing.items()):
            first = queue[0]
            if now_ms - first.moved_ms >= RESEND_MS << first.attempts:
                first.sent = first.received
                first.attempts += 1
                if first.attempts >= ATTEMPTS_MAX:
                    queue.popleft()
                self._send(server, now_ms, output)
        self._incoming = {server: one for server, one in self._incoming.items() if self._is_wanted(one.sequence)}

    def on_part(self, server: int, part: ResultPart, output: CoreOutput) -> Result | None:
        """Take a part; return the result if it is complete now."""
        incoming = self._incoming.get(server)
        if not self._is_wanted(part.sequence):
            output.sends.append((server, ResultReceived(part.transfer, part.size)))
            return None
        if incoming is None or (incoming.transfer, incoming.sequence) != (part.transfer, part.sequence):
            if part.offset:
                return None
            incoming = self._incoming[server] = _Incoming(part.transfer, part.sequence, self.new_buffer())
        if part.offset == len(incoming.buffer):
            incoming.buffer.append(part.data)
        output.sends.append((server, ResultReceived(part.transfer, len(incoming.buffer))))
        if len(incoming.buffer) < part.size:
            return None
        value = self._incoming.pop(server).buffer.value()
        return Result(part.sequence, compact(value[: part.reply_bytes]), compact(value[part.reply_bytes :]))

    def _is_wanted(self, sequence: int) -> bool:
        record = self._requests.get(sequence)
        return record is not None and not record.is_complete

    def forget(self, server: int) -> None:
        """The link to a peer broke."""
        self._outgoing.pop(server, None)
        self._incoming.pop(server, None)
