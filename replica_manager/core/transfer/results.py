"""Sends large results between servers in parts, so that they neither fill a link's queue nor delay heartbeats. Pure.

A server sends one result at a time to each peer, and stays only a few parts ahead of the peer's acknowledgements. A
transfer may be abandoned at any time: a server that lacks a result requests it again and checks it against its digest.

See docs/internals/decisions.md, 0031.
"""

from collections import deque
from dataclasses import dataclass

from replica_manager.core.execution.request_log import RequestLog
from replica_manager.core.fragmentation import FragmentSettings
from replica_manager.core.output import CoreOutput
from replica_manager.protocol.large_values import NewBuffer, ValueBuffer, compact
from replica_manager.protocol.peer_messages import Result, ResultPart, ResultReceived

QUEUED_MAX = 64
"""Maximum number of results that are queued for one peer."""
RESEND_MS = 250
"""Unacknowledged parts are sent again after this time; it doubles with each attempt."""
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
    """The outgoing and incoming transfers of one server, for all its peers."""

    def __init__(self, settings: FragmentSettings, requests: RequestLog, run_id: int, new_buffer: NewBuffer) -> None:
        """`run_id` identifies this process run. Transfer ids count up from it, so no earlier run has used them."""
        self._settings = settings
        self._requests = requests
        self.new_buffer = new_buffer
        self._outgoing: dict[int, deque[_Outgoing]] = {}
        self._incoming: dict[int, _Incoming] = {}
        self._transfer = run_id

    def divert(self, now_ms: int, output: CoreOutput) -> None:
        """Replace each large result in `output.sends` by its first parts, and queue the rest."""
        sends, output.sends = output.sends, []
        for server, message in sends:
            size = len(message.reply) + len(message.update) if type(message) is Result else 0
            if size <= self._settings.entry_bytes_max or not isinstance(message, Result):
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
        """Handle a peer's acknowledgement, and send further parts."""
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
        """Resend unacknowledged parts, and drop incoming transfers that are no longer needed."""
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
        """Accept a part; return the result if it is now complete."""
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
        """Drop all transfers to and from a peer whose link has failed."""
        self._outgoing.pop(server, None)
        self._incoming.pop(server, None)
