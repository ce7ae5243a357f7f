"""The managers' rules for a kept server, in whole cells. Source: docs/internals/rules/kept-servers.md."""

from collections import defaultdict
from dataclasses import replace
from functools import partial
from itertools import count

import pytest

from exec_wrapper.protocol.wire import DAEMON_LOST, Executed
from replica_manager.core.clean_disk_records import CleanDiskSettings
from replica_manager.core.voting import presence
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


@pytest.mark.parametrize("seed", SEEDS)
def test_domains_that_are_all_active_get_clean_disks_and_are_replaced_by_clones(seed):
    run = kept_run(seed, is_faulty=True, clean_disks=CleanDiskSettings(1, 20), recovery_updates=100)
    run.world.after(4_000_000, lambda: run.servers[0].misbehave(DOMAINS[0], WrongUpdate(run.world.random)))
    run.go()
    assert run.history.events["domain_cloned"] >= 3
    assert (are_all_active(run), failures(run)) == (True, [])


class Lives:
    """Plays the server and its restarts. A domain has it if it has executed each request since the last restart."""

    def __init__(self, run: Run, monkeypatch, is_different=lambda domain: False) -> None:
        self._run, self._is_different, self._usual = run, is_different, RewindingDomain._execute
        self._restarts, self._ordered, self._seen = [0], set(), defaultdict(set)
        self._restart_us = 0
        monkeypatch.setattr(RewindingDomain, "_execute", lambda domain, frame: self._execute(domain, frame))
        monkeypatch.setattr(presence, "is_managers_run", lambda record: True)
        self._tick()

    def _execute(self, domain, frame) -> Executed:
        start = max(one for one in self._restarts if one <= frame.sequence)
        self._ordered.add(frame.sequence)
        if any(start <= one < frame.sequence for one in self._ordered - self._seen[domain.name]):
            domain.cursor = frame.sequence + 1
            return Executed(frame.sequence, DAEMON_LOST, b"")
        self._seen[domain.name].add(frame.sequence)
        executed = self._usual(domain, frame)
        if not self._is_different(domain.name):
            return executed
        self._run.history.faulty[domain.name] = "WrongReply"
        return executed._replace(reply=b"different")

    def _tick(self) -> None:
        run, now_us = self._run, self._run.world.now_us
        for server in run.live:
            server.core.unprepared_switch(plans_restarts=False)
        core = run.servers[0].core
        if core.take_absent(now_us // 1000) or (not self._ordered and not are_all_active(run)):
            self._restarts.append(max(self._ordered, default=0) + 1)
            core.on_server_stopped()
        if any(server.core.cell.roll_outs.current for server in run.live):
            run.clients[0].send_one_more()
        run.world.after(200_000, self._tick)


def roll_out(seed: int, monkeypatch, is_different=lambda run, domain: False) -> Run:
    run = kept_run(seed, has_images=True, is_faulty=True)
    Lives(run, monkeypatch, partial(is_different, run))
    run.world.after(2_000_000, lambda: run.servers[0].core.order_roll_out({0: "good-2", 1: "good-2"}, 5))
    run.go()
    assert failures(run) == []
    return run


def on_image(run: Run, image: str) -> list[DomainId]:
    return [record.domain for record in run.servers[0].core.cell.domains_in(Role.ACTIVE) if record.image == image]


@pytest.mark.parametrize("seed", SEEDS)
def test_a_roll_out_replaces_one_domain_after_each_restart(seed, monkeypatch):
    run = roll_out(seed, monkeypatch)
    assert (len(on_image(run, "good-2")), run.history.dissenters) == (4, {})


@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize("new_count", [1, 2], ids=["during the proof", "after it"])
def test_an_image_that_differs_is_rolled_back_while_the_former_one_decides(seed, new_count, monkeypatch):
    def is_different(run: Run, domain: DomainId) -> bool:
        new = on_image(run, "good-2")
        return domain in new and len(new) >= new_count

    run = roll_out(seed, monkeypatch, is_different)
    assert run.servers[0].core.cell.roll_outs.ended[-1].outcome == "rolled back"
    assert len(on_image(run, "good-1")) == 4


@pytest.mark.parametrize("seed", SEEDS)
def test_a_lie_of_the_last_domain_on_the_former_image_is_no_tie(seed, monkeypatch):
    run = roll_out(seed, monkeypatch, lambda run, domain: on_image(run, "good-1") == [domain])
    assert run.history.faulty
    assert len(on_image(run, "good-2")) == 4


@pytest.mark.parametrize("first", [37, 60, 145, *map(long, range(200, 1000, 10))])
def test_the_other_rules_hold_under_random_faults(first):
    drawn = ((seed, draw_without_reads(seed)) for seed in count(first))
    seed, options = next((seed, options) for seed, options in drawn if options.is_best_effort)
    keeping(Run(seed, options)).go()
