"""Orders this server's oversized entries as fragments, one entry at a time and a few fragments at a time.  Pure.

Agreement delivers the entries of one server once and in order, also across a change of the leader.  It may refuse one,
though, and a restart of the cell drops what was collected.  The cell state ignores fragments behind such a gap; when
none is in flight any more, sending continues from what the cell state holds.

Entries of versions 1 and 2 overtake a fragmented entry, so that small requests and fault handling do not wait for an
upload.  Later kinds keep their order among each other, except that large values come last within one output.

Source: `docs/decisions/0031-front-door.md`.
"""

from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass
from typing import NamedTuple

import msgspec

from replica_manager.core.cell.entries import (
    NEWEST_TAG_OF_VERSION,
    TAG_BYTE,
    CellEntry,
    Fragment,
    Request,
    decode_entry,
    encode_entry,
)
from replica_manager.core.cell.state import CellState
from replica_manager.core.output import CoreOutput
from replica_manager.protocol.large_values import (
    ENTRY_BYTES_MAX,
    LARGE_BYTES,
    UNFRAGMENTED_BYTES_MAX,
    encode_in_parts,
    view_of,
)
from replica_manager.protocol.version import FRAGMENTS_SINCE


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


def propose(entry: CellEntry, output: CoreOutput) -> None:
    """Have an entry ordered that may hold a large value, which is then not copied."""
    values = msgspec.structs.astuple(entry)
    if any(isinstance(value, bytes | memoryview) and len(value) > LARGE_BYTES for value in values):
        output.large_proposals.append(entry)
    else:
        output.proposals.append(encode_entry(entry))


class _Queued(NamedTuple):
    parts: list[bytes]
    """The encoded entry, in consecutive parts."""
    size: int
    timestamp_us: int
    """Of a request; else 0."""
    keeps_order: bool

    @classmethod
    def of(cls, entry: CellEntry, parts: list[bytes]) -> "_Queued":
        timestamp_us = entry.timestamp_us if isinstance(entry, Request) else 0
        return cls(parts, sum(map(len, parts)), timestamp_us, _keeps_order(b"".join(parts[:2])))

    def read(self, offset: int, count: int) -> bytes:
        pieces = []
        for part in self.parts:
            pieces.append(view_of(part)[max(0, offset) : max(0, offset + count)])
            offset -= len(part)
        return b"".join(pieces)


class Fragmenter:
    """The entries of one server that wait to be ordered as fragments."""

    def __init__(self, server: int, life: int, settings: FragmentSettings, cell: CellState) -> None:
        """Queue nothing yet; `life` is a number that no former process of `server` had."""
        self._server = server
        self._life = life
        self._settings = settings
        self._cell = cell
        self.is_paused = False
        """Whether no further entry is begun: a copy of the cell state waits for a moment without incomplete ones."""
        self.queue: deque[_Queued] = deque()
        """Entries that wait for their last fragment to be delivered."""
        self._number = 1
        """Of the first entry in the queue."""
        self._offset = 0
        """Of its next fragment."""
        self._in_flight = 0
        self._is_refused = False

    def route(self, proposals: list[bytes], large: Sequence[CellEntry] = ()) -> list[bytes]:
        """Queue what cannot be proposed as it is; return what is to be proposed now."""
        if self._cell.version < FRAGMENTS_SINCE:
            return proposals + [encode_entry(entry) for entry in large]
        direct = []
        for payload in proposals:
            if len(payload) <= self._settings.entry_bytes_max and not (self.queue and self._has_to_wait(payload)):
                direct.append(payload)
            elif all(queued.parts != [payload] for queued in self.queue):  # else it is proposed again, too early
                self.queue.append(_Queued.of(decode_entry(payload), [payload]))
        for entry in large:
            self.queue.append(_Queued.of(entry, encode_in_parts(entry)))
        return direct + self._next_entries() if self.queue else direct

    def _has_to_wait(self, payload: bytes) -> bool:
        return _keeps_order(payload) and any(queued.keeps_order for queued in self.queue)

    def _next_entries(self) -> list[bytes]:
        entries, settings = [], self._settings
        while self.queue and self.queue[0].size <= settings.entry_bytes_max:
            entries.append(b"".join(self.queue.popleft().parts))
        if not self.queue or self._is_refused:
            return entries
        first = self.queue[0]
        if not self._in_flight:
            self._offset = self._cell.partials.received(self._server, self._life, self._number)
        if self.is_paused and not self._offset:
            return entries
        while self._offset < first.size and self._in_flight < settings.in_flight_max:
            data = first.read(self._offset, settings.fragment_bytes)
            fragment = Fragment(self._life, self._number, first.size, self._offset, first.timestamp_us, data)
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
            self.queue.popleft()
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
