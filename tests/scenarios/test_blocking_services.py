"""A service that executes nothing while it sends a snapshot must not delay fault handling.

Source: docs/internals/rules.md, L6.
"""

from dataclasses import replace

import pytest

from exec_wrapper.protocol.wire import FromWrapper, NextPart, ToWrapper
from replica_manager.core.cell.recoveries import LIGHTWEIGHT, RESILIENT
from replica_manager.core.cell.state_points import RECOVERY
from replica_manager.core.faults.state_rest import StateRest
from replica_manager.protocol.identifiers import DomainId
from replica_manager.protocol.requests import Outcome
from replica_manager.protocol.roles import Role
from tests.replica_manager.core.lockstep_cell import LockstepCell, RecordingSink, core_settings, new_core
from tests.simulation.fake_domain import FakeDomain

ACTIVE_0, PASSIVE_0, ACTIVE_1, PASSIVE_1 = (DomainId(f"s{server}.g{n}") for server in (0, 1) for n in (1, 2))


class Slow(FakeDomain):
    """Sends one snapshot part each time the test allows it. It can be blocking or concurrent."""

    is_generous = True
    blocks = True

    def __init__(self, name: str) -> None:
        super().__init__(name)
        self.is_blocking = self.blocks

    def _handle(self, frame: ToWrapper) -> list[FromWrapper]:
        if isinstance(frame, NextPart) and not Slow.is_generous:
            return []
        return super()._handle(frame)


class Cell(LockstepCell):
    """A cell of such domains with a hundred rows."""

    def __init__(self, applied_timeout_ms: int = 5_000) -> None:
        Slow.is_generous = True
        super().__init__()
        settings = [core_settings(server, 1) for server in (0, 1)]
        watches = [replace(own.watch, applied_timeout_ms=applied_timeout_ms) for own in settings]
        self._begin([new_core(replace(own, watch=watch), 0) for own, watch in zip(settings, watches, strict=True)])
        self.domains = {name: Slow(name) for core in self.cores for name in core.feeds}
        self.fresh_domain = Slow
        for server, core in enumerate(self.cores):
            for name in core.feeds:
                core.on_domain_linked(name, self.domains[name].hello())
            self._drain(server)
        self.settle()
        self.sink = RecordingSink()
        self.client = self.open_client(0, self.sink)
        self.number = 0
        for _ in range(100):
            self.ask()

    def ask(self) -> None:
        """One more request."""
        self.number += 1
        self.submit(0, self.sink, self.client, self.number, b"set key-%03d value" % self.number)

    @property
    def answered(self) -> int:
        return sum(outcome is Outcome.ANSWERED for _, _, outcome, _ in self.sink.replies)


@pytest.fixture(params=[True, False], ids=["blocking", "concurrent"])
def cell(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> Cell:
    """A cell in the middle of a recovery: its passive replicas have started their snapshots, and send no more parts."""
    monkeypatch.setattr(Slow, "blocks", request.param)
    it = Cell()
    Slow.is_generous = False
    it.cores[0].order_recovery(LIGHTWEIGHT, 7)
    it.pass_time(1_000)
    assert it.cores[0].cell.open_point
    assert it.cores[0].feeds[PASSIVE_0].state_point == it.cores[0].cell.open_point
    return it


def test_an_accepted_offer_cancels_the_snapshot_and_aborts_the_recovery_of_a_blocking_service(cell: Cell) -> None:
    """A concurrent service continues with both. The client is answered soon in either case."""
    cell.muted.add(ACTIVE_1)
    cell.ask()
    cell.pass_time(1_500)
    assert cell.answered == cell.number
    cancelled = cell.told("state_cancelled")
    ended = cell.told("recovery_incomplete")
    if Slow.blocks:
        assert len(cancelled) == 1
        assert cancelled[0]["domain"] in (PASSIVE_0, PASSIVE_1)
        assert "steps in" in str(ended)
        point = cell.cores[0].cell.state_point
        assert point is None or point.kind != RECOVERY
    else:
        assert not cancelled
        assert not ended


def test_the_next_recovery_of_a_blocking_service_is_complete(cell: Cell) -> None:
    """The aborted recovery is repeated when the fault is over."""
    cell.muted.add(ACTIVE_1)
    cell.ask()
    cell.pass_time(1_500)
    Slow.is_generous = True
    cell.pass_time(30_000)
    roles = sorted(
        record.role.value for record in cell.cores[0].cell.domains.values() if record.role is not Role.RETIRED
    )
    assert roles == ["active", "active", "passive", "passive"]
    assert cell.told("recovery_complete")
    cell.ask()
    assert cell.answered == cell.number


def test_without_a_fault_a_blocking_service_recovers_like_any_other(cell: Cell) -> None:
    """Requests continue meanwhile, because only passive replicas send snapshots."""
    for _ in range(5):
        cell.ask()
        cell.pass_time(100)
    assert cell.answered == cell.number
    Slow.is_generous = True
    cell.pass_time(20_000)
    assert cell.told("recovery_complete")
    assert not cell.told("state_cancelled")


def slow_state(cell: Cell, held_up_ms: int) -> None:
    """A resilient recovery under load, in which one active domain needs `held_up_ms` for its snapshot."""
    cell.cores[0].order_recovery(RESILIENT, 7)
    cell.pass_time(50)
    while not cell.cores[0].cell.open_point:
        cell.pass_time(50)
    cell.ask()
    cell.pass_time(held_up_ms)


@pytest.fixture
def halted(monkeypatch: pytest.MonkeyPatch) -> Cell:
    """A cell of a blocking service; one of its active domains has no CPU time from now on."""
    monkeypatch.setattr(Slow, "blocks", True)
    cell = Cell()
    cell.pause(ACTIVE_1)
    return cell


def test_an_active_domain_with_a_slow_snapshot_is_not_treated_as_silent(halted: Cell) -> None:
    """Its stall timer is paused, and the client is answered as soon as the snapshot is complete."""
    halted.pause(PASSIVE_0, PASSIVE_1)
    slow_state(halted, 3_000)
    assert halted.answered == halted.number - 1
    assert not halted.told("vote_stalled")
    halted.proceed(PASSIVE_0, PASSIVE_1)
    halted.pass_time(1_000)
    halted.proceed(ACTIVE_1)
    assert halted.answered == halted.number
    halted.pass_time(20_000)
    assert halted.told("recovery_complete")
    assert not halted.told("recovery_incomplete")
    assert not halted.told("domain_suspected")


def test_r4_a_write_behind_a_snapshot_that_kills_the_wrappers_is_not_blamed(halted: Cell) -> None:
    """All active domains send their snapshots at the same position, so the same request is next on each of them."""
    halted.pause(ACTIVE_0)
    slow_state(halted, 100)
    for core, domain in zip(halted.cores, (ACTIVE_0, ACTIVE_1), strict=True):
        core.on_domain_gone(domain, "killed")
    halted.pass_time(1_000)
    assert (halted.answered, halted.told("request_held")) == (halted.number, [])


def test_planted_a_stall_timer_that_runs_during_a_snapshot_aborts_the_recovery(
    halted: Cell, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The same schedule, without the pause: passive replicas are activated."""
    monkeypatch.setattr(StateRest, "is_resting", lambda *_: False)
    halted.pause(PASSIVE_0, PASSIVE_1)
    slow_state(halted, 3_000)
    assert halted.told("vote_stalled")
    halted.proceed(PASSIVE_0, PASSIVE_1)
    halted.pass_time(1_000)
    halted.proceed(ACTIVE_1)
    halted.pass_time(1_000)
    assert halted.told("recovery_incomplete")


def test_an_active_domain_that_never_sends_its_snapshot_delays_clients_only_until_its_deadline(halted: Cell) -> None:
    """Its deadline follows from the time that the passive replicas needed, and they finish at once."""
    slow_state(halted, 1_500)
    assert halted.answered == halted.number
    assert halted.told("vote_stalled")


def test_a_domain_need_not_confirm_a_message_until_its_snapshot_is_complete(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The snapshot has a timeout of its own, which is longer here."""
    monkeypatch.setattr(Slow, "blocks", True)
    cell = Cell(applied_timeout_ms=1_000)
    Slow.is_generous = False
    cell.cores[0].order_checkpoint(7)
    cell.settle()
    cell.cores[0].parts.buffer.wanted_on_disk = cell.cores[0].cell.sequence  # makes the passive replica refresh
    cell.pass_time(4_000)
    assert cell.cores[0].feeds[PASSIVE_0].applying_up_to
    assert not cell.told("domain_suspected")
    cell.pass_time(4_000)
    assert "did not send its snapshot at" in str(cell.told("domain_suspected"))
