"""Runs one seed."""

import asyncio
import random
from collections.abc import Callable
from typing import NamedTuple

from replica_manager.protocol.requests import Outcome
from replica_manager.proxy.postgresql.database import Database
from replica_manager.proxy.postgresql.limits import Limits
from tests.simulation.sql.limits import MODEL, PROXY, draw_limits, has_large_steps
from tests.simulation.sql.model_cell import TICK_S, ModelCell, Replicas
from tests.simulation.sql.record import Record
from tests.simulation.sql.rules import Conditions, Judge
from tests.simulation.sql.workload import Plan, Workload, draw_topics
from tests.simulation.sql.world import Connection, simulate

EVENTS = (
    *("staged transcript", "stored pin", "pages", "commit in parts", "full window", "lost member", "undone round"),
    *("dropped schema", "40001", "40P01", "55P03", "57014", "25P03", "08007"),
)
"""Each must occur in a campaign."""
_OUTAGES = [Outcome.UNAVAILABLE, Outcome.UNDECIDED, Outcome.VOID, Outcome.DISPUTED, Outcome.REPLY_LOST]
_OF_TWO_SESSIONS = ("payloads", "migrations", "temporary tables")
"""A client of these topics needs a second session, which revision 1 refuses."""
_SLACK_S, _PATIENCE_S = 6, 90


class Options(NamedTuple):
    concurrent_writers: bool
    readers_keep_turn: bool
    idle_s: float
    plan: Plan
    replicas: Replicas
    limits: dict[str, float]


def draw_options(seed: int, topics: list[str] | None = None) -> Options:
    chance = random.Random(f"options {seed}")
    idle_s = chance.choice([0.05, 0.2, 0.5, 1, 10])
    pauses_s = [0] * 20 + [TICK_S] * 10 + [0.1] * 4 + chance.choice([[], [0.5, 0.5, 1.5 * idle_s], [0.5, 8]])
    interruptions_s = [ticks * TICK_S for ticks in (0, 0, 1, 2, 4, 50)]
    revision = chance.choice([2] * 10 + [1, 1])
    topics = topics or draw_topics(chance) + ["temporary tables"] * (random.Random(f"schema {seed}").random() < 0.2)
    topics = [one for one in topics if revision > 1 or one not in _OF_TWO_SESSIONS]
    absence_s = 7 * idle_s + _SLACK_S
    plan = Plan(topics, chance.choice([2, 3, 4, 6, 10]), 3, pauses_s, interruptions_s, _PATIENCE_S, absence_s)
    plan = plan._replace(is_exclusive=revision == 1)
    replicas = Replicas(
        revision=revision,
        outages=tuple(chance.sample(_OUTAGES, 2)),
        outage_rate=chance.choice([0] * 6 + [0.02, 0.1]),
        rebuild_rate=chance.choice([0, 0.1, 0.5]),
        latency_s=random.Random(f"latency {seed}").choice([0] * 7 + [8 * TICK_S]),
        **draw_limits(chance, MODEL),
    )
    return Options(chance.random() < 0.65, chance.random() < 0.5, idle_s, plan, replicas, draw_limits(chance, PROXY))


def run_seed(
    seed: int, trace: Callable[[str], None] | None = None, topics: list[str] | None = None
) -> dict[str, list[str]]:
    """Return the events that have occurred. Raises `AssertionError`."""
    events: set[str] = set()
    try:
        simulate(_run(draw_options(seed, topics), random.Random(seed), trace, events))
    except Exception as error:
        error.add_note(f"python -m tests.simulation.sql --seed {seed} --trace")
        raise
    return {"events": sorted(events - {""})}


async def _run(options: Options, chance: random.Random, trace: Callable[[str], None] | None, events: set[str]) -> None:
    record, connections = Record(asyncio.get_running_loop().time, trace, _SLACK_S), list[Connection]()
    cell, has_outages = ModelCell(chance, options.replicas, trace and record.log), options.replicas.outage_rate > 0
    settings = options.idle_s, options.concurrent_writers, options.readers_keep_turn
    database = Database(cell, b"key", *settings, limits=Limits(**options.limits))

    async def connect() -> Connection:
        connections.append(await Connection.open(database))
        return connections[-1]

    async def end_faults() -> None:
        cell.replicas = cell.replicas._replace(outage_rate=0)
        await asyncio.wait([one.serving for one in connections if one.is_closing()])
        await asyncio.sleep(_SLACK_S)

    await Workload(options.plan, chance, record, connect).run(end_faults)
    is_concurrent = options.concurrent_writers
    conditions = Conditions(is_concurrent, options.idle_s, has_outages, has_large_steps(options.limits))
    Judge(record, conditions).check()
    await asyncio.sleep(_SLACK_S)
    assert not database.is_busy, "the turn has a holder although all sessions have ended"
    assert not cell.pins, "a pin is left in the state"
    assert not cell.members, "a transaction is left in the rounds"
    assert has_outages or not cell.schemas, "a temporary schema is left in the state"
    events.update(["dropped schema"] * bool(cell.state["dropped"]))
    # The removal of a transcript can overtake a part whose staging was interrupted. The replicas let that expire.
    may_leave_parts = has_outages or any(one.answer.error for one in record.calls)
    assert may_leave_parts or not cell.staged, "a transcript is left in the state"
    events.update(cell.events, (one.answer.error for one in record.calls), (one.fatal for one in record.sessions))
