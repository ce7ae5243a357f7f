"""How a cell restart affects the work in progress, and how it ends.

Source: docs/internals/rules.md, L4.
"""

import pytest

from agreement.paxos.messages import ServerLeft
from replica_manager.core.cell.effects import (
    CellRestarted,
    Effect,
    RecoveryEnded,
    RequestResolved,
    RestartWanted,
    StateEnded,
)
from replica_manager.core.cell.entries import (
    CellEntry,
    Convicted,
    NextBooted,
    OpenClient,
    Progress,
    RecoveryBegun,
    RecoveryPoint,
    RepairPoint,
    Resolve,
    RestartBegun,
    Restarted,
    Stalled,
    Stopped,
    VersionRaised,
)
from replica_manager.protocol.identifiers import DomainId
from replica_manager.protocol.roles import Role
from tests.replica_manager.core.cell.ordered_cell import OrderedCell

A0, P0, A1, P1 = (DomainId(name) for name in ("s0.g1", "s0.g2", "s1.g1", "s1.g2"))
FRESH = DomainId("s0.g3")
TOKEN, RUN_ID = 100, 7


class Cell(OrderedCell):
    """The steps of a restart of two servers."""

    def __init__(self, served: int = 0) -> None:
        """`served` entries were ordered before."""
        super().__init__()
        self.advance(served)

    def begin(self, token: int = TOKEN) -> tuple[Effect, ...]:
        return self.order(RestartBegun(token))

    def back(self, domain: DomainId, cursor: int = 1, token: int = TOKEN, run_id: int = RUN_ID) -> tuple[Effect, ...]:
        return self.order(Restarted(domain, cursor, token, run_id))

    def all_back(self, cursor: int = 1) -> tuple[Effect, ...]:
        effects: tuple[Effect, ...] = ()
        for domain in (A0, P0, A1, P1):
            effects += self.back(domain, cursor)
        return effects


def test_a_duplicate_or_older_restart_is_ignored() -> None:
    cell = Cell()
    assert cell.begin() == (RestartWanted(TOKEN),)
    cell.back(A0)
    assert cell.begin() == ()
    assert cell.begin(TOKEN - 1) == ()
    assert cell.state.restarting is not None
    assert cell.state.restarting.cursors == ((A0, 1),)
    assert cell.begin(TOKEN + 1) == (RestartWanted(TOKEN + 1),)
    assert cell.state.restarting.cursors == ()


def test_a_restart_ends_rounds_and_snapshots_and_retires_starting_domains() -> None:
    """The new processes do not know what was in progress."""
    cell = Cell()
    cell.order(OpenClient(bytes(16), 0))
    cell.order(Stalled(1, 1, [], 1, True))
    cell.order(RepairPoint([FRESH], 0, 2))
    assert cell.state.round is not None
    point = cell.state.open_point
    effects = cell.begin()
    assert StateEnded(point) in effects
    assert effects[-1] == RestartWanted(TOKEN)
    assert (cell.state.round, cell.state.state_point) == (None, None)
    assert cell.role_of(FRESH) is Role.RETIRED
    assert cell.role_of(P0) is Role.PASSIVE


def test_after_a_restart_a_recovery_continues_without_servers_that_had_not_booted() -> None:
    """The domains that were booted for it are gone, so their servers boot again."""
    cell = Cell()
    cell.order(RecoveryBegun("resilient", 1, 5))
    cell.order(NextBooted(FRESH, 1))
    cell.begin()
    current = cell.state.recoveries.current
    assert current is not None
    assert (current.given_up, current.turn) == ([(1, "the cell stopped")], 0)


def test_a_recovery_for_which_nothing_was_booted_ends_with_a_restart() -> None:
    cell = Cell()
    cell.order(RecoveryBegun("resilient", 1, 5))
    (ended,) = [effect for effect in cell.begin() if isinstance(effect, RecoveryEnded)]
    assert ended.given_up == ((0, "the cell stopped"), (1, "the cell stopped"))
    assert cell.state.recoveries.current is None


def test_a_restart_cancels_a_pending_skip() -> None:
    """The consents depended on votes that are lost."""
    cell = Cell()
    cell.order(OpenClient(bytes(16), 0))
    cell.order(OpenClient(bytes(16), 0))
    cell.order(Resolve(1, "skip", 3))
    assert cell.state.poison.is_being_skipped(1)
    cell.begin()
    assert not cell.state.poison.is_being_skipped(1)


def test_when_all_are_back_all_are_active_and_go_on_from_their_own_cursors() -> None:
    """All execute what is left of the log, until the planner demotes some."""
    cell = Cell(served=10)
    cell.begin()
    for domain, cursor in ((A0, 9), (P0, 4), (A1, 8)):
        assert cell.back(domain, cursor) == ()
    effects = cell.back(P1, 5, run_id=RUN_ID + 1)
    (end,) = [effect for effect in effects if isinstance(effect, CellRestarted)]
    assert end.cursors == ((A0, 9), (P0, 4), (A1, 8), (P1, 5))
    assert end.run_ids == ((A0, RUN_ID), (P0, RUN_ID), (A1, RUN_ID), (P1, RUN_ID + 1))
    assert end.settled_through == 7
    assert {cell.role_of(domain) for domain in (A0, P0, A1, P1)} == {Role.ACTIVE}
    assert cell.state.restarting is None
    assert cell.state.restarted_at == cell.state.sequence
    assert cell.state.stable_all == 7
    assert {member.stable for member in cell.state.members.values()} == {7}


def test_requests_on_every_disk_or_stable_everywhere_are_not_voted_on_again() -> None:
    for stable, durable in ((6, 2), (2, 6)):
        cell = Cell()
        for _ in range(6):
            cell.order(OpenClient(bytes(16), 0))
        for server in (0, 1):
            cell.order(Progress(6, stable, durable, 0, b""), server)
        cell.begin()
        (end,) = [effect for effect in cell.all_back(3) if isinstance(effect, CellRestarted)]
        assert end.settled_through == 6


@pytest.mark.parametrize("why", ["token", "unknown", "retired", "fresh", "none"])
def test_a_report_of_an_unexpected_domain_is_ignored(why: str) -> None:
    cell = Cell()
    if why == "retired":
        cell.order(Stopped(P1, "killed", 0, 0))
    if why != "none":
        cell.begin()
    if why == "fresh":
        cell.order(RepairPoint([FRESH], 0, cell.state.sequence))
    wrong = {
        "token": (P1, 1, TOKEN - 1),
        "unknown": (DomainId("s1.g9"), 1, TOKEN),
        "retired": (P1, 1, TOKEN),
        "fresh": (FRESH, 1, TOKEN),
        "none": (P1, 1, TOKEN),
    }[why]
    assert cell.back(*wrong) == ()
    if cell.state.restarting is not None:
        assert cell.state.restarting.cursors == ()


def test_a_later_process_of_a_server_reports_its_domains_again() -> None:
    cell = Cell(served=10)
    cell.begin()
    cell.back(A0, 5, run_id=1)
    cell.back(A0, 6, run_id=2)
    assert cell.state.restarting is not None
    assert (cell.state.restarting.cursors, cell.state.restarting.run_ids) == (((A0, 6),), ((A0, 2),))


@pytest.mark.parametrize("entry", [Stopped(P1, "no disk", 0, 0), Convicted(P1, 0, "differs", 0)])
def test_a_restart_does_not_wait_for_a_stopped_domain(entry: CellEntry) -> None:
    """If the domain had already come back, its cursor no longer counts."""
    cell = Cell(served=10)
    cell.begin()
    cell.back(P1, 11)
    for domain in (A0, P0):
        cell.back(domain, 4)
    cell.order(entry)
    assert cell.state.restarting is not None
    assert cell.state.restarting.run_ids == ((A0, RUN_ID), (P0, RUN_ID))
    (end,) = [effect for effect in cell.back(A1, 4) if isinstance(effect, CellRestarted)]
    assert end.cursors == ((A0, 4), (P0, 4), (A1, 4))
    assert cell.role_of(P1) is Role.RETIRED


@pytest.mark.parametrize("entry", [Stopped(P1, "no disk", 0, 0), Convicted(P1, 0, "differs", 0)])
def test_the_retirement_of_the_last_awaited_domain_completes_the_restart(entry: CellEntry) -> None:
    cell = Cell(served=10)
    cell.begin()
    for domain in (A0, P0, A1):
        assert cell.back(domain, 4) == ()
    (end,) = [effect for effect in cell.order(entry) if isinstance(effect, CellRestarted)]
    assert end.cursors == ((A0, 4), (P0, 4), (A1, 4))


def test_a_server_that_leaves_meanwhile_ends_the_waiting_for_its_domains() -> None:
    cell = Cell(served=10)
    cell.begin()
    for domain in (A0, P0, A1):
        cell.back(domain, 4)
    (end,) = [effect for effect in cell.order(ServerLeft(1, True)) if isinstance(effect, CellRestarted)]
    assert end.cursors == ((A0, 4), (P0, 4))
    assert cell.state.restarting is None


def test_no_round_is_opened_while_the_cell_restarts() -> None:
    """The missing domains may still come back."""
    cell = Cell()
    cell.begin()
    assert cell.order(Stopped(A1, "no disk", 0, 0))
    assert cell.state.round is None


def test_a_progress_report_from_before_the_restart_is_ignored() -> None:
    """The servers no longer know what was stable then."""
    cell = Cell()
    for _ in range(6):
        cell.order(OpenClient(bytes(16), 0))
    cell.begin()
    cell.all_back(3)
    at = cell.state.restarted_at
    for server in (0, 1):
        assert cell.order(Progress(at - 1, 6, 6, 0, b""), server) == ()
    assert cell.state.stable_all == 2
    for server in (0, 1):
        assert cell.order(Progress(at, 6, 6, 0, b""), server)
    assert cell.state.stable_all == 6


def test_a_departure_reports_a_pending_skip_as_cancelled() -> None:
    """The departed server may have answered the request."""
    cell = Cell()
    cell.order(OpenClient(bytes(16), 0))
    cell.order(OpenClient(bytes(16), 0))
    cell.order(Resolve(1, "skip", 3))
    effects = cell.order(ServerLeft(1, True))
    resolved = [effect for effect in effects if isinstance(effect, RequestResolved)]
    assert [(one.sequence, one.action, one.token) for one in resolved] == [(1, "skip", 3)]
    assert resolved[0].objection


def test_a_checkpoint_ends_with_the_restart() -> None:
    cell = Cell()
    cell.order(RecoveryPoint("checkpoint", 0, 5))
    assert cell.begin() == (StateEnded(1), RestartWanted(TOKEN))


@pytest.mark.parametrize(("version", "begins"), [(1, True), (2, False)])
def test_a_restart_proposed_during_another_one_is_ignored_once_that_is_complete(version: int, begins: bool) -> None:
    """No server would answer it. A cell at version 1 begins it, as its older releases do (decision 0026)."""
    cell = Cell(served=5)
    cell.state.version = version
    cell.begin(cell.state.sequence + 1)
    late = cell.state.sequence + 1
    for domain in (A0, P0, A1, P1):
        cell.back(domain, token=cell.state.restart_token)
    assert cell.state.restarting is None
    assert bool(cell.begin(late)) is begins
    assert bool(cell.begin(cell.state.sequence + 1)), "a new one"


@pytest.mark.parametrize(("token", "version", "is_ended"), [(12, 5, True), (12, 4, False), (16, 5, False)])
def test_version_5_ends_an_outdated_restart_of_version_1(token: int, version: int, is_ended: bool) -> None:
    cell = Cell(served=10)
    cell.begin(11)
    for domain in (A0, P0, A1, P1):
        cell.back(domain, token=11)
    assert (cell.state.version, cell.state.restarted_at) == (1, 15)
    assert cell.begin(token) == (RestartWanted(token),)
    cell.order(VersionRaised(version, cell.state.sequence))
    assert (cell.state.restarting is None) == is_ended
