"""The managers' rules for a kept server, in whole cells. Source: docs/internals/rules/kept-servers.md."""

from dataclasses import replace
from itertools import count

import pytest

from exec_wrapper.protocol.wire import DAEMON_LOST, Executed
from replica_manager.protocol.identifiers import DomainId
from replica_manager.protocol.roles import Role
from tests.simulation.cell.misbehaviour import Silence, WrongReply, WrongUpdate
from tests.simulation.cell.nondeterminism import RewindingDomain
from tests.simulation.cell.options import draw_without_reads, quiet
from tests.simulation.cell.run import Run
from tests.tiers import long

pytestmark = pytest.mark.slow

DOMAINS = [DomainId(name) for name in ("s0.g1", "s0.g2", "s1.g1", "s1.g2")]
SEEDS = [1, *map(long, range(2, 30))]


def kept_run(seed: int, **options) -> Run:
    options = {"is_upgraded": True, "is_best_effort": True, "requests_per_client": 150, **options}
    return keeping(Run(seed, replace(quiet(1), nondeterministic_shares=(), **options)))


def keeping(run: Run) -> Run:
    def follow_images() -> None:
        for server in run.servers:
            if server.is_up:
                server.core.keep_server(is_kept=True)
        run.world.after(500_000, follow_images)

    follow_images()
    return run


def are_all_active(run: Run) -> bool:
    return len(run.servers[0].core.cell.domains_in(Role.ACTIVE)) == 4


def failures(run: Run) -> list:
    return [one for one in run.history.operations if one.failure is not None]


@pytest.mark.parametrize("seed", SEEDS)
def test_every_domain_executes_every_request_although_one_is_slow(seed):
    run = kept_run(seed)
    run.servers[1].slow_down(DOMAINS[2], 5)
    run.go()
    domains = {name: domain for server in run.servers for name, domain in server.hosted.running.items()}
    since = max(record.since for record in run.servers[0].core.cell.domains_in(Role.ACTIVE))
    executed = [[one for one in domains[name].executed if one > since] for name in DOMAINS]
    assert (sorted(domains), failures(run)) == (DOMAINS, [])
    assert len(executed[0]) > 50
    assert executed == [executed[0]] * 4


@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize("abstainers", [DOMAINS[2:], DOMAINS[::2]], ids=["one server", "both servers"])
def test_two_domains_that_abstain_harm_no_client_and_are_no_dissenters(seed, abstainers, monkeypatch):
    def execute(domain, frame):
        if domain.name not in abstainers or not are_all_active(run):
            return usual(domain, frame)
        abstentions.append(frame.sequence)
        domain.cursor = frame.sequence + 1
        return Executed(frame.sequence, DAEMON_LOST, b"")

    usual, abstentions, run = RewindingDomain._execute, [], kept_run(seed)
    monkeypatch.setattr(RewindingDomain, "_execute", execute)
    run.go()
    assert len(abstentions) > 100
    assert (failures(run), run.history.dissenters) == ([], {})


@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize("fault", [WrongUpdate, long(WrongReply), long(Silence)])
def test_a_faulty_domain_is_replaced_by_an_active_one(seed, fault):
    run = kept_run(seed, is_faulty=True)
    run.world.after(2_000_000, lambda: run.servers[0].misbehave(DOMAINS[0], fault(run.world.random)))
    run.go()
    assert run.servers[0].core.cell.domains[DOMAINS[0]].role is Role.RETIRED
    assert are_all_active(run)
    assert failures(run) == []


@pytest.mark.parametrize("first", [37, 60, 145, *map(long, range(200, 1000, 10))])
def test_the_other_rules_hold_under_random_faults(first):
    drawn = ((seed, draw_without_reads(seed)) for seed in count(first))
    seed, options = next((seed, options) for seed, options in drawn if options.is_best_effort)
    keeping(Run(seed, replace(options, roll_outs=0, bad_roll_outs=0))).go()
