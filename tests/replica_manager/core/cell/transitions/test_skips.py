"""How crashes are blamed on a request, and how it is skipped or retried at each protocol version.

Source: docs/internals/rules.md, L13.
"""

import pytest

from agreement.changes import ServerLeft
from replica_manager.core.cell.effects import (
    ConsentWanted,
    Effect,
    RequestHeld,
    RequestKilled,
    RequestResolved,
    RoleChanged,
    RoundOpened,
    StateEnded,
    VersionRaisedTo,
)
from replica_manager.core.cell.entries import (
    AutoResolve,
    Consent,
    Ended,
    Progress,
    RepairPoint,
    Resolve,
    RestartBegun,
    SkipConsent,
    Stopped,
    VersionRaised,
)
from replica_manager.core.cell.restarting import SKIPS_KEPT, Revival
from replica_manager.core.cell.state import CellState
from replica_manager.protocol.identifiers import DomainId
from replica_manager.protocol.reasons import (
    EXECUTED_SKIPPED,
    MEMBERS_CHANGED,
    NOT_OPEN,
    OVERTAKEN,
    TOO_FEW_LEFT,
    VOIDED_AUTOMATICALLY,
)
from replica_manager.protocol.roles import Role
from tests.replica_manager.core.cell.ordered_cell import OrderedCell

A0, P0, A1, P1, FRESH = (DomainId(name) for name in ("s0.g1", "s0.g2", "s1.g1", "s1.g2", "s0.g3"))
REQUEST, TOKEN = 5, 9


class Cell(OrderedCell):
    """A cell that has ordered ten entries, the first of which raised its version."""

    def __init__(self, version: int = 3) -> None:
        super().__init__()
        self.order(VersionRaised(version, 0))
        self.advance(9)

    def skip(self, *executed: str) -> tuple[Effect, ...]:
        """Propose a skip to which both servers consent. Return the effects of the last consent."""
        self.order(Resolve(REQUEST, "skip", TOKEN))
        assert self.order(SkipConsent(REQUEST, TOKEN, True, list(executed), True), 0) == ()
        return self.order(SkipConsent(REQUEST, TOKEN, True, [], True), 1)


def test_a_crash_names_the_range_of_requests_that_may_have_caused_it() -> None:
    cell = Cell()
    effects = cell.order(Ended(A0, "killed", 10, 5, 7)) + cell.order(Stopped(A1, "killed", 11, 5))
    assert [one for one in effects if isinstance(one, RequestKilled)] == [RequestKilled(5, 7, 0)]
    assert [one for one in effects if isinstance(one, RequestHeld)] == [RequestHeld(5, 11, 1)]


@pytest.mark.parametrize(("version", "is_held"), [(1, True), (2, False), (3, False)])
def test_from_version_2_simultaneous_crashes_on_one_server_count_once(version: int, is_held: bool) -> None:
    cell = Cell(version)
    for domain in (A0, P0):
        cell.order(Stopped(domain, "killed", 10, REQUEST))
    assert cell.state.poison.is_held(REQUEST) is is_held


def test_crashes_are_counted_over_a_range_of_requests_without_the_skipped_ones() -> None:
    cell = Cell()
    for domain, at in ((A0, 4), (A1, REQUEST)):
        cell.order(Stopped(domain, "killed", 10, at))
    ranges = [(4, 5), (4, 4), (5, 5), (1, 3), (6, 9)]
    assert [cell.state.poison.count_deaths(*bounds) for bounds in ranges] == [2, 1, 1, 0, 0]
    cell.skip()
    assert cell.state.poison.count_deaths(4, 5) == 1


@pytest.mark.parametrize(
    ("version", "entry", "wanted"),
    [
        (1, Resolve(REQUEST, "skip", TOKEN), ConsentWanted(REQUEST, 0, False)),
        (2, Resolve(REQUEST, "skip", TOKEN), ConsentWanted(REQUEST, TOKEN, False)),
        (3, AutoResolve(REQUEST, "skip", TOKEN), ConsentWanted(REQUEST, TOKEN, True)),
    ],
)
def test_a_skip_asks_the_servers_for_consent(version: int, entry: Resolve, wanted: ConsentWanted) -> None:
    assert Cell(version).order(entry) == (wanted,)


def test_a_skip_retires_the_domains_that_received_the_request_and_replaces_them() -> None:
    cell = Cell()
    cell.order(Stopped(A1, "killed", 10, REQUEST))
    *effects, opened = cell.skip(A0, A1)
    assert effects == [
        RoleChanged(A0, Role.RETIRED, EXECUTED_SKIPPED.format(sequence=REQUEST)),
        RequestResolved(REQUEST, "skip", TOKEN, "", (A0, A1)),
    ]
    assert isinstance(opened, RoundOpened)
    assert opened.activations == 2
    assert [cell.state.is_counted(domain) for domain in (A0, A1, P0)] == [False, False, True]
    assert cell.state.domains[A1].reason == "killed"


def test_a_skip_that_retires_a_fresh_domain_closes_its_snapshot_position() -> None:
    cell = Cell()
    cell.order(RepairPoint([FRESH], 0, 10))
    assert StateEnded(11) in cell.skip(FRESH)


@pytest.mark.parametrize("version", [2, 3])
def test_a_skip_is_refused_if_fewer_than_t_domains_would_remain(version: int) -> None:
    cell = Cell(version)
    assert cell.skip(A0, P0, A1) == (RequestResolved(REQUEST, "skip", TOKEN, TOO_FEW_LEFT, ()),)
    assert (cell.state.poison.skipped, cell.state.revival.skipped) == (set(), [])


def test_at_version_1_one_domain_without_the_request_suffices_for_a_skip() -> None:
    cell = Cell(version=1)
    for domain in (A0, P0, A1):
        cell.order(Stopped(domain, "killed", 10))
    cell.order(Resolve(REQUEST, "skip", TOKEN))
    cell.order(Consent(REQUEST, True, False), 0)
    assert cell.order(Consent(REQUEST, True, True), 1) == (RequestResolved(REQUEST, "skip", TOKEN, ""),)


@pytest.mark.parametrize(("version", "remembered"), [(2, []), (3, [REQUEST])])
def test_from_version_3_skipped_requests_are_remembered_for_restarts(version: int, remembered: list[int]) -> None:
    cell = Cell(version)
    cell.skip()
    assert cell.state.revival.skipped == remembered


def test_only_the_newest_skips_are_remembered() -> None:
    revival = Revival(skipped=list(range(1, SKIPS_KEPT + 1)))
    revival.note_skip(SKIPS_KEPT + 1)
    assert revival.skipped == list(range(2, SKIPS_KEPT + 2))


def test_a_skip_that_changes_no_role_makes_no_proposal_stale() -> None:
    cell = Cell()
    cell.skip()
    assert not cell.state.is_overtaken(10)


def test_the_objection_of_a_server_that_has_left_is_ignored() -> None:
    cell = Cell()
    cell.order(ServerLeft(1, True))
    cell.order(Resolve(REQUEST, "skip", TOKEN))
    assert cell.order(SkipConsent(REQUEST, TOKEN, False, [], True), 1) == ()


def test_raising_the_version_cancels_a_skip_and_voids_consents_of_the_old_form() -> None:
    cell = Cell(version=1)
    cell.order(Resolve(REQUEST, "skip", TOKEN))
    cancelled = RequestResolved(REQUEST, "skip", TOKEN, MEMBERS_CHANGED)
    assert cell.order(VersionRaised(2, 0)) == (VersionRaisedTo(2), cancelled)
    cell.order(Resolve(REQUEST, "skip", TOKEN + 1))
    assert cell.order(Consent(REQUEST, False, True)) == ()


@pytest.mark.parametrize("version", [1, 2])
def test_from_version_2_a_newer_command_cancels_a_pending_skip(version: int) -> None:
    cell = Cell(version)
    cell.order(Resolve(REQUEST, "skip", TOKEN))
    cancelled = [RequestResolved(REQUEST, "skip", TOKEN, OVERTAKEN)] if version == 2 else []
    assert cell.order(Resolve(REQUEST, "retry", 3)) == (*cancelled, RequestResolved(REQUEST, "retry", 3, ""))


@pytest.mark.parametrize(
    ("version", "action", "stable", "durable", "objection"),
    [(2, "retry", 5, 4, ""), (2, "retry", 4, 5, ""), (2, "retry", 5, 5, NOT_OPEN), (2, "skip", 5, 4, NOT_OPEN),
     (1, "retry", 5, 4, NOT_OPEN)],
)  # fmt: skip
def test_a_stable_request_can_be_retried_until_it_is_on_every_disk(
    version: int, action: str, stable: int, durable: int, objection: str
) -> None:
    cell = Cell(version)
    for server in (0, 1):
        cell.order(Progress(10, stable, durable, 0, b""), server)
    assert cell.order(Resolve(REQUEST, action, TOKEN)) == (RequestResolved(REQUEST, action, TOKEN, objection),)


@pytest.mark.parametrize("why", ["pending", "skipped", "restarting"])
def test_an_automatic_resolution_yields_to_an_earlier_one_and_to_a_restart(why: str) -> None:
    cell = Cell()
    if why == "skipped":
        cell.skip()
    else:
        cell.order(Resolve(REQUEST, "skip", TOKEN) if why == "pending" else RestartBegun(11))
    assert cell.order(AutoResolve(REQUEST, "retry", 3)) == ()


@pytest.mark.parametrize("event", [ServerLeft(1, True), VersionRaised(3, 0)])
@pytest.mark.parametrize(
    ("entry", "is_ignored"),
    [(AutoResolve(11, "skip", 3), True), (AutoResolve(12, "skip", 3), False), (AutoResolve(11, "retry", 3), False),
     (Resolve(11, "skip", 3), False)],
)  # fmt: skip
def test_only_an_operator_may_skip_a_request_that_may_have_been_answered(
    event: ServerLeft | VersionRaised, entry: Resolve, is_ignored: bool
) -> None:
    """The cell cannot know what a departed server answered, or what was answered before version 3."""
    cell = Cell(3 if isinstance(event, ServerLeft) else 2)
    cell.order(event)
    cell.advance(1)
    assert (cell.order(entry) == ()) is is_ignored


def test_raising_the_version_beyond_3_puts_no_request_in_doubt() -> None:
    cell = Cell()
    cell.order(VersionRaised(4, 0))
    assert cell.order(AutoResolve(REQUEST, "skip", TOKEN)) == (ConsentWanted(REQUEST, TOKEN, True),)


@pytest.mark.parametrize(("action", "objection"), [("skip", VOIDED_AUTOMATICALLY), ("retry", "")])
def test_a_best_effort_cell_refuses_skips(action: str, objection: str) -> None:
    cell = Cell()
    cell.state = CellState(1, 10, determinism="best-effort")
    cell.advance(10)
    assert cell.order(Resolve(REQUEST, action, TOKEN)) == (RequestResolved(REQUEST, action, TOKEN, objection),)
    assert cell.order(SkipConsent(REQUEST, TOKEN, True, [], True)) == ()


def test_no_request_of_a_new_cell_is_in_doubt() -> None:
    cell = OrderedCell()
    cell.advance(1)
    assert cell.order(AutoResolve(1, "skip", TOKEN)) != ()
