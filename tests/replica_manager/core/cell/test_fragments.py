"""Entries that are ordered as fragments: what the cell state makes of them, and how a server sends them.

Source: decision 0031.
"""

import random
from collections import deque

import pytest

from agreement.paxos.messages import Entry, ServerLeft
from replica_manager.core.cell.effects import ClientIssued, Effect, RequestAccepted
from replica_manager.core.cell.entries import (
    CellEntry,
    Fragment,
    OpenClient,
    Request,
    RestartBegun,
    Settle,
    decode_entry,
    encode_entry,
)
from replica_manager.core.cell.state import CellState
from replica_manager.core.cell.transitions.apply import apply as apply_agreed
from replica_manager.core.fragmentation import Fragmenter, FragmentSettings
from replica_manager.protocol.large_values import LARGE_BYTES, encode_in_parts, is_view
from replica_manager.server.settings import lower_timestamp

TINY = FragmentSettings(entry_bytes_max=100, fragment_bytes=40, in_flight_max=3)
UPLOAD = bytes(range(256))


def apply(cell: CellState, entry: CellEntry | bytes, server: int = 0) -> tuple[Effect, ...]:
    payload = entry if isinstance(entry, bytes) else encode_entry(entry)
    return apply_agreed(cell, cell.sequence + 1, Entry(server, 1, cell.sequence + 1, payload))


def cell_with_request(payload: bytes = UPLOAD) -> tuple[CellState, bytes]:
    cell = CellState(1, 10)
    cell.version = 3
    (issued,) = apply(cell, OpenClient(bytes(16), 0))
    assert isinstance(issued, ClientIssued)
    return cell, encode_entry(Request(issued.client, 1, 5_000, bytes(16), payload))


def fragments_of(entry: bytes, run_id: int = 1, size: int = 100) -> list[Fragment]:
    return [Fragment(run_id, 1, len(entry), at, 5_000, entry[at : at + size]) for at in range(0, len(entry), size)]


def accepted(cell: CellState, fragments: list[Fragment], server: int = 0) -> list[bytes]:
    effects = [effect for fragment in fragments for effect in apply(cell, fragment, server)]
    return [effect.payload for effect in effects if isinstance(effect, RequestAccepted)]


def test_an_entry_takes_effect_with_its_last_fragment() -> None:
    cell, entry = cell_with_request()
    *first, last = fragments_of(entry)
    assert accepted(cell, first) == []
    assert accepted(cell, [last]) == [UPLOAD]
    assert cell.partials.byte_count == 0


def test_duplicates_and_fragments_behind_a_gap_change_nothing() -> None:
    cell, entry = cell_with_request()
    a, b, c, d = fragments_of(entry)
    assert accepted(cell, [b, a, a, c, b, b, d, c, d, d]) == [UPLOAD]


def test_fragments_of_other_servers_and_earlier_runs_are_not_mixed_in() -> None:
    cell, entry = cell_with_request()
    ours, former = fragments_of(entry, run_id=2), fragments_of(bytes(len(entry)), run_id=1)
    assert accepted(cell, former[:1] + ours[1:]) == []
    assert accepted(cell, ours[:2]) == accepted(cell, ours[2:], server=1) == []
    assert accepted(cell, former[2:3] + ours[2:]) == [UPLOAD]


def test_a_checkpoint_between_fragments_holds_them() -> None:
    cell, entry = cell_with_request()
    fragments = fragments_of(entry)
    accepted(cell, fragments[:2])
    restored = CellState.decode(cell.encode())
    assert restored.digest() == cell.digest()
    assert accepted(restored, fragments[2:]) == accepted(cell, fragments[2:]) == [UPLOAD]
    assert restored.full_digest() == cell.full_digest()


def test_what_a_process_left_incomplete_is_dropped() -> None:
    cell, entry = cell_with_request()
    for server in (0, 1):
        accepted(cell, fragments_of(entry)[:1], server)
    apply_agreed(cell, cell.sequence + 1, ServerLeft(1, fenced=False))
    assert cell.partials.byte_count == 100
    apply(cell, RestartBegun(1))
    assert cell.partials.byte_count == 0


def test_the_leader_lowers_the_timestamp_of_a_fragmented_request() -> None:
    cell, entry = cell_with_request()
    lowered = [lower_timestamp(encode_entry(fragment), 1_000, 10) for fragment in fragments_of(entry)]
    (effect,) = (effect for payload in lowered for effect in apply(cell, payload))
    assert isinstance(effect, RequestAccepted)
    assert effect.timestamp_us == 1_000


def test_a_large_field_is_neither_copied_to_be_encoded_nor_to_be_decoded() -> None:
    request = Request(bytes(24), 1, 5_000, bytes(16), random.Random(1).randbytes(LARGE_BYTES + 1))
    parts = encode_in_parts(request)
    assert parts[-1] is request.payload
    assert b"".join(parts) == encode_entry(request)
    decoded = decode_entry(encode_entry(request))
    assert isinstance(decoded, Request)
    assert is_view(decoded.payload)
    assert decoded == request


@pytest.mark.parametrize("seed", range(30))
def test_an_entry_arrives_once_despite_refusals_and_dropped_fragments(seed: int) -> None:
    draw = random.Random(seed)
    cell, entry = cell_with_request()
    sender = Fragmenter(0, 1, TINY, cell)
    proposals, ordered, effects = [entry, entry], deque[bytes](), list[Effect]()
    while proposals or sender.queue:
        for payload in sender.route(proposals):
            if draw.random() < 0.2:
                sender.on_refused()
            else:
                ordered.append(payload)
        proposals = []
        assert len(ordered) <= TINY.in_flight_max
        if ordered:
            effects += apply(cell, ordered[0])
            sender.on_delivered(0, ordered.popleft(), is_complete=cell.assembled is not None)
        if draw.random() < 0.03:
            cell.partials.drop_all()
        sender.retry()
    assert [effect.payload for effect in effects if isinstance(effect, RequestAccepted)] == [UPLOAD]
    assert len(effects) == 1


def test_small_requests_overtake_a_large_entry_and_settlements_do_not() -> None:
    cell, small = cell_with_request(b"read")
    sender = Fragmenter(0, 1, TINY, cell)
    large, later = encode_entry(Settle(1, "", b"", UPLOAD)), encode_entry(Settle(2, "", b"", b"x"))
    ordered, whole = deque(sender.route([large, later, small])), []
    while ordered:
        payload = ordered.popleft()
        entry = decode_entry(payload)
        if not isinstance(entry, Fragment):
            whole.append(payload)
            continue
        assembled = cell.partials.add(0, entry)
        whole += [assembled] if assembled else []
        sender.on_delivered(0, payload, is_complete=assembled is not None)
        ordered += sender.route([])
    assert whole == [small, large, later]


def test_a_paused_server_finishes_its_entry_and_begins_no_other() -> None:
    cell, entry = cell_with_request(bytes(3 * LARGE_BYTES))
    sender = Fragmenter(0, 1, FragmentSettings(), cell)
    ordered, effects = deque(sender.route([], [decode_entry(entry)] * 2)), list[Effect]()
    sender.is_paused = True
    while ordered:
        effects += apply(cell, ordered[0])
        sender.on_delivered(0, ordered.popleft(), is_complete=cell.assembled is not None)
        ordered += sender.route([])
    assert [type(effect) for effect in effects] == [RequestAccepted]
    assert cell.assembled is not None
    assert cell.assembled.payload == entry
    sender.is_paused = False
    assert sender.route([])
