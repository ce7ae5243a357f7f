"""Orders this server's oversized entries as fragments, one entry at a time and a few fragments at a time.  Pure.

Agreement delivers the entries of one server once and in order, also across a change of the leader.  It may refuse one,
though, and a restart of the cell drops what was collected.  The cell state ignores fragments behind such a gap; when
none is in flight any more, sending continues from what the cell state holds.

Entries of versions 1 and 2 overtake a fragmented entry, so that small requests and fault handling do not wait for an
upload.  Later kinds of entries keep their order among each other.

Source: `docs/decisions/0031-front-door.md`.
"""

from collections import deque
from dataclasses import dataclass
from hashlib import sha256
from typing import NamedTuple

from replica_manager.cell.cell_state import CellState
from replica_manager.cell.entries import (
    FRAGMENTS_SINCE,
    NEWEST_TAG_OF_VERSION,
    TAG_BYTE,
    Fragment,
    Request,
    decode_entry,
    encode_entry,
)
from replica_manager.large_values import MemoryBuffer, NewBuffer, collect, view_of

ENTRY_BYTES_MAX = 1000 * 1024
"""Bytes of an agreement entry, so that every message fits 1 MiB."""
ENTRY_OVERHEAD_BYTES = 1024
"""What an entry adds to a client's request: ids, numbers, random bytes."""
UNFRAGMENTED_BYTES_MAX = ENTRY_BYTES_MAX - ENTRY_OVERHEAD_BYTES
"""The largest request of a cell below protocol version 3."""


@dataclass(frozen=True, slots=True)
class FragmentSettings:
    """Sizes in bytes."""

    entry_bytes_max: int = ENTRY_BYTES_MAX
    """A larger entry is ordered as fragments."""
    request_bytes_max: int = UNFRAGMENTED_BYTES_MAX
    """A larger request may not fit into one entry."""
    fragment_bytes: int = 512 * 1024
    in_flight_max: int = 4
    """Fragments that await their delivery: every other entry of this server waits behind them."""


class _Queued(NamedTuple):
    payload: bytes
    digest: bytes
    timestamp_us: int
    """Of a request; else 0."""


class Fragmenting:
    """The entries of one server that wait to be ordered as fragments."""

    def __init__(self, server: int, life: int, settings: FragmentSettings, cell: CellState) -> None:
        """Queue nothing yet; `life` is a number that no former process of `server` had."""
        self._server = server
        self._life = life
        self._settings = settings
        self._cell = cell
        self.new_buffer: NewBuffer = MemoryBuffer
        self._queue: deque[_Queued] = deque()
        self._number = 1
        """Of the first entry in the queue."""
        self._offset = 0
        """Of its next fragment."""
        self._in_flight = 0
        self._is_refused = False

    @property
    def is_busy(self) -> bool:
        """Whether an entry waits for its last fragment to be delivered."""
        return bool(self._queue)

    def route(self, proposals: list[bytes]) -> list[bytes]:
        """Queue what cannot be proposed as it is; return what is to be proposed now."""
        if self._cell.version < FRAGMENTS_SINCE:
            return proposals
        direct = []
        for payload in proposals:
            if len(payload) > self._settings.entry_bytes_max or (self._queue and self._has_to_wait(payload)):
                self._enqueue(payload)
            else:
                direct.append(payload)
        return direct + self._next_entries() if self._queue else direct

    def _has_to_wait(self, payload: bytes) -> bool:
        return _keeps_order(payload) and any(_keeps_order(queued.payload) for queued in self._queue)

    def _enqueue(self, payload: bytes) -> None:
        digest = sha256(payload).digest()
        if any(queued.digest == digest for queued in self._queue):
            return  # its proposer has lost patience
        entry = decode_entry(view_of(payload))
        timestamp_us = entry.timestamp_us if isinstance(entry, Request) else 0
        self._queue.append(_Queued(collect(self.new_buffer, payload), digest, timestamp_us))

    def _next_entries(self) -> list[bytes]:
        entries, settings = [], self._settings
        while self._queue and len(self._queue[0].payload) <= settings.entry_bytes_max:
            entries.append(self._queue.popleft().payload)
        if not self._queue or self._is_refused:
            return entries
        payload, _, timestamp_us = self._queue[0]
        if not self._in_flight:
            self._offset = self._cell.partials.received(self._server, self._life, self._number)
        while self._offset < len(payload) and self._in_flight < settings.in_flight_max:
            data = payload[self._offset : self._offset + settings.fragment_bytes]
            fragment = Fragment(self._life, self._number, len(payload), self._offset, timestamp_us, data)
            entries.append(encode_entry(fragment))
            self._offset += len(data)
            self._in_flight += 1
        return entries

    def on_delivered(self, server: int, payload: bytes, *, is_complete: bool) -> None:
        """A fragment that `server` ordered was applied to the cell state."""
        if server != self._server:
            return
        fragment = decode_entry(payload)
        assert isinstance(fragment, Fragment)
        if fragment.life != self._life:
            return  # read again from the log of a former process
        self._in_flight -= 1
        if is_complete:
            assert not self._in_flight, "no fragment is sent behind the last one"
            self._queue.popleft()
            self._number += 1

    def on_refused(self) -> None:
        """Agreement did not take a fragment; nothing more is sent before `retry`."""
        self._in_flight -= 1
        self._is_refused = True

    def retry(self) -> None:
        """Agreement may take entries again."""
        if not self._in_flight:
            self._is_refused = False


def _keeps_order(payload: bytes) -> bool:
    return payload[TAG_BYTE] > NEWEST_TAG_OF_VERSION[FRAGMENTS_SINCE - 1]
