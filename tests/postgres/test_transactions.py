"""Open transactions live in the proxy and in the state, and never only in a replica."""

import threading
from concurrent.futures import ThreadPoolExecutor

import psycopg
import pytest

from exec_wrapper.adapter_contract import make_context
from exec_wrapper.adapters.sql.backend import Backend
from exec_wrapper.protocol.operator_requests import COMMAND, OperatorRequest
from exec_wrapper.protocol.sql import requests
from exec_wrapper.protocol.sql.wire import message
from replica_manager.proxy.postgresql.payloads import Signer
from tests.postgres.conftest import rows, sqlstate, value
from tests.postgres.replicas import KEY

pytestmark = pytest.mark.db


@pytest.fixture(autouse=True)
def _table(db):
    db.execute("CREATE TABLE t (id serial PRIMARY KEY, n int, note text); INSERT INTO t (n) VALUES (0)")


def test_a_replay_on_another_replica_repeats_ids_times_and_random_values(replicas, db):
    replicas.before_request = replicas.rotate
    insert = "INSERT INTO t (note) VALUES (concat(clock_timestamp(), random(), real_random())) RETURNING *"
    with db.transaction():
        seen = rows(db, insert) + rows(db, insert)
        with pytest.raises(psycopg.errors.DivisionByZero), db.transaction():
            db.execute("INSERT INTO t (n) SELECT 1 / n FROM t WHERE id = 1")
        seen += rows(db, insert)
    assert rows(db, "SELECT * FROM t WHERE id > 1") == seen
    assert [row[0] for row in seen] == [2, 3, 5]
    assert len({row[2] for row in seen}) == 3


def test_only_the_end_of_a_writing_transaction_is_ordered(replicas, db):
    replicas.log.clear()
    for statement in ("TABLE t", "BEGIN", "TABLE t", "COMMIT", "BEGIN", "UPDATE t SET n = 1", "TABLE t", "COMMIT"):
        db.execute(statement)
    assert [is_ordered for _, is_ordered in replicas.log] == [False] * 5 + [True]


@pytest.mark.long
def test_a_long_transaction_sends_and_executes_each_statement_a_bounded_number_of_times(replicas, db, monkeypatch):
    runs, run = [], Backend.run
    monkeypatch.setattr(Backend, "run", lambda *arguments: runs.append(1) or run(*arguments))
    with db.transaction():
        for number in range(200):
            db.execute("INSERT INTO t (n) VALUES (%s)", [number])
            if number % 50 == 0:
                replicas.do(replicas.adapters[0].sync)
        assert len(runs) < 2 * 210
        replicas.do(replicas.rotate)
    assert max(len(request.tail) for request, _ in replicas.log) < 8192
    assert value(db, "SELECT count(*) FROM t") == 201


def test_clients_that_never_retry_wait_their_turn(replicas, db, quick_clients):
    def increment(_):
        with replicas.connect(autocommit=False) as own:
            for _ in range(5):
                own.execute("UPDATE t SET n = %s", [value(own, "SELECT n FROM t") + 1])
                own.commit()

    with ThreadPoolExecutor(4) as threads:
        list(threads.map(increment, range(4)))
    assert value(db, "SELECT n FROM t") == 20


def test_a_second_front_causes_a_conflict_and_no_lost_update(replicas, db):
    with replicas.connect(port=replicas.add_front()) as other:
        db.execute("BEGIN; SELECT n FROM t; UPDATE t SET n = 1")
        other.execute("UPDATE t SET n = n + 10")
        assert sqlstate(db, "COMMIT") == "40001"
    assert value(db, "SELECT n FROM t") == 10


def test_an_idle_transaction_gives_way(replicas):
    port = replicas.add_front(idle_s=0.1)
    with replicas.connect(port=port) as idle, replicas.connect(port=port) as other:
        idle.execute("BEGIN; UPDATE t SET note = n")
        other.execute("UPDATE t SET n = 1")
        assert sqlstate(idle, "COMMIT") == "40001"
        idle.execute("BEGIN; UPDATE t SET note = 'kept'")
        other.execute("UPDATE t SET n = 1")
        idle.execute("COMMIT")
        for statement in ("BEGIN", "SET LOCAL TimeZone = 'Asia/Tokyo'", "SELECT n FROM t"):
            idle.execute(statement)
        other.execute("UPDATE t SET n = 2")
        assert rows(idle, "SELECT n, note, current_setting('TimeZone') FROM t") == [(2, "kept", "Asia/Tokyo")]
        for statement in ("COMMIT", "BEGIN ISOLATION LEVEL REPEATABLE READ", "SELECT n FROM t"):
            idle.execute(statement)
        other.execute("UPDATE t SET n = 3")
        assert value(idle, "SELECT n FROM t") == 2
        assert [sqlstate(idle, "UPDATE t SET n = 4") for _ in range(2)] == ["40001", "25P02"]
        assert idle.execute("COMMIT").statusmessage == "ROLLBACK"


def test_queries_do_not_see_an_open_transaction(replicas, db):
    db.execute("CREATE VIEW through_a_view AS TABLE t")
    with replicas.connect() as other:
        db.execute("BEGIN; INSERT INTO t (n) VALUES (1)")
        assert rows(other, "SELECT last_value, (SELECT count(*) FROM t) FROM t_id_seq") == [(1, 1)]
        db.execute("DO 'BEGIN LOCK t; END'")
        assert value(other, "SELECT count(*) FROM through_a_view") == 1
        db.execute("LOCK t")
        assert sqlstate(other, "SET lock_timeout = 50; TABLE through_a_view") == "55P03"
        db.execute("COMMIT")
        assert rows(other, "SELECT id FROM t") == [(1,), (2,)]


def test_a_query_that_writes_is_repeated_as_a_write_even_if_it_handles_the_refusal(db):
    body = "BEGIN UPDATE t SET n = n + 1; RETURN 'written'; EXCEPTION WHEN OTHERS THEN RETURN 'refused'; END"
    db.execute(f"CREATE FUNCTION f() RETURNS text LANGUAGE plpgsql AS $${body}$$")
    assert value(db, "SELECT f()") == "written"
    with db.transaction():
        assert [value(db, "SELECT n FROM t"), value(db, "SELECT f()")] == [1, "written"]
    assert value(db, "SELECT n FROM t") == 2


def test_one_query_may_have_several_transactions(db):
    add = "UPDATE t SET n = n + 1;"
    assert sqlstate(db, f"BEGIN; {add} COMMIT; {add} ROLLBACK; {add} END; {add} SELECT 1/0; COMMIT; {add}") == "22012"
    assert value(db, "SELECT n FROM t") == 2


def test_a_tentative_step_cannot_commit_and_a_request_needs_the_key(replicas, db):
    session, adapter = replicas.log[-1][0].session, replicas.adapters[0]
    step = message(requests.STEP, bytes(24)) + message(b"Q", b"INSERT INTO t (n) VALUES (1); COMMIT\0")
    request = requests.Request(requests.TRY, has_turn=True, session=session, tail=step)
    assert b"C25006" in replicas.do(adapter.read, 0, Signer(KEY).encode(request), make_context(0))
    forged = Signer(b"another key").encode(request._replace(action=requests.COMMIT))
    for one in replicas.adapters:
        assert replicas.do(one.execute, forged, make_context(one.cursor())).reply.startswith(b"HTTP/1.1 403")
    assert value(db, "SELECT count(*) FROM t") == 1


@pytest.mark.long
def test_a_canceled_or_late_statement_leaves_savepoints_usable(replicas, db):
    db.execute("BEGIN; UPDATE t SET n = 1; SAVEPOINT s")
    is_running = threading.Event()
    replicas.before_request = lambda _: is_running.set()
    with ThreadPoolExecutor(1) as thread:
        thread.submit(lambda: is_running.wait(60) and db.cancel_safe())
        assert sqlstate(db, "SELECT pg_sleep(3600)") == "57014"
    db.execute("ROLLBACK TO s; SET LOCAL statement_timeout = 500")
    assert sqlstate(db, "SELECT count(*) FROM (SELECT generate_series(1, 1e15)) endless") == "57014"
    db.execute("ROLLBACK TO s; COMMIT")
    assert value(db, "SELECT n FROM t") == 1


def test_a_management_command_runs_beside_an_open_transaction(replicas, db):
    db.execute("BEGIN; UPDATE t SET n = 1")
    command = OperatorRequest(COMMAND, "psql", ["ALTER TABLE t ADD u int UNIQUE; ALTER ROLE app PASSWORD 'new'"])
    outcomes = {replicas.do(one.execute, command.encode(), make_context(one.cursor())) for one in replicas.adapters}
    assert len(outcomes) == 1
    db.execute("COMMIT")
    with replicas.connect(password="new") as other:
        assert rows(other, "SELECT n, u FROM t") == [(1, None)]


@pytest.mark.long
def test_an_open_transaction_survives_the_crash_of_a_replica_and_of_a_database(replicas, db, caplog):
    caplog.set_level("INFO")
    with db.transaction():
        db.execute("CREATE TABLE u (a text PRIMARY KEY); INSERT INTO t (n) VALUES (1)")
        oid = value(db, "SELECT 'u_pkey'::regclass::oid")
        replicas.do(replicas.restart)
        assert "without a rebuild" in caplog.text
        db.execute("INSERT INTO u VALUES ('a')")
        replicas.do(replicas.adapters[1]._service.kill_databases)
    assert rows(db, "SELECT 'u_pkey'::regclass::oid, a, (SELECT max(id) FROM t) FROM u") == [(oid, "a", 2)]
