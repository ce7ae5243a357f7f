"""A copy has the rows and the index entries of the original, whatever the roles of clients do."""

import struct
from pathlib import Path

import pytest

from tests.postgres.conftest import SETTING, rows, sqlstate, use_copies, value

pytestmark = pytest.mark.db
long = pytest.mark.long
UNREADABLE = "'12:00+00'::timetz AT TIME ZONE 'UTC+20'"


def server_ids(replicas) -> list:
    """A rebuild starts a new server."""
    locks = [Path(adapter._store.socket_directory, ".s.PGSQL.5432.lock") for adapter in replicas.adapters]
    return replicas.do(lambda: [int(lock.read_text().split()[0]) for lock in locks])


def test_an_index_function_runs_as_the_owner_of_each_table(replicas, db):
    db.execute(
        "CREATE ROLE shop ROLE app; CREATE ROLE other ROLE app; GRANT CREATE ON DATABASE app TO shop, other;"
        "CREATE FUNCTION mine(text) RETURNS text IMMUTABLE LANGUAGE plpgsql AS 'BEGIN RETURN folded($1); END';"
        + "".join(
            f"SET LOCAL ROLE {role}; CREATE SCHEMA {role}; CREATE TABLE users (name text);"
            f"CREATE FUNCTION folded(text) RETURNS text IMMUTABLE RETURN {function}($1);"
            "CREATE UNIQUE INDEX ON users (folded(name)); CREATE INDEX ON users (mine(name));"
            for role, function in (("shop", "lower"), ("other", "upper"))
        )
    )
    is_per_grant = db.info.server_version >= 160000
    db.execute("GRANT shop, other TO app WITH INHERIT false" if is_per_grant else "ALTER ROLE app NOINHERIT")
    for role in ("other", "shop"):
        db.execute(f"SET ROLE {role}; INSERT INTO users VALUES ('Ann'), (NULL)")
    use_copies(replicas)
    db.execute("SET enable_seqscan = off")
    for function in ("folded", "mine"):
        assert rows(db, f"SELECT name FROM users WHERE {function}(name) = 'ann'") == [("Ann",)]
    assert sqlstate(db, "INSERT INTO users VALUES ('ANN')") == "23505"


@long
def test_the_default_arguments_of_an_index_function_run_as_the_owner_too(replicas, db):
    define = "CREATE FUNCTION {} RETURNS text IMMUTABLE LANGUAGE plpgsql AS 'BEGIN RETURN {}; END';".format
    db.execute(
        define("runner()", "current_user")
        + define("prefix(who text = runner())", "who || current_user")
        + define("label(n int, head text = prefix())", "head || n")
        + "CREATE TABLE t (n int); CREATE UNIQUE INDEX ON t (label(n))"
    )
    db.execute("INSERT INTO t VALUES (1)")
    use_copies(replicas)
    db.execute("SET enable_seqscan = off")
    assert rows(db, "SELECT n FROM t WHERE label(n) = 'appapp1'") == [(1,)]


@long
def test_an_index_that_begins_to_fail_is_unused_until_it_is_rebuilt(replicas, db):
    define = "CREATE OR REPLACE FUNCTION f(n int) RETURNS int IMMUTABLE LANGUAGE plpgsql AS $$ BEGIN {}; END $$;".format
    db.execute(define("RETURN n") + "CREATE TABLE t AS SELECT 1 n; CREATE UNIQUE INDEX i ON t (f(n))")
    db.execute(define("IF n = 1 THEN PERFORM current_setting('my.number'); END IF; RETURN n"))
    for _ in range(3):
        replicas.do(replicas.reload)
        replicas.do(replicas.rotate)
    db.execute("SET my.number = 1; SET enable_seqscan = off; COMMENT ON TABLE t IS 'keeps the index'")
    assert rows(db, "SELECT n FROM t WHERE f(n) = 1") == [(1,)]
    assert sqlstate(db, "INSERT INTO t VALUES (2)") == "0A000"
    db.execute(define("RETURN -n"))
    db.execute("REINDEX INDEX i")
    replicas.do(replicas.rotate)
    assert rows(db, "SELECT n FROM t WHERE f(n) = -1") == [(1,)]
    assert sqlstate(db, "INSERT INTO t VALUES (1)") == "23505"


@long
def test_a_refusal_costs_no_rebuild(replicas, db):
    db.execute(
        f"{SETTING}; CREATE TABLE t (id serial PRIMARY KEY, a text, z timetz, f float8); INSERT INTO t VALUES (0, 'a');"
        "CREATE TABLE u (n int); CREATE INDEX ON u (setting(n));"
        "CREATE TYPE place AS (street text, flat int); CREATE TABLE homes (places place[] PRIMARY KEY);"
        "INSERT INTO homes VALUES (ARRAY[('a', 2)::place]), (ARRAY[('b', 1)::place]), (ARRAY[('b', 3)::place])"
    )
    before = server_ids(replicas)
    for refused in (
        f"UPDATE t SET a = 'b'; INSERT INTO t (z) VALUES ({UNREADABLE})",
        f"UPDATE t SET a = repeat('😀', 600000), z = {UNREADABLE}",
        f"DELETE FROM t; CREATE TEMP TABLE v AS SELECT {UNREADABLE}",
        "SET LOCAL my.number = 1; INSERT INTO u VALUES (1)",
        "SET LOCAL my.number = 1; CREATE INDEX ON t ((setting(id)::int))",
        "ALTER TYPE place DROP ATTRIBUTE flat",
        "UPDATE t SET a = repeat('x', 1 << 25)",
    ):
        assert sqlstate(db, refused) == "0A000", refused
    signalling_nan = struct.pack(">Q", 0x7FF0_0000_0000_0001)
    assert b"read back" in db.pgconn.exec_params(b"UPDATE t SET f = $1", [signalling_nan], [701], [1]).error_message
    assert server_ids(replicas) == before
    replicas.do(replicas.rotate)
    assert rows(db, "TABLE t") == [(0, "a", None, None)]
    db.execute("ALTER TYPE place DROP ATTRIBUTE street; CREATE TABLE later (a text)")
    db.execute("SET enable_seqscan = off; DELETE FROM homes WHERE places = ARRAY[ROW(1)::place]")
    replicas.do(replicas.reload)
    assert rows(db, "SELECT places[1].flat FROM homes ORDER BY places") == [(2,), (3,)]


@long
def test_equal_keys_that_release_0_3_0_has_accepted_can_be_loaded_and_deleted(replicas, db):
    db.execute(
        "CREATE TYPE place AS (street text, flat int); CREATE TABLE homes (address place PRIMARY KEY, n int);"
        "INSERT INTO homes VALUES (('a', 1), 1), (('a', 2), 2)"
    )
    store = replicas.adapters[0]._store
    replicas.do(store._session.query, "ALTER TYPE public.place DROP ATTRIBUTE flat")
    for _ in range(3):
        replicas.do(replicas.reload)
        replicas.do(replicas.rotate)
    db.execute("DELETE FROM homes WHERE n = 2")
    assert sqlstate(db, "INSERT INTO homes VALUES (ROW('a'))") == "23505"


def test_no_role_reaches_the_objects_of_the_store(replicas, db):
    db.execute("CREATE TABLE t (n serial); INSERT INTO t VALUES (DEFAULT), (DEFAULT) RETURNING n")
    roles = value(db, "SELECT string_agg(rolname, ',') FROM pg_roles WHERE rolname ~ '^pg_(?!database_owner)'")
    replicas.do(lambda: [one._store._session.query(f"GRANT {roles} TO app") for one in replicas.adapters])
    own = "SELECT oid, oid::regclass::text, relkind, reltoastrelid::regclass::text FROM pg_class WHERE relnamespace ="
    relations = rows(db, own + " 'spare_capture'::regnamespace AND relkind IN ('r', 'S')")
    assert len(relations) > 5
    statements = ["COPY (SELECT) TO PROGRAM 'true'", "COPY (SELECT) TO '/dev/null'", "SELECT spare_capture.normalize()"]
    for oid, name, kind, toast in relations:
        statements += [f"TABLE {name}", f"SELECT setval({oid}, 1)" if kind == "S" else f"DELETE FROM {name}"]
        statements += [] if toast == "-" else [f"TABLE {toast}", f"LOCK {name}"]
    for statement in statements:
        assert sqlstate(db, f"DO $$ BEGIN EXECUTE $s${statement}$s$; END $$") == "42501", statement
    for read in ("count(pg_sequence_last_value(seqrelid)) FROM pg_sequence", "count(last_value) FROM pg_sequences"):
        unprotected = replicas.do(replicas.adapters[0]._store._session.query, "SELECT " + read)
        assert (unprotected, rows(db, "SELECT " + read)) == ([(2,)], [(1,)])
    assert value(db, "SELECT max(last_value) FROM pg_sequences") == 2
    # From PostgreSQL 16 on, a membership has an OID, which each replica has chosen by itself here.
    replicas.do(lambda: [one._store._session.query(f"REVOKE {roles} FROM app") for one in replicas.adapters])


@long
def test_a_write_is_copied_or_refused_however_the_trigger_is_dropped(replicas, db):
    def switch(state: str) -> None:
        for one in replicas.adapters:
            replicas.do(one._store._session.query, "ALTER EVENT TRIGGER spare_keep_triggers " + state)

    db.execute("CREATE TABLE t (n int)")
    escape = (
        "CREATE EXTENSION tcn; ALTER TRIGGER spare_capture ON t DEPENDS ON EXTENSION tcn; DROP EXTENSION tcn;"
        "INSERT INTO t VALUES (1)"
    )
    assert sqlstate(db, escape) == "0A000"
    switch("DISABLE")  # stands for a drop that fires no event
    db.execute(escape)
    switch("ENABLE")
    replicas.do(replicas.rotate)
    assert rows(db, "TABLE t") == [(1,)]
