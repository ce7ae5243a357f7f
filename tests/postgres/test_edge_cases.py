"""Rare combinations of statements and messages, which must neither lose a commit nor stop a replica."""

import os
import socket

import psycopg
import pytest

from exec_wrapper.protocol.sql import statements
from exec_wrapper.protocol.sql.requests import PAGE_BYTES
from exec_wrapper.protocol.sql.wire import message, read_messages
from replica_manager.proxy.postgresql.waiting import AdvisoryLocks
from tests.postgres.conftest import rows, sqlstate, value

pytestmark = pytest.mark.db
long = pytest.mark.long
SYNC = message(b"S")


@pytest.fixture(autouse=True)
def _table(db):
    db.execute("CREATE TABLE t (id serial PRIMARY KEY, n int); INSERT INTO t (n) VALUES (0), (0)")


def extended(text: bytes) -> bytes:
    return message(b"P", b"\0%s\0\0\0" % text) + message(b"B", bytes(8)) + message(b"E", bytes(5))


def exchange(connection: psycopg.Connection, data: bytes, until: bytes = b"Z") -> bytes:
    """Send messages past the driver, and return the kinds of the replies."""
    with socket.socket(fileno=os.dup(connection.fileno())) as raw:
        raw.settimeout(60)
        raw.sendall(data)
        kinds = b""
        for kind, _ in read_messages(iter(lambda: raw.recv(1), b"")):
            kinds += kind
            if kind == until:
                break
        return kinds


def test_a_small_write_with_a_large_result_reaches_the_passive_replica(replicas, db):
    db.execute(f"INSERT INTO t (n) VALUES (7) RETURNING repeat('x', {PAGE_BYTES})")
    replicas.do(replicas.rotate)
    assert value(db, "SELECT sum(n) FROM t") == 7


@long
def test_a_savepoint_of_a_late_query_is_not_mistaken_for_an_earlier_one(db):
    db.execute("BEGIN; SAVEPOINT s; UPDATE t SET n = 1; SET LOCAL statement_timeout = 500")
    assert sqlstate(db, "SAVEPOINT s; SELECT count(*) FROM (SELECT generate_series(1, 1e15)) endless") == "57014"
    assert sqlstate(db, "ROLLBACK TO s") == "3B001"


@long
def test_a_transaction_that_exceeds_a_limit_of_its_session_does_not_commit(replicas, db):
    assert sqlstate(db, "UPDATE t SET n = 1; SELECT set_config('a.b', repeat('x', 600000), false) = ''") == "54000"
    with replicas.connect() as other:
        assert value(other, "SELECT sum(n) FROM t") == 0
        other.execute("UPDATE t SET n = 1;" + "".join(f"DECLARE c{n} CURSOR WITH HOLD FOR SELECT;" for n in range(65)))
        assert sqlstate(other, "SELECT") == "54000"


@long
def test_a_front_that_stops_answers_the_sync_after_a_commit(replicas):
    with replicas.connect(port=replicas.add_front()) as other:
        other.execute("BEGIN; UPDATE t SET n = 1")
        replicas._fronts[-1][0].backend.finish()
        assert exchange(other, extended(b"COMMIT") + SYNC) == b"12CZ"
        other.close()


@long
def test_a_lock_for_each_row_does_not_enlarge_the_reply(db, monkeypatch):
    calls = []
    monkeypatch.setattr(AdvisoryLocks, "record", lambda _locks, _process_id, new, _heads: calls.extend(new))
    db.execute("SELECT pg_advisory_xact_lock(1) FROM generate_series(1, 100)")
    assert calls == ["advisory_xact_lock 1x"]


@long
def test_copy_may_fail_before_it_reads_data(replicas, db):
    db.execute("CREATE VIEW v AS TABLE t")
    replicas.before_request = replicas.rotate
    data = message(b"d", b"5\t5\n") + message(b"c")
    for _ in range(3):
        assert exchange(db, extended(b"COPY v FROM STDIN") + SYNC + data + SYNC) == b"12GEZ"
        assert exchange(db, message(b"Q", b"COPY v FROM STDIN\0") + data) == b"GEZ"


@long
def test_the_data_of_copy_may_follow_execute_at_once(db):
    data = message(b"d", b"5\t5\n") + message(b"c")
    assert exchange(db, extended(b"COPY t FROM STDIN") + data + SYNC) == b"12GCZ"
    assert value(db, "SELECT sum(n) FROM t") == 5


@long
def test_deallocate_may_be_repeated_after_it_has_failed(db):
    deallocate = message(b"Q", b"DEALLOCATE p\0")
    exchange(db, message(b"P", b"p\0SELECT\0\0\0") + SYNC)
    sqlstate(db, "BEGIN; SAVEPOINT s; SELECT 1 / 0")
    assert exchange(db, deallocate) == b"EZ"
    db.execute("ROLLBACK TO s")
    assert exchange(db, deallocate) == b"CZ"


@long
@pytest.mark.parametrize("change", ["ALTER TABLE t ALTER n TYPE float4", "SET LOCAL search_path = other"])
def test_a_result_type_is_checked_again_within_the_transaction_that_changes_it(db, change):
    db.execute("CREATE SCHEMA other CREATE TABLE t (n float4)")
    execute = message(b"B", b"\0p" + bytes(7)) + message(b"E", bytes(5)) + SYNC
    exchange(db, message(b"P", b"p\0SELECT n FROM t\0\0\0") + SYNC)
    assert exchange(db, execute) == b"2DDCZ"
    db.execute("BEGIN;" + change)
    assert exchange(db, execute) == b"EZ"


@long
def test_an_idle_reader_that_has_sent_begin_with_its_query_sees_later_commits(replicas):
    port = replicas.add_front(idle_s=0.1)
    with replicas.connect(port=port) as idle, replicas.connect(port=port) as other:
        assert exchange(idle, extended(b"BEGIN") + extended(b"TABLE t") + SYNC) == b"12C12DDCZ"
        other.execute("UPDATE t SET n = 1")
        assert value(idle, "SELECT sum(n) FROM t") == 2


@long
def test_order_by_in_parentheses_is_kept(db):
    assert rows(db, "WITH s AS (TABLE t) (SELECT id FROM s ORDER BY id DESC)") == [(2,), (1,)]


@long
def test_text_that_the_server_splits_differently_stops_no_replica(db):
    db.execute("SET standard_conforming_strings = off")
    assert len(rows(db, r"SELECT id FROM t WHERE '\' ORDER BY 9 --' <> ''")) == 2


@long
def test_a_query_with_many_statements_is_split_once(db, monkeypatch):
    made, make = [], statements.Statement
    monkeypatch.setattr(statements, "Statement", lambda *fields: made.append(1) or make(*fields))
    db.execute("TABLE t;" * 100)
    assert len(made) < 500


@long
def test_restoring_a_session_does_not_wait_for_the_open_transaction(replicas, db):
    with replicas.connect() as other:
        other.execute("PREPARE p AS TABLE t")
        db.execute("CREATE TABLE closes_the_pool ()")
        db.execute("BEGIN; LOCK t")
        assert value(other, "SELECT 1") == 1
        db.execute("COMMIT")


@long
@pytest.mark.parametrize("command", ["VACUUM FULL", "REINDEX DATABASE app"])
def test_an_earlier_state_loads_after_maintenance_of_the_system_catalogs(replicas, db, command):
    db.execute(command)
    replicas.assert_equal()
    replicas.reset()
    db.execute("CREATE TABLE u (a text PRIMARY KEY)")
    assert sqlstate(db, "REINDEX DATABASE CONCURRENTLY app") == "0A000"


@long
def test_privileges_follow_a_role_that_is_replaced_under_its_name(replicas, db):
    create = "CREATE ROLE r; GRANT SELECT, UPDATE (n) ON t TO r; GRANT CREATE ON DATABASE app TO r; GRANT r TO app"
    db.execute(create)
    db.execute("DROP OWNED BY r; DROP ROLE r;" + create)
    replicas.do(replicas.rotate)
    assert value(db, "SELECT has_table_privilege('r', 't', 'SELECT')")


@long
def test_only_the_hidden_trigger_cannot_be_dropped(db):
    db.execute("CREATE TRIGGER own BEFORE UPDATE ON t EXECUTE FUNCTION suppress_redundant_updates_trigger()")
    db.execute("DROP TRIGGER own ON t")
    assert sqlstate(db, "DROP TRIGGER spare_capture ON t; UPDATE t SET n = 1") == "0A000"


@long
def test_the_settings_of_extensions_stay_in_their_session(replicas, db):
    db.execute("CREATE EXTENSION pg_trgm; SELECT 'plpgsql.variable_conflict'")
    db.execute("SELECT set_limit(0.5)")
    with replicas.connect() as other:
        assert value(other, "SELECT show_limit()") == 0.3
    replicas.do(replicas.rotate)
    assert value(db, "SELECT show_limit()") == 0.5


@long
def test_a_setting_with_a_computed_name_stays_in_its_session(replicas, db):
    db.execute("SELECT set_config('a.' || 'b', '1', false)")
    with replicas.connect() as other:
        assert value(other, "SELECT current_setting('a.b', true)") is None
    replicas.do(replicas.rotate)
    assert value(db, "SELECT current_setting('a.b', true)") == "1"


@long
def test_a_query_gets_no_parallel_workers(db):
    db.execute("SET force_parallel_mode = on; SET max_parallel_workers_per_gather = 2")
    assert len(rows(db, "SELECT clock_timestamp(), gen_random_uuid() FROM t")) == 2


@long
def test_a_deferrable_query_does_not_wait_for_the_open_transaction(replicas, db):
    with replicas.connect() as other:
        db.execute("BEGIN ISOLATION LEVEL SERIALIZABLE; UPDATE t SET n = 1")
        other.execute("BEGIN ISOLATION LEVEL SERIALIZABLE READ ONLY DEFERRABLE; TABLE t; COMMIT")
        db.execute("COMMIT")


@long
def test_a_procedure_cannot_commit_before_a_flush(db):
    step = extended(b"DO 'BEGIN UPDATE t SET n = 1; COMMIT; END'")
    assert exchange(db, step + message(b"H") + SYNC) == b"12EZ"
    assert value(db, "SELECT sum(n) FROM t") == 0
