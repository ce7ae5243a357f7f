"""Runs the workload of `tests.simulation.sql` on real connections, and judges it by the same four rules.

The seed determines the topics. The order of events also depends on the machine, so a failure prints its record.
"""

import asyncio
import random
import time
from contextlib import suppress

import psycopg

from tests.postgres.interleaved.clients import PATIENCE_S, Client
from tests.postgres.interleaved.stage import Stage
from tests.simulation.sql.limits import has_large_steps
from tests.simulation.sql.record import ENDED, Answer, Record
from tests.simulation.sql.rules import Conditions, Judge
from tests.simulation.sql.statements import SCHEMA
from tests.simulation.sql.workload import Plan, Workload, draw_topics

_SESSIONS = "SELECT pid FROM pg_stat_activity"
"""It must stay below the smallest `copy_bytes_max`, because a large statement cannot read sessions."""


class _Connection:
    """See `workload.Connection`."""

    def __init__(self, client: Client, chance: random.Random) -> None:
        self._client, self._chance, self._loop = client, chance, asyncio.get_running_loop()
        self._pq, self.process_id = client.connection.pgconn, client.connection.info.backend_pid

    async def ask(self, text: str) -> Answer:
        client, socket = self._client, self._pq.socket
        client.send(text, "simple" if ";" in text else self._chance.choice(["simple", "simple", "extended"]))
        while not client.has_answer():
            self._loop.add_reader(socket, (readable := asyncio.Event()).set)
            try:
                await readable.wait()
            finally:
                self._loop.remove_reader(socket)
        status, error, results = client.receive()
        rows = [[value.decode() for value in row] for one in results if isinstance(one, list) for row in one]
        return Answer(status, error or "no error" * (status == ENDED), rows, client.message if error else "")

    def fatal(self) -> str:
        return self._client.fatal()

    def payloads(self) -> list[str]:
        return [one.extra.decode() for one in iter(self._pq.notifies, None)]

    def cancel(self) -> None:
        with suppress(psycopg.OperationalError):  # The session has ended.
            self._client.connection.cancel_safe()

    def close(self) -> None:
        self._client.connection.close()


class Crowd:
    """It has a schema of its own."""

    def __init__(self, stage: Stage) -> None:
        self._stage, self._subject, self._schema = stage, stage.subject, f"{stage.schema}_crowd"
        self._chance = random.Random(stage.random.random())
        self._process_ids: list[int] = []
        self._is_over = asyncio.Event()

    def run(self, count: int) -> None:
        stage, subject, chance, owner = self._stage, self._subject, self._chance, self._stage.witness.cell
        topics = list(subject.topics or draw_topics(chance))
        pauses_s = [0] * 12 + [0.03] * 6 + [0.15, 2 * subject.idle_s]
        client_count = chance.choice([3, 4, 6])
        plan = Plan(topics, client_count, max(2 * count // client_count, 2), pauses_s, [0.05, 0.3], PATIENCE_S)
        stage.log(f"{client_count} clients; topics: {', '.join(topics)}")
        created = owner.ask(f"CREATE SCHEMA {self._schema}; SET LOCAL search_path = {self._schema}; {SCHEMA}")
        assert not created.error, owner.message
        record = Record(time.monotonic, stage.log, PATIENCE_S / 2)
        with subject.disturbed(chance, topics) as drawn:
            stage.log(str(drawn))
            asyncio.run(self._run(Workload(plan, chance, record, self._connect)))
        is_large = has_large_steps(drawn["proxy"])
        Judge(record, Conditions(subject.concurrent_writers, subject.idle_s, has_large_steps=is_large)).check()
        assert not owner.ask(f"DROP SCHEMA {self._schema} CASCADE").error, owner.message

    async def _run(self, workload: Workload) -> None:
        replacing = asyncio.create_task(self._replace_replicas())

        async def end_faults() -> None:
            """The statement of a client that has left may still commit. The first connection is the listener."""
            self._is_over.set()
            await replacing
            while self._open_sessions().intersection(self._process_ids[1:]):
                await asyncio.sleep(0.05)

        await workload.run(end_faults)

    def _open_sessions(self) -> set[int]:
        answer = (witness := self._stage.witness.cell).ask(_SESSIONS)
        assert not answer.error, witness.message
        return {int(pid) for (pid,) in answer.results[0]}

    async def _connect(self) -> _Connection:
        client = await asyncio.to_thread(Client, self._stage.front, options=f"-c search_path={self._schema}")
        connection = _Connection(client, self._chance)
        self._process_ids.append(connection.process_id)
        return connection

    async def _replace_replicas(self) -> None:
        for _ in range(self._chance.choice([0, 2, 6])):
            await asyncio.sleep(self._chance.random())
            if self._is_over.is_set():
                return
            self._stage.log("a replica is replaced")
            await asyncio.to_thread(self._subject.replace_replica, self._chance.random())
