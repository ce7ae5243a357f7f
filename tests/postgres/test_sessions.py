"""A session keeps its state on every replica, and shares it with no other session."""

import threading
from concurrent.futures import ThreadPoolExecutor

import psycopg
import pytest

from exec_wrapper.adapters.sql import requests
from replica_manager.client.postgres import batches
from tests.postgres.conftest import rows, sqlstate, value

pytestmark = pytest.mark.db


def test_settings_prepared_statements_and_sequence_values_follow_their_session(replicas, db):
    body = "BEGIN PERFORM set_config('app.hidden', 'h', false); END"
    db.execute(f"CREATE SEQUENCE s; CREATE PROCEDURE p() LANGUAGE plpgsql AS $${body}$$")
    db.execute("SET DateStyle = German; PREPARE twice (int) AS SELECT 2 * $1; CALL p(); SELECT nextval('s')")
    db.execute("SELECT set_config(%s, %s, false)", ["app.tenant", "it's ü"])
    db.execute("BEGIN; SET DateStyle = SQL; ROLLBACK")
    query = "SELECT current_setting('app.tenant', true), current_setting('app.hidden', true), date '2020-01-02'::text"
    with replicas.connect() as other:
        assert rows(other, query) == [(None, None, "2020-01-02")]
        assert [sqlstate(other, "EXECUTE twice (1)"), sqlstate(other, "SELECT lastval()")] == ["26000", "55000"]
        other.execute("SELECT nextval('s')")
    replicas.do(replicas.rotate)
    assert rows(db, query) == [("it's ü", "h", "02.01.2020")]
    assert value(db, "EXECUTE twice (2)") == 4
    assert rows(db, "SELECT currval('s'), lastval(), pg_backend_pid()") == [(1, 1, db.info.backend_pid)]
    db.execute("DISCARD ALL")
    assert rows(db, query) == [("", "", "2020-01-02")]
    assert [sqlstate(db, "EXECUTE twice (1)"), sqlstate(db, "SELECT lastval()")] == ["26000", "55000"]


def test_roles_and_privileges_are_part_of_the_state(replicas, db):
    db.execute("CREATE ROLE reader LOGIN PASSWORD 'r'; CREATE TABLE t AS SELECT 1 a; GRANT SELECT ON t TO reader")
    replicas.do(replicas.rotate)
    with replicas.connect(user="reader", password="r") as reader:
        assert value(reader, "TABLE t") == 1
        for statement in (
            "DELETE FROM t",
            "SET ROLE app",
            "SET SESSION AUTHORIZATION root",
            "TABLE spare_capture.staged",
        ):
            assert sqlstate(reader, statement) == "42501"
    db.execute("ALTER ROLE reader VALID UNTIL '2001-01-01'")
    for options in ({"user": "reader", "password": "r"}, {"user": "root"}, {"dbname": "template1"}):
        with pytest.raises(psycopg.OperationalError, match=r"authentication failed|does not exist"):
            replicas.connect(**options)


def test_a_prepared_statement_never_changes_its_result_type(replicas, db):
    db.execute("CREATE TABLE t AS SELECT 1 a")
    with replicas.connect(prepare_threshold=0) as other:
        assert value(other, "SELECT a FROM t WHERE a = %s", 1) == 1
        db.execute("ALTER TABLE t ALTER a TYPE float4")
        with pytest.raises(psycopg.NotSupportedError, match="cached plan must not change result type"):
            value(other, "SELECT a FROM t WHERE a = %s", 1)


def test_an_advisory_lock_excludes_others_until_its_session_ends(replicas, db):
    with ThreadPoolExecutor(1) as thread:
        with replicas.connect() as holder:
            holder.execute("SELECT pg_advisory_lock(1), pg_advisory_lock_shared(2, 3), pg_advisory_xact_lock(4)")
            tries = "lock(1)", "lock(2, 3)", "lock_shared(2, 3)", "lock(4)"
            assert [value(db, f"SELECT pg_try_advisory_{one}") for one in tries] == [False, False, True, True]
            has_asked = threading.Event()
            replicas.before_request = lambda request: request.has_turn and has_asked.set()
            waiting = thread.submit(db.execute, "SELECT pg_advisory_lock(1)")
            assert has_asked.wait(60)
            assert not value(holder, "SELECT pg_try_advisory_lock(4)")
            assert not waiting.done()
        waiting.result(60)
    assert [value(db, "SELECT pg_advisory_unlock(1)") for _ in range(2)] == [True, False]


def test_a_cursor_with_hold_outlives_its_transaction(db):
    db.execute("CREATE TABLE t AS SELECT generate_series(1, 5) a")
    with db.cursor("held", withhold=True) as cursor:
        cursor.execute("SELECT a FROM t WHERE a > %s", [1])
        db.execute("DELETE FROM t")
        assert cursor.fetchmany(2) == [(2,), (3,)]
        assert sqlstate(db, "FETCH PRIOR held") == "0A000"
        assert cursor.fetchall() == [(4,), (5,)]
    assert sqlstate(db, "FETCH held") == "34000"


def test_what_is_not_supported_gets_0a000_and_aborts_the_transaction(db):
    warnings = []
    db.add_notice_handler(lambda notice: warnings.append(notice.sqlstate))
    db.execute("BEGIN; CREATE TEMP TABLE scratch AS SELECT 1 a; CREATE TABLE t AS TABLE scratch; COMMIT")
    assert (warnings, sqlstate(db, "TABLE scratch")) == (["0A000"], "42P01")
    assert sqlstate(db, "CREATE TEMP TABLE scratch ()") == "0A000"
    for statement in ("LISTEN a", "SELECT txid_current()", "SELECT ctid FROM t", "EXPLAIN TABLE t", "TABLE pg_locks"):
        db.execute("BEGIN; DELETE FROM t WHERE false")
        assert sqlstate(db, statement) == "0A000"
        assert db.execute("COMMIT").statusmessage == "ROLLBACK"


def test_each_client_of_a_batch_gets_its_own_result_or_error(replicas, monkeypatch):
    monkeypatch.setattr(batches, "QUICK_S", 600)
    monkeypatch.setattr(batches, "GATHER_S", 600)
    together = threading.Barrier(6, timeout=60)

    def ask(number):
        name = f"group {number // 4}"
        with replicas.connect(application_name=name, prepare_threshold=None) as own:
            for divisor in [1, 2, 3, number] * 3:
                together.wait()
                query = f"SELECT 60 / {divisor}, pg_backend_pid(), current_setting('application_name')"
                if divisor:
                    assert rows(own, query) == [(60 // divisor, own.info.backend_pid, name)]
                else:
                    assert sqlstate(own, query) == "22012"

    with ThreadPoolExecutor(6) as threads:
        list(threads.map(ask, range(6)))
    assert requests.BATCH in [request.action for request, _ in replicas.log]
