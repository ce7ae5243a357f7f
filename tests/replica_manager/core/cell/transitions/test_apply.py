"""The effects of requests and progress reports, and the queries that other components make."""

import msgspec
import pytest

from agreement.changes import ServerJoined, ServerLeft
from replica_manager.core.cell.effects import (
    DomainSuspected,
    RaiseIgnored,
    RequestAccepted,
    RequestRefused,
    RequestRepeated,
    RoundOpened,
)
from replica_manager.core.cell.entries import (
    CellEntry,
    Demote,
    Fragment,
    Offer,
    OpenClient,
    Progress,
    Promote,
    RecoveryPoint,
    RepairPoint,
    Request,
    Stalled,
    Stopped,
    Suspected,
    VersionRaised,
    encode_entry,
)
from replica_manager.core.cell.state import CellState, encode_joiners
from replica_manager.protocol.identifiers import ClientId, DomainId
from replica_manager.protocol.modes import ModeName
from replica_manager.protocol.requests import Outcome
from replica_manager.protocol.version import NEWEST_VERSION, ReleaseTooOld
from tests.replica_manager.core.cell.ordered_cell import OrderedCell

A0, P0, A1, P1, FRESH = (DomainId(name) for name in ("s0.g1", "s0.g2", "s1.g1", "s1.g2", "s0.g3"))
CLIENT, STRANGER = ClientId((1).to_bytes(8) + bytes(16)), ClientId(bytes(24))


def test_a_request_is_accepted_once_and_refused_if_it_is_older_or_from_an_unknown_client() -> None:
    cell = OrderedCell()
    cell.advance(1)
    requests = [(CLIENT, 4), (CLIENT, 4), (CLIENT, 3), (STRANGER, 1)]
    first, *others = [cell.order(Request(client, number, 70, bytes(16), b"p"))[0] for client, number in requests]
    assert isinstance(first, RequestAccepted)
    assert (first.client, first.number, first.timestamp_us, first.payload) == (CLIENT, 4, 70, b"p")
    assert others == [
        RequestRepeated(CLIENT, 4, 2),
        RequestRefused(CLIENT, 3, Outcome.SUPERSEDED),
        RequestRefused(STRANGER, 1, Outcome.UNKNOWN_CLIENT),
    ]
    assert [cell.state.clients.last_request(client) for client in (CLIENT, STRANGER)] == [(4, 2), (0, 0)]
    assert [client in cell.state.clients for client in (CLIENT, STRANGER)] == [True, False]


def test_crashes_are_forgotten_once_their_request_is_stable_everywhere() -> None:
    cell = OrderedCell()
    cell.advance(2)
    cell.order(Stopped(A0, "killed", 2, 2))
    for server in (0, 1):
        assert cell.state.poison.count_deaths(2, 2) == 1
        cell.order(Progress(3, 2, 0, 0, b""), server)
    assert cell.state.poison.count_deaths(2, 2) == 0


def test_a_round_whose_offers_were_all_accepted_does_not_cover_a_later_crash() -> None:
    cell = OrderedCell()
    cell.order(Stopped(A0, "killed", 0))
    cell.order(Offer(P0, 1, 1))
    assert cell.order(Stopped(A1, "killed", 2))[-1] == RoundOpened(2, 1, 0, ())


def test_one_entry_opens_at_most_one_round() -> None:
    cell = OrderedCell()
    for domain in (A0, A1):
        cell.order(Stopped(domain, "killed", 0))
    assert cell.order(Stalled(1, 2, [], 1, False)) == (RoundOpened(3, 1, 1, ()),)


def test_a_domain_that_was_active_once_is_marked_for_good() -> None:
    cell = OrderedCell()
    cell.order(Promote(P0, 0))
    cell.order(Demote(P0, 1))
    assert cell.state.domains[P0].was_active


def test_the_votes_of_a_joined_server_count() -> None:
    cell = OrderedCell()
    cell.order(ServerLeft(0, True))
    cell.order(ServerJoined(0, 2, encode_joiners(FRESH)))
    assert cell.state.is_counted(FRESH)


@pytest.mark.parametrize(
    ("mode", "entry", "has_all_roles"),
    [
        ("spare", Suspected(A0, "late", 0), True),
        ("spare", Suspected(P0, "late", 0), False),
        ("spare", Stopped(P0, "killed", 0), False),
        ("spare", ServerLeft(1, True), True),
        ("crash", ServerLeft(1, True), True),
        ("crash", Stopped(A0, "killed", 0), False),
    ],
)
def test_a_cell_has_all_roles_if_each_live_server_has_an_unsuspected_replica_to_rely_on(
    mode: ModeName, entry: CellEntry | ServerLeft, has_all_roles: bool
) -> None:
    cell = OrderedCell()
    cell.state = CellState(1, 10, mode=mode)
    cell.order(entry)
    assert cell.state.has_all_roles is has_all_roles


@pytest.mark.parametrize(
    ("entry", "token", "is_read"),
    [(RecoveryPoint("checkpoint", 0, 5), 5, False), (RecoveryPoint("export", 0, 5), 5, True),
     (RepairPoint([FRESH], 0, 0), 0, True)],
)  # fmt: skip
def test_only_a_checkpoint_needs_nothing_but_digests(entry: CellEntry, token: int, is_read: bool) -> None:
    cell = OrderedCell()
    cell.order(entry)
    assert cell.state.state_point is not None
    assert (cell.state.state_point.token, cell.state.state_point.is_read) == (token, is_read)


@pytest.mark.parametrize("version", range(1, NEWEST_VERSION + 1))
def test_a_snapshot_keeps_its_protocol_version(version: int) -> None:
    cell = OrderedCell()
    cell.order(VersionRaised(version, 0))
    assert CellState.decode(cell.state.encode()).version == version


@pytest.mark.parametrize(("version", "added"), [(1, []), (2, [2]), (3, [3, {}])])
def test_a_snapshot_has_only_the_fields_that_the_releases_of_its_version_know(
    version: int, added: list[object]
) -> None:
    """Servers of different releases compare the digests of their states."""
    first, cell = CellState(1, 10, mode="crash"), CellState(1, 10, mode="crash")
    cell.version = version
    assert msgspec.msgpack.decode(cell.encode())[0][5:] == added
    assert msgspec.msgpack.decode(cell.encode())[0][:5] == msgspec.msgpack.decode(first.encode())[0]


def test_a_snapshot_of_an_unknown_protocol_version_is_refused() -> None:
    control, *rest = msgspec.msgpack.decode(CellState(1, 10).encode())
    with pytest.raises(ReleaseTooOld):
        CellState.decode(msgspec.msgpack.encode([[*control, NEWEST_VERSION + 1], *rest]))


def test_the_version_is_not_raised_while_a_server_is_out_of_the_cell() -> None:
    """It may come back with an older release."""
    cell = OrderedCell()
    cell.order(ServerLeft(1, True))
    assert (cell.order(VersionRaised(2, 9)), cell.state.version) == ((RaiseIgnored(9),), 1)


def test_no_domain_is_demoted_in_a_mode_without_passive_replicas() -> None:
    cell = OrderedCell()
    cell.state = CellState(1, 10, mode="appbft")
    assert cell.order(Demote(A0, 0)) == ()


def test_a_fragmented_entry_is_available_whole_until_the_next_entry() -> None:
    cell, payload = OrderedCell(), encode_entry(OpenClient(bytes(16), 0))
    assembled = [cell.state.assembled]
    for entry in (Fragment(1, 1, len(payload), 0, 0, payload), OpenClient(bytes(16), 0)):
        cell.order(entry)
        assembled.append(cell.state.assembled)
    assert [one and one.payload for one in assembled] == [None, payload, None]


def test_a_round_that_asks_for_exactly_the_missing_domains_is_not_opened_again() -> None:
    cell = OrderedCell()
    cell.order(Stopped(A0, "killed", 0))
    assert cell.order(Suspected(P1, "late", 1)) == (DomainSuspected(P1, "late"),)
