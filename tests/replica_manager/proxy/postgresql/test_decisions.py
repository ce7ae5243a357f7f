"""Phases, routes and deadlocks; see docs/internals/rules/postgresql-concurrency.md."""

import random

import pytest

from exec_wrapper.protocol.sql import requests
from replica_manager.proxy.postgresql.deadlocks import Awaited, Edges, Remedy, break_cycle
from replica_manager.proxy.postgresql.limits import Limits
from replica_manager.proxy.postgresql.phases import Known, Need, Phase
from replica_manager.proxy.postgresql.routing import Demand, Situation, Way, choose_way, record_refusal
from replica_manager.proxy.postgresql.steps import Steps

USUAL = Situation(True, True, requests.IDLE, False, True, False, True, False, 0, 0)


def ways(text, *refusals, known=None, **changes):
    """Return the first way, and the one after each refusal."""
    known, situation, found = known or Known(), USUAL._replace(**changes), []
    step = next(Steps().feed(b"Q", text.encode() + b"\0"))
    demand = Demand(step, known, set(), reports_tables=situation.reports_tables, has_written=False, only_ends=False)
    for status in [*refusals, requests.POSTPONED]:
        demand.has_stopped_reading = True
        found.append(choose_way(demand, known, situation, Limits()))
        record_refusal(demand, known, found[-1], status)
    return found


def test_each_refusal_leads_to_a_costlier_way():
    refusals = requests.NEEDS_TURN, requests.WRITES, requests.NEEDS_TURN, requests.NEEDS_ALL
    assert ways("SELECT f()", *refusals) == [Way.ALONE, Way.BRIEF_PIN, Way.ROUND, Way.TURN, Way.EXCLUSIVE]
    assert ways("BEGIN; SELECT f()", requests.NEEDS_PIN, requests.WRITES) == [Way.LATEST, Way.PIN, Way.TURN]


def test_a_way_is_one_that_the_revision_supports():
    lock = "BEGIN; LOCK t IN ROW SHARE MODE"
    found = [ways(lock, reports_tables=reports, is_concurrent=False) for reports in (False, True)]
    assert found == [[Way.TURN], [Way.PIN]]


def test_a_large_transaction_keeps_its_isolation_level():
    assert ways("BEGIN; TABLE t", skips_queries=False) == [Way.BRIEF_PIN]
    assert ways("DELETE FROM t", known=Known(Phase.IN_ROUND), transcript_bytes=1 << 30) == [Way.LEAVE_ROUNDS]


@pytest.mark.parametrize("phase", [Phase.IN_ROUND, Phase.LEAVING_ROUNDS, Phase.WITH_TURN, Phase.EXCLUSIVE])
def test_a_writer_that_loses_its_place_with_explicit_locks_can_only_fail(phase):
    (known := Known(phase, has_locks=True)).displace()
    assert ways("COMMIT", known=known) == [Way.FAIL]
    with pytest.raises(AssertionError):
        known.use_turn(has_turn=True, is_exclusive=False)


@pytest.mark.parametrize("known", [Known(Phase.ON_PIN), Known(need=Need.TURN), Known(is_strict=True)])
def test_only_what_can_be_rebuilt_joins_a_round(known):
    with pytest.raises(AssertionError, match="C6"):
        known.join_round()


def test_a_transaction_gives_way_only_if_that_ends_a_cycle_with_a_place():
    def remedy(awaited, can_give_way):
        graph = {"a": Edges(awaited, "b", 2, True), "b": Edges(Awaited.LOCK, "a", 3, can_give_way)}
        return break_cycle(graph, 1), break_cycle(graph, 2.5)

    assert remedy(Awaited.ROW, True) == (("a", Remedy.FAIL), None)
    assert remedy(Awaited.PLACE, True) == (("b", Remedy.GIVE_WAY),) * 2
    assert remedy(Awaited.PLACE, False) == (("b", Remedy.FAIL), None)


def test_remedies_end_all_cycles_and_spare_everyone_else():
    def is_in_cycle(node):
        reached = set(graph[node].holders)
        for _ in graph:
            reached |= {holder for one in reached & graph.keys() for holder in graph[one].holders}
        return node in reached

    chance = random.Random(1)
    for _ in range(100):
        graph = {
            node: Edges(chance.choice(list(Awaited)), chance.sample(range(9), 2), chance.random(), node % 2 > 0)
            for node in range(6)
        }
        while found := break_cycle(graph, 0):
            assert is_in_cycle(found[0])
            assert graph.pop(found[0]).can_give_way or found[1] is Remedy.FAIL
        assert not any(map(is_in_cycle, graph))
