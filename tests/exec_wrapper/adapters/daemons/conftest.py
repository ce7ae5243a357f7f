"""Replicas with a daemon, and the real gateway core on a clock that the test advances."""

import ast
import itertools
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from exec_wrapper.protocol import outside_messages as m
from exec_wrapper.protocol.description import Description, Process
from exec_wrapper.protocol.operator_requests import JOB, RESTART, RESTART_JOB, RUN, SERVER, OperatorRequest
from exec_wrapper.protocol.wire import BACKGROUND_SKIPPED
from exec_wrapper.service_adapter import SequencedUpdate
from exec_wrapper.stores.sql_servers import postgresql_server
from replica_manager.protocol.requests import Outcome
from replica_manager.proxy.gateway import core
from tests.exec_wrapper.adapters.outside.replicas import KEY, Cell, Replica, body, request
from tests.exec_wrapper.stores.redis.servers import native_redis
from tests.needs import need
from tests.scratch import scratch_directory

HERE = Path(__file__).parent
WORKER = [sys.executable, str(HERE / "queue_site.py")]
ORDER_US = 5000
"""How far the agreed time advances with each request."""


class DaemonCell(Cell):
    """A request on which the replicas differ is void, and both rewind."""

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        self.sent: list[core.Send] = []
        self.replies: list[core.Reply] = []
        self.void_count = self.run_count = 0
        self.grace_s, self.keeps_server = 10, False
        self.lies_in: Callable[[bytes, bytes], bool] = lambda payload, update: False

    def begin(self, backend: str = "sqlite", command: list[str] = WORKER, count: int = 2, **variables: str) -> None:
        self._kind = backend, command, variables
        self.active = [self.fresh() for _ in range(count)]
        self.ask("create_tables()")
        self.start_gateway()

    def fresh(self) -> Replica:
        (backend, command, variables), plain = self._kind, self.describe()
        place = Path(plain.run_directory).parent
        server = plain.processes[0]
        processes = [
            replace(server, command=[*server.command[:-1], "queue_site:application"], working_directory=str(HERE))
        ]
        stores, variables = list(plain.stores), {"BACKEND": backend, **variables}
        if backend == "redis":
            variables["REDIS_HOST"], servers, store = native_redis(place, plain.run_directory)
            processes, stores = [*servers, *processes], [*stores, store]
        if backend == "postgresql":
            server, store = postgresql_server("shop", "shop", {}, f"{place}/db", f"{place}/sockets", port=5432)
            processes, stores, variables["DSN"] = (
                [server, *processes],
                [*stores, store],
                "host=127.0.0.1 user=shop password=any",
            )
        description: Description = replace(
            plain,
            processes=processes,
            stores=stores,
            environment=plain.environment | variables,
            daemons=[Process("worker", command, stop_grace_s=self.grace_s)],
            request_timeout_ms=20_000,
        )
        if self.keeps_server:
            processes[-1] = replace(processes[-1], stop_signal="SIGTERM")
            description = replace(description, keeps_server=True, read_prefixes=[])
        return self.start(description)

    def start_gateway(self) -> None:
        nonces = map(str, itertools.count(self.now_us))
        seal = lambda message: m.encode_message(message, self.now_us, KEY.sign)  # noqa: E731
        self.gateway = core.GatewayCore(seal, nonces.__next__, True, True, self.now_us // 1000)
        self._pending: list[core.Output] = []

    def decide(self, payload: bytes) -> tuple[Outcome, bytes]:
        self.now_us += ORDER_US
        context = self.context()
        first, *others = [replica.execute(payload, context) for replica in self.active]
        if others == [first] * len(others) and not self.lies_in(payload, first.update):
            self.updates += [SequencedUpdate(context.sequence, first.update)] if first.update else []
            return Outcome.ANSWERED, first.reply
        self.void_count += 1
        self.differing = [first, *others]
        for replica, outcome in zip(self.active, [first, *others], strict=True):
            if outcome.update:
                replica.rewind(context.sequence)
                replica.apply_updates([], context.sequence)
        return Outcome.VOID, b""

    def ask(self, expression: str) -> Any:
        outcome, reply = self.decide(request(expression))
        assert outcome is Outcome.ANSWERED, self.differing
        assert not body(reply).startswith("swallowed"), body(reply)
        return ast.literal_eval(body(reply))

    def queue(self, *jobs: str) -> None:
        for start in range(0, len(jobs), 40):
            self.ask(f"[push('jobs', one) for one in {jobs[start : start + 40]!r}]")

    def rows(self, table: str = "done") -> list[str]:
        return self.ask(f"rows({table!r})")

    def wait(self, seconds: float) -> None:
        """Let the gateway work for this long."""
        end_us, gateway = self.now_us + round(seconds * 1e6), self.gateway
        while self.now_us < end_us:
            self._pending += gateway.take_output()
            if not self._pending:
                self.now_us = max(self.now_us, min(1000 * (gateway.next_timer_ms or end_us), end_us))
                gateway.on_timer(self.now_us // 1000)
            elif isinstance(output := self._pending.pop(0), core.Order):
                self.run_count += b'"work"' in output.payload
                gateway.on_decided(output.ticket, *self.decide(output.payload), self.now_us // 1000)
            elif isinstance(output, core.Reply):
                self.replies.append(output)
            elif isinstance(output, core.Send):
                self.sent.append(output)
                answer = output.item.body if isinstance(output.item, m.Call) else b""
                gateway.on_sent(output.ticket, m.Answer(200, [], answer), self.now_us // 1000)

    def wait_for(self, count: int, seconds_max: int = 120) -> list[str]:
        """Return the results of the jobs, once there are this many."""
        for _ in range(seconds_max):
            if len(done := self.rows()) >= count:
                break
            self.wait(1)
        return done

    def stop_daemons(self) -> int:
        while (status := int(self.decide(OperatorRequest(JOB, RESTART_JOB).encode())[1].split()[1])) == 202:
            self.wait(0.5)
        return status

    def replace_replica(self, is_planned: bool) -> None:
        if is_planned:
            self.stop_daemons()
        old, new = self.active.pop(0), self.fresh()
        new.set_state(old.cursor() - 1, 1, iter(old.state()))
        old.stop()
        self.active.append(new)


def reply_to(cell: DaemonCell, payload: bytes) -> bytes:
    outcome, reply = cell.decide(payload)
    assert outcome is Outcome.ANSWERED, cell.differing
    return reply


def order(cell: DaemonCell, action: str, job: str = SERVER) -> int:
    return int(reply_to(cell, OperatorRequest(JOB, job, [action] if action else []).encode()).split()[1])


def pass_time(cell: DaemonCell, seconds: float) -> None:
    """Order runs as the managers do."""
    for _ in range(round(2 * seconds)):
        cell.wait(0.5)
        while order(cell, RUN) == 202:
            pass


def restart(cell: DaemonCell) -> int:
    for _ in range(200):
        if (status := order(cell, RESTART)) != 202:
            break
        pass_time(cell, 0.5)
    return status


def crashes(cell: DaemonCell) -> list[str]:
    return [one.text for one in cell.active[0].take_notices() if one.kind == BACKGROUND_SKIPPED]


@pytest.fixture
def cell(shim_library: str) -> Iterator[DaemonCell]:
    need("busybox", "mounts", "networks")
    with scratch_directory() as root, ExitStack() as stack:
        yield DaemonCell(root, shim_library, stack)
