"""What an older program said, ordered and wrote means the same to this one, byte for byte.

A test that fails here has found a change of a form, or of what an entry does, that is not bound to a newer version:
servers of both programs in one cell would go different ways.
"""

import random
from typing import Any, get_args

import msgspec
import pytest

from agreement.changes import decode_batch, encode_batch
from agreement.identifiers import Identity, MemberId
from agreement.paxos.node import Node
from agreement.paxos.records import PREFIX, PREFIX_END, StoredState, read_storage
from agreement.paxos.settings import AgreementSettings
from agreement.paxos.witness import Witness
from replica_manager.core.cell.entries import (
    NEWEST_TAG_OF_VERSION,
    CellEntry,
    EntryError,
    command_name,
    decode_entry,
    encode_entry,
)
from replica_manager.core.cell.state import CellState
from replica_manager.core.cell.transitions.apply import apply
from replica_manager.protocol.member_state import MemberState
from replica_manager.protocol.peer_messages import PeerMessage
from replica_manager.protocol.version import NEWEST_VERSION, OLDEST_VERSION
from replica_manager.server.storage.member_log import require_readable
from replica_manager.server.storage.stored_state import recall
from tests.simulation.fake_storage import FakeStableStorage, Put
from tests.upgrade.recordings import VERSIONS, agreed_of, content, new_state

DIGEST_EVERY = 8
NEWEST_MESSAGE_TAG_RECORDED = 92
"""Messages with a higher tag are sent only in a cell that speaks the newest version: older programs end the link."""

versions = pytest.mark.parametrize("version", VERSIONS)


def test_every_version_that_is_spoken_and_not_the_newest_is_recorded() -> None:
    """A release that raises the newest version records the one before it."""
    assert tuple(range(OLDEST_VERSION, NEWEST_VERSION)) == VERSIONS


@versions
def test_messages_are_read_and_have_the_same_bytes(version: int) -> None:
    """Every kind of that version."""
    decoder: msgspec.msgpack.Decoder[PeerMessage] = msgspec.msgpack.Decoder(PeerMessage)
    raw = content(version, "messages")["messages"]
    decoded = [decoder.decode(one) for one in raw]
    assert [msgspec.msgpack.encode(one) for one in decoded] == raw
    if version == NEWEST_VERSION - 1:
        released = {one for one in get_args(PeerMessage) if one.__struct_config__.tag <= NEWEST_MESSAGE_TAG_RECORDED}
        assert {type(one) for one in decoded} == released, "a message that no recorded version knows"


@versions
def test_entries_and_batches_are_read_and_have_the_same_bytes(version: int) -> None:
    """All kinds of entries that there were."""
    recorded = content(version, "messages")
    entries = [decode_entry(raw) for raw in recorded["entries"]]
    assert [encode_entry(entry) for entry in entries] == recorded["entries"]
    released = {one for one in get_args(CellEntry) if one.__struct_config__.tag <= NEWEST_TAG_OF_VERSION[version]}
    assert {type(entry) for entry in entries} == released, "a new entry needs a tag of the newest version"
    assert [encode_batch(decode_batch(raw)) for raw in recorded["batches"]] == recorded["batches"]


@versions
@pytest.mark.slow
def test_recorded_orders_lead_to_the_recorded_states(version: int) -> None:
    """Digest by digest: a server of this program and one of that agree in every `Progress`."""
    names = set()
    for recorded in content(version, "orders"):
        state = new_state(recorded)
        digests = []
        for sequence, agreed in enumerate(agreed_of(recorded), 1):
            apply(state, sequence, agreed)
            names.add(command_name(agreed))
            if sequence % DIGEST_EVERY == 0:
                digests.append(state.digest())
        assert digests == recorded["digests"], f"seed {recorded['seed']}"
        assert state.encode() == recorded["state"], f"seed {recorded['seed']}"
        assert CellState.decode(recorded["state"]).encode() == recorded["state"]
    assert {"ServerLeft", "ServerJoined", "Switch", "Resolve", "Restarted", "Convicted"} <= names


def first_members(recorded: dict[str, Any]) -> list[Identity]:
    servers = [Identity(MemberId.server(number), 1) for number in range(recorded["f"] + 1)]
    return servers + [Identity(MemberId.witness(number), 1) for number in range(recorded["f"])]


def disk_of(rows: list[list[bytes]]) -> FakeStableStorage:
    storage = FakeStableStorage()
    storage.write([Put(key, value) for key, value in rows])
    return storage


@versions
@pytest.mark.slow
def test_what_servers_have_written_is_a_memory(version: int) -> None:
    """Identity, log and checkpoint: the server comes back as who it was, and delivers what it had."""
    checkpoints = deliveries = 0
    for recorded in content(version, "orders"):
        order = agreed_of(recorded)
        for name, rows in recorded["disks"].items():
            if name.startswith("w"):
                continue
            storage, own = disk_of(rows), MemberId.server(int(name[1:]))
            require_readable(storage, NEWEST_VERSION)
            memory = recall(storage, MemberState.RETURNING, is_complete=True)
            assert (memory.member_state, memory.objection) == (MemberState.RETURNING, "")
            assert memory.identity is not None
            assert memory.identity.member == own
            cell = memory.cell or new_state(recorded)
            checkpoints += memory.cell is not None
            log = storage.scan(PREFIX, PREFIX_END)
            node = Node.recovered(
                memory.identity, AgreementSettings(), first_members(recorded), log, random.Random(0), 0
            )
            for delivery in node.take_output().deliveries:
                if delivery.sequence > cell.sequence:
                    apply(cell, delivery.sequence, delivery.entry)
                    deliveries += 1
            expected = new_state(recorded)
            for sequence, agreed in enumerate(order[: cell.sequence], 1):
                apply(expected, sequence, agreed)
            assert cell.encode() == expected.encode(), f"seed {recorded['seed']}, {name}"
    assert checkpoints > 3
    assert deliveries > 100


@versions
def test_what_witnesses_have_written_is_a_memory(version: int) -> None:
    """A witness keeps its promises over an upgrade."""
    for recorded in content(version, "orders"):
        for name, rows in recorded["disks"].items():
            if not name.startswith("w"):
                continue
            storage = disk_of(rows)
            require_readable(storage, NEWEST_VERSION)
            kept = list(storage.scan(PREFIX, PREFIX_END))
            stored: StoredState = read_storage(kept)
            assert stored.identity is not None
            witness = Witness.recovered(stored.identity, AgreementSettings(), first_members(recorded), kept, 0)
            assert witness.identity == stored.identity


@pytest.mark.slow
def test_a_changed_recording_is_noticed() -> None:
    """The comparison can fail: one entry less, one field more."""
    recorded = content(1, "orders")[0]
    state = new_state(recorded)
    for sequence, agreed in enumerate(agreed_of(recorded)[:-1], 1):
        apply(state, sequence, agreed)
    assert state.encode() != recorded["state"]
    raw = content(1, "messages")["entries"][0]
    with pytest.raises(EntryError):
        decode_entry(bytes([raw[0] + 1]) + raw[1:] + b"\x00")
