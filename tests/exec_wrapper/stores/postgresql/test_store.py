"""The PostgreSQL store brings back whatever the database has accepted, or refuses it before the reply."""

from contextlib import closing
from pathlib import Path

import pytest

from exec_wrapper.stores.fields import pack_fields, unpack_fields
from exec_wrapper.stores.postgresql import store as postgresql
from exec_wrapper.stores.sql_servers import OWN_RELEASE
from exec_wrapper.stores.store import CannotResume, Change, StoreError, UndoneChange, UnsupportedChange
from tests.exec_wrapper.stores.contract import content
from tests.exec_wrapper.stores.postgresql.conftest import Pair

pytestmark = [pytest.mark.db, pytest.mark.slow]
long = pytest.mark.long


def function(signature: str, body: str, language: str = "sql") -> str:
    return f"CREATE OR REPLACE FUNCTION {signature} LANGUAGE {language} IMMUTABLE AS $$ {body} $$"


def unqualified(signature: str, expression: str) -> str:
    """PostgreSQL 17 hides the search path from CREATE INDEX, so that can no longer inline such a function in SQL."""
    if OWN_RELEASE == "bookworm":
        return function(signature, f"SELECT {expression}")
    return function(signature, f"BEGIN RETURN {expression}; END", "plpgsql")


NESTED = (function("inner_(x int) RETURNS int", "SELECT x"), unqualified("f(x int) RETURNS int", "inner_(x)"))
"""The function f needs the service's search path."""
ONLY_NOW = "current_setting('app.now', true) IS NOT DISTINCT FROM 'yes'"
"""True in the session that writes, and never again."""
FAILS_LATER = function("f(x int) RETURNS int", f"BEGIN ASSERT {ONLY_NOW}; RETURN x; END", "plpgsql")
SCHEMAS = {
    "check with a search path": (*NESTED, "CREATE TABLE t (a int CHECK (f(a) > 0))"),
    "check that expires": (f"CREATE TABLE t (a int PRIMARY KEY CHECK ({ONLY_NOW}))",),
    "domain in an array in a composite": (
        f"CREATE DOMAIN d AS int CHECK ({ONLY_NOW}); CREATE TYPE c AS (x d[])",
        "CREATE TABLE t (a int, b c DEFAULT ROW(ARRAY[1]))",
    ),
    "index with a search path": (*NESTED, "CREATE TABLE t (a int PRIMARY KEY); CREATE UNIQUE INDEX ON t (f(a))"),
    "generated column": (FAILS_LATER, "CREATE TABLE t (a int, b int GENERATED ALWAYS AS (f(a)) STORED)"),
    "partition key": (
        FAILS_LATER,
        "CREATE TABLE t (a int) PARTITION BY LIST (f(a)); CREATE TABLE p PARTITION OF t FOR VALUES IN (1, 2, 3, 4)",
    ),
    "partition bound of a domain": (
        f"CREATE DOMAIN d AS int CHECK ({ONLY_NOW})",
        "CREATE TABLE t (a d) PARTITION BY LIST (a); CREATE TABLE p PARTITION OF t FOR VALUES IN (1, 2, 3, 4)",
    ),
    "key without operators in pg_catalog": (
        "CREATE EXTENSION hstore; CREATE TYPE e AS ENUM ('x'); CREATE DOMAIN d AS e",
        "CREATE TABLE t (a int, h hstore DEFAULT 'a=>1', e d DEFAULT 'x', PRIMARY KEY (h, e, a))",
    ),
    "casts of the row type": (
        "CREATE TABLE t (a int); CREATE FUNCTION show(t) RETURNS text RETURN ''",
        "CREATE FUNCTION parse(text) RETURNS t RETURN ROW(0)::t",
        "CREATE CAST (t AS text) WITH FUNCTION show; CREATE CAST (text AS t) WITH FUNCTION parse",
    ),
    "publication": ("CREATE TABLE t (a int); CREATE PUBLICATION p FOR TABLE t WITH (publish = 'delete')",),
    "disabled triggers": ("CREATE TABLE t (a int); ALTER TABLE t DISABLE TRIGGER USER",),
}
QUICK = ("check with a search path", "index with a search path")
UNCOPYABLE_INDEXES = {
    "index that fails later": (FAILS_LATER, "CREATE TABLE t (a int); CREATE UNIQUE INDEX ON t (a, f(a), (a + f(1)))"),
    "index that fails around its function": (
        FAILS_LATER,
        "CREATE TABLE t (a int PRIMARY KEY); CREATE INDEX ON t ((1 / coalesce(f(a), 0))) WHERE a % 2 = 0",
    ),
    "unique index and exclusion that collide later": (
        function("f(x int) RETURNS int", f"SELECT CASE WHEN {ONLY_NOW} THEN x ELSE 0 END"),
        "CREATE TABLE t (a int, EXCLUDE (f(a) WITH =)); CREATE UNIQUE INDEX ON t (f(a))",
    ),
    "index function that writes": (
        "CREATE SEQUENCE calls; CREATE TABLE t (a int)",
        unqualified("f(x int) RETURNS int", "x + 0 * nextval('calls')::int"),
        "CREATE INDEX ON t (f(a))",
    ),
}


@pytest.mark.parametrize("name", [pytest.param(name, marks=() if name in QUICK else long) for name in SCHEMAS])
def test_accepted_rows_are_not_judged_again(pair: Pair, name: str) -> None:
    pair.replicate("SET app.now = yes", *SCHEMAS[name], "INSERT INTO t VALUES (1), (2)")
    pair.replicate("TRUNCATE t", "INSERT INTO t VALUES (2), (3)")
    pair.replicate("INSERT INTO t VALUES (4)")
    query = "SET app.now = yes; SET enable_seqscan = off; SELECT a FROM t WHERE a > 0 ORDER BY a"
    assert pair.read_everywhere(query) == [(2,), (3,), (4,)]


@long
@pytest.mark.parametrize("name", UNCOPYABLE_INDEXES)
def test_a_row_that_a_copy_would_index_differently_is_undone(pair: Pair, name: str) -> None:
    pair.replicate("SET app.now = yes", *UNCOPYABLE_INDEXES[name])
    pair.active.run("INSERT INTO t VALUES (1), (2)")
    with pytest.raises(UndoneChange, match="on other replicas"):
        pair.active.store.capture()
    assert content(pair.active) == content(pair.passive)


@long
@pytest.mark.parametrize("name", UNCOPYABLE_INDEXES)
def test_such_rows_of_release_0_3_0_are_kept(pair: Pair, name: str) -> None:
    pair.replicate("SET app.now = yes", *UNCOPYABLE_INDEXES[name])
    for subject in pair:
        subject.store.apply(pack_fields([pack_fields([b"rows", b"public.t", b"(1)", b"(2)"])]))
    query = "SET app.now = yes; SET enable_seqscan = off; SELECT a FROM t WHERE a % 2 = 0 AND a > 0"
    assert pair.read_everywhere(query) == [(2,)]
    assert b"INDEX" in content(pair.passive)[0]
    assert not pair.passive.store.capture().update


@long
def test_updates_of_release_0_3_0_name_rows_by_the_text_of_the_server(pair: Pair) -> None:
    pair.replicate("""CREATE TABLE t AS SELECT '<?xml version="1.0"?><a/>'::xml, '-NaN'::float8""")
    pair.active.store.apply(pack_fields([pack_fields([b"delete", b"public.t", b"(<a/>,NaN)"])]))
    assert pair.active.run("TABLE t") == []


@long
def test_a_database_of_another_release_is_not_resumed(pair: Pair) -> None:
    store = pair.active.store
    mark = store._history.mark({}, store._fingerprint)
    store.resume(mark, None)
    mark = store._history.mark({}, "1" + store._fingerprint)  # with another number of relations
    with pytest.raises(CannotResume, match="another release"):
        store.resume(mark.rpartition(" ")[0], None)


@long
def test_constraints_and_indexes_still_judge_the_service(pair: Pair) -> None:
    pair.replicate(
        *NESTED,
        "CREATE DOMAIN d AS int NOT NULL CHECK (VALUE < 9)",
        "CREATE TABLE t (a d CHECK (a > 0), b int GENERATED ALWAYS AS (a * 2) STORED); CREATE UNIQUE INDEX ON t (f(a))",
    )
    pair.replicate("INSERT INTO t VALUES (1)")
    for value, message in (("0", "t_a_check"), ("9", "d_check"), ("NULL", "null"), ("1", "duplicate")):
        with pytest.raises(Exception, match=message):
            pair.passive.run(f"INSERT INTO t VALUES ({value})")
    assert pair.passive.run("INSERT INTO t VALUES (2) RETURNING b") == [(4,)]


NOISE = "(SELECT string_agg(md5(n::text), '') FROM generate_series(1, 75) n)"
CHANGES = {
    "key that fits in its index only with the session's compression": (
        [
            "CREATE TABLE t (a text PRIMARY KEY); CREATE TABLE u (a text UNIQUE); CREATE INDEX ON u (length(a))",
            f"SET default_toast_compression = lz4; INSERT INTO t VALUES ('a'), ({NOISE} || repeat('x', 500))",
            "INSERT INTO u TABLE t",
        ],
        "SET enable_seqscan = off; SELECT length(a) FROM t JOIN u USING (a) WHERE length(u.a) > 1",
        [(2900,)],
    ),
    "values that fit only because they were copied in compressed form": (
        [
            "CREATE TABLE s (a text, b text COMPRESSION lz4); CREATE TABLE u (a text); CREATE INDEX ON u (length(a))",
            "CREATE TABLE t (a text PRIMARY KEY, b text COMPRESSION pglz UNIQUE)",
            "ALTER TABLE t ALTER a SET STORAGE EXTERNAL; ALTER TABLE u ALTER a SET STORAGE PLAIN",
            f"INSERT INTO s VALUES ('a', 'b'), (repeat('x', 9000), {NOISE} || repeat('x', 500))",
            "INSERT INTO t TABLE s; INSERT INTO u SELECT a FROM s",
        ],
        "SET enable_seqscan = off; SELECT length(a), length(b) FROM t JOIN u USING (a) WHERE length(u.a) > 1",
        [(9000, 2900)],
    ),
    "a truncated table whose index refers to a domain": (
        [
            "CREATE TABLE m (n int); INSERT INTO m VALUES (5); CREATE TABLE t (a int)",
            "CREATE FUNCTION top() RETURNS int LANGUAGE sql STABLE AS 'SELECT max(n) FROM public.m'",
            "CREATE DOMAIN low AS int CHECK (VALUE <= top()); CREATE INDEX ON t ((a::low))",
            "INSERT INTO t VALUES (1)",
            "TRUNCATE t; INSERT INTO t VALUES (2)",
        ],
        "SELECT a, (SELECT contype FROM pg_constraint WHERE conname = 'low_check') FROM t",
        [(2, "c")],
    ),
    "different keys with the same text": (
        [
            "CREATE TABLE t (a tsquery PRIMARY KEY, b int)",
            "INSERT INTO t VALUES ('a & (b & c)', 1)",
            "INSERT INTO t VALUES ('d & (e & f)', 2), ('(d & e) & f', 2)",
            "UPDATE t SET b = b + 1",
        ],
        "SELECT sum(b) FROM t",
        [(8,)],
    ),
    "constraint that is not valid": (
        ["CREATE TABLE t AS SELECT 1 a", "ALTER TABLE t ADD CHECK (a > 1) NOT VALID"],
        "TABLE t",
        [(1,)],
    ),
    "stored value in another time zone": (
        [
            function("f(x int) RETURNS text", "SELECT to_timestamp(x)::text"),
            "CREATE TABLE t (a int, b text GENERATED ALWAYS AS (f(a)) STORED)",
            "SET TimeZone = 'Asia/Tokyo'; INSERT INTO t VALUES (0)",
        ],
        "SELECT b FROM t",
        [("1970-01-01 09:00:00+09",)],
    ),
    "table from EXPLAIN ANALYZE": (["EXPLAIN ANALYZE CREATE TABLE t AS SELECT 7"], "TABLE t", [(7,)]),
    "settings of the database and the role": (
        [
            "CREATE TABLE t (a timestamptz DEFAULT '2000-01-01 00:00+00')",
            "ALTER DATABASE site SET TimeZone = 'Asia/Tokyo'",
            "ALTER DATABASE site SET default_transaction_read_only = on",
            """ALTER ROLE CURRENT_USER SET search_path = "A, ""b", public""",
            "CREATE EXTENSION pg_trgm; SELECT show_limit(); ALTER DATABASE site SET pg_trgm.similarity_threshold = 0.5",
        ],
        "SELECT current_setting('TimeZone'), current_setting('search_path'), show_limit()",
        [("Asia/Tokyo", '"A, ""b", public', 0.5)],
    ),
    "column added to a parent": (
        [
            "CREATE TABLE p (a text NOT NULL); CREATE TABLE t (b text) INHERITS (p)",
            "ALTER TABLE t ALTER a DROP NOT NULL",
            "ALTER TABLE p ADD c text; INSERT INTO t (a, b, c) VALUES (NULL, 'b', 'c')",
        ],
        "SELECT a, b, c FROM t",
        [(None, "b", "c")],
    ),
    "lines of pg_dump in a function": (
        [function("f() RETURNS text", "SELECT '\nALTER TABLE a CLUSTER ON b;\n-- Dumped by a version 1\n'")],
        "SELECT f()",
        [("\nALTER TABLE a CLUSTER ON b;\n-- Dumped by a version 1\n",)],
    ),
    "semicolon in a name": (
        ['CREATE TABLE "a;b" AS SELECT 1', 'INSERT INTO "a;b" VALUES (2)'],
        'TABLE "a;b"',
        [(1,), (2,)],
    ),
    "dropped public schema": (["DROP SCHEMA public"], "SELECT to_regnamespace('public')", [(None,)]),
    "unlogged sequence": (
        ["CREATE UNLOGGED SEQUENCE s", "SELECT 1", "SELECT setval('s', 5, false)"],
        "SELECT last_value FROM s",
        [(5,)],
    ),
    "trigger that writes before a truncation": (
        [
            "CREATE TABLE t AS SELECT 1 a",
            function("f() RETURNS trigger", "BEGIN INSERT INTO t VALUES (TG_ARGV[0]::int); RETURN NULL; END", "plpgsql")
            + "; ALTER FUNCTION f VOLATILE; CREATE TRIGGER z BEFORE TRUNCATE ON t EXECUTE FUNCTION f(2);"
            " CREATE TRIGGER a AFTER TRUNCATE ON t EXECUTE FUNCTION f(3)",
            "INSERT INTO t VALUES (4); TRUNCATE t; INSERT INTO t VALUES (5); TRUNCATE t",
        ],
        "TABLE t",
        [(3,)],
    ),
}


@pytest.mark.parametrize("name", [pytest.param(name, marks=() if "EXPLAIN" in name else long) for name in CHANGES])
def test_a_change_comes_back_unaltered(pair: Pair, name: str) -> None:
    requests, query, rows = CHANGES[name]
    for request in requests:
        assert pair.replicate(request).update or request == "SELECT 1"
        assert pair.active.store.capture().update == b""
    assert pair.read_everywhere(query) == rows


@long
def test_a_state_and_a_dump_replace_the_settings(pair: Pair, tmp_path: Path) -> None:
    before = content(pair.active)
    pair.replicate("ALTER DATABASE site SET work_mem = '7MB'; COMMENT ON DATABASE site IS 'it''s 100%'")
    pair.active.store.dump(tmp_path / "dump")
    pair.passive.store.take_state(iter(before))
    assert content(pair.passive) == before
    pair.passive.store.load(tmp_path / "dump")
    assert content(pair.passive) == content(pair.active) != before


def test_a_request_reserves_sequence_values_like_a_new_connection(pair: Pair) -> None:
    pair.replicate("CREATE SEQUENCE s CACHE 10")
    assert pair.active.run("SELECT nextval('s')") == [(1,)]
    pair.passive.store.apply(pair.active.store.capture().update)
    assert pair.active.run("SELECT nextval('s')") == pair.passive.run("SELECT nextval('s')") == [(11,)]


def test_a_sequence_is_followed_while_it_is_unused_and_when_that_changes(pair: Pair) -> None:
    pair.replicate("CREATE SEQUENCE a; CREATE UNLOGGED SEQUENCE b; CREATE TABLE t (id serial)")
    query = " UNION ALL ".join(f"SELECT last_value + is_called::int FROM {name}" for name in ("a", "b", "t_id_seq"))
    for statement, next_values in (
        ("SELECT setval('a', 5, false)", [5, 1, 1]),
        ("SELECT nextval('a'), setval('b', 7, false)", [6, 7, 1]),
        ("INSERT INTO t DEFAULT VALUES; SELECT nextval('b')", [6, 8, 2]),
        ("SELECT setval('a', 5, false)", [5, 8, 2]),
        ("TRUNCATE t RESTART IDENTITY", [5, 8, 1]),
        ("SELECT nextval('a'); SELECT setval('a', 3, false)", [3, 8, 1]),
    ):
        pair.replicate(statement)
        assert [value for (value,) in pair.passive.run(query)] == next_values, statement


def test_reserved_values_are_forgotten_if_a_sequence_returns_to_its_position(pair: Pair) -> None:
    pair.replicate("CREATE SEQUENCE s CACHE 10", "SELECT nextval('s')")
    pair.active.run("SELECT setval('s', 1, false)", "SELECT nextval('s')")
    assert not pair.active.store.capture().update
    assert pair.active.run("SELECT nextval('s')") == pair.passive.run("SELECT nextval('s')") == [(11,)]


REFUSALS = {
    "cannot read back": ("CREATE TABLE t (a regproc)", "INSERT INTO t VALUES ('abs(int)'::regprocedure)"),
    "hash of an enum": ("CREATE TYPE e AS ENUM ('a')", "CREATE TABLE t (a e[]) PARTITION BY HASH (a)"),
    "used as a type": (
        "CREATE TABLE p (); CREATE TABLE t (b int) INHERITS (p)",
        "ALTER TABLE p ADD a int; CREATE TABLE u (c t)",
    ),
    "cannot be restored": ("SELECT 1", "CREATE DOMAIN pg_temp.d AS int; CREATE TABLE t (a pg_temp.d)"),
    "public.t is missing": ("CREATE EXTENSION tcn; CREATE TABLE t ()", "ALTER EXTENSION tcn ADD TABLE t"),
}


@pytest.mark.parametrize("cause", [pytest.param(cause, marks=() if "read" in cause else long) for cause in REFUSALS])
def test_a_change_that_would_not_come_back_is_refused(pair: Pair, cause: str) -> None:
    accepted, refused = REFUSALS[cause]
    pair.replicate(accepted)
    pair.active.run(refused)
    with pytest.raises(UnsupportedChange, match=cause):
        pair.active.store.capture()


@long
@pytest.mark.parametrize(
    ("kind", "value"),
    [
        ("timestamp(0)", "'294276-12-31 23:59:59.9'"),
        ("timetz", "'12:00+00'::timetz AT TIME ZONE 'UTC+20'"),
        ("json", "json_build_array(nested(99))"),
        ("jsonb[]", "ARRAY[nested(99)::jsonb]"),
    ],
)
def test_a_value_that_the_server_prints_but_cannot_read_is_refused(pair: Pair, kind: str, value: str) -> None:
    deepest = """
        DECLARE depth int := 0; step int := 1 << 17; BEGIN
            WHILE step > 0 LOOP
                BEGIN
                    PERFORM (repeat('[', depth + step) || repeat(']', depth + step))::json;
                    depth := depth + step;
                EXCEPTION WHEN statement_too_complex THEN END;
                step := step / 2;
            END LOOP;
            RETURN repeat('[', depth - margin) || repeat(']', depth - margin);
        END
    """
    pair.replicate(function("nested(margin int) RETURNS json", deepest, "plpgsql"), f"CREATE TABLE t (a {kind})")
    pair.active.run(f"INSERT INTO t VALUES ({value})")
    with pytest.raises(UnsupportedChange, match="cannot read back"):
        pair.active.store.capture()


@long
@pytest.mark.parametrize("columns", ["a citext PRIMARY KEY", "a citext NOT NULL UNIQUE", "a citext"])
def test_applying_reads_each_row_a_fixed_number_of_times(pair: Pair, columns: str) -> None:
    """The update has several records for the table."""
    row_count = 20_000
    pair.replicate(f"CREATE EXTENSION citext; CREATE TABLE t ({columns}, b text)")
    pair.replicate(f"INSERT INTO t SELECT n::text, repeat('x', 60) FROM generate_series(1, {row_count}) n")
    pair.active.run("UPDATE t SET b = 'y'")
    update = pair.active.store.capture().update
    assert len(unpack_fields(update)) > 5

    def rows_read() -> int:
        pair.passive.store._session.query("SELECT pg_stat_force_next_flush()")
        query = "SELECT seq_tup_read + coalesce(idx_tup_fetch, 0) FROM pg_stat_user_tables WHERE relname = 't'"
        return int(pair.passive.store._session.query(query)[0][0])

    before = rows_read()
    pair.passive.store.apply(update)
    assert row_count <= rows_read() - before <= 2 * row_count


@long
def test_updates_of_release_0_2_0_name_rows_whose_generated_columns_were_computed_again(pair: Pair) -> None:
    pair.replicate("CREATE TABLE t (a int, b int GENERATED ALWAYS AS (a) STORED); INSERT INTO t VALUES (1), (1), (2)")
    pair.active.store.apply(pack_fields([pack_fields([b"delete", b"public.t", b"(1,99)"])]))
    assert pair.active.run("SELECT * FROM t ORDER BY a") == [(1, 1), (2, 2)]


@long
def test_states_of_release_0_2_0_may_contain_the_triggers_of_the_store(pair: Pair) -> None:
    schema = (
        b'CREATE TABLE public."a;b" (a int); CREATE TRIGGER spare_capture_row AFTER INSERT OR DELETE OR UPDATE'
        b' ON public."a;b" FOR EACH ROW EXECUTE FUNCTION spare_capture.log_row();'
    )
    for subject in pair:
        subject.store.take_state(iter([pack_fields([b"schema", schema])]))
    pair.replicate('INSERT INTO "a;b" VALUES (1)')
    assert pair.read_everywhere('TABLE "a;b"') == [(1,)]


def test_a_state_or_an_update_that_fails_leaves_the_content_and_its_constraints(pair: Pair, tmp_path: Path) -> None:
    """The live database is then the last copy, and is dumped by a store that was never opened."""
    pair.replicate("CREATE TABLE t (a text CHECK (a <> '')); INSERT INTO t VALUES ('kept')")
    store, state = pair.active.store, content(pair.active)
    damaged = pack_fields([b"rows", b"public.t", b"(secret,value)"])
    with pytest.raises(StoreError, match=r"site: InvalidTextRepresentation$"):
        store.apply(pack_fields([pack_fields([b"delete", b"public.t", b"(kept)"]), damaged]))
    with pytest.raises(StoreError):
        store.take_state(iter([state[0], damaged]))
    with closing(postgresql.make_store("other", pair.active.options)) as unopened:
        unopened.dump(tmp_path / "dump")
    dump = (tmp_path / "dump").read_text()
    assert "\nkept\n" in dump
    assert "CONSTRAINT t_a_check" in dump
    assert "spare_capture" not in dump


def test_a_flush_syncs_the_log_and_is_no_change(pair: Pair) -> None:
    pair.active.run("SELECT pg_logical_emit_message(true, 'a', 'b')")
    [(committed,)] = pair.active.run("SELECT pg_current_wal_insert_lsn()")
    pair.active.store.flush()
    assert pair.active.run(f"SELECT pg_current_wal_flush_lsn() > '{committed}'") == [(True,)]
    assert pair.active.store.capture() == Change(b"", b"")
