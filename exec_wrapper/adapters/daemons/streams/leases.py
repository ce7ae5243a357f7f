"""The records of streams: a lease for each listener, and the output that waits for its next visit. No I/O.

Output is a part of the update of the run that has produced it. So it is voted on, and it outlasts the server's life.
The record `streams` has all leases, and each `streams.LISTENER.NUMBER` has the events of one run.
"""

from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

from exec_wrapper.adapters.outside.records import Records, Writes, new_id
from exec_wrapper.protocol import outside_messages as m
from exec_wrapper.protocol.streams import KEY, LEASE_S, RENEWAL_S
from exec_wrapper.service_adapter import RequestContext

LISTENERS_MAX = 64
WAITING_BYTES_MAX = 4 << 20
"""For one listener. Further output stays in the adapter's memory."""
_LEASE_US = LEASE_S * 1_000_000
_FRESH_US = RENEWAL_S * 1_000_000 // 2
"""A younger lease is not renewed, so that most visits without input need no update."""


class Lease(NamedTuple):
    """Entitles a listener to the output of its streams."""

    listener: str
    token: str
    life: int
    """The number of the server's life. In any other, the lease only has output left."""
    seen_us: int
    origin: str
    """Its first token."""
    take_count: int = 0
    first: int = 0
    end: int = 0
    """The range of the numbers of its output."""
    waiting_bytes: int = 0


class _Record(NamedTuple):
    leases: Sequence[Sequence[Any]]


class Leases:
    """The changes that one ordered request makes."""

    def __init__(self, stored: Mapping[str, bytes], context: RequestContext, life: int) -> None:
        self._records, self._context, self._life = Records(stored), context, life
        rows = m.unpack(_Record, stored[KEY]).leases if KEY in stored else ()
        self._stored = {row[0]: Lease(*row) for row in rows}
        self.by_listener = dict(self._stored)

    def writes(self) -> Writes:
        """Return the changes so far."""
        if self.by_listener == self._stored:
            return self._records.writes
        packed = m.pack(_Record(list(self.by_listener.values()))) if self.by_listener else None
        return {**self._records.writes, KEY: packed}

    def token(self, listener: str) -> str:
        """Return the token of a listener's streams in this life, or nothing."""
        lease = self.by_listener.get(listener)
        return lease.token if lease and lease.life == self._life else ""

    def receipt(self, listener: str) -> str:
        """Return what the listener shows at its next visit."""
        lease = self.by_listener.get(listener)
        return f"{lease.origin}.{lease.take_count}" if lease else ".0"

    def contradicts(self, listener: str, receipt: str) -> bool:
        """Return whether the listener has got more or less than the lease has handed out, as after a restore."""
        lease, (origin, _, count) = self.by_listener.get(listener), receipt.partition(".")
        if lease is None or not receipt:
            return False
        return str(lease.take_count) != (count if origin == lease.origin else "0")

    def has_room(self, listener: str) -> bool:
        """Return whether `grant` may be called."""
        return listener in self.by_listener or len(self.by_listener) < LISTENERS_MAX

    def grant(self, listener: str) -> str:
        """Return the token for a new stream."""
        if not self.token(listener):
            token = new_id(self._context, -1)
            lease = self.by_listener.get(listener) or Lease(listener, "", 0, self._context.timestamp_us, token)
            self.by_listener[listener] = lease._replace(token=token, life=self._life)
        self.renew(listener)
        return self.token(listener)

    def renew(self, listener: str) -> None:
        """The listener is alive."""
        lease, now_us = self.by_listener.get(listener), self._context.timestamp_us
        if lease and abs(now_us - lease.seen_us) >= _FRESH_US:
            self.by_listener[listener] = lease._replace(seen_us=now_us)

    def expire(self) -> None:
        """End the leases of silent listeners (H5)."""
        for lease in list(self.by_listener.values()):
            if abs(self._context.timestamp_us - lease.seen_us) > _LEASE_US:
                self.end(lease.listener)

    def end(self, listener: str) -> None:
        """Delete a lease with all its output, so that no stream goes on after a gap (H4)."""
        lease = self.by_listener.pop(listener, None)
        for number in range(lease.first, lease.end) if lease else ():
            self._records.delete(_key(listener, number))

    def add(self, listener: str, events: bytes) -> None:
        """Append output."""
        lease = self.by_listener[listener]
        self._records[_key(listener, lease.end)] = events
        self.by_listener[listener] = lease._replace(end=lease.end + 1, waiting_bytes=lease.waiting_bytes + len(events))

    def take(self, listener: str, bytes_max: int) -> bytes:
        """Remove the oldest output, and return it. Its first record may exceed `bytes_max`."""
        lease = self.by_listener.get(listener)
        if lease is None:
            return b""
        taken, first = bytearray(), lease.first
        while first < lease.end:
            events = self._records[_key(listener, first)]
            if taken and len(taken) + len(events) > bytes_max:
                break
            self._records.delete(_key(listener, first))
            taken += events
            first += 1
        lease = lease._replace(first=first, waiting_bytes=lease.waiting_bytes - len(taken))
        lease = lease._replace(take_count=lease.take_count + bool(taken))
        self.by_listener[listener] = lease if lease.waiting_bytes else lease._replace(first=0, end=0)
        return bytes(taken)


def _key(listener: str, number: int) -> str:
    return f"{KEY}.{listener}.{number}"
