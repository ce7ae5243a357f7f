"""Proposes this server's oversized entries as fragments: one entry at a time, with a few fragments in flight.

Agreement delivers the entries of one server exactly once and in order, even across a leader change. However, it may
refuse a proposal, and a cell restart drops incomplete entries. The cell state ignores the fragments after such a gap.
When no fragment is in flight any more, sending resumes at the offset that the cell state has reached.

The kinds of entry from protocol versions 1 and 2 overtake a fragmented entry, so that small requests and fault handling
do not wait for an upload. Newer kinds keep their order among themselves, except that entries with large values come
last within one output.

Source: docs/internals/decisions.md, 0031.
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


@dataclass(frozen=True, slots=True)
class FragmentSettings:
    """Sizes in bytes."""

    entry_bytes_max: int = ENTRY_BYTES_MAX
    """A larger entry is split into fragments."""
    request_bytes_max: int = UNFRAGMENTED_BYTES_MAX
    """A larger request may not fit into one entry."""
    fragment_bytes: int = 512 * 1024
    in_flight_max: int = 4
    """Fragments proposed but not yet delivered. Any other entry of this server has to wait behind that many."""


def propose(entry: CellEntry, output: CoreOutput) -> None:
    """Propose an entry that may contain a large value, without copying that value."""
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
    """The timestamp if the entry is a request; otherwise 0."""
    keeps_order: bool

    @classmethod
    def of(cls, entry: CellEntry, parts: list[bytes]) -> _Queued:
        timestamp_us = entry.timestamp_us if isinstance(entry, Request) else 0
        return cls(parts, sum(map(len, parts)), timestamp_us, _keeps_order(b"".join(parts[:2])))

    def read(self, offset: int, count: int) -> bytes:
        pieces = []
        for part in self.parts:
            pieces.append(view_of(part)[max(0, offset) : max(0, offset + count)])
            offset -= len(part)
        return b"".join(pieces)


class Fragmenter:
    """The queue of this server's entries that are being proposed as fragments."""

    def __init__(self, server: int, run_id: int, settings: FragmentSettings, cell: CellState) -> None:
        """`run_id` identifies this process run: a number that no earlier process of `server` has used."""
        self._server = server
        self._run_id = run_id
        self._settings = settings
        self._cell = cell
        self.is_paused = False
        """While set, no new entry is started, so that the cell state can be copied without incomplete entries."""
        self.queue: deque[_Queued] = deque()
        """Entries whose last fragment has not been delivered yet."""
        self._number = 1
        """The `Fragment.number` of the first entry in the queue."""
        self._offset = 0
        """The offset of that entry's next fragment."""
        self._in_flight = 0
        self._is_refused = False

    def route(self, proposals: list[bytes], large: Sequence[CellEntry] = ()) -> list[bytes]:
        """Queue the entries that cannot be proposed directly, and return the entries and fragments to propose now."""
        direct = []
        for payload in proposals:
            if len(payload) <= self._settings.entry_bytes_max and not (self.queue and self._has_to_wait(payload)):
                direct.append(payload)
            elif all(queued.parts != [payload] for queued in self.queue):  # else it is a retry of a queued entry
                self.queue.append(_Queued.of(decode_entry(payload), [payload]))
        for entry in large:
            self.queue.append(_Queued.of(entry, encode_in_parts(entry)))
        return direct + self._next_entries() if self.queue else direct

    def _has_to_wait(self, payload: bytes) -> bool:
        return _keeps_order(payload) and any(queued.keeps_order for queued in self.queue)

    def _next_entries(self) -> list[bytes]:
        """Return the small entries at the front of the queue, and the next fragments of the first large one."""
        entries, settings = [], self._settings
        while self.queue and self.queue[0].size <= settings.entry_bytes_max:
            entries.append(b"".join(self.queue.popleft().parts))
        if not self.queue or self._is_refused:
            return entries
        first = self.queue[0]
        if not self._in_flight:
            self._offset = self._cell.partials.received(self._server, self._run_id, self._number)
        if self.is_paused and not self._offset:
            return entries
        while self._offset < first.size and self._in_flight < settings.in_flight_max:
            data = first.read(self._offset, settings.fragment_bytes)
            fragment = Fragment(self._run_id, self._number, first.size, self._offset, first.timestamp_us, data)
            entries.append(encode_entry(fragment))
            self._offset += len(data)
            self._in_flight += 1
        return entries

    def on_delivered(self, server: int, payload: bytes, *, is_complete: bool) -> None:
        """Account for a fragment of `server` that was applied to the cell state."""
        if server != self._server:
            return
        fragment = decode_entry(payload)
        assert isinstance(fragment, Fragment)
        if fragment.life != self._run_id:
            return  # a fragment of an earlier process, replayed from the log
        self._in_flight -= 1
        if is_complete:
            assert not self._in_flight, "fragments are in flight after the last one"
            self.queue.popleft()
            self._number += 1

    def on_refused(self) -> None:
        """Agreement refused a fragment. Stop sending until `retry`."""
        self._in_flight -= 1
        self._is_refused = True

    def retry(self) -> None:
        """Resume sending after a refusal, once no fragment is in flight."""
        if not self._in_flight:
            self._is_refused = False


def _keeps_order(payload: bytes) -> bool:
    return payload[TAG_BYTE] > NEWEST_TAG_OF_VERSION[2]
