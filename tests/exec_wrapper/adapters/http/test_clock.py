"""The clock of a replaceable server moves with its writes and its sleeps, also for the databases."""

import ast

import pytest

from tests.exec_wrapper.adapters.http.lanes import body, running

pytestmark = [pytest.mark.db, pytest.mark.long]
NOW = {"mariadb": "UNIX_TIMESTAMP()", "postgresql": "extract(epoch FROM now())"}


@pytest.fixture(scope="module", params=NOW)
def site(request, shim_library):
    with running(shim_library, request.param) as site:
        site.execute("sql('CREATE TABLE t (id int PRIMARY KEY)')")
        site.kind = request.param
        site.now = f"int(sql('SELECT {NOW[request.param]}')[0][0])"
        yield site


def test_only_a_change_of_rows_takes_time(site):
    statements = ["INSERT INTO t VALUES (1)", "SELECT * FROM t", "UPDATE t SET id = 2", "DELETE FROM t WHERE id = 1"]
    reply = site.execute(f"[sql(one) and 0 or time.time_ns() // 1000 for one in {['SELECT 1', *statements]}]").reply
    first, *times = ast.literal_eval(body(reply))
    assert [one - first for one in times] == [1, 1, 2, 2]


def test_a_change_takes_time_even_if_its_statement_returns_rows(site):
    statements = ["INSERT INTO t VALUES (11) RETURNING id", "SELECT 'returning'", "DELETE FROM t RETURNING id"]
    if site.kind == "postgresql":
        statements += ["WITH n AS (INSERT INTO t VALUES (12) RETURNING id) SELECT * FROM n"]
        statements += ["INSERT INTO t VALUES (12) ON CONFLICT DO NOTHING"]
    reply = site.execute(f"[sql(one) and 0 or time.time_ns() // 1000 for one in {['SELECT 1', *statements]}]").reply
    first, *times = ast.literal_eval(body(reply))
    assert [one - first for one in times] == [1, 1, 2, 3, 3][: len(statements)]


def test_a_database_sees_the_sleep_of_the_worker(site):
    file = "(notes / 'late').write_text('x') and int((notes / 'late').stat().st_mtime)"
    reply = site.execute(f"[{site.now}, time.sleep(1.1) or {site.now}, int(time.time()), {file}]").reply
    before, *after = ast.literal_eval(body(reply))
    assert after == [before + 1] * 3
