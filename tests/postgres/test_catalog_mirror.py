"""A store reads only the catalog rows that have changed, and knows the same as after a full read.

`SCHEMA_SEEDS="5 6 7"` selects other generated histories.
"""

import os
import random
from contextlib import suppress

import psycopg
import pytest

from exec_wrapper.stores.store import CannotResume, StoreError
from tests.exec_wrapper.stores.differential.postgresql import PostgreSqlWorkload
from tests.postgres.catalog_check import assert_up_to_date
from tests.postgres.conftest import rows, sqlstate
from tests.postgres.schema_changes import CHANGES

pytestmark = pytest.mark.db
INDIRECT = [
    (
        "CREATE SCHEMA a; CREATE DOMAIN a.d AS int; CREATE TABLE a.part (n int, m int, s serial);"
        " CREATE TYPE e AS ENUM ('x'); CREATE DOMAIN de AS e; CREATE TABLE keyed (k de PRIMARY KEY, d a.d);"
        " CREATE TYPE span AS RANGE (subtype = a.part); CREATE DOMAIN spans AS span_multirange[];"
        " CREATE TABLE whole (p spans PRIMARY KEY); CREATE TABLE plain (n int PRIMARY KEY);"
        " CREATE TABLE computed (n int); CREATE INDEX ON computed ((n + 1))"
    ),
    "ALTER TABLE a.part ADD f float8, ADD r regproc",
    "ALTER TABLE a.part DROP m",
    "CREATE INDEX ON whole (p); CREATE INDEX ON plain (n)",
    "CREATE UNIQUE INDEX ON whole (p)",
    "CREATE INDEX ON keyed (d) WHERE d > 0",
    "ALTER DOMAIN a.d ADD CHECK (VALUE > 0)",
    "CREATE DOMAIN unused AS int NOT NULL",
    "ALTER TYPE e RENAME TO f",
    "CREATE CAST (f AS text) WITH INOUT AS IMPLICIT",
    "ALTER SCHEMA a RENAME TO b",
    "ALTER INDEX plain_pkey RENAME TO renamed",
    "ALTER TABLE computed ADD FOREIGN KEY (n) REFERENCES plain",
    "CREATE FUNCTION g(int) RETURNS int IMMUTABLE RETURN $1; CREATE STATISTICS s ON (g(n)) FROM plain",
    "DO $$ BEGIN CREATE PUBLICATION p; END $$",
    "CREATE VIEW v AS TABLE plain; CREATE MATERIALIZED VIEW m AS TABLE v",
    "CREATE OR REPLACE VIEW v AS TABLE plain ORDER BY n DESC",
    "CREATE SEQUENCE one; CREATE SEQUENCE two CACHE 5; SELECT setval('one', 7)",
    "ALTER SEQUENCE one RENAME TO x; ALTER SEQUENCE two RENAME TO one; ALTER SEQUENCE x RENAME TO two",
    "SELECT nextval('one'), nextval('two'); ALTER SEQUENCE one RENAME TO three",
    "SELECT nextval('three'); DROP SEQUENCE three; ALTER SEQUENCE two RESTART",
    'CREATE TABLE child (t text COLLATE "en-x-icu") INHERITS (plain); CREATE TEMP TABLE scratch (n serial)',
    "BEGIN; CREATE INDEX ON child (n); ROLLBACK",
    "BEGIN; SAVEPOINT s; DROP TABLE child; ROLLBACK TO s; INSERT INTO child VALUES (1); COMMIT",
    "INSERT INTO child VALUES (2); DROP TABLE child",
    "VACUUM FULL",
    "DROP TABLE computed; DROP SCHEMA b CASCADE; DISCARD TEMP",
]
"""Most of these affect a relation whose own catalog rows stay the same."""
DIRECT = [
    "CREATE TYPE mood AS ENUM ('sad', 'ok'); CREATE TABLE t (id serial PRIMARY KEY, gone int, m mood)",
    "INSERT INTO t (m) SELECT 'sad' FROM generate_series(1, 3)",
    *CHANGES,
]


def check(replicas) -> None:
    """Check an active replica and the passive one, and then give them other roles."""
    for adapter in replicas.adapters[1:]:
        replicas.do(assert_up_to_date, adapter._store)
    replicas.do(replicas.rotate)


def test_the_check_notices_a_change_that_was_missed(replicas, db):
    db.execute("CREATE TABLE t (n serial)")
    check(replicas)
    store = replicas.adapters[0]._store
    replicas.do(store._session.query, "ALTER TABLE public.t RENAME n TO m")
    with pytest.raises(AssertionError, match="pg_attribute"):
        replicas.do(assert_up_to_date, store)
    replicas.do(store._session.mirror.refresh)
    with pytest.raises(AssertionError, match="tables"):
        replicas.do(assert_up_to_date, store)
    replicas.reset()


@pytest.mark.long
@pytest.mark.parametrize("changes", [DIRECT, INDIRECT], ids=["direct", "indirect"])
def test_listed_changes(replicas, db, changes):
    for change in changes:
        print(change)
        db.execute(change)
        check(replicas)


@pytest.mark.long
@pytest.mark.parametrize("seed", [int(seed) for seed in os.environ.get("SCHEMA_SEEDS", "1").split()])
def test_generated_changes(replicas, db, seed):
    workload = PostgreSqlWorkload(random.Random(seed))
    statements = list(next(workload.requests()).statements[1:])
    for _ in range(30):
        statements += [workload._insert(), *workload._schema_change()]
    store, check_count = replicas.adapters[0]._store, 0
    for statement in statements:
        print(statement)
        version = store.schema.version
        with suppress(psycopg.DatabaseError):  # Many generated statements fail.
            db.execute(statement)
        if store.schema.version != version:
            check(replicas)
            check_count += 1
    assert check_count > 20
    assert not db.closed


def test_the_mirror_sees_a_rollback_and_a_shorter_catalog(replicas):
    session = replicas.adapters[0]._store._session
    fill = "INSERT INTO pg_seclabel SELECT 2200, 2615, n, 'p', repeat('x', 500) FROM generate_series(1, 50) n"
    for statements in (["BEGIN", fill], ["ROLLBACK"], [fill], ["DELETE FROM pg_seclabel", "VACUUM pg_seclabel"]):
        for statement in statements:
            replicas.do(session.query, statement)
        replicas.do(session.mirror.refresh)
        assert session.mirror.whole() == replicas.do(session.catalogs.read)


def test_an_update_is_refused_if_the_row_that_it_replaces_is_missing(replicas, db, monkeypatch):
    db.execute("CREATE TABLE t ()")
    store, updates = replicas.adapters[2]._store, []
    monkeypatch.setattr(store, "apply", lambda update, apply=store.apply: (updates.append(update), apply(update)))
    db.execute("ALTER TABLE t RENAME TO u")
    (renaming,) = filter(None, updates)  # An empty update only applies the deferred ones.
    with pytest.raises(StoreError, match="lacks a row"):
        replicas.do(store.apply, renaming)


def test_a_client_cannot_ask_for_the_changed_rows(db):
    assert sqlstate(db, "SELECT pg_current_logfile('1260')") == "42501"
    assert rows(db, "SELECT pg_tablespace_location(1663)") == [("",)]


@pytest.mark.long
@pytest.mark.parametrize("is_of_0_3_0", [False, True])
def test_a_mark_is_valid_until_the_definitions_change(replicas, db, is_of_0_3_0):
    db.execute("CREATE TABLE t (n serial)")
    db.execute("ALTER TABLE t ADD m int")
    store = replicas.adapters[2]._store
    former = replicas.do(store._session.schema_changes)[1]
    mark = (
        replicas.do(store._history.mark, store.captured_sequences, former) if is_of_0_3_0 else replicas.do(store.mark)
    )
    replicas.do(store.resume, mark, None)
    replicas.do(store._session.query, "TRUNCATE public.t")
    with pytest.raises(CannotResume, match="schema"):
        replicas.do(store.resume, mark, None)
    replicas.reset()


@pytest.mark.long
def test_a_table_that_fires_no_event_gets_agreed_versions(replicas, db):
    """This needs a release of PostgreSQL that writes such versions; see test_debian13.py."""
    replicas.reload()
    db.execute("DO $$ BEGIN EXECUTE 'EXPLAIN ANALYZE CREATE TABLE t AS SELECT 7 n'; END $$")
    db.execute("CREATE TABLE u AS SELECT t FROM t")
    assert rows(db, "SELECT (t).n FROM u") == [(7,)]
    replicas.assert_equal()


@pytest.mark.long
def test_a_column_from_0_4_0_keeps_its_version_when_another_column_changes(replicas, db):
    db.execute("CREATE TABLE t (n int, m int)")
    db.execute("INSERT INTO t VALUES (1, 2)")
    planting = "UPDATE pg_attribute SET attoptions = '{pg_attver=123456789}' WHERE attrelid = 'public.t'::regclass"
    for adapter in replicas.adapters:
        replicas.do(adapter._store._session.query, planting + " AND attnum > 0")
        replicas.do(adapter._store.schema.read_definitions)

    db.execute("ALTER TABLE t RENAME m TO k")

    reading = "SELECT attoptions[1] FROM pg_attribute WHERE attrelid = 'public.t'::regclass AND attnum = 1"
    for adapter in replicas.adapters:
        assert replicas.do(adapter._store._session.query, reading) == [("pg_attver=123456789",)]
    replicas.reset()


def test_a_new_column_gets_an_agreed_version(replicas, db):
    """Only some releases of PostgreSQL write such versions, so the test does it for them."""
    db.execute("CREATE TABLE t (n int)")
    query = replicas.adapters[2]._store._session.query
    column = "WHERE attrelid = 'public.t'::regclass AND attnum = 1"
    found = replicas.do(
        query,
        "BEGIN; ALTER EVENT TRIGGER spare_capture ENABLE ALWAYS;"
        f" UPDATE pg_attribute SET attoptions = '{{pg_attver=123456789}}' {column};"
        f" COMMENT ON SCHEMA public IS ''; SELECT attoptions[1] FROM pg_attribute {column}",
    )
    replicas.do(query, "ROLLBACK")
    assert int(found[0][0].removeprefix("pg_attver=")) < 1_000_000
