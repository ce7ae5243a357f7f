"""The generic adapter with real database servers under the shim.  Management commands play the service."""

import subprocess
from collections.abc import Iterator
from contextlib import closing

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
    client = adapter._description.commands[0].command
    subprocess.run([*client, "INSERT INTO t (r) VALUES (5)"], user="www-data", cwd="/", env={}, check=True)
    after = run(adapter, "SELECT count(*) FROM t")
    assert (after.reply.split()[-1], after.update) == (before.reply.split()[-1], b"")
    assert any(kind == STRAY_CHANGE and "t, row" in text for kind, text in adapter.take_notices())
