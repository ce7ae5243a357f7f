"""Seeing and ending sessions; see docs/internals/rules/postgresql.md, T13."""

from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.postgres.conftest import rows, sqlstate, value
from tests.waiting import until

pytestmark = pytest.mark.db


@pytest.mark.long
def test_an_idle_transaction_can_be_found_and_ended(connect):
    db, idle = connect(application_name="first"), connect()
    idle.execute("CREATE TABLE t (a int); SET application_name = 'it''s'")
    idle.execute("BEGIN")
    idle.execute("INSERT INTO t VALUES (%s) -- ü", [1])
    query = """SELECT pid, usename, application_name, state, query, wait_event, backend_start <= xact_start
        FROM pg_stat_activity WHERE datname = 'app' AND backend_type = 'client backend' ORDER BY 3"""
    insert = "INSERT INTO t VALUES ($1) -- ü"
    assert rows(db, query) == [
        (db.info.backend_pid, "app", "first", "active", query, None, True),
        (idle.info.backend_pid, "app", "it's", "idle in transaction", insert, "ClientRead", True),
    ]
    end = "SELECT pg_terminate_backend(pid, 60000) FROM pg_stat_activity WHERE state = 'idle in transaction'"
    assert [rows(db, end), rows(db, end)] == [[(True,)], []]
    assert sqlstate(idle, "COMMIT") == "57P01"
    db.execute("BEGIN; INSERT INTO t VALUES (2)")
    db.execute("INSERT INTO t SELECT count(*) FROM pg_stat_activity WHERE datname = 'app'")
    db.execute("COMMIT")
    assert rows(db, "TABLE t ORDER BY a") == [(1,), (2,)]


def test_a_waiting_statement_can_be_found_and_canceled(connect):
    db, waiting = connect(), connect()
    db.execute("SELECT pg_advisory_lock(1)")
    with ThreadPoolExecutor(1) as pool:
        code = pool.submit(sqlstate, waiting, "SELECT pg_advisory_lock(1)")
        try:
            until(lambda: rows(db, "SELECT pg_cancel_backend(pid) FROM pg_stat_activity WHERE wait_event = 'advisory'"))
        finally:
            db.close()
    assert (code.result(), value(waiting, "SELECT 1")) == ("57014", 1)


def test_a_session_can_signal_itself_but_no_unknown_process(connect):
    db = connect()
    assert rows(db, "SELECT pg_cancel_backend(-1), pg_terminate_backend(NULL)") == [(False, None)]
    assert sqlstate(db, "SELECT pg_terminate_backend(-1, -1)") == "22003"
    assert sqlstate(db, "SELECT pg_cancel_backend(pg_backend_pid())") == "57014"
    assert sqlstate(db, "CREATE TABLE t (); SELECT pg_terminate_backend(pg_backend_pid())") == "57P01"
    assert value(connect(), "SELECT to_regclass('t')") is None


def test_only_the_privileges_of_its_role_show_or_end_a_session(connect):
    db = connect()
    show = f"SELECT usename, state, query FROM pg_stat_activity WHERE pid = {db.info.backend_pid}"
    cancel = f"SELECT pg_cancel_backend({db.info.backend_pid})"
    db.execute(f"""CREATE ROLE guest LOGIN PASSWORD 'guest' ROLE app;
        CREATE FUNCTION cancel() RETURNS bool SECURITY DEFINER LANGUAGE sql AS '{cancel}'""")
    guest = connect(user="guest", password="guest")
    assert rows(guest, show) == [("app", None, "<insufficient privilege>")]
    assert sqlstate(guest, cancel) == sqlstate(guest, cancel.replace("cancel", "terminate")) == "42501"
    assert value(guest, "SELECT cancel()")
    if db.info.server_version < 160000:  # In later versions, only a superuser can grant these.
        db.execute(grant := "GRANT pg_read_all_stats, pg_signal_backend TO guest")
        assert (rows(guest, show), value(guest, cancel)) == ([("app", "idle", grant)], True)
    assert value(db, "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE usename = 'guest'")


def test_no_other_function_shows_the_sessions(db):
    assert "hush" not in value(db, "SELECT spare_context()::text hush FROM pg_stat_activity")
    assert sqlstate(db, "SELECT spare_capture.input('A')") == "42501"


def test_a_do_block_does_not_wait_for_the_writer_that_it_ends(connect):
    db, idle = connect(options="-c lock_timeout=5s"), connect()
    db.execute("CREATE TABLE t (a int)")
    idle.execute("BEGIN; LOCK t")
    db.execute(f"DO $$ BEGIN PERFORM pg_terminate_backend({idle.info.backend_pid}, 60000); END $$")
    assert sqlstate(idle, "COMMIT") == "57P01"
    for ending in ("", "COMMIT;"):
        db.execute(f"DO $$ BEGIN PERFORM pg_cancel_backend(-1); {ending} INSERT INTO t VALUES (1); END $$")
    assert rows(db, "TABLE t") == [(1,), (1,)]


def test_the_blockers_of_a_session_are_refused_because_no_replica_knows_them(db):
    for function in ("pg_blocking_pids", "pg_safe_snapshot_blocking_pids"):
        assert sqlstate(db, f"SELECT {function}(pid) FROM pg_stat_activity") == "0A000"


def test_the_start_time_and_the_queue_usage_are_those_of_the_proxy(replicas, db):
    started, usage = value(db, "SELECT pg_postmaster_start_time()"), "SELECT pg_notification_queue_usage()"
    replicas.do(replicas.rotate)
    assert started == value(db, "SELECT pg_postmaster_start_time()") < value(db, "SELECT now()")
    with replicas.connect() as listener:
        listener.execute("LISTEN jobs")
        listener.execute("BEGIN")
        assert value(db, usage) == 0
        db.execute("NOTIFY jobs")
        assert 0 < value(db, usage) < 1
