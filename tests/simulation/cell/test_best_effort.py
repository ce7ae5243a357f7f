"""Best-effort determinism in whole cells: each rule is needed, and a client that triggers it harms no other client."""

import re
from dataclasses import replace
from itertools import chain

import pytest

from replica_manager.core.voting import disputes
from replica_manager.protocol.identifiers import DomainId
from replica_manager.protocol.member_state import MemberState
from replica_manager.protocol.roles import Role
from replica_manager.server.control.status import explanation
from tests.simulation.cell.misbehaviour import Silence, WrongReply, WrongUpdate
from tests.simulation.cell.options import draw_without_reads, quiet
from tests.simulation.cell.planted_settlement import SETTLEMENT_CANARIES
from tests.simulation.cell.run import Run
from tests.tiers import long, sample

SEEN_IN = {
    "settles-by-itself": 7,
    "closes-reads-early": 145,
    "executes-again": 33,
    "votes-ahead": 29,
    "believes-any-reply": 122,
    "voids-at-once": 41,
    "never-rewinds": 13,
    "syncs-what-is-tentative": 7,
    "replaces-every-dissenter": 7,
    "replaces-no-dissenter": 129,
}
"""Seeds that are tried first, which saves the search."""


def attacked(f):
    """The first client sends nothing but nondeterministic requests."""
    return replace(quiet(f), is_upgraded=True, is_best_effort=True, nondeterministic_shares=(1.0,))


@pytest.mark.slow
@pytest.mark.parametrize("f", [1, long(2)])
@pytest.mark.parametrize("fault", [None, WrongReply, WrongUpdate, Silence])
def test_other_clients_see_no_error(f, fault):
    run = Run(1, replace(attacked(f), is_faulty=fault is not None))
    faulty = DomainId("s0.g1")
    if fault is not None:
        run.world.after(300_000, lambda: run.servers[0].misbehave(faulty, fault(run.world.random)))
    run.go()
    failed = [one for one in run.history.operations if one.failure is not None]
    assert failed
    assert all(b" c0." in one.payload for one in failed)
    assert all(run.history.events[case] for case in ("void", "reply_disputed", "update_dissent", "domain_rewound"))
    assert fault is None or run.servers[0].core.cell.domains[faulty].role is Role.RETIRED


@pytest.mark.slow
@pytest.mark.parametrize(
    ("f", "fault"), [(1, None), (1, WrongUpdate), long(1, Silence), long(2, None), long(2, WrongReply)]
)
def test_the_runs_of_a_daemon_need_no_passive_domain_and_harm_no_client(f, fault, monkeypatch):
    """Z8. Each domain loses the daemon or differs at random, so one of them is replaced."""
    monkeypatch.setattr(disputes, "SAME_RESTART_MS", 0)
    run = Run(1, replace(attacked(f), is_faulty=fault is not None))
    run.clients[0].continues = True
    if fault is not None:
        run.world.after(300_000, lambda: run.servers[0].misbehave(DomainId("s0.g1"), fault(run.world.random)))
    run.go()
    failed = [one for one in run.history.operations if one.failure is not None]
    assert {(one.failure.name, b" c0." in one.payload) for one in failed} == {("VOID", True)}
    assert fault or (run.history.dissenters and not run.history.events["vote_diverged"])


def test_reads_on_which_the_active_domains_agree_are_not_in_the_log():
    run = Run(1, replace(attacked(1), nondeterministic_shares=(), requests_per_client=10))
    run.go()
    cell = run.servers[0].core
    names = [cell.parts.requests.explain(sequence) for sequence in range(1, cell.cell.sequence + 1)]
    writes = [one for one in run.history.operations if not one.payload.startswith(b"get")]
    assert 0 < names.count("Settle") == len(writes) < len(run.history.operations)


@pytest.mark.slow
def test_an_explanation_names_void_and_disputed_requests():
    run = Run(1, replace(attacked(1), requests_per_client=12))
    run.go()
    core = run.servers[0].core
    outcomes = {explanation(core, sequence)["outcome"] for sequence in range(1, core.cell.sequence + 1)}
    assert outcomes == {"stable", "void", "reply_disputed"}


@pytest.mark.slow
def test_a_restart_may_put_more_updates_into_the_buffer_than_its_bound():
    """The domains that come back are behind by all of them, and are not taken for lagging replicas."""

    def lose_power():
        for server in run.servers:
            server.lose_power()
        for server in run.servers:
            server.start(MemberState.RETURNING)

    def plant(server):
        if server.life > 1:
            server.core.settings = server.core.parts.settings = replace(server.core.settings, buffer_entries_max=1)
            server.slow_down(DomainId(f"s{server.number}.g1"), 500)

    options = replace(attacked(1), nondeterministic_shares=(), requests_per_client=10, think_us=20_000)
    run = Run(1, replace(options, refresh_updates_max=1), plant)
    run.world.after(500_000, lose_power)
    run.world.run_until(5_000_000, lambda: False)
    assert run.history.events["cell_restarted"]
    assert not run.history.events["domain_gone"]


@pytest.mark.slow
@pytest.mark.parametrize("name", sample(SETTLEMENT_CANARIES, keep=["settles-by-itself"]))
def test_a_rule_that_is_taken_out_is_missed(name):
    canary, found = SETTLEMENT_CANARIES[name], []
    for seed in chain([SEEN_IN.get(name, 0)], range(3000)):
        options = draw_without_reads(seed)
        if not canary.shows(options):
            continue
        try:
            Run(seed, options, canary.plant).go()
        except AssertionError as broken:
            found.append(str(broken))
            if re.search(canary.rule, str(broken)):
                return
    raise AssertionError(f"{name} was not found by '{canary.rule}', but as {found}")
