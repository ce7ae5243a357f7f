"""What is dropped, when, and what a difference between servers does.  Source: docs/internals/rules.md, S6, L12."""

import dataclasses

import msgspec
import pytest

from agreement.paxos.messages import Entry, ServerLeft
from replica_manager.core.cell.entries import (
    DIGEST_INTERVAL,
    OpenClient,
    Progress,
    RepairPoint,
    Stopped,
    encode_entry,
)
from replica_manager.core.cell.state import CellState
from replica_manager.core.execution.evidence import Evidence
from replica_manager.core.execution.feed import Feed
from replica_manager.core.execution.power import PowerAction
from replica_manager.core.execution.request_log import RequestLog
from replica_manager.core.execution.retention import Retention
from replica_manager.core.execution.update_buffer import UpdateBuffer
from replica_manager.core.manager import ManagerCore
from replica_manager.protocol.identifiers import DomainId
from replica_manager.protocol.peer_messages import StateDigests
from replica_manager.protocol.roles import Role
from replica_manager.protocol.state_digest import PARTS_MAX
from replica_manager.server.peers.transport import FRAME_BYTES_MAX
from tests.replica_manager.core.lockstep_cell import FEED, LockstepCell, RecordingSink, core_settings, new_core

PASSIVE_0 = DomainId("s0.g2")


def core_at(sequence: int) -> ManagerCore:
    core = new_core(core_settings(0, 1), 0)
    for number in range(1, sequence + 1):
        core.deliver(number, Entry(0, 1, number, encode_entry(OpenClient(number.to_bytes(16), 1))))
    return core


def progress(core: ManagerCore, digest: bytes) -> Entry:
    return Entry(1, 1, 1, encode_entry(Progress(0, core.parts.buffer.prefix, 0, DIGEST_INTERVAL, digest)))


def test_a_cell_state_that_differs_from_a_peers_ends_the_process() -> None:
    """S6: an assertion, which nobody catches.  A wrong vote would convict a correct domain instead."""
    core = core_at(DIGEST_INTERVAL + 3)
    core.deliver(core.cell.sequence + 1, progress(core, core.cell.chain))
    with pytest.raises(AssertionError, match=f"cell state at {DIGEST_INTERVAL} differs"):
        core.deliver(core.cell.sequence + 1, progress(core, b"x" * 32))


def test_a_passive_replica_that_takes_no_updates_is_abandoned_before_it_fills_the_memory() -> None:
    """Other servers keep accepting requests, because they do not know that this buffer is full."""
    cell = LockstepCell(1)
    for core in cell.cores:
        core.settings = core.parts.settings = dataclasses.replace(core.settings, buffer_entries_max=25)
    cell.muted.add(PASSIVE_0)
    sink = RecordingSink()
    client = cell.open_client(1, sink)
    for number in range(1, 60):
        cell.submit(1, sink, client, number, b"append a x")
        cell.tick(50)
    assert (0, "limit_reached") in [(server, kind) for server, kind, _ in cell.events]
    assert (PASSIVE_0, PowerAction.DESTROY) in cell.power_actions
    assert cell.cores[0].parts.buffer.entry_count <= 51
    assert all(outcome.name == "ANSWERED" for _, _, outcome, _ in sink.replies)


def test_a_busy_passive_replica_is_not_abandoned_for_what_it_has_confirmed() -> None:
    """Confirmed updates stay in the buffer until the next report; they are nobody's fault."""
    cell = LockstepCell(1)
    for core in cell.cores:
        core.settings = core.parts.settings = dataclasses.replace(core.settings, buffer_entries_max=12)
    sink = RecordingSink()
    client = cell.open_client(1, sink)
    for number in range(1, 120):
        cell.submit(1, sink, client, number, b"append a x")
        cell.tick(1)
    assert "domain_gone" not in [kind for _, kind, _ in cell.events]


def test_the_digests_of_the_largest_snapshot_fit_into_a_frame() -> None:
    """What a domain says must not make its manager send what a link cannot carry."""
    digests = StateDigests("s255.g4294967295", 2**63, 0, [bytes(32)] * PARTS_MAX, True, bytes(32))
    assert len(msgspec.msgpack.encode([digests])) <= FRAME_BYTES_MAX


def kept_values(core: ManagerCore) -> int:
    return sum(len(record.values) for record in core.parts.requests.records(1))


def test_a_server_that_left_holds_no_values_up() -> None:
    """`stable_all` is the minimum over live servers: with a departure it grows without a report."""
    cell = LockstepCell(2)
    sink = RecordingSink()
    client = cell.open_client(0, sink)
    cell.is_lost = lambda _sender, receiver, _message: receiver == 2
    for number in range(1, 8):
        cell.submit(0, sink, client, number, b"append a x")
    for _ in range(3):
        cell.tick()
    assert kept_values(cell.cores[0]) == 7
    cell.order_change(ServerLeft(2, True))
    assert kept_values(cell.cores[0]) == 0


def test_values_after_the_snapshot_of_a_learner_are_kept_until_it_reports_them() -> None:
    """L12: it may deliver its own snapshot position late, and would wait for a value that was dropped."""
    cell = LockstepCell(1, is_repairing=False)
    sink = RecordingSink()
    client = cell.open_client(0, sink)
    cell.submit(0, sink, client, 1, b"append a x")
    cell.order_change(ServerLeft(1, True))
    cell.is_lost = lambda sender, _receiver, _message: sender == 1
    cell.order_entry(RepairPoint(["s1.g3"], 0, cell.sequence))
    for number in range(2, 6):
        cell.submit(0, sink, client, number, b"append a x")
    for _ in range(3):
        cell.tick()
    assert kept_values(cell.cores[0]) == 4
    cell.order_entry(Stopped("s1.g3", "given up", cell.sequence))
    cell.tick()
    assert kept_values(cell.cores[0]) == 0


def test_updates_that_a_passive_replica_has_applied_go_though_nothing_else_happens() -> None:
    """An idle cell reports nothing, and must still let go."""
    cell = LockstepCell(1)
    sink = RecordingSink()
    client = cell.open_client(0, sink)
    for number in range(1, 16):
        cell.submit(0, sink, client, number, b"append a x")
    for _ in range(5):
        cell.tick()
    for core in cell.cores:
        passive = core.feeds[DomainId(f"s{core.settings.server}.g2")]
        assert core.parts.buffer.entry_count == core.parts.buffer.waiting_count(passive.cursor)


def test_a_server_reports_durable_progress_even_if_only_repetitions_were_ordered() -> None:
    """They execute nothing, but each is in the log with its whole payload."""
    cell = LockstepCell(1)
    sink = RecordingSink()
    client = cell.open_client(0, sink)
    cell.submit(0, sink, client, 1, b"get a")
    cell.pass_time(5_000)
    for _ in range(5):
        cell.submit(0, sink, client, 1, b"get a")
    position = cell.sequence
    cell.pass_time(3_000)
    assert cell.cores[0].cell.durable_all < position
    for core in cell.cores:
        core.parts.buffer.wanted_on_disk = position
    cell.pass_time(3_000)
    assert cell.cores[0].cell.durable_all >= position
    rest = cell.sequence
    cell.pass_time(5_000)
    assert cell.sequence == rest, "it was told once"


def test_the_log_is_kept_for_a_domain_that_is_loading_its_snapshot() -> None:
    """L4: after a power cut it comes back with that snapshot, and needs every later entry."""
    buffer = UpdateBuffer()
    for number in range(1, 13):
        buffer.take_in(number, b"u")
    fresh = Feed(DomainId("s0.g3"), Role.STARTING, FEED, 10)
    retention = Retention(
        CellState(1, 10),
        RequestLog(),
        buffer,
        {fresh.domain: fresh},
        Evidence(),
        kept_bytes_max=0,
        records_kept=0,
        followers_stable=dict,
        is_whole_log_needed=lambda: False,
        before_drop=lambda: None,
    )
    assert retention.durable == 12, "it may still get a later state"
    fresh.await_state(5)
    assert retention.durable == 4
