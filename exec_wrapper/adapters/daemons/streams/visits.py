"""Answers the listeners' visits from the records, and tells them when to come."""

from exec_wrapper.adapters.daemons.streams.leases import Leases
from exec_wrapper.protocol import http_messages as http
from exec_wrapper.protocol.streams import Ring, Visit, Visited
from exec_wrapper.service_adapter import RequestContext

_DELAY_MS_MIN, _DELAY_MS_MAX = 10, 500
"""The managers' runs fire later timers anyway."""


def batch_bytes(result_bytes_max: int) -> int:
    """Return how much output one run records, and one visit takes."""
    return min(1 << 20, result_bytes_max // 8)


def begin(visit: Visit, leases: Leases) -> None:
    """Change the lease of a listener that has come."""
    if visit.starts_over or leases.contradicts(visit.listener, visit.receipt):
        leases.end(visit.listener)
    leases.renew(visit.listener)


def answer(
    visit: Visit, leases: Leases, context: RequestContext, bytes_max: int, has_taken_input: bool
) -> http.HttpReply:
    """Hand out the listener's output. No visit gets it again (H4)."""
    events, lease = leases.take(visit.listener, bytes_max), leases.by_listener.get(visit.listener)
    has_more = lease is not None and lease.waiting_bytes > 0
    token, receipt = leases.token(visit.listener), leases.receipt(visit.listener)
    return Visited(token, context.sequence, has_taken_input, has_more, events, receipt).reply()


class Bell:
    """Decides on rings. They are not voted on, so this may depend on anything."""

    def __init__(self) -> None:
        self._life = 0
        self._active_listener, self._active_us = "", 0

    def note_client(self, listener: str, now_us: int) -> None:
        """A client has opened a stream, or sent something on one."""
        self._active_listener, self._active_us = listener, now_us

    def rings(self, leases: Leases, held: set[str], life: int, due_us: int, context: RequestContext) -> list[Ring]:
        """Call the listeners that have output or have lost their streams, or else one that lets a timer fire.

        `held` are those whose output is still in memory. The longer the clients are silent, the later a timer fires.
        Otherwise a server with frequent timers would be run all the time.
        """
        has_ended, self._life = life != self._life, life
        waiting = [one.listener for one in leases.by_listener.values() if one.waiting_bytes or has_ended]
        rings = [Ring(listener, context.sequence, 0) for listener in {*waiting, *held}]
        silent_us = abs(context.timestamp_us - self._active_us)
        delay_ms = max(-((context.timestamp_us - due_us) // 1000), silent_us // 2000, _DELAY_MS_MIN)
        if not rings and delay_ms < _DELAY_MS_MAX and leases.token(self._active_listener):
            rings.append(Ring(self._active_listener, context.sequence, delay_ms))
        return rings
