"""A real proxy and real databases, with a stand-in for the cell that tolerates no difference between its replicas.

`python -m tests.postgres.replicas` serves until Ctrl-C, for trying a client without an image.
SPARE_TEST_CONCURRENT_WRITERS=1 and SPARE_TEST_REBUILDS=1 change the defaults of `add_front` and `Replicas.rebuilds`.
"""

import asyncio
import gc
import os
import threading
import time
import traceback
from collections.abc import Callable, Iterator
from concurrent.futures import FIRST_COMPLETED, Future, ThreadPoolExecutor, wait
from contextlib import closing, contextmanager, suppress
from functools import partial
from itertools import cycle
from pathlib import Path

import psycopg

from exec_wrapper.adapter_contract import state_parts
from exec_wrapper.adapters.sql.adapter import SqlAdapter
from exec_wrapper.adapters.sql.limits import Limits
from exec_wrapper.adapters.sql.server import sql_server
from exec_wrapper.adapters.updater import UpdaterAdapter
from exec_wrapper.protocol.checked_requests import encode_mark, without_mark
from exec_wrapper.protocol.description import Command, Description
from exec_wrapper.protocol.sql import extras, requests
from exec_wrapper.service_adapter import RequestContext, SequencedUpdate
from images.services.front_key import public_half
from replica_manager.protocol.requests import Outcome
from replica_manager.proxy.postgresql.database import Database
from replica_manager.proxy.postgresql.listener import PostgresListener
from replica_manager.system.event_loop import close_server
from tests.exec_wrapper.conftest import compiled_shim
from tests.exec_wrapper.database_servers import NEEDS
from tests.needs import need
from tests.scratch import scratch_directory

KEY, PASSWORD = b"the key of the front", "the-password"
CONCURRENT_WRITERS = os.environ.get("SPARE_TEST_CONCURRENT_WRITERS") == "1"
REBUILDS = os.environ.get("SPARE_TEST_REBUILDS") == "1"
_CANCEL_LANE = 1
_INTERRUPTIONS = (b"C57014\0", b"C25P04\0")
"""A cancellation or a timeout may reach only one replica in time."""


class _Lanes:
    """Calls an adapter's methods for reads as its wrapper does."""

    def __init__(self, adapter: SqlAdapter, threads: ThreadPoolExecutor) -> None:
        self._adapter, self._threads, self._is_in_run = adapter, threads, False
        self._replies: list[Future] = []
        self._own = threading.local()
        if hasattr(adapter, "use_detaching"):
            adapter.use_detaching(self._detach)

    def running(self) -> list[Future]:
        return [reply for reply in self._replies if not reply.done()]

    def start(self, payload: bytes, context: RequestContext) -> tuple[Future, Future]:
        """Return the reply, and a future that is done once the read has detached, which frees its lane."""
        if not self._is_in_run:
            self._adapter.begin_reads()
            self._is_in_run = True
        detached = Future()

        def read() -> bytes | None:
            self._own.detached, self._own.earlier = detached, earlier
            return self._adapter.read(0, payload, context)

        earlier = self.running()
        self._replies = [*earlier, self._threads.submit(read)]
        return self._replies[-1], detached

    def _detach(self, _lane: int) -> bool:
        if not (detached := getattr(self._own, "detached", None)):  # A test has called `read` itself.
            return False
        if not detached.done() and sum(not one.done() for one in self._own.earlier) < self._adapter.detached_reads_max:
            detached.set_result(None)
        return detached.done()

    def end_run(self) -> None:
        if self._is_in_run:
            self._is_in_run = False
            self._adapter.end_reads(self._adapter.cursor() - 1)

    def drain(self) -> None:
        self.end_run()
        wait(self.running())


class Replicas:
    """Two active replicas and a passive one, as an `IntakePort`. Only the thread `worker` may use them."""

    def __init__(self, root: Path, shim: str) -> None:
        self.worker = ThreadPoolExecutor(1)
        self._threads = ThreadPoolExecutor(128)
        """They last until the end, because a database ends with the thread that has started it."""
        self._lanes: dict[SqlAdapter, _Lanes] = {}
        self.rebuilds = REBUILDS
        """Whether one active replica forgets its open transactions before every request."""
        self.distrusts_next_read = False
        """Whether the next read is ordered after it has run, as if a replica had lied."""
        self.orders_reads = False
        """Whether all reads are ordered, as while a server is down."""
        self.orders_slow_reads = False
        """Whether a detached read is ordered while it still runs, as if a third replica had declined it."""
        self.differences: list[object] = []
        self.log: list[tuple[requests.Request, bool]] = []
        """Each request, and whether it was ordered."""
        self.before_request = lambda _request: None
        self._loop = asyncio.new_event_loop()
        self._thread = threading.Thread(target=self._loop.run_forever)
        self._fronts, self.limits = [], Limits()
        (root / "front_key.pub").write_bytes(public_half(KEY))
        (root / "password").write_text(PASSWORD)
        self.descriptions = [_describe(root, number, shim) for number in range(3)]
        self.adapters: list[SqlAdapter] = []

    def start(self) -> None:
        self._thread.start()
        self.adapters += self.worker.map(self._open, self.descriptions)
        self._initial = self.do(state_parts, self.adapters[0])
        self.reset()
        self.port = self.add_front()

    def _open(self, description: Description) -> SqlAdapter:
        adapter = SqlAdapter(description)
        adapter.use_limits(self.limits)
        self._lanes[adapter] = _Lanes(adapter, self._threads)
        return adapter

    def close(self) -> None:
        async def stop():
            for listener, server in self._fronts:
                await close_server(server)
                listener.close()
            await asyncio.gather(*asyncio.all_tasks() - {asyncio.current_task()}, return_exceptions=True)

        asyncio.run_coroutine_threadsafe(stop(), self._loop).result()
        list(self.worker.map(SqlAdapter.close, self.adapters))
        self._threads.shutdown()
        self.worker.shutdown()
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join()
        self._loop.close()

    def add_front(self, idle_s: float = 10, concurrent_writers: bool = CONCURRENT_WRITERS, **settings) -> int:
        """Return the port of a new proxy. It signs every third request, and sends the others as checked ones."""
        key, is_signed = bytes.fromhex(public_half(KEY).decode()), cycle((True, False, False))
        settings["mark_for"] = lambda is_read: b"" if next(is_signed) else encode_mark([key], is_read=is_read)

        async def listen():
            listener = PostgresListener(
                Database(self, KEY, idle_s, concurrent_writers, **settings), KEY, None, 100, print
            )
            self._fronts.append((listener, await self._loop.create_server(listener.connection, "127.0.0.1", 0)))
            return self._fronts[-1][1].sockets[0].getsockname()[1]

        return asyncio.run_coroutine_threadsafe(listen(), self._loop).result()

    @property
    def environment(self) -> dict[str, str]:
        """The variables of libpq."""
        return {
            "PGHOST": "127.0.0.1",
            "PGPORT": str(self.port),
            "PGUSER": "app",
            "PGDATABASE": "app",
            "PGPASSWORD": PASSWORD,
        }

    def connect(self, **options) -> psycopg.Connection:
        usual = {"host": "127.0.0.1", "port": self.port, "user": "app", "dbname": "app", "password": PASSWORD}
        return psycopg.connect(**usual | {"autocommit": True} | options)

    def do(self, function, *arguments):
        """Call a function between two requests. Detached reads may be running."""
        return self.worker.submit(lambda: self._end_runs() or function(*arguments)).result()

    def _on_all(self, function: Callable[[SqlAdapter], object]) -> list:
        """Call a function for all replicas at the same time. Most of its time is spent waiting for their databases."""

        def call() -> list:
            wait(calls := [self._threads.submit(function, adapter) for adapter in self.adapters])
            return [finished.result() for finished in calls]

        return self.do(call)

    def _end_runs(self) -> None:
        for lanes in self._lanes.values():
            lanes.end_run()

    def reset(self) -> None:
        """Return to the empty database."""
        self.rebuilds, self.distrusts_next_read = REBUILDS, False
        self.do(lambda: [lanes.drain() for lanes in self._lanes.values()])
        self.use_limits(Limits())
        self._on_all(lambda adapter: adapter.set_state(1, 1, iter(self._initial)))
        self.differences, self.log, self.before_request = [], [], lambda _request: None

    def use_limits(self, limits: Limits) -> None:
        """They last until `reset`."""
        self.limits = limits
        self.do(lambda: [one.use_limits(limits) for one in self.adapters])

    def rotate(self, _request=None) -> None:
        """Activate the passive replica, which has no open transaction, in place of an active one."""
        self.adapters.append(self.adapters.pop(0))
        self.descriptions.append(self.descriptions.pop(0))

    def reload(self) -> None:
        """Load a snapshot into an active replica, so that its files no longer resemble those of the other."""
        self._end_runs()
        self.adapters[1].set_state(self.adapters[0].cursor(), 1, iter(state_parts(self.adapters[0])))

    def restart(self, _request=None) -> None:
        """Crash an active replica just after a sync, and start it again."""
        self._lanes[self.adapters[0]].drain()
        self.adapters[0].sync()
        self.adapters[0]._service.kill_databases()
        self.adapters[0].close()
        former, self.adapters[0] = self.adapters[0], self._open(self.descriptions[0])
        del self._lanes[former], former
        gc.collect()  # An adapter's shared pages keep dozens of descriptors, and `select` takes none above 1,023.

    def restart_from_updater(self, updates: list[SequencedUpdate]) -> None:
        """Close the passive replica's disk, let an updater apply each update in a run of its own, and start again."""
        adapter, description = self.adapters[2], self.descriptions[2]
        del self._lanes[adapter]
        for update in (*updates, None):
            adapter.sync()
            adapter.close_disk()
            adapter.close()
            if update:
                adapter = UpdaterAdapter(description)
                adapter.apply_updates([update], update.sequence)
        self.adapters[2] = self._open(description)
        gc.collect()

    def configure(self, settings: dict[str, str]) -> None:
        """Restart all replicas on their disks, with other settings of the server."""
        for _ in range(len(self.adapters)):
            own = Path(self.descriptions[0].run_directory).parent
            self.descriptions[0] = _describe(own.parent, int(own.name), self.descriptions[0].shim_path, settings)
            self.restart()
            self.rotate()

    def assert_equal(self) -> None:
        """The replicas have never differed, and have the same state."""
        first, *others = self._on_all(lambda adapter: dict(adapter._state.describe_state(state_parts(adapter))))
        assert not self.differences, self.differences[:2]
        for other in others:
            assert first == other, sorted(first.items() ^ other.items())[:4]

    # ── IntakePort ──

    def open_client(self, sink, token) -> None:
        self._loop.call_soon(sink.client_opened, token, b"client")

    def submit(self, sink, submission) -> None:
        client, number, payload = submission
        request = requests.decode_request(without_mark(payload))
        if request.action == requests.CANCEL:  # in another lane
            reading = [one for one, lanes in list(self._lanes.items()) if lanes.running()]
            targets = dict.fromkeys(self.adapters[:2] + reading)
            replies = [one.read(_CANCEL_LANE, payload, RequestContext(0, 0, b"")) for one in targets]
            self._loop.call_soon(
                sink.replied, client, number, Outcome.ANSWERED, replies[0] or requests.Reply().encode()
            )
            return

        def answer(work, *arguments):
            try:
                result = work(request, payload, *arguments)
            except Exception:  # noqa: BLE001 - it would have stopped a domain
                traceback.print_exc()
                self.differences.append(traceback.format_exc())
                result = Outcome.UNDECIDED, b""
            if result:
                self._loop.call_soon_threadsafe(sink.replied, client, number, *result)

        self.worker.submit(answer, self._begin, partial(self.worker.submit, answer, self._vote))

    def _context(self) -> RequestContext:
        return RequestContext(self.adapters[2].cursor(), time.time_ns() // 1000, os.urandom(32))

    def _begin(self, request, payload, vote_later: Callable) -> tuple[Outcome, bytes] | None:
        """Return None if the request is a read that has detached."""
        self.before_request(request)
        if self.rebuilds:
            self.adapters[1].forget_transactions()
        if self.orders_reads or not payload.startswith(tuple(self.adapters[0].read_prefixes)):
            return self._order(request, payload)
        context = self._context()
        reads = [self._lanes[one].start(payload, context) for one in self.adapters[:2]]
        for read in reads:
            wait(read, return_when=FIRST_COMPLETED)
        first, second = (reply for reply, _ in reads)
        if first.done() and second.done():
            return self._vote(request, payload, first, second)
        if self.orders_slow_reads:
            return self._order(request, payload)
        first.add_done_callback(lambda _: second.add_done_callback(lambda _: vote_later(first, second)))
        return None

    def _vote(self, request, payload, *replies: Future) -> tuple[Outcome, bytes]:
        first, second = (reply.result() for reply in replies)
        second = first if request.action == extras.LOOK_UP else second
        is_distrusted, self.distrusts_next_read = self.distrusts_next_read, False
        if first is None or second is None or (is_distrusted and first == second):
            return self._order(request, payload)
        if first == second:
            self.log.append((request, False))
            return Outcome.ANSWERED, first
        outcome, reply = self._order(request, payload)  # This records a difference that persists.
        if outcome is Outcome.ANSWERED and not any(code in first + second for code in _INTERRUPTIONS):
            self._record(request, _excerpts(first, second), "unordered")
        return outcome, reply

    def _record(self, request, *details) -> None:
        self.differences.append((request.tail[-500:], *details))
        print("the replicas differ:", self.differences[-1], flush=True)

    def _order(self, request, payload) -> tuple[Outcome, bytes]:
        self.log.append((request, True))
        self._end_runs()
        *active, passive = self.adapters
        sequence = (context := self._context()).sequence
        wait(outcomes := [self._threads.submit(one.execute, payload, context) for one in active])
        first, second = (outcome.result() for outcome in outcomes)
        if first != second:
            self._record(request, *(_excerpts(*pair) for pair in zip(first, second, strict=True)))
        if first.update != second.update:
            for one in active:
                one.rewind(sequence)
            return Outcome.VOID, b""
        passive.apply_updates([SequencedUpdate(sequence, first.update)] if first.update else [], sequence)
        return (Outcome.ANSWERED, first.reply) if first == second else (Outcome.DISPUTED, b"")


def _excerpts(first: bytes, second: bytes) -> list[bytes]:
    at = next((at for at, (a, b) in enumerate(zip(first[64:], second[64:], strict=False)) if a != b), 0)
    return [] if first == second else [first[at : at + 200], second[at : at + 200]]


def _describe(root: Path, number: int, shim: str, settings: dict[str, str] | None = None) -> Description:
    own = f"{root}/{number}"
    server, store = sql_server(
        "app", str(root), settings, f"{own}/run", directory=f"{own}/db", socket_directory=f"{own}/sockets"
    )
    psql = Command("psql", ["psql", "-XAt", f"--host={own}/sockets", "app", "app", "-c"])
    places = {"state_directory": f"{own}/state", "run_directory": f"{own}/run", "shim_path": shim}
    return Description(
        "postgresql", "", processes=[server], stores=[store], commands=[psql], request_timeout_ms=600_000, **places
    )


@contextmanager
def running_replicas() -> Iterator[Replicas]:
    need(*NEEDS["postgresql"])
    with scratch_directory() as root, closing(Replicas(root, compiled_shim())) as replicas:
        replicas.start()
        yield replicas


def rebuild_all(replicas):
    replicas.do(lambda: [adapter.forget_transactions() for adapter in replicas.adapters])


if __name__ == "__main__":
    with running_replicas() as running, suppress(KeyboardInterrupt):
        print("export", *(f"{name}={value}" for name, value in running.environment.items()), flush=True)
        threading.Event().wait()
