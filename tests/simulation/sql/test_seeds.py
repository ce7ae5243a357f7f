"""Fixed seeds of the simulation, and tests of its checker."""

import re
from pathlib import Path

import pytest

from exec_wrapper.adapters.sql.limits import Limits as ReplicaLimits
from replica_manager.proxy import postgresql
from replica_manager.proxy.postgresql.limits import Limits
from tests.simulation.sql.canaries import REMOVALS
from tests.simulation.sql.limits import PROXY, REPLICA, undrawn
from tests.simulation.sql.run import draw_options, run_seed
from tests.tiers import long, release

pytestmark = pytest.mark.plain
_QUICK = ("replay-changes-copy", "truncate-passes-reader", "migration-ends-its-holder", "deadlock-never-ends")


@pytest.mark.slow
@pytest.mark.parametrize("seeds", [range(40), long(range(40, 500)), release(range(500, 2000))], ids=str)
def test_sessions_keep_their_promises_through_faults_and_cancellations(seeds):
    for seed in seeds:
        run_seed(seed)


@pytest.mark.slow
@pytest.mark.parametrize("name", [one if one in _QUICK else long(one) for one in REMOVALS])
def test_a_planted_fault_is_found(monkeypatch, name):
    removal, topics, text = REMOVALS[name]
    removal(monkeypatch)
    for seed in range(500):
        try:
            run_seed(seed, topics=topics)
        except AssertionError as violation:
            if text in str(violation):
                print("found with seed", seed)
                return
    pytest.fail(f"no seed has reported: {text}")


@pytest.mark.slow
@pytest.mark.parametrize("seed", [60347, 61341, 61370], ids=["staged LOCK", "payload", "queued reader"])
def test_a_seed_with_a_rare_situation_keeps_the_rules(seed):
    run_seed(seed)


def test_a_round_whose_commit_must_wait_causes_no_conflict():
    run_seed(3221, topics=["cancellations", "row locks", "cursors", "advisory locks", "table locks", "cursors"])


def test_a_cancellation_releases_the_locks_since_the_last_savepoint():
    run_seed(4679, topics=["migrations", "the turn", "savepoints", "truncation", "cancellations", "row locks"])


def test_the_idle_holder_of_a_table_lock_steps_aside_even_without_a_pin():
    run_seed(2879430049)


def test_a_large_step_reports_its_table_locks_after_a_probe():
    run_seed(1448)


def test_a_late_cancellation_ends_no_later_statement():
    run_seed(8224029203)


def test_a_conflict_after_a_timeout_reaches_the_client():
    run_seed(
        11175, topics=["migrations", "payloads", "cursors", "savepoints", "row locks", "cancellations", "timeouts"]
    )


@pytest.mark.slow
def test_a_seed_repeats_exactly():
    first, second = [], []
    for trace in (first, second):
        run_seed(3, trace.append)
    assert first
    assert first == second


def test_every_limit_and_timer_is_drawn():
    assert undrawn(Limits, PROXY) + undrawn(ReplicaLimits, REPLICA) == []
    assert {name for seed in range(20) for name in draw_options(seed).limits} == PROXY.keys()
    assert undrawn(Limits, PROXY | {"check_s": [Limits().check_s]}) == ["check_s"]


@pytest.mark.parametrize(
    "name",
    [
        "batches",
        "clean_up",
        "deadlocks",
        "phases",
        "pins",
        "round_queue",
        "rounds",
        "route",
        "routing",
        "session",
        "table_locks",
        "transaction",
        "transcript",
        "waiter",
    ],
)
def test_no_decision_has_a_limit_that_cannot_be_drawn(name):
    source = Path(postgresql.__file__).with_name(f"{name}.py").read_text()
    assert not re.findall(r"^[A-Z_, ]+_(?:MAX|MIN|S|MS|BYTES|COUNT|FACTOR)\b.*=.*", source, re.MULTILINE)
