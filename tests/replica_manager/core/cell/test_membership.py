"""How departures, joins and progress reports change the cell state.

Source: SPARE §4.4.4; docs/internals/rules.md, S2.
"""

import msgspec
import pytest

from agreement.paxos.messages import ServerJoined, ServerLeft, WitnessReplaced
from replica_manager.core.cell.effects import (
    Effect,
    MembershipChanged,
    ProgressMade,
    RoleChanged,
    RoundOpened,
    StateEnded,
)
from replica_manager.core.cell.entries import (
    DIGEST_INTERVAL,
    OpenClient,
    Progress,
    RepairPoint,
    Resolve,
    Stalled,
    Stopped,
)
from replica_manager.core.cell.state import CellState
from replica_manager.protocol.identifiers import DomainId
from replica_manager.protocol.roles import Role
from tests.replica_manager.core.cell.ordered_cell import OrderedCell

A0, P0, A1, P1, A2, P2 = (DomainId(f"s{server}.g{generation}") for server in (0, 1, 2) for generation in (1, 2))


class Cell(OrderedCell):
    """Three servers that leave, join and report their progress."""

    def __init__(self, f: int = 2) -> None:
        super().__init__(f)

    def join(self, server: int, *names: str, incarnation: int = 9) -> tuple[Effect, ...]:
        return self.order(ServerJoined(server, incarnation, msgspec.msgpack.encode(names)))

    def report(self, server: int, stable: int, durable: int = 0) -> tuple[Effect, ...]:
        return self.order(Progress(self.state.sequence, stable, durable, 0, b""), server)


def test_a_new_cell_has_all_servers_in_their_first_incarnation() -> None:
    members = Cell().state.members
    assert list(members) == [0, 1, 2]
    assert {(one.is_live, one.incarnation, one.is_fenced, one.stable, one.durable) for one in members.values()} == {
        (True, 1, False, 0, 0)
    }


def test_domains_of_a_new_cell_have_their_first_roles_and_no_known_image() -> None:
    """All releases must start from the same state, because its digests are compared."""
    first = Cell().state.domains.values()
    assert {(one.since, one.suspicion, one.image, one.state_format) for one in first} == {(0, "", "", 0)}


# -- departures ------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(("fenced", "threshold"), [(True, 2), (False, 3)])
def test_an_unfenced_departure_costs_one_more_vote(fenced: bool, threshold: int) -> None:
    """S2: the server may still be running behind a broken network."""
    cell = Cell()
    assert (cell.state.f_prime, cell.state.threshold) == (2, 3)
    effects = cell.order(ServerLeft(2, fenced))
    assert (cell.state.f_prime, cell.state.threshold) == (1, threshold)
    assert MembershipChanged((0, 1), 1, threshold, 2) in effects
    assert cell.state.live_servers == (0, 1)
    assert [cell.state.is_live(server) for server in (0, 2, 7)] == [True, False, False]
    assert cell.state.members[2].is_fenced is fenced


def test_one_unfenced_departure_among_several_raises_the_threshold() -> None:
    cell = Cell()
    cell.order(ServerLeft(2, False))
    cell.order(ServerLeft(1, True))
    assert (cell.state.f_prime, cell.state.threshold) == (0, 2)


def test_a_departure_retires_the_domains_and_their_votes_stop_counting() -> None:
    """This includes domains that were already retired, for which no new effect is reported."""
    cell = Cell()
    cell.order(Stopped(P2, "killed", 0, 0))
    assert cell.state.is_counted(P2)
    effects = cell.order(ServerLeft(2, True))
    changed = [effect for effect in effects if isinstance(effect, RoleChanged)]
    assert changed == [RoleChanged(A2, Role.RETIRED, "server 2 left")]
    assert [cell.state.is_counted(domain) for domain in (A0, A2, P2)] == [True, False, False]
    assert not cell.state.is_present(A2)
    assert cell.state.roles_changed_at == 2


def test_a_departure_that_leaves_too_few_active_domains_opens_a_round() -> None:
    """Every server with a passive domain offers at once."""
    cell = Cell()
    effects = cell.order(ServerLeft(2, False))
    assert RoundOpened(1, 1) in effects
    assert RoundOpened(1, 1) not in Cell().order(ServerLeft(2, True))


def test_a_departure_closes_the_snapshot_position_of_that_server() -> None:
    cell = Cell()
    cell.order(RepairPoint(["s2.g3"], 0, 0))
    assert StateEnded(1) in cell.order(ServerLeft(2, True))
    other = Cell()
    other.order(RepairPoint(["s1.g3"], 0, 0))
    assert StateEnded(1) not in other.order(ServerLeft(2, True))


def test_a_departed_server_no_longer_holds_back_progress() -> None:
    """Neither `stable_all` nor `durable_all` waits for it."""
    cell = Cell()
    cell.report(0, 5, 3)
    cell.report(1, 4, 4)
    assert (cell.state.stable_all, cell.state.durable_all) == (0, 0)
    cell.order(ServerLeft(2, True))
    assert (cell.state.stable_all, cell.state.durable_all) == (4, 3)


# -- arrivals --------------------------------------------------------------------------------------------------------


def returned() -> Cell:
    """Server 2 has left and filled two domains."""
    cell = Cell()
    cell.order(ServerLeft(2, False))
    for name in ("s2.g3", "s2.g4"):
        cell.order(RepairPoint([name], 0, cell.state.sequence))
    return cell


def test_a_join_adds_an_active_and_a_passive_domain_and_restores_the_threshold() -> None:
    cell = returned()
    for server in (0, 1):
        cell.report(server, 4, 2)
    effects = cell.join(2, "s2.g3", "s2.g4")
    assert MembershipChanged((0, 1, 2), 2, 3, None) in effects
    roles = [cell.state.domains[DomainId(name)].role for name in ("s2.g3", "s2.g4", "s2.g1")]
    assert roles == [Role.ACTIVE, Role.PASSIVE, Role.RETIRED]
    assert cell.state.domains[DomainId("s2.g3")].was_active
    assert not cell.state.domains[DomainId("s2.g4")].was_active
    assert cell.state.state_point is None
    member = cell.state.members[2]
    assert (member.is_live, member.incarnation, member.stable, member.durable) == (True, 9, 4, 2)
    assert cell.state.roles_changed_at == cell.state.sequence


def test_a_join_retires_the_other_starting_domains_of_the_server() -> None:
    cell = returned()
    cell.order(RepairPoint(["s2.g5"], 0, cell.state.sequence))
    cell.join(2, "s2.g4", "s2.g5")
    assert cell.state.domains[DomainId("s2.g3")].role is Role.RETIRED
    assert cell.state.next_generation[2] == 6


def test_one_of_the_two_that_died_since_it_was_named_stays_retired_and_the_other_is_active() -> None:
    cell = returned()
    cell.order(Stopped("s2.g3", "killed", 0, 0))
    cell.join(2, "s2.g3", "s2.g4")
    roles = [cell.state.domains[DomainId(name)].role for name in ("s2.g3", "s2.g4")]
    assert roles == [Role.RETIRED, Role.ACTIVE]
    assert cell.state.domains[DomainId("s2.g4")].was_active


def test_a_join_whose_domains_have_both_crashed_opens_a_round() -> None:
    """The threshold rises, but no further domain is active."""
    cell = Cell()
    cell.order(ServerLeft(2, True))
    for name in ("s2.g3", "s2.g4"):
        cell.order(RepairPoint([name], 0, cell.state.sequence))
        cell.order(Stopped(name, "killed", 0, 0))
    assert cell.state.round is None
    assert RoundOpened(1, 1) in cell.join(2, "s2.g3", "s2.g4")


def test_a_join_cancels_a_pending_skip() -> None:
    cell = returned()
    cell.order(Resolve(1, "skip", 3))
    assert cell.state.poison.is_being_skipped(1)
    cell.join(2, "s2.g3", "s2.g4")
    assert not cell.state.poison.is_being_skipped(1)


def test_a_witness_that_is_replaced_changes_nothing_here() -> None:
    cell = Cell()
    assert cell.order(WitnessReplaced(0, 7)) == ()
    assert cell.state.roles_changed_at == 0


# -- reports ---------------------------------------------------------------------------------------------------------


def test_common_progress_is_the_minimum_of_the_reports_and_never_shrinks() -> None:
    cell = Cell()
    cell.report(0, 9, 7)
    cell.report(1, 8, 8)
    (made,) = cell.report(2, 5, 6)
    assert made == ProgressMade(2, 5, 6, 0, b"")
    (made,) = cell.report(2, 3, 2)
    assert made == ProgressMade(2, 5, 6, 0, b"")
    (made,) = cell.report(2, 10, 10)
    assert made == ProgressMade(2, 8, 7, 0, b"")


def test_old_retired_domains_are_forgotten_except_the_newest() -> None:
    """A cell whose domains are replaced every hour for years would carry them all."""
    cell = Cell()
    names = [DomainId(f"s0.g{generation}") for generation in range(3, 11)]
    for name in names:
        cell.order(RepairPoint([name], 0, cell.state.sequence))
        cell.order(Stopped(name, "killed", 0, 0))
    for server in (0, 1, 2):
        assert set(names) <= cell.state.domains.keys()
        cell.report(server, cell.state.sequence)
    assert [name in cell.state.domains for name in (names[0], names[-1])] == [False, True]


def test_reports_of_departed_or_unknown_servers_are_ignored() -> None:
    cell = Cell()
    cell.order(ServerLeft(2, True))
    assert cell.report(2, 9) == ()
    assert cell.report(7, 9) == ()


def test_progress_closes_a_round_and_reopens_it_if_domains_are_missing() -> None:
    """The closed round may have been the one that looked for replacements of stopped domains."""
    cell = Cell(1)
    cell.order(OpenClient(bytes(16), 0))
    cell.order(Stalled(1, 1, [], 2, True))
    cell.order(Stopped(A1, "killed", 0, 0))
    assert cell.state.round is not None
    assert cell.state.round.sequence == 1
    cell.report(0, 1)
    made, opened = cell.report(1, 1)
    assert isinstance(made, ProgressMade)
    assert opened == RoundOpened(2, 1)
    assert cell.state.round.sequence == 0
    assert cell.state.roles_changed_at == cell.state.sequence, "who planned before that would activate one too many"


def test_a_snapshot_holds_the_chain_of_earlier_digests() -> None:
    """The digest covers every entry since the start."""
    cell = Cell()
    first = cell.state.chain
    for _ in range(DIGEST_INTERVAL - 1):
        cell.order(OpenClient(bytes(16), 0))
    assert cell.state.chain == first
    cell.order(OpenClient(bytes(16), 0))
    again = CellState.decode(cell.state.encode())
    assert again.chain == cell.state.chain != first
    assert again.digest() == cell.state.digest()


def test_loading_a_snapshot_replaces_the_whole_state() -> None:
    cell = returned()
    cell.report(0, 2, 1)
    again = CellState(2, 10)
    again.load(CellState.decode(cell.state.encode()))
    assert again.digest() == cell.state.digest()
    assert again.full_digest() == cell.state.full_digest() != CellState(2, 10).full_digest()
    assert (again.threshold, again.f_prime) == (cell.state.threshold, cell.state.f_prime)
