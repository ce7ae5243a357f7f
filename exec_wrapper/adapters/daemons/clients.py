"""Passes a request to a kept server, and decides whether its client waits in this run or gets a stream (H3)."""

from contextlib import suppress
from functools import partial
from typing import NamedTuple

from exec_wrapper.adapters.daemons.connection import ClientConnection
from exec_wrapper.adapters.daemons.kept import Ending, KeptDaemon
from exec_wrapper.adapters.daemons.steps import Steps
from exec_wrapper.adapters.daemons.streams.leases import Leases
from exec_wrapper.adapters.daemons.streams.table import StreamTable
from exec_wrapper.adapters.errors import RequestFailed
from exec_wrapper.protocol import http_messages as http
from exec_wrapper.protocol import streams
from exec_wrapper.protocol.description import Description

DOWN = http.error_reply(503, "service-down", "The service has stopped, and starts again soon. Nothing was changed.")
DOWN.header_lines.append(b"Retry-After: 1")
LATE_REPLY = http.error_reply(
    504, "late-reply", "The service has not finished its reply in time. Its changes were kept."
)
NO_STREAM = http.error_reply(
    501,
    "endless-reply",
    "An event stream needs a server with several threads or an event loop, and a client that uses HTTP. "
    "Its changes were kept.",
)
_FULL = f"The service already has {streams.STREAMS_MAX} connections that stay open. "
NOT_ADMITTED = http.error_reply(503, "too-many-streams", _FULL + "Nothing was changed.")
NOT_ADMITTED.header_lines.append(b"Retry-After: 5")
NOT_CONTINUED = http.error_reply(502, "too-many-streams", _FULL + "This reply had to wait. Its changes were kept.")
_APART_US = 1000
"""Between a reply and the next request, even if the clock is ahead. Programs make names from its milliseconds."""
_PATIENCE_US = 20_000
"""How long other clients wait while a reply waits for timers."""


class Run(NamedTuple):
    """What the steps of one run work on."""

    server: KeptDaemon
    steps: Steps
    leases: Leases
    now_us: int
    """The agreed time."""
    result_bytes_max: int


class Clients:
    """Those of one life of the server."""

    def __init__(self, description: Description) -> None:
        self._description = description
        self.streams = StreamTable()
        self.present: ClientConnection | None = None
        """That of the request in hand. Between runs, its client waits for a call (J7)."""
        self._served_us = 0
        """The server's time at its last reply."""

    def close_present(self) -> None:
        """Close the connection of the request in hand, if there is one."""
        if self.present is not None:
            self.present.close()
        self.present = None

    def serve(self, request: http.HttpRequest, run: Run) -> http.HttpReply:
        """Return the reply, which may say that the request has become a stream. The server lives on in any case.

        Raises:
            Suspended: call this again in a later run.
            RequestFailed: a step of the server has failed.
        """
        server, tag = run.server, None if self._description.has_one_worker else streams.tag_in(request.lines)
        has_room = tag is not None and self.streams.admits(tag) and run.leases.has_room(tag.listener)
        run.steps.allow(self._description.request_timeout_ms)
        if self.present is None:
            if tag and not has_room and (request.wants_websocket or request.wants_events):
                return NOT_ADMITTED
            if 0 <= server.time_us - self._served_us < _APART_US:
                server.leap(self._served_us + _APART_US)
            may_switch = tag is not None and request.wants_websocket
            with suppress(RequestFailed):  # It has just exited, or is about to listen again.
                self.present = ClientConnection(self._description, request, run.result_bytes_max, may_switch)
        reply = self.await_reply(self.present, run, may_leave=tag is not None) if self.present else DOWN
        self._served_us = server.time_us
        if reply is None and tag and has_room and self.present:
            token = run.leases.grant(tag.listener)
            self.streams.add(tag, token, self.present, run.result_bytes_max)
            self.present, reply = None, streams.opened_reply(token)
        self.close_present()
        return reply or NOT_CONTINUED

    def await_reply(self, connection: ClientConnection, run: Run, may_leave: bool = False) -> http.HttpReply | None:
        """Let the server work until its reply is complete. Return None if the rest must come in later runs."""
        steps, patience_us = run.steps, _PATIENCE_US
        while True:
            is_idle = steps.work()
            has_moved = connection.receive()
            if connection.is_over:
                return None if connection.has_switched else connection.reply()
            if connection.is_event_stream and not may_leave:
                return NO_STREAM
            if not is_idle or has_moved or connection.send_piece() or self.streams.pump():
                continue
            if may_leave and _must_leave(connection, run.server, steps.due_us > patience_us):
                return None
            patience_us -= steps.due_us
            if not steps.wait(connection.is_ready):
                return LATE_REPLY

    def settle(self, steps: Steps, ending: Ending) -> Ending:
        """Move the streams' bytes, and let the server go on, until it has nothing left to read or write."""
        while self.streams.pump() and not (ending.has_exited or ending.is_cut):
            ending = steps.finish()
        return ending

    def stop_server(self, steps: Steps, ending: Ending) -> Ending:
        """Let its next timers fire, close the streams, for which it might wait, and send its stop signal (H6)."""
        ending = steps.drain(ending, partial(self.settle, steps), self.streams.owes_reply)
        self.streams.hang_up()
        return steps.stop(ending)


def _must_leave(connection: ClientConnection, server: KeptDaemon, is_slow: bool) -> bool:
    """Whether the connection of an idle server becomes a stream. A request that has made a call waits for it (J7)."""
    has_new_call = len(server.calls) > server.has_parked_call
    waits_long = (is_slow or server.has_parked_call) and not has_new_call
    return (connection.is_endless or waits_long) and not server.has_exited and server.may_pause()
