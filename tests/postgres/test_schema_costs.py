"""The work for a schema change depends neither on other tables nor on earlier changes."""

import pytest

from exec_wrapper.adapters.sql.postgresql_session import SqlSession
from exec_wrapper.adapters.sql.postgresql_store import SCHEMA_CHANGE_BYTES
from tests.postgres.catalog_check import assert_up_to_date
from tests.postgres.conftest import rows, sqlstate, value

pytestmark = pytest.mark.db
CHANGES = (
    "CREATE TABLE t (id serial PRIMARY KEY, a text CHECK (a <> ''))",
    "ALTER TABLE t ADD b jsonb",
    "CREATE INDEX ON t (a)",
    "INSERT INTO t (a) VALUES ('a'); ALTER TABLE t DROP b",
    "DROP TABLE t",
)


@pytest.mark.long
def test_no_replica_reads_or_writes_anything_about_other_tables(replicas, db, monkeypatch):
    db.execute("CREATE TABLE unrelated (id serial PRIMARY KEY CHECK (id > 0), f float8)")
    oid, query, seen = value(db, "SELECT 'unrelated'::regclass::oid::text"), SqlSession.query, []
    sequence, passive = (
        value(db, "SELECT 'unrelated_id_seq'::regclass::oid::text"),
        replicas.adapters[2]._store._session,
    )

    def record(session, *arguments):
        text = repr([arguments, found := query(session, *arguments)])
        # Before a batch of updates of any kind, a passive replica checks that no sequence has moved.
        seen.append(text.replace(sequence, "") if session is passive else text)
        return found

    monkeypatch.setattr(SqlSession, "query", record)
    for change in CHANGES:
        db.execute(change)
    assert seen
    assert [text for text in seen if "unrelated" in text or oid in text or sequence in text] == []


@pytest.mark.long
def test_a_passive_replica_applies_consecutive_additions_together(replicas, db, monkeypatch):
    runs = [
        [CHANGES[0], "CREATE INDEX ON t (a)", "CREATE TYPE e AS ENUM ('x')", "ALTER TYPE e ADD VALUE 'y'"],
        ["ALTER TABLE t RENAME TO u"],
        [
            "INSERT INTO u (a) VALUES ('a')",
            "CREATE FUNCTION f(text) RETURNS text IMMUTABLE RETURN upper($1)",
            "CREATE UNIQUE INDEX ON u (f(a))",
            "CREATE TABLE t (id serial PRIMARY KEY, e e DEFAULT 'y')",
            "TRUNCATE t; SELECT setval('t_id_seq1', 7); CREATE INDEX ON t (e)",
            "INSERT INTO t DEFAULT VALUES",
        ],
    ]
    passive, updates = replicas.adapters[2], []
    version = passive._store.schema.version
    with monkeypatch.context() as suspended:
        suspended.setattr(passive, "apply_updates", lambda batch, _up_to: updates.extend(batch))
        suspended.setattr(passive, "cursor", replicas.adapters[0].cursor)
        for run in runs:
            for change in run:
                db.execute(change)
    replicas.do(passive.apply_updates, updates, replicas.adapters[0].cursor() - 1)
    assert passive._store.schema.version - version <= 2 * len(runs)  # One for the rows, and one for the files.
    replicas.do(assert_up_to_date, passive._store)
    replicas.do(replicas.rotate)
    assert sqlstate(db, "INSERT INTO u (a) VALUES ('A')") == "23505"
    db.execute("SET enable_seqscan = off")
    assert rows(db, "SELECT id FROM t WHERE e = 'y'") == [(8,)]


def test_a_look_up_uses_an_index_even_on_a_small_catalog(replicas):
    session, select = replicas.adapters[0]._store._session, "SELECT amname FROM pg_am WHERE oid = 403"
    replicas.do(session.look_up, select)
    plans = [replicas.do(session.query, "EXPLAIN " + one)[0][0] for one in (session._look_ups[select], select)]
    assert [plan.split()[0] for plan in plans] == ["Index", "Seq"]


@pytest.mark.long
def test_a_rebuild_repeats_a_limited_number_of_schema_changes(replicas, db, monkeypatch):
    states = [adapter._state for adapter in replicas.adapters]
    for state in states:
        monkeypatch.setattr(state, "_compaction_bytes_min", 4 * SCHEMA_CHANGE_BYTES)
    db.execute("CREATE TABLE t (n int)")
    counts = set()
    for number in range(9):
        db.execute(f"ALTER TABLE t ALTER n SET DEFAULT {number}")
        replicas.do(lambda: [adapter.sync() for adapter in replicas.adapters])
        counts.update(len(list(state._journal.updates())) for state in states)
    assert counts == {0, 1, 2, 3}


def test_a_connection_that_outlives_schema_changes_answers_like_a_new_one(replicas, db):
    def processes():
        select = "SELECT pid FROM pg_stat_activity WHERE usename = 'app'"
        return set(replicas.do(replicas.adapters[0]._store._session.query, select))

    db.execute("CREATE TABLE t (n int)")
    db.execute("INSERT INTO t VALUES (1); SET DateStyle = German")
    for _ in range(2):
        db.execute("TABLE t", prepare=True)
    before = processes()
    db.pgconn.exec_(b"ALTER TABLE t ADD d date")  # The driver would forget its prepared statement.
    assert value(db, "SELECT 1") == 1
    assert before & processes()
    assert sqlstate(db, "TABLE t") == "0A000"
    db.execute("INSERT INTO t VALUES (2, '2020-01-31')")
    db.execute("CREATE FUNCTION f() RETURNS text LANGUAGE plpgsql AS 'DECLARE v t.n%TYPE := 1.5; BEGIN RETURN v; END'")
    assert rows(db, "SELECT f()") == [("2",)]
    db.execute("ALTER TABLE t ALTER n TYPE numeric")
    assert rows(db, "SELECT f()") == [("1.5",)]
