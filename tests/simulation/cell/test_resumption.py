"""L15 in the simulator: a returning server resumes with good disks and only with those, unless a rule is taken out."""

from collections.abc import Callable
from dataclasses import replace
from typing import Any

import pytest

from agreement.changes import ServerLeft
from exec_wrapper.protocol.wire import Execute, ToWrapper
from replica_manager.core.cell.entries import Convicted
from replica_manager.core.cell.recoveries import LIGHTWEIGHT
from replica_manager.core.cell.state import CellState
from replica_manager.core.cell.transitions import apply, faults
from replica_manager.core.execution.backlog import Backlog
from replica_manager.core.execution.feed import Feed
from replica_manager.core.execution.update_buffer import SpoolSettings
from replica_manager.core.recovery import resumption
from replica_manager.protocol.identifiers import DomainId
from replica_manager.protocol.member_state import MemberState
from tests.simulation.cell.canary import Plant
from tests.simulation.cell.options import quiet
from tests.simulation.cell.pinned import with_early_start
from tests.simulation.cell.run import Run

pytestmark = pytest.mark.slow

ACTIVE, PASSIVE = DomainId("s1.g1"), DomainId("s1.g2")
WRONG_STATE = "a resumed disk holds the agreed state"


class Absence(Run):
    """A cell under load, whose servers a test takes away and brings back."""

    def __init__(self, f: int = 1, plant: Plant | None = None, **changes: Any) -> None:
        usual = replace(quiet(f), is_upgraded=True, requests_per_client=30, backlog=SpoolSettings(memory_entries=4))
        super().__init__(f, replace(usual, **changes), plant)
        self.disks = self.servers[1].hosted.disks
        self.wait(lambda: self.world.now_us > 3_000_000)

    def wait(self, condition: Callable[[], object]) -> None:
        assert self.world.run_until(self.world.now_us + 60_000_000, lambda: bool(condition()))

    def send(self, payload: bytes) -> None:
        self.wait(self._is_finished)
        self.clients[0].send(payload)

    def cut_power(self, number: int = 1) -> Absence:
        self.servers[number].lose_power()
        self.wait(lambda: not self.servers[1 - number].core.cell.is_live(number))
        return self

    def bring_back(self, number: int = 1) -> list[str]:
        """Return the former domains with whose disks the server has joined."""
        server = self.servers[number]
        server.start(MemberState.RETURNING)
        self.wait(lambda: server.is_serving)
        return [
            former
            for domain, former in self.history.formers.items()
            if server.core.cell.is_present(domain) and domain in server.domains
        ]

    def finish(self) -> list[str]:
        resumed = self.bring_back()
        self.check_safety()
        self.go()
        return resumed


@pytest.mark.parametrize(
    "changes",
    [{}, {"f": 2, "fetch_bytes_max": 5, "loss": 0.01}, {"is_best_effort": True, "nondeterministic_shares": (1.0,)}],
    ids=["strict", "in-pieces", "best-effort"],
)
def test_a_server_resumes_with_both_disks_and_loads_no_snapshot(changes: dict[str, Any]) -> None:
    run = Absence(**changes).cut_power()
    before = len(run.history.core_events)
    assert len(run.bring_back()) == 2
    assert (1, "filling_began") not in [event[:2] for event in run.history.core_events[before:]]
    run.go()


@pytest.mark.parametrize("is_flushed", [True, False])
def test_the_servers_of_an_idle_cell_resume_in_turn_after_a_restart(
    is_flushed: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    if not is_flushed:
        monkeypatch.setattr(Feed, "flush_through", lambda *_: None)
    run, counts = Absence(requests_per_client=5), []
    run.faults.of_servers.lose_power(is_first=False)
    for number in (1, 0):
        run.wait(run._is_at_rest)
        counts.append(len(run.cut_power(number).bring_back(number)))
    assert (counts == [2, 2]) is is_flushed
    run.go()


def test_the_repair_that_made_up_for_the_absence_is_cancelled() -> None:
    """In this schedule, the server is back before the repair times out."""
    run = Absence(plant=with_early_start, requests_per_client=60)
    survivor = run.servers[0]
    survivor.hosted.on_boot = lambda domain: survivor.slow_down(domain, 2_000)
    run.cut_power()
    assert run.finish() == [ACTIVE, PASSIVE]
    assert survivor.core.cell.domains_of(0)[-1].reason == "no longer needed"


def test_a_learner_starts_over_if_it_may_have_missed_the_retirement_of_its_resuming_domain() -> None:
    run = Absence().cut_power()
    server, name = run.servers[1], DomainId("s1.g3")
    server.start(MemberState.RETURNING)
    run.wait(lambda: server.core.cell.is_present(name))
    server.hosted.kill(name, "killed")
    server.core.install_snapshot(server.core.cell.sequence, CellState.decode(server.core.cell.encode()))
    assert server.core.take_output().must_rejoin


def test_a_damaged_disk_is_one_fault_and_is_outvoted() -> None:
    run = Absence().cut_power()
    run.history.faulty[ACTIVE] = "latent"
    run.disks[ACTIVE].rows[b"rotten"] = b"1"
    assert run.bring_back() == [ACTIVE, PASSIVE]
    run.send(b"get rotten")
    run.go()
    assert run.history.events["conviction"]


def test_a_backlog_that_overflows_is_dropped() -> None:
    run = Absence(backlog=SpoolSettings(300, memory_entries=16), requests_per_client=90).cut_power()
    run.wait(
        lambda: run.servers[0].core.parts.backlog.updates.dropped_through > run.servers[0].core.cell.absences[1].left_at
    )
    assert run.finish() == []
    assert run.history.events["backlog_dropped"]
    assert run.history.events["resume_failed"] == 1, "the second disk is not even booted"


def test_a_recovery_during_the_absence_replaces_the_absent_domains_too() -> None:
    run = Absence().cut_power()
    run.servers[0].core.order_recovery(LIGHTWEIGHT, 1)
    run.wait(lambda: run.history.events["recovery_began"])
    assert run.finish() == []


# -- disks that must not come back, each with the canary that lets it ------------------------------------------


def behind() -> Absence:
    """One disk is an older copy."""
    run = Absence(requests_per_client=15)
    run.wait(lambda: run.servers[0].core.cell.members[1].durable > 10)  # Else the backlog would have every update.
    run.cut_power().disks[ACTIVE].restore((1, {}))
    return run


def ahead() -> Absence:
    """One disk has gone on in another history."""
    run = Absence(requests_per_client=60).cut_power()
    cell = run.servers[0].core.cell
    run.disks[ACTIVE].restore((cell.absences[1].left_at + 2, {b"other": b"history"}))
    run.wait(lambda: cell.sequence > run.disks[ACTIVE].cursor)
    return run


def convicted() -> Absence:
    """The proof against a domain is ordered after its server has left."""
    run = Absence().cut_power()
    run.history.faulty[ACTIVE] = "a liar"
    run.servers[0].core.propose(Convicted(ACTIVE, 1, "its vote on 1 differs", 0))
    return run


def skipped() -> Absence:
    """One domain survives a request and stores it. Its server crashes, and the others skip that request."""
    run, deadly = Absence(2, requests_per_client=5), b"set deadly 1"
    first, away, last = run.servers
    feed = away.hosted.feed

    def crash() -> None:
        away.lose_power()
        first.propose_change(ServerLeft(1, fenced=True))

    def store(domain: DomainId, frame: ToWrapper) -> None:
        if not isinstance(frame, Execute) or frame.payload != deadly:
            return feed(domain, frame)
        away.domains[domain].receive(frame)
        run.disks[domain].sync()
        return run.world.after(1, crash)

    away.hosted.feed = store
    run.history.lethal.add(deadly)
    run.history.is_bound_exceeded = True
    for server in (first, last):
        server.slow_down(DomainId(f"s{server.number}.g1"), 10_000)
    run.send(deadly)
    run.wait(lambda: run.history.held)
    first.core.order_resolution(min(run.history.held), "skip", 1)
    run.wait(lambda: run.history.events["skip"])
    return run


@pytest.mark.parametrize(("spoil", "left"), [(behind, [PASSIVE]), (ahead, [PASSIVE]), (convicted, []), (skipped, [])])
def test_a_disk_that_is_behind_or_wrong_is_replaced_by_a_snapshot(
    spoil: Callable[[], Absence], left: list[str]
) -> None:
    assert spoil().finish() == left


@pytest.mark.parametrize(
    ("spoil", "mistake", "rule"),
    [
        (behind, (Backlog, "has_all_from", lambda *_: True), WRONG_STATE),
        (ahead, (resumption._Attempt, "is_possible", lambda *_: True), WRONG_STATE),
        (skipped, (faults, "revoke_for_skip", lambda *_: []), WRONG_STATE),
        (convicted, (apply, "revoke_for_accusation", lambda *_: []), "a convicted domain never resumes"),
    ],
    ids=["behind", "ahead", "skipped", "convicted"],
)
def test_a_checker_notices_a_disk_that_should_not_have_come_back(
    spoil: Callable[[], Absence], mistake: tuple[object, str, object], rule: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(*mistake)
    with pytest.raises(AssertionError, match=rule):
        spoil().finish()
