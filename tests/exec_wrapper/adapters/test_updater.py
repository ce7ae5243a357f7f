"""A copy of an updater's disk starts without a rebuild, and votes like a replica that has executed everything."""

import shutil
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest

from exec_wrapper.adapter_contract import make_context, state_parts
from exec_wrapper.adapters.factory import start_adapter
from exec_wrapper.protocol.description import Command, Description, Request, StoreSpec
from exec_wrapper.protocol.operator_requests import COMMAND, OperatorRequest
from exec_wrapper.records import RecordAdapter, Rows
from exec_wrapper.service_adapter import UPDATER_VARIABLE, Outcome, RequestContext, SequencedUpdate
from exec_wrapper.stores.service_state import ServiceState
from tests.exec_wrapper.adapters.http.conftest import Sites, execute, get, post
from tests.exec_wrapper.database_servers import installed_server
from tests.exec_wrapper.stores.redis.servers import native_redis
from tests.scratch import scratch_directory


@contextmanager
def running(description: Description, is_updater: bool = False, is_rebuilt: bool = False) -> Iterator[Any]:
    with (
        patch.dict("os.environ", {UPDATER_VARIABLE: "1" if is_updater else ""}),
        patch.object(ServiceState, "_load", autospec=True, side_effect=ServiceState._load) as load,
    ):
        adapter = start_adapter(description)
    with closing(adapter):
        assert is_rebuilt or [call.args[1] for call in load.call_args_list] == []
        yield adapter


def close(adapter: Any) -> None:
    adapter.sync()
    adapter.close_disk()


def load(description: Description, active: Any) -> None:
    with running(description, is_updater=True, is_rebuilt=True) as updater:
        updater.set_state(active.cursor(), active.state_format, iter(state_parts(active)))
        close(updater)


def replace_with_copy(description: Description) -> None:
    disk = Path(description.state_directory).parent
    subprocess.run(["cp", "-a", disk, f"{disk}.copy"], check=True)
    shutil.rmtree(disk)
    Path(f"{disk}.copy").rename(disk)


def test_an_updater_starts_no_application_and_its_clone_serves(shim_library: str) -> None:
    with closing(Sites(shim_library)) as sites:
        active, description = sites.start(), sites.describe(warm_up=[Request("/visit")])
        broken = replace(description, processes=[replace(description.processes[0], command=["false"])])
        execute(active, post("/"))
        load(broken, active)
        for is_updater in (True, False):  # The second is a passive replica that is stopped.
            update = SequencedUpdate(active.cursor(), execute(active, post("/")).update)
            with running(broken if is_updater else description, is_updater) as adapter:
                adapter.apply_updates([update], update.sequence)
                close(adapter)
        replace_with_copy(description)
        with running(description) as clone:
            assert state_parts(clone) == state_parts(active)
            for request in (get("/"), post("/")):
                assert execute(clone, request) == execute(active, request)


def test_a_clone_starts_the_kept_server(shim_library: str) -> None:
    with closing(Sites(shim_library)) as sites:
        description = sites.describe(keeps_server=True)
        broken = replace(description, processes=[replace(description.processes[0], command=["false"])])
        loaded = sites.start(keeps_server=True)
        load(broken, loaded)
        with running(description) as passive:
            close(passive)
        replace_with_copy(description)
        with running(description) as clone:
            outcome = execute(clone, get("/"))
            assert outcome.reply.startswith(b"HTTP/1.1 200")
            assert outcome == execute(loaded, get("/"))
            assert state_parts(clone) == state_parts(loaded)
            close(clone)


@pytest.mark.db
@pytest.mark.long
def test_redis_is_rebuilt_from_a_closed_disk(shim_library: str) -> None:
    with scratch_directory() as root:
        host, processes, store = native_redis(root, f"{root}/run")
        description = Description(
            "redis",
            "unix:/none",
            processes=processes,
            stores=[store],
            commands=[Command("sql", ["redis-cli", "-e", "-h", host, "INCR"])],
            state_directory=f"{root}/state",
            run_directory=f"{root}/run",
            shim_path=shim_library,
        )
        with running(description) as replica:
            run(replica, "count")
            close(replica)
        with running(description, is_rebuilt=True) as replica:
            update = SequencedUpdate(replica.cursor(), run(replica, "count").update)
        with running(description, is_updater=True, is_rebuilt=True) as updater:
            updater.apply_updates([update], update.sequence)
            close(updater)
        with running(description, is_rebuilt=True) as clone:
            assert run(clone, "count").reply.endswith(b"3\n")


def test_a_record_store_leaves_no_log(tmp_path: Path) -> None:
    def count(request: bytes, context: RequestContext, rows: Rows) -> bytes:
        rows.put(b"key", value := (rows.get(b"key") or b"") + request)
        return value

    for expected in (b"x", b"xx"):
        with closing(RecordAdapter(count, tmp_path, service="count")) as adapter:
            assert adapter.execute(b"x", make_context(adapter.cursor())).reply == expected
            close(adapter)
            assert adapter.take_notices()
            assert not list(tmp_path.glob("*-wal"))


def describe(kind: str, root: Path, shim_library: str) -> Description:
    """Management commands play the service."""
    server, store = installed_server(kind, root / "disk/db", root / "sockets")
    client = {
        "mariadb": ["mariadb", "--no-defaults", "--skip-ssl", f"--socket={root}/sockets/mysqld.sock", "site", "-Ne"],
        "postgresql": ["psql", "-XAt", f"--host={root}/sockets", "site", "-c"],
    }[kind]
    return Description(
        kind,
        "unix:/none",
        processes=[server],
        stores=[store, StoreSpec("files", "uploads", {"path": f"{root}/disk/uploads"})],
        commands=[Command("sql", client, "www-data")],
        state_directory=f"{root}/disk/state",
        run_directory=f"{root}/run",
        shim_path=shim_library,
    )


def run(adapter: Any, statements: str) -> Outcome:
    outcome = execute(adapter, OperatorRequest(COMMAND, "sql", [statements]).encode())
    assert b"X-Spare-Exit-Status: 0" in outcome.reply, outcome.reply
    return outcome


class Pair:
    """A replica that executes everything, and a disk that gets only its snapshot and its updates."""

    def __init__(self, kind: str, shim_library: str, stack: ExitStack) -> None:
        first, self.description = (describe(kind, stack.enter_context(scratch_directory()), shim_library) for _ in "ab")
        self.active = stack.enter_context(running(first, is_rebuilt=True))

    def advance(self, *requests: str, is_updater: bool = True) -> None:
        updates = [SequencedUpdate(self.active.cursor(), run(self.active, request).update) for request in requests]
        with running(self.description, is_updater) as adapter:
            adapter.apply_updates(updates, updates[-1].sequence)
            close(adapter)

    def check_clone(self, *requests: str) -> None:
        replace_with_copy(self.description)
        with running(self.description) as clone:
            assert state_parts(clone) == state_parts(self.active)
            for request in requests:
                assert run(clone, request) == run(self.active, request)


@pytest.fixture
def pair(kind: str, shim_library: str) -> Iterator[Pair]:
    with ExitStack() as stack:
        yield Pair(kind, shim_library, stack)


FRAGILE_TABLES = {
    "mariadb": "CREATE TABLE u (id serial, n int) ENGINE=MyISAM; CREATE TABLE t (id serial, body text, FULLTEXT(body))",
    "postgresql": "CREATE UNLOGGED TABLE u (id serial, n int); CREATE TABLE t (id serial PRIMARY KEY, body text)",
}
SEARCH = {"mariadb": "MATCH (body) AGAINST ('word')", "postgresql": "body = 'word'"}


@pytest.mark.db
@pytest.mark.long
@pytest.mark.parametrize("kind", FRAGILE_TABLES)
def test_tables_that_a_crash_would_damage_are_kept(pair: Pair, kind: str, capfd: pytest.CaptureFixture[str]) -> None:
    insert = "INSERT INTO u (n) VALUES (2), (1); INSERT INTO t (body) VALUES ('word'), ('word'), ('other'), ('word')"
    delete = "DELETE FROM u WHERE n = 1; DELETE FROM t WHERE id > 1"
    search = f"SELECT id FROM t WHERE {SEARCH[kind]} ORDER BY id; SELECT * FROM u"
    run(pair.active, FRAGILE_TABLES[kind])
    run(pair.active, insert)
    load(pair.description, pair.active)
    capfd.readouterr()
    pair.advance(insert, delete)
    pair.advance(insert, delete, is_updater=False)
    pair.advance(insert, delete)
    assert [line for line in capfd.readouterr().err.splitlines() if "recover" in line.lower()] == []
    pair.check_clone(search, insert, search)


@pytest.mark.db
@pytest.mark.long
@pytest.mark.parametrize("kind", ["mariadb"])
def test_a_table_in_memory_causes_a_rebuild(pair: Pair) -> None:
    run(pair.active, "CREATE TABLE m (n int) ENGINE=MEMORY; INSERT INTO m VALUES (1)")
    load(pair.description, pair.active)
    with running(pair.description, is_rebuilt=True) as clone:
        assert state_parts(clone) == state_parts(pair.active)


@pytest.mark.db
@pytest.mark.long
@pytest.mark.parametrize("kind", ["postgresql"])
def test_an_updater_keeps_small_tables_in_order_and_vacuums_large_ones(pair: Pair) -> None:
    table = (
        "CREATE TABLE {} (id int PRIMARY KEY, body text); INSERT INTO {} SELECT n, '{}' FROM generate_series(1, {}) n;"
    )
    run(pair.active, table.format("small", "small", "x" * 900, 100) + table.format("large", "large", "x" * 900, 1100))
    load(pair.description, pair.active)
    changes = [f"UPDATE small SET body = repeat('{n % 10}', 900) WHERE id % 7 <> {n % 7}" for n in range(12)]
    pair.advance(*changes, "UPDATE large SET body = 'y' WHERE id <= 150")
    pair.advance("UPDATE large SET body = 'z' WHERE id <= 150")  # The two runs together exceed the threshold.
    with running(pair.description, is_updater=True) as updater:
        session = updater._state.stores["postgresql"]._session
        assert session.query("SELECT n_dead_tup FROM pg_stat_user_tables WHERE relname = 'large'") == [(0,)]
        close(updater)
    pair.check_clone("UPDATE small SET body = '' WHERE id = 50", "SELECT id FROM small")
