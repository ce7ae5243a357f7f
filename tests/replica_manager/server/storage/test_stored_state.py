"""A server without its complete log takes part only as a new incarnation.

Source: docs/internals/rules.md, S4.
"""

import random
import tracemalloc
from pathlib import Path

import pytest

from agreement.changes import Batch, Entry, encode_batch
from agreement.identifiers import Identity, MemberId
from agreement.paxos.node import Node
from agreement.paxos.records import put_slot
from agreement.paxos.settings import AgreementSettings
from replica_manager.core.cell.state import CellState
from replica_manager.intake.value_spool import ValueSpool
from replica_manager.protocol.member_state import MemberState
from replica_manager.server.storage.stable_log import SqliteStableStorage
from replica_manager.server.storage.stored_state import put_checkpoint, read_log, recall
from tests.simulation.fake_storage import FakeStableStorage

OWN = Identity(MemberId.server(0), 1)
MEMBERS = [OWN, Identity(MemberId.server(1), 1), Identity(MemberId.witness(0), 1)]


def storage_of_a_newborn() -> FakeStableStorage:
    """Return the log of a server that was bootstrapped and has done nothing since."""
    storage = FakeStableStorage()
    storage.write(Node.bootstrap(OWN, AgreementSettings(), MEMBERS, random.Random(0), 0).take_output().writes)
    return storage


def test_a_server_with_an_empty_log_starts_as_a_learner() -> None:
    assert recall(FakeStableStorage(), MemberState.RETURNING, is_complete=True).member_state is MemberState.LEARNING


def test_a_server_with_a_possibly_incomplete_log_starts_as_a_learner() -> None:
    memory = recall(storage_of_a_newborn(), MemberState.RETURNING, is_complete=False)
    assert memory.member_state is MemberState.LEARNING
    assert memory.identity is None
    assert memory.objection == "the log is not synced"


def test_a_server_with_a_complete_log_resumes_with_its_identity() -> None:
    memory = recall(storage_of_a_newborn(), MemberState.RETURNING, is_complete=True)
    assert memory.member_state is MemberState.RETURNING
    assert memory.identity == OWN
    assert memory.cell is None, "the log begins with the cell"


def test_a_learner_ignores_the_existing_log() -> None:
    storage = storage_of_a_newborn()
    storage.write([put_checkpoint(0, CellState(1, 10))])
    memory = recall(storage, MemberState.LEARNING, is_complete=True)
    assert (memory.member_state, memory.identity, memory.cell) == (MemberState.LEARNING, None, None)


def test_finding_the_owner_of_a_log_does_not_read_all_of_it() -> None:
    """Agreement reads the log at startup, and a second copy might not fit in memory."""
    storage = storage_of_a_newborn()
    storage.write([put_slot(1, slot, None, slot, bytes(100_000)) for slot in range(50)])
    tracemalloc.start()
    try:
        memory = recall(storage, MemberState.RETURNING, is_complete=True)
        _, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert memory.identity == OWN
    assert peak_bytes < 1_000_000


@pytest.mark.slow
def test_a_long_log_is_replayed_without_being_held_in_memory(tmp_path: Path) -> None:
    storage = SqliteStableStorage(tmp_path / "log", "none", on_sync_failure=None)
    storage.write(Node.bootstrap(OWN, AgreementSettings(), MEMBERS, random.Random(0), 0).take_output().writes)
    payloads = [bytes([slot]) * (10 if slot % 4 == 0 else 1 << 20) for slot in range(64)]
    for slot, payload in enumerate(payloads):
        storage.write([put_slot(1, slot, None, slot, encode_batch(Batch((Entry(0, 1, slot + 1, payload),))))])
    tracemalloc.start()
    content = read_log(storage, ValueSpool(tmp_path, pytest.fail).new_buffer())
    node = Node.recovered(OWN, AgreementSettings(), MEMBERS, content, random.Random(0), 0)
    deliveries = node.take_output().deliveries
    _, peak_bytes = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    storage.close()
    assert [bytes(delivery.entry.payload) for delivery in deliveries] == payloads
    assert peak_bytes < 16 << 20
