"""Seeds that reach a situation in which a campaign has found a bug."""

from dataclasses import replace

import pytest

from agreement.paxos.reconfiguration import Reconfiguration
from replica_manager.core.cell.transitions.apply import _apply_dissented
from replica_manager.core.execution.retention import Retention
from replica_manager.core.faults.fault_handling import FaultHandling
from replica_manager.core.membership.cell_restart import CellRestart
from replica_manager.core.recovery.learner_watch import LearnerWatch
from replica_manager.core.recovery.repair import Booting
from replica_manager.protocol.identifiers import DomainId
from replica_manager.server.storage.stored_state import LogCompactor
from tests.simulation.cell.hosted import HostedDomains
from tests.simulation.cell.options import Options, draw_options, draw_without_reads, quiet
from tests.simulation.cell.pinned import with_early_start, with_empty_batches
from tests.simulation.cell.run import Run
from tests.simulation.marks import Mark, reaching

pytestmark = pytest.mark.long


def test_a_roll_out_that_begins_after_the_clients_are_done_gets_the_requests_that_prove_it() -> None:
    """It needs more of them than a cell that comes to rest is given."""

    class LateRollOut(Run):
        def _come_to_rest(self) -> None:
            if not self.history.events["roll_out_began"]:
                self.servers[0].core.order_roll_out({0: "good-2"}, 7)
                self.servers[0].touch()
            super()._come_to_rest()

    run = LateRollOut(1, replace(quiet(1), requests_per_client=5, has_images=True, proving_votes=20))
    situation = Mark(
        Run.go, "if self._is_rolling() and not", "self._is_rolling() and not was_rolling and not self._is_at_rest()"
    )
    with reaching(situation):
        run.go()
    assert run.live[0].core.cell.roll_outs.ended[-1].outcome == "complete"


def test_a_domain_that_still_boots_is_destroyed_when_its_roll_out_is_halted() -> None:
    """In this seed s2.g3 never answers, and the next roll-out boots another unproven image 0.15 s after the halt."""
    run = Run(99004185, draw_without_reads(99004185), with_empty_batches)
    situation = Mark(Booting.cancel_if_unwanted, "self._discard(")
    with reaching(situation):
        run.go()
    assert run.history.faulty[DomainId("s2.g3")] == "NeverHello"
    assert run.history.events["roll_out_halted"] >= 2


def test_a_joining_server_retires_no_domain_on_the_evidence_of_an_old_log_position() -> None:
    """In this seed server 2 replays the entry that began s2.g4, which became passive in the next entry."""
    run = Run(102000496, draw_without_reads(102000496), with_empty_batches)
    situation = Mark(
        LearnerWatch._retire_leftovers,
        "return  #",
        "any(own.role is Role.STARTING for own in self._cell.domains_of(self._server))",
    )
    with reaching(situation):
        run.go()
    assert run.live[0].core.cell.domains[DomainId("s2.g4")].reason == "server 2 left"


def test_an_eviction_that_reaches_its_subject_ends_with_the_configuration() -> None:
    """In this seed server 2 asks to evict server 1 while there is no leader, and server 0 then leaves first."""
    run = Run(280000596, replace(draw_options(280000596), planned_stops=0, backlog=Options.backlog), with_early_start)
    situation = Mark(
        Reconfiguration._is_cancelled,
        "return isinstance",
        "isinstance(change, ServerLeft) and not change.fenced and not wanted.is_local "
        "and _subject(change) == self._context.own and self._context.configuration.objection(change) is None",
    )
    with reaching(situation):
        run.go()
    assert {data["lagging"] for _, kind, data in run.history.core_events if kind == "server_lags"} >= {0, 1}


def test_d3_a_server_does_not_restart_merely_because_it_has_not_heard_from_a_serving_peer() -> None:
    run = Run(5485, draw_options(5485), with_early_start)
    situation = Mark(
        CellRestart.is_awaited,
        "return has_returned",
        "has_returned and self._have_too_few((self._server, *self.serving())) "
        "and not self._have_too_few((self._server, *self.missing))",
    )
    with reaching(situation):
        run.go()
    assert run.history.events["cell_reboots"] == 0


@pytest.mark.parametrize("reports_again", [True, False])
def test_l12_a_server_that_has_rejoined_reports_again(monkeypatch: pytest.MonkeyPatch, reports_again: bool) -> None:
    """In this seed server 0 is evicted, and rejoins while its peers refuse all requests."""
    if not reports_again:
        monkeypatch.setattr(Retention, "on_joined", lambda *_: None)
    run = Run(4500000, draw_options(4500000), with_early_start)
    run.world.run_until(5_000_000, lambda: False)
    evicted = [data["lagging"] for _, kind, data in run.history.core_events if kind == "server_lags"]
    assert evicted == ([0] if reports_again else [0, 0])


def test_a_domain_that_is_destroyed_while_it_boots_sends_no_hello_for_its_successor() -> None:
    """s0.g2 boots from its disk again before its first boot would have ended."""
    run, domain = Run(1, replace(quiet(1), requests_per_client=5)), DomainId("s0.g2")
    hosted = run.servers[0].hosted
    hosted._start(domain, hosted.disks[domain], (500_000, 500_001))
    situation = Mark(HostedDomains._link, "return  # It has ended", "domain in self.running")
    with reaching(situation):
        run.go()
    assert all(client.is_done for client in run.clients)


INTERLEAVINGS = {
    "the domains of a server stop just after it has joined": (
        107001800,
        Mark(
            LogCompactor.next_step,
            "return self._compact()",
            "not is_covered and self._written <= min(cell.durable_all, durable_here)",
        ),
    ),
    "the only scout is faulty and slow": (107003499, Mark(FaultHandling._is_deadly, "record.scouts =", "retried")),
    "the proof of an image overtakes the replacement of its domain": (
        107004530,
        Mark(_apply_dissented, "return ()", "rollout is not None"),
    ),
}


@pytest.mark.parametrize("case", INTERLEAVINGS)
def test_rare_interleavings_pass_all_checkers(case: str) -> None:
    seed, situation = INTERLEAVINGS[case]
    run = Run(seed, draw_without_reads(seed), with_empty_batches)
    with reaching(situation):
        run.go()
    assert all(client.is_done for client in run.clients)
