"""Dropping the temporary objects of an ended session must not disturb the other sessions."""

import time
from contextlib import closing

import pytest

from replica_manager.proxy.postgresql.clean_up import CleanUp
from replica_manager.proxy.postgresql.limits import DEFAULT_LIMITS
from tests.postgres.conftest import value
from tests.postgres.sessions import run
from tests.waiting import until

pytestmark = [pytest.mark.db, pytest.mark.long]
LEFTOVERS = "SELECT count(*) FROM pg_class WHERE relname = 'leftover'"


def record_calls(monkeypatch, owner, name):
    calls, method = [], getattr(owner, name)
    monkeypatch.setattr(owner, name, lambda *given, **named: calls.append(given) or method(*given, **named))
    return calls


def test_one_clean_up_waits_for_an_idle_reader_however_many_log_in(replicas, db, monkeypatch):
    db.execute("CREATE TABLE t AS SELECT 0 AS n")
    port = replicas.add_front(2 * DEFAULT_LIMITS.check_s, True)
    with closing(replicas.connect(port=port)) as reader, closing(replicas.connect(port=port)) as writer:
        drops = record_calls(monkeypatch, CleanUp, "_await_gap")
        with closing(replicas.connect(port=port)) as owner:
            owner.execute("CREATE TEMP TABLE leftover ()")
            run(reader, "BEGIN ISOLATION LEVEL REPEATABLE READ READ ONLY", "TABLE t")
            writer.execute("UPDATE t SET n = 1")
            pauses = record_calls(monkeypatch, CleanUp, "_pause")
        until(lambda: pauses or not value(db, LEFTOVERS), "the clean-up has met the reader")
        for _ in range(3):
            replicas.connect(port=port).close()
        assert value(reader, "TABLE t") == 0
        assert len(drops) == 1
        reader.execute("COMMIT")
        until(lambda: not value(db, LEFTOVERS), "the table is dropped")


def test_the_clean_up_neither_ends_an_idle_holder_of_a_lock_nor_stops_other_writers(replicas, db):
    db.execute("CREATE TABLE jobs AS SELECT 1 AS id; CREATE TABLE log (n int)")
    idle_s = DEFAULT_LIMITS.check_s
    port = replicas.add_front(idle_s, True)
    with closing(replicas.connect(port=port)) as worker, closing(replicas.connect(port=port)) as writer:
        with closing(replicas.connect(port=port)) as owner:
            owner.execute("CREATE TEMP TABLE leftover ()")
            run(worker, "BEGIN", "SELECT id FROM jobs FOR UPDATE")
        end_s = time.monotonic() + 4 * DEFAULT_LIMITS.locked_idle_factor * idle_s
        while time.monotonic() < end_s:
            writer.execute("INSERT INTO log VALUES (1)")
        assert value(db, LEFTOVERS) == 1
        worker.execute("COMMIT")
        until(lambda: not value(db, LEFTOVERS), "the table is dropped")


def test_one_gap_serves_several_ended_sessions(replicas, db):
    port = replicas.add_front(10, True)
    with closing(replicas.connect(port=port)) as reader:
        owners = [replicas.connect(port=port) for _ in range(DEFAULT_LIMITS.clean_up_schemas_max + 1)]
        for owner in owners:
            owner.execute("CREATE TEMP TABLE leftover (n serial)")
        run(reader, "BEGIN ISOLATION LEVEL REPEATABLE READ READ ONLY", LEFTOVERS)
        for owner in owners:
            owner.close()
        until(lambda: value(reader, "SELECT count(*) FROM pg_stat_activity") == 1, "the sessions have ended")
        reader.execute("COMMIT")
        until(lambda: not value(db, LEFTOVERS), "the tables are dropped")


def test_a_schema_change_stops_waiting_when_its_client_has_left(replicas, db):
    db.execute("CREATE TABLE jobs AS SELECT 1 AS id")
    port = replicas.add_front(2, True)
    with closing(replicas.connect(port=port)) as worker, closing(replicas.connect(port=port)) as watcher:
        run(worker, "BEGIN", "SELECT id FROM jobs FOR UPDATE")
        with closing(replicas.connect(port=port)) as leaver:
            leaver.pgconn.send_query(b"CREATE TABLE leftover ()")
        until(lambda: value(watcher, "SELECT count(*) FROM pg_stat_activity") < 3, "a session has ended")
        worker.execute("COMMIT")
        assert not value(db, LEFTOVERS)
