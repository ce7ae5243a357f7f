"""The generic adapter with real database servers under the shim.  Management commands play the service."""

import subprocess
from collections.abc import Iterator
from contextlib import closing
from unittest.mock import patch

import pytest

from exec_wrapper.adapter_contract import make_context, state_parts
from exec_wrapper.adapters.http.adapter import GenericAdapter
from exec_wrapper.protocol.description import Command, Description
from exec_wrapper.protocol.operator_requests import COMMAND, OperatorRequest
from exec_wrapper.protocol.wire import STRAY_CHANGE
from exec_wrapper.service_adapter import Outcome
from tests.exec_wrapper.database_servers import installed_server
from tests.scratch import scratch_directory

pytestmark = pytest.mark.db
RANDOM = {"mariadb": "RAND()", "postgresql": "random()"}
SLEEP = {"mariadb": "SLEEP", "postgresql": "pg_sleep"}


@pytest.fixture(scope="module", params=["mariadb", "postgresql"])
def adapter(request: pytest.FixtureRequest, shim_library: str) -> Iterator[GenericAdapter]:
    with scratch_directory() as root:
        server, store = installed_server(request.param, root / "db", root / "sockets")
        client = {
            "mariadb": [
                "mariadb",
                "--no-defaults",
                "--skip-ssl",
                f"--socket={root}/sockets/mysqld.sock",
                "-N",
                "site",
                "-e",
            ],
            "postgresql": ["psql", "-XAt", f"--host={root}/sockets", "site", "-c"],
        }[request.param]
        description = Description(
            request.param,
            "unix:/none",
            processes=[server],
            stores=[store],
            commands=[Command("sql", client, "www-data"), Command("hasty", client, "www-data", timeout_ms=1500)],
            state_directory=f"{root}/state",
            run_directory=f"{root}/run",
            shim_path=shim_library,
        )
        with closing(GenericAdapter(description)) as adapter:
            assert run(adapter, "CREATE TABLE t (id serial PRIMARY KEY, r float8, at timestamp)").update
            yield adapter


def run(adapter: GenericAdapter, statements: str, command: str = "sql") -> Outcome:
    return adapter.execute(OperatorRequest(COMMAND, command, [statements]).encode(), make_context(adapter.cursor()))


def run_without_request(adapter: GenericAdapter, statements: str) -> None:
    subprocess.run(
        [*adapter._description.commands[0].command, statements], user="www-data", cwd="/", env={}, check=True
    )


def test_random_numbers_and_the_time_follow_the_request(adapter: GenericAdapter) -> None:
    statements = f"INSERT INTO t (r, at) VALUES ({RANDOM[adapter.service]}, now()); SELECT r, at FROM t"
    sequence = adapter.cursor()
    first = run(adapter, statements)
    adapter.prepare_next_request()
    adapter.rewind(sequence)
    assert run(adapter, statements) == first
    rows = run(adapter, statements).reply.partition(b"\r\n\r\n")[2].splitlines()[-2:]
    assert all(b"2023-11-14 22:13:20" in row for row in rows)
    assert rows[0][:10] != rows[1][:10]


def test_an_explicit_seed_gives_the_sequence_of_a_plain_server(adapter: GenericAdapter) -> None:
    statements, number = "SELECT RAND(5)", b"0.40613597483"
    if adapter.service == "postgresql":
        statements, number = "SELECT setseed(0.5); SELECT random()", b"0.985167717534"
    assert number in run(adapter, statements).reply


def test_libraries_in_the_database_follow_the_request(adapter: GenericAdapter) -> None:
    statement = "SELECT RAND()"
    if adapter.service == "postgresql":
        run(adapter, 'CREATE EXTENSION "uuid-ossp"; CREATE TABLE many AS SELECT generate_series(1, 200) AS n')
        statement = "SELECT uuid_generate_v4(), array_agg(n) FROM many TABLESAMPLE BERNOULLI (50)"
    sequence = adapter.cursor()
    first = run(adapter, statement)
    adapter.rewind(sequence)
    assert b"X-Spare-Exit-Status: 0" in first.reply
    assert run(adapter, statement) == first != run(adapter, statement)


def test_a_statement_that_sleeps_ends(adapter: GenericAdapter) -> None:
    assert b"X-Spare-Exit-Status: 0" in run(adapter, f"SELECT {SLEEP[adapter.service]}(0.1)").reply


def test_a_statement_that_outlives_its_request_never_commits(adapter: GenericAdapter) -> None:
    run(adapter, "INSERT INTO t (r) VALUES (1)")  # Not synced, and must stay.
    before = state_parts(adapter)
    statements = (
        f"INSERT INTO t (r) VALUES (2); INSERT INTO t (r) SELECT 3 FROM (SELECT {SLEEP[adapter.service]}(600)) s"
    )
    reply, update = run(adapter, statements, "hasty")
    assert (reply.split()[1], update) == (b"504", b"")
    assert state_parts(adapter) == before
    assert run(adapter, "INSERT INTO t (r) VALUES (4)").update


def test_a_row_that_is_written_between_requests_is_undone_before_the_next_one(adapter: GenericAdapter) -> None:
    for _ in range(2):  # The second time, the adapter knows that the database has been quiet.
        before = run(adapter, "SELECT count(*) FROM t")
    run_without_request(adapter, "INSERT INTO t (r) VALUES (5)")
    after = run(adapter, "SELECT count(*) FROM t")
    assert (after.reply.split()[-1], after.update) == (before.reply.split()[-1], b"")
    assert any(kind == STRAY_CHANGE and "t, row" in text for kind, text in adapter.take_notices())


@pytest.mark.parametrize("is_quiet", [True, False])
def test_idle_time_after_a_write_examines_a_database_unless_it_is_quiet(
    adapter: GenericAdapter, is_quiet: bool
) -> None:
    assert run(adapter, "INSERT INTO t (r) VALUES (6)").update
    adapter.take_notices()
    if not is_quiet:
        run_without_request(adapter, "INSERT INTO t (r) VALUES (7)")
    store = adapter._state.stores[adapter.service]
    with patch.object(store, "capture", wraps=store.capture) as capture:
        adapter.prepare_next_request()
    is_undone = any(kind == STRAY_CHANGE and "t, row" in text for kind, text in adapter.take_notices())
    assert (capture.called, is_undone) == (not is_quiet, not is_quiet)


@pytest.mark.parametrize("statement", ["SELECT n FROM heap", "DELETE FROM heap WHERE n = 2; SELECT n FROM heap"])
def test_rows_that_are_sorted_in_idle_time_are_no_change_of_the_next_request(
    adapter: GenericAdapter, statement: str
) -> None:
    """Only some replicas have idle time, and they do not examine a quiet database after they have sorted it."""
    run(adapter, "CREATE TABLE IF NOT EXISTS heap (n int); DELETE FROM heap")
    adapter.take_notices()
    sequence, outcomes = adapter.cursor(), []
    for is_idle in (True, False):
        adapter.rewind(sequence)
        run(adapter, "INSERT INTO heap VALUES (3), (1), (2)")
        if is_idle:
            adapter.prepare_next_request()
        outcomes.append(run(adapter, statement))
    assert outcomes[0] == outcomes[1]
    assert bool(outcomes[0].update) == ("DELETE" in statement)
    assert outcomes[0].reply.endswith(b"1\n3\n" if outcomes[0].update else b"1\n2\n3\n")
    assert not any(kind == STRAY_CHANGE for kind, _ in adapter.take_notices())


UNLOGGED_CHANGES = (
    "SELECT setval('idle', {n}, false)",
    "SELECT setval('idle', {n})",
    "SELECT nextval('idle')",
    "SELECT set_idle({n})",
    "SET jit = on; SET jit_above_cost = 0; SELECT setval('idle', n, false) FROM generate_series({n}, {n}) n",
    "PREPARE p AS SELECT setval('idle', {n}, false); EXECUTE p",
    "BEGIN; SELECT setval('idle', {n}, false); ROLLBACK",
    "SELECT setval('owned_id_seq', {n}, false)",
    "TRUNCATE owned RESTART IDENTITY",
    "ALTER SEQUENCE idle RESTART {n}",
    "EXPLAIN ANALYZE CREATE TABLE explained{n} AS SELECT 1 AS one",
    "PREPARE p AS SELECT 1 AS one INTO selected{n}; EXECUTE p",
    "PREPARE p AS SELECT 1 AS one INTO both{n}; EXPLAIN ANALYZE EXECUTE p",
    "SELECT set_role({n})",
)


@pytest.mark.slow
@pytest.mark.parametrize("adapter", ["postgresql"], indirect=True)
@pytest.mark.long
def test_the_catalogs_are_read_only_after_a_command_that_can_change_them(adapter: GenericAdapter) -> None:
    """The oracle is the same store without the shim's count."""
    store, write = adapter._state.stores["postgresql"], "INSERT INTO t (r) VALUES (1)"
    run(
        adapter,
        "CREATE SEQUENCE idle; CREATE TABLE owned (id serial);"
        " CREATE FUNCTION set_idle(n int) RETURNS bigint LANGUAGE sql RETURN setval('idle', n, false);"
        " CREATE FUNCTION set_role(n int) RETURNS void LANGUAGE plpgsql AS"
        " $$ BEGIN EXECUTE 'ALTER ROLE CURRENT_USER SET work_mem = ' || n * 64; END $$",
    )
    for number, change in enumerate(UNLOGGED_CHANGES, 2):
        run(adapter, write)
        with patch.object(store, "_schema_changes", side_effect=AssertionError):
            assert run(adapter, f"BEGIN; SET work_mem = 99; {write}; COMMIT").update
        sequence, outcome = adapter.cursor(), run(adapter, change.format(n=number))
        assert outcome.update or outcome.reply.startswith(b"HTTP/1.1 5"), outcome
        adapter.rewind(sequence)
        with patch.object(store, "command_count", lambda: 0):
            expected = run(adapter, change.format(n=number))
        assert (outcome.update, outcome.reply.split()[1]) == (expected.update, expected.reply.split()[1]), change
