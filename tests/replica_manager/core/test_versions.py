"""A cell raises its version when every member supports it, and never lowers it.

Source: docs/internals/decisions.md, 0026.
"""

from dataclasses import replace
from typing import get_args

import msgspec
import pytest

from agreement.changes import Entry, ServerJoined, ServerLeft
from agreement.identifiers import MemberId
from replica_manager.core.cell.entries import (
    NEWEST_TAG_OF_VERSION,
    TAG_BYTE,
    CellEntry,
    EntryError,
    VersionForced,
    VersionRaised,
    decode_entry,
    encode_entry,
)
from replica_manager.core.cell.state import CellState, encode_joiners
from replica_manager.core.cell.transitions.apply import apply
from replica_manager.core.manager import ManagerCore
from replica_manager.core.membership.version_upgrade import VersionUpgrade
from replica_manager.protocol.identifiers import DomainId
from replica_manager.protocol.member_state import MemberState
from replica_manager.protocol.version import FLOOR_VERSION, NEWEST_VERSION, OLDEST_VERSION, ReleaseTooOld
from replica_manager.server.storage.member_log import put_version, require_readable
from replica_manager.server.storage.stored_state import put_checkpoint, read_checkpoint
from tests.replica_manager.core.lockstep_cell import LockstepCell, RecordingSink, core_settings, new_core
from tests.simulation.fake_storage import FakeStableStorage

S0, S1, W0 = MemberId.server(0), MemberId.server(1), MemberId.witness(0)
RAISED = VersionRaised(2, 0)
OLD, NEW = FLOOR_VERSION, NEWEST_VERSION


def let_speak(cell: LockstepCell, *versions: int) -> None:
    """Every server hears every other one speak."""
    for server, core in enumerate(cell.cores):
        for peer in range(len(cell.cores)):
            if peer != server:
                core.parts.upgrade.on_up(MemberId.server(peer), min(versions[server], versions[peer]))


def versions(cell: LockstepCell) -> list[int]:
    return [core.cell.version for core in cell.cores]


# -- when a server orders it -----------------------------------------------------------------------------------------


def test_the_lowest_live_server_raises_the_version_when_all_speak_it_and_the_cell_goes_on() -> None:
    """One entry; requests are answered before and after it."""
    cell, sink = LockstepCell(), RecordingSink()
    client = cell.open_client(1, sink)
    cell.submit(1, sink, client, 1, b"set a 1")
    cell.pass_time(3_000)
    assert versions(cell) == [OLD, OLD], "nobody was heard"
    let_speak(cell, NEW, NEW)
    cell.pass_time(3_000)
    assert versions(cell) == [NEW, NEW]
    assert [event["version"] for event in cell.told("version_raised")] == [NEW, NEW]
    cell.submit(1, sink, client, 2, b"set a 2")
    assert len(sink.replies) == 2
    assert cell.cores[0].cell.digest() == cell.cores[1].cell.digest()


@pytest.mark.parametrize("spoken", [(OLD, NEW), (NEW, OLD), (OLD, OLD)])
def test_with_one_old_server_the_cell_stays_at_its_version(spoken: tuple[int, int]) -> None:
    """Whichever it is."""
    cell = LockstepCell()
    let_speak(cell, *spoken)
    cell.pass_time(5_000)
    assert versions(cell) == [OLD, OLD]


def test_a_refused_raise_is_ordered_anew_and_not_tried_again_blindly() -> None:
    """Agreement's queue was full; meanwhile a member may have gone."""
    core = LockstepCell().cores[0]
    core.parts.upgrade.on_up(S1, NEW)
    core.on_timer(1_000)
    (proposal,) = core.take_output().proposals
    assert decode_entry(proposal) == VersionRaised(NEW, core.cell.sequence)
    core.on_proposal_refused(proposal)
    core.parts.upgrade.on_down(S1)
    core.on_timer(3_000)
    assert core.take_output().proposals == []
    core.parts.upgrade.on_up(S1, NEW)
    core.on_timer(3_050)
    assert core.take_output().proposals == [proposal]


def raising(cell: CellState | None = None, newest: int = 2) -> VersionUpgrade:
    return VersionUpgrade(0, 1, newest, cell or CellState(1, 10), 0)


def test_a_witness_counts_like_a_server() -> None:
    """A witness must not receive messages of agreement that it does not know."""
    one = raising()
    one.on_up(S1, 2)
    assert one.common == 0
    one.on_up(W0, 1)
    assert one.common == 1
    one.on_up(W0, 2)
    assert one.common == 2


def test_a_disconnected_member_may_return_with_another_release() -> None:
    one = raising()
    one.on_up(S1, 2)
    one.on_up(W0, 2)
    one.on_down(S1)
    assert one.common == 0


def test_a_server_raises_no_farther_than_it_may_speak_itself() -> None:
    """`max_protocol_version` holds a cell back."""
    one = raising(newest=1)
    one.on_up(S1, 2)
    one.on_up(W0, 2)
    assert one.common == 1


# -- the floor -------------------------------------------------------------------------------------------------------


def below_floor(server: int = 0, member_state: MemberState = MemberState.SERVING, f: int = 1) -> ManagerCore:
    return new_core(core_settings(server, f), 0, member_state, CellState(f, 10), run_id=7)


def proposed(core: ManagerCore) -> list[CellEntry]:
    return [decode_entry(payload) for payload in core.take_output().proposals]


def deliver(core: ManagerCore, entry: CellEntry, server: int = 0) -> None:
    core.deliver(core.cell.sequence + 1, Entry(server, 1, core.cell.sequence + 1, encode_entry(entry)))


def test_v4_a_new_cell_orders_the_floor_first_and_then_what_has_waited() -> None:
    lowest, other = below_floor(0), below_floor(1)
    for core in (lowest, other):
        core.order_checkpoint(1)
        core.order_checkpoint(2)
    (raised,) = proposed(lowest)
    assert (type(raised), raised.version, proposed(other)) == (VersionRaised, FLOOR_VERSION, [])
    for core in (lowest, other):
        deliver(core, raised)
        assert [entry.token for entry in proposed(core)] == [1, 2]
        assert proposed(core) == []


def test_v4_the_floor_is_proposed_again_until_it_is_delivered() -> None:
    core = below_floor()
    (payload,) = core.take_output().proposals
    core.on_proposal_refused(payload)
    core.on_timer(999)
    assert proposed(core) == []
    core.on_timer(1_000)
    assert core.take_output().proposals == [payload]


@pytest.mark.parametrize("member_state", [MemberState.RETURNING, MemberState.LEARNING])
def test_v4_a_server_that_only_reads_the_log_proposes_no_floor(member_state: MemberState) -> None:
    output = below_floor(0, member_state).take_output()
    assert (output.proposals, output.sends) == ([], [])


def test_v4_the_floor_is_forced_only_after_an_entry_of_this_process_was_ignored() -> None:
    """An ignored entry of an earlier process may be followed by one that worked, and by servers of 0.5.0."""
    core = below_floor(f=2)
    (own,) = proposed(core)
    core.deliver(1, ServerLeft(2, False))
    deliver(core, VersionRaised(FLOOR_VERSION, 0))
    deliver(core, own, server=1)
    assert proposed(core) == []
    deliver(core, own)
    assert (proposed(core), proposed(core)) == ([VersionForced(FLOOR_VERSION)], [])
    deliver(core, VersionForced(FLOOR_VERSION))
    assert core.cell.version == FLOOR_VERSION


def test_v4_a_forced_floor_never_lowers_the_version() -> None:
    assert order(CellState(1, 10), VersionRaised(NEW, 0), VersionForced(OLD)).version == NEW


# -- what it does ----------------------------------------------------------------------------------------------------


def order(state: CellState, *agreed: CellEntry | ServerLeft | ServerJoined) -> CellState:
    for entry in agreed:
        is_change = isinstance(entry, ServerLeft | ServerJoined)
        sequence = state.sequence + 1
        apply(state, sequence, entry if is_change else Entry(0, 1, sequence, encode_entry(entry)))
    return state


def test_the_entry_is_ignored_while_a_server_is_away() -> None:
    """It may have left between the proposal and the entry, and come back as an older release."""
    state = order(CellState(1, 10), ServerLeft(1, False), RAISED)
    assert state.version == 1
    back = ServerJoined(1, 7, encode_joiners(DomainId("s1.g3"), DomainId("s1.g4")))
    assert order(state, back, RAISED).version == 2


def test_the_version_never_falls() -> None:
    assert order(CellState(1, 10), RAISED, VersionRaised(1, 0)).version == 2


def test_at_version_1_the_state_has_the_bytes_that_it_always_had() -> None:
    """A stored log has digests of that state; at version 2 the version is in both."""
    one, two = CellState(1, 10), order(CellState(1, 10), RAISED)
    assert len(msgspec.msgpack.decode(one.encode())[0]) == 5
    assert msgspec.msgpack.decode(two.encode())[0][5:] == [2]
    assert one.digest() != two.digest()
    assert CellState.decode(two.encode()).version == 2


# -- who cannot go on ------------------------------------------------------------------------------------------------


def held_back(member_state: MemberState = MemberState.SERVING, cell: CellState | None = None) -> ManagerCore:
    """Return a server that may speak version 1 only."""
    return new_core(replace(core_settings(1, 1), newest_version=1), 0, member_state, cell or CellState(1, 10))


def test_a_server_exits_when_the_log_raises_the_version_beyond_its_own() -> None:
    """The error names both versions."""
    with pytest.raises(
        ReleaseTooOld, match="the agreed log has protocol version 2, but this process supports only up to version 1"
    ):
        held_back().deliver(1, Entry(0, 1, 1, encode_entry(RAISED)))


def test_a_server_starts_with_no_state_of_a_newer_version() -> None:
    """Of its own disk, or of a peer."""
    state = order(CellState(1, 10), RAISED)
    with pytest.raises(ReleaseTooOld, match="on the disk"):
        held_back(MemberState.RETURNING, state)
    with pytest.raises(ReleaseTooOld, match="of a peer"):
        held_back(MemberState.LEARNING).install_snapshot(1, state)


def test_a_cell_state_that_a_newer_release_wrote_is_refused_before_anything_else_in_it_is_read() -> None:
    control = [["whatever"], 1, 2, 3, 4, NEWEST_VERSION + 1, {"new": "things"}]
    with pytest.raises(ReleaseTooOld, match=f"version {NEWEST_VERSION + 1}"):
        CellState.decode(msgspec.msgpack.encode([control, b"", b""]))


def test_a_log_that_a_newer_release_wrote_is_refused() -> None:
    """The mark outlives the checkpoints: it is of the file as a whole."""
    storage = FakeStableStorage()
    require_readable(storage, OLDEST_VERSION)
    storage.write([put_version(2), put_checkpoint(0, order(CellState(1, 10), RAISED))])
    require_readable(storage, 2)
    with pytest.raises(ReleaseTooOld, match="the log on the disk has protocol version 2"):
        require_readable(storage, 1)
    assert read_checkpoint(storage) is None, "the log begins with the cell"


# -- what may be ordered ---------------------------------------------------------------------------------------------


def tag_of(kind: type) -> int:
    tag = msgspec.inspect.type_info(kind).tag  # type: ignore[attr-defined]
    assert isinstance(tag, int)
    return tag


def test_every_entry_belongs_to_a_version() -> None:
    """The tag of a new entry goes into the table with the version that brings it."""
    tags = sorted(tag_of(kind) for kind in get_args(CellEntry))
    released = NEWEST_TAG_OF_VERSION[2]
    assert tags[:released] == list(range(1, released + 1))
    assert len(set(tags)) == len(tags)
    assert tags[-1] <= NEWEST_TAG_OF_VERSION[NEWEST_VERSION]
    assert sorted(NEWEST_TAG_OF_VERSION) == list(range(OLDEST_VERSION, NEWEST_VERSION + 1))


@pytest.mark.parametrize("kind", get_args(CellEntry), ids=lambda kind: kind.__name__)
def test_the_version_of_an_entry_is_seen_in_its_bytes(kind: type) -> None:
    """Without decoding it: this is asked of every entry that a server orders."""
    fields = len(msgspec.structs.fields(kind))
    payload = bytes([0x90 | fields + 1, tag_of(kind)])
    assert msgspec.msgpack.encode([tag_of(kind)] + [0] * fields).startswith(payload)
    assert payload[TAG_BYTE] == tag_of(kind)


def test_a_server_exits_before_it_proposes_an_entry_that_is_too_new() -> None:
    """A mistake in this release must not stop all other servers."""
    core = LockstepCell().cores[0]
    core.order_activation(DomainId("s0.g2"))
    assert core.take_output().proposals
    core.parts.output.proposals.append(encode_entry(VersionForced(NEW)))
    with pytest.raises(AssertionError, match="too new for version 6"):
        core.take_output()


def test_an_entry_of_no_known_version_is_refused() -> None:
    """The process exits, which is a crash, so no server diverges."""
    with pytest.raises(EntryError, match="invalid entry"):
        decode_entry(msgspec.msgpack.encode([99, 1]))
