"""Recognizes event streams that do not end. Replicas vote on whole replies, so such a stream would block all clients.

All replicas should give up the same streams. The limits are therefore not on the real time, which depends on a host's
load, but on the time in which the service only waits, and on the stream's content. Only a stream that ends close to a
limit can be disputed.
"""

import time
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from typing import NamedTuple

from exec_wrapper.adapters.errors import EndlessReply, RequestFailed
from exec_wrapper.adapters.http import process_table
from exec_wrapper.protocol.http_messages import HttpRequest, header_value

PAUSE_S = 1.0
"""The longest single pause of a stream."""
PAUSES_S = 3.0
"""The longest total of its pauses. This ends a stream with frequent heartbeats."""
LINES_MAX = 20_000
"""This ends a stream that never pauses."""
REPEATED_PAUSES_S, MEMORY_S = 0.1, 60.0
"""Clients reconnect every few seconds. For `MEMORY_S`, a GET for the same target may pause only for this total."""
STOP_S = 1.0
"""How long the service has to notice that its client has gone, and to become idle."""
SAMPLE_S = 0.02
_REMEMBERED_MAX = 256
_TYPE = b"text/event-stream"


class _Endless(NamedTuple):
    until_s: float
    has_stopped: bool


class Streams:
    """Remembers the endless streams of one domain. Lanes may use it at the same time."""

    def __init__(self) -> None:
        self._known: dict[bytes, _Endless] = {}

    def watch(self, request: HttpRequest, is_busy: Callable[[], bool]) -> "StreamWatch":
        """Return the watch for a request that is about to be sent."""
        known = self._known.get(request.target) if request.method == b"GET" else None
        if known is None or time.monotonic() > known.until_s:
            return StreamWatch(request, is_busy, PAUSES_S, STOP_S)
        return StreamWatch(request, is_busy, REPEATED_PAUSES_S, STOP_S if known.has_stopped else 0.0)

    def settle(self, error: EndlessReply, await_idle: Callable[[float], None]) -> None:
        """Find out whether the stream's work has ended, and remember that. `await_idle` takes a deadline."""
        with suppress(RequestFailed):
            if error.is_closed:
                await_idle(time.monotonic() + STOP_S)
                error.has_stopped = True
        now_s = time.monotonic()
        recent = dict([item for item in list(self._known.items()) if now_s < item[1].until_s][-_REMEMBERED_MAX:])
        # A repetition does not prolong the memory, since the target may have become finite.
        recent.setdefault(error.target, _Endless(now_s + MEMORY_S, error.has_stopped))
        self._known = recent


class StreamWatch:
    """Applies the limits to one exchange, while its reply is taken for an event stream.

    A web server may hold the reply's head back until its buffer is full. Until the head has come, a request that
    accepts nothing but an event stream, as that of a browser's `EventSource`, therefore counts as one.
    """

    def __init__(self, request: HttpRequest, is_busy: Callable[[], bool], pauses_s: float, stop_s: float) -> None:
        self.is_stream = _has_type(request.lines[1:], b"accept")
        self.stop_s = stop_s
        """How long to wait for the service to close the connection of an endless stream."""
        self._target = request.target if request.method == b"GET" else b""
        self._is_busy, self._pauses_s_max = is_busy, pauses_s
        self._sampled_s = time.monotonic()
        self._pause_s = self._pauses_s = 0.0
        self._line_count = 0

    def on_head(self, lines: Sequence[bytes]) -> None:
        """Take the header lines of the reply. One that states its length is not endless."""
        self.is_stream = _has_type(lines, b"content-type") and header_value(lines, b"content-length") is None
        self._pause_s, self._sampled_s = 0.0, time.monotonic()

    def on_piece(self, piece: bytes) -> None:
        """Take a piece of the body. Raises `EndlessReply`."""
        if self.is_stream:
            self._pause_s, self._line_count = 0.0, self._line_count + piece.count(b"\n")
            if self._line_count > LINES_MAX:
                raise EndlessReply(f"its event stream has more than {LINES_MAX} lines", self._target)

    def sample(self) -> float:
        """Look at the service if that is due, and return the seconds until the next look. Raises `EndlessReply`."""
        now_s = time.monotonic()
        if now_s < self._sampled_s + SAMPLE_S:
            return self._sampled_s + SAMPLE_S - now_s
        # If the domain did not get the processor or was suspended, the service has not waited for all that time.
        step_s, self._sampled_s = min(now_s - self._sampled_s, 3 * SAMPLE_S), now_s
        if self._is_busy():
            self._pause_s = 0.0
        else:
            self._pause_s, self._pauses_s = self._pause_s + step_s, self._pauses_s + step_s
        if self._pause_s >= PAUSE_S or self._pauses_s >= self._pauses_s_max:
            raise EndlessReply("its event stream does not end", self._target)
        return SAMPLE_S


def is_working(tag: int, database_ids: Iterable[int], asked_threads: Sequence[int]) -> bool:
    """Return whether a thread of the application runs, or a thread of a database that the request has asked."""
    threads = [info for pid in process_table.tagged(tag) for info in process_table.threads(pid).values()]
    for process_id in database_ids if asked_threads else ():
        threads += [info for thread, info in process_table.threads(process_id).items() if thread in asked_threads]
    return any(info.is_running for info in threads)


def _has_type(lines: Sequence[bytes], name: bytes) -> bool:
    return (header_value(lines, name) or b"").partition(b";")[0].strip().lower() == _TYPE
