"""The effects of entries about faults, and which entries are ignored.

Source: docs/internals/rules.md, L2, L5, L13.
"""

import pytest

from replica_manager.core.cell.effects import (
    ConsentWanted,
    DomainSuspected,
    Effect,
    RequestHeld,
    RequestKilled,
    RequestResolved,
    RoleChanged,
    RoundOpened,
)
from replica_manager.core.cell.entries import (
    Consent,
    Convicted,
    Demote,
    Offer,
    Progress,
    Promote,
    RepairPoint,
    Resolve,
    Stalled,
    Stopped,
    Suspected,
)
from replica_manager.protocol.identifiers import DomainId
from replica_manager.protocol.reasons import IS_STABLE
from replica_manager.protocol.roles import Role
from tests.replica_manager.core.cell.ordered_cell import OrderedCell

A0, P0, A1, P1 = (DomainId(name) for name in ("s0.g1", "s0.g2", "s1.g1", "s1.g2"))
UNKNOWN = DomainId("s1.g9")


class Cell(OrderedCell):
    """A cell in which votes stall."""

    def stall(
        self, sequence: int = 1, count: int = 1, contributed: tuple[DomainId, ...] = (), **more: bool | int
    ) -> tuple[Effect, ...]:
        seen = more.get("seen", self.state.sequence)
        return self.order(Stalled(sequence, int(seen), list(contributed), count, bool(more.get("is_late", True))))


# -- ends and proofs -------------------------------------------------------------------------------------------------


def test_a_stopped_domain_is_retired_once_and_its_votes_still_count() -> None:
    """It is not proven faulty."""
    cell = Cell()
    effects = cell.order(Stopped(A1, "killed", 0, 0))
    assert effects[0] == RoleChanged(A1, Role.RETIRED, "killed")
    assert cell.state.is_counted(A1)
    assert cell.order(Stopped(A1, "killed", 0, 0)) == ()
    assert cell.order(Stopped(UNKNOWN, "killed", 0, 0)) == ()


def test_votes_of_a_faulty_domain_stop_counting_even_if_it_was_already_retired() -> None:
    cell = Cell()
    cell.order(Stopped(A1, "killed", 0, 0))
    assert cell.order(Convicted(A1, 1, "its vote differs", 0))[0] == RoleChanged(
        A1, Role.RETIRED, "convicted: its vote differs"
    )
    assert not cell.state.is_counted(A1)
    assert cell.order(Convicted(A1, 1, "its vote differs", 0)) == ()
    assert cell.order(Convicted(UNKNOWN, 1, "its vote differs", 0)) == ()


def test_crashes_at_one_request_are_counted_until_it_is_held() -> None:
    """More than `f'`: a poison request."""
    cell = Cell()
    cell.advance(1)
    assert RequestKilled(1, 0, 1) in cell.order(Stopped(A1, "killed", 0, 1))
    assert RequestHeld(1, 0, 0) in cell.order(Stopped(A0, "killed", 0, 1))
    assert not any(
        isinstance(effect, RequestKilled | RequestHeld) for effect in cell.order(Stopped(P0, "killed", 0, 0))
    )


def test_a_suspicion_is_noted_once() -> None:
    cell = Cell()
    assert cell.order(Suspected(P0, "late", 0)) == (DomainSuspected(P0, "late"),)
    assert cell.order(Suspected(P0, "late", 0)) == ()
    assert cell.order(Suspected(UNKNOWN, "late", 0)) == ()
    cell.order(Stopped(P1, "killed", 0, 0))
    assert cell.order(Suspected(P1, "late", 0)) == ()


# -- stalls ----------------------------------------------------------------------------------------------------------


def test_a_late_vote_opens_a_round_and_silent_domains_are_suspected() -> None:
    cell = Cell()
    cell.advance(1)
    effects = cell.stall(1, 1, (A0,))
    assert effects == (DomainSuspected(A1, "no vote on 1 in time"), RoundOpened(1, 1, 1, (A0,)))
    assert cell.state.round is not None
    assert (cell.state.round.sequence, cell.state.round.count, cell.state.round.opened_at) == (1, 1, 2)


def test_diverging_votes_cause_no_suspicion() -> None:
    cell = Cell()
    cell.advance(1)
    assert cell.stall(1, 1, (A0,), is_late=False) == (RoundOpened(1, 1, 1, (A0,)),)


def test_a_domain_activated_after_the_stall_was_proposed_is_not_late() -> None:
    cell = Cell()
    cell.advance(1)
    cell.order(Promote(P1, 1))
    assert DomainSuspected(P1, "no vote on 1 in time") not in cell.stall(1, 1, (A0, A1), seen=1)
    assert DomainSuspected(P1, "no vote on 1 in time") in cell.stall(1, 1, (A0, A1), seen=4)


def test_a_domain_that_was_active_when_the_stall_was_proposed_is_late() -> None:
    cell = Cell()
    cell.advance(1)
    cell.order(Promote(P1, 1))
    assert DomainSuspected(P1, "no vote on 1 in time") in cell.stall(1, 1, (A0, A1), seen=2)


def test_a_suspected_domain_is_not_suspected_again() -> None:
    cell = Cell()
    cell.advance(1)
    cell.order(Suspected(A1, "late", 0))
    assert cell.stall(1, 1, (A0,)) == (RoundOpened(1, 1, 1, (A0,)),)


@pytest.mark.parametrize(
    ("sequence", "count", "is_obsolete"), [(3, 1, False), (2, 1, True), (3, 0, True), (3, 2, False)]
)
def test_a_stall_of_a_stable_request_or_for_zero_domains_is_ignored(
    sequence: int, count: int, is_obsolete: bool
) -> None:
    cell = Cell()
    cell.advance(3)
    for server in (0, 1):
        cell.order(Progress(3, 2, 0, 0, b""), server)
    assert (cell.stall(sequence, count) == ()) is is_obsolete


def test_a_stall_whose_proposer_had_not_seen_the_round_is_ignored() -> None:
    """L2."""
    cell = Cell()
    cell.advance(1)
    cell.stall(1, 1, (A0,), is_late=False)
    assert cell.stall(1, 1, (A0,), is_late=False, seen=1) == ()
    assert cell.stall(1, 1, (A0,), is_late=False, seen=2) != ()


# -- offers ----------------------------------------------------------------------------------------------------------


def test_only_the_requested_number_of_passive_domains_is_accepted() -> None:
    cell = Cell()
    cell.advance(1)
    cell.stall(1, 1, (A0,), is_late=False)
    assert cell.order(Offer(P0, 2, 0)) == (), "of another round"
    assert cell.order(Offer(A0, 1, 0)) == (), "it is active"
    assert cell.order(Offer(UNKNOWN, 1, 0)) == ()
    assert cell.order(Offer(P0, 1, 0)) == (RoleChanged(P0, Role.ACTIVE, "offered in round 1"),)
    assert cell.order(Offer(P1, 1, 0)) == (), "one was enough"
    assert cell.state.roles_changed_at == cell.state.sequence - 1


# -- the planner's wishes --------------------------------------------------------------------------------------------


def test_a_passive_replica_is_promoted_unless_roles_have_changed_since() -> None:
    """L5."""
    cell = Cell()
    assert cell.order(Promote(A0, 0)) == ()
    assert cell.order(Promote(UNKNOWN, 0)) == ()
    cell.order(Suspected(A1, "late", 0))
    assert cell.order(Promote(P0, 2)) == ()
    assert cell.order(Promote(P0, 3)) == (RoleChanged(P0, Role.ACTIVE, "promoted"),)


def test_an_active_domain_is_demoted_as_long_as_enough_stay() -> None:
    cell = Cell()
    assert cell.order(Demote(A0, 9)) == (), "two are needed"
    cell.order(Promote(P0, 9))
    assert cell.order(Demote(P1, 9)) == ()
    assert cell.order(Demote(UNKNOWN, 9)) == ()
    assert cell.order(Demote(A1, 1)) == (), "roles have changed since"
    assert cell.order(Demote(A1, 9))[0] == RoleChanged(A1, Role.PASSIVE, "demoted")
    assert cell.order(Demote(A0, 99)) == ()


# -- operators -------------------------------------------------------------------------------------------------------


def test_an_operator_can_resolve_only_open_requests() -> None:
    cell = Cell()
    cell.advance(3)
    for server in (0, 1):
        cell.order(Progress(3, 1, 0, 0, b""), server)
    assert cell.order(Resolve(1, "skip", 7)) == (RequestResolved(1, "skip", 7, "it is not open"),)
    assert cell.order(Resolve(7, "retry", 7)) == (RequestResolved(7, "retry", 7, "it is not open"),)
    assert cell.order(Resolve(2, "retry", 7)) == (RequestResolved(2, "retry", 7, ""),)
    assert cell.order(Resolve(2, "skip", 7)) == (ConsentWanted(2),)


def test_a_retry_releases_a_held_request() -> None:
    cell = Cell()
    cell.advance(1)
    cell.order(Stopped(A1, "killed", 0, 1))
    cell.order(Stopped(A0, "killed", 0, 1))
    assert cell.state.poison.is_held(1)
    cell.order(Resolve(1, "retry", 7))
    assert not cell.state.poison.is_held(1)


def test_a_request_is_skipped_when_every_live_server_consents() -> None:
    cell = Cell()
    cell.advance(2)
    cell.order(Resolve(1, "skip", 7))
    assert cell.order(Consent(1, True, True), server=9) == (), "who is no member is not asked"
    assert cell.order(Consent(1, True, False), server=1) == ()
    assert cell.order(Consent(1, True, True), server=0) == (RequestResolved(1, "skip", 7, ""),)
    assert cell.state.poison.skipped == {1}


def test_a_server_with_a_stable_result_refuses_a_skip() -> None:
    cell = Cell()
    cell.advance(2)
    cell.order(Resolve(1, "skip", 7))
    (resolved,) = cell.order(Consent(1, False, True), server=1)
    assert isinstance(resolved, RequestResolved)
    assert (resolved.token, resolved.objection) == (7, IS_STABLE.format(1))
    assert cell.order(Consent(1, True, True), server=0) == ()
    assert cell.order(Consent(1, True, True), server=1) == (), "nobody asks any more"
    assert cell.state.poison.skipped == set()


# -- rounds that open themselves -------------------------------------------------------------------------------------


def test_a_crash_that_leaves_too_few_active_domains_opens_a_round() -> None:
    cell = Cell()
    effects = cell.order(Stopped(A1, "killed", 0, 0))
    assert effects[-1] == RoundOpened(1, 1, 0, ()), "for every number"
    assert cell.state.roles_changed_at == 1
    assert RoundOpened(2, 2) in cell.order(Stopped(A0, "killed", 0, 0)), "the open one asks for too few"


def test_no_round_is_opened_while_the_current_one_asks_for_enough() -> None:
    cell = Cell()
    cell.advance(1)
    cell.stall(1, 2, (A0,), is_late=False)
    assert not any(isinstance(effect, RoundOpened) for effect in cell.order(Stopped(A1, "killed", 0, 0)))
    cell.order(Offer(P0, 1, 0))
    assert cell.state.round is not None
    assert cell.state.round.number == 1


def test_no_round_is_opened_without_a_passive_replica() -> None:
    cell = Cell()
    for domain in (P0, P1):
        cell.order(Stopped(domain, "killed", 0, 0))
    assert not any(isinstance(effect, RoundOpened) for effect in cell.order(Stopped(A1, "killed", 0, 0)))
    cell.order(RepairPoint(["s0.g3"], 0, cell.state.sequence))
    assert cell.state.round is None
