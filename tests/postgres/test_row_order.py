"""Rows are sorted, and statements refused, by what the server has parsed and not by how they are spelled."""

import pytest

from exec_wrapper.stores.fields import pack_fields
from exec_wrapper.stores.postgresql.rows import row_records
from tests.postgres.conftest import rows, sqlstate, use_copies, value

pytestmark = pytest.mark.db

SCHEMA = """
CREATE TABLE games AS SELECT 1 id;
CREATE TABLE scores (name text, points int, game int DEFAULT 1);
INSERT INTO scores VALUES ('max', 7), ('ann', 5), ('zoe', 9);
CREATE FUNCTION ranking(int) RETURNS SETOF text LANGUAGE sql AS 'SELECT name FROM scores ORDER BY points DESC';
CREATE FUNCTION listed(int) RETURNS SETOF text LANGUAGE plpgsql
AS 'BEGIN PERFORM FROM games; RETURN QUERY SELECT ranking($1); PERFORM FROM games; END';
CREATE OPERATOR ### (RIGHTARG = int, FUNCTION = ranking);
CREATE VIEW best AS SELECT name FROM scores ORDER BY points DESC;
CREATE VIEW "a {view}" AS TABLE best;
CREATE VIEW called AS SELECT ranking(id) FROM games;
CREATE VIEW plain AS TABLE scores;
CREATE MATERIALIZED VIEW stored AS TABLE best;
CREATE MATERIALIZED VIEW heap AS TABLE plain;
"""
DESCENT = """
    WITH RECURSIVE first AS (SELECT name, points FROM scores WHERE points = 9),
    steps AS (TABLE first {} SELECT s.name, s.points FROM scores s JOIN steps ON s.points = steps.points - 2)
"""
RANKED = [
    "SELECT ranking(id) FROM games",
    "SELECT r FROM games, ranking(id) r",
    "SELECT listed(id), id FROM games ORDER BY id",
    "SELECT r FROM games CROSS JOIN LATERAL ROWS FROM (listed(id)) r",
    "SELECT ### id FROM games",
    "SELECT \"unnest\"('{zoe,max,ann}'::text[]) FROM games",
    "SELECT jsonb_path_query('[\"zoe\", \"max\", \"ann\"]', '$[*]') #>> '{}' FROM games",
    "SELECT x FROM games, xmltable('/a/b' PASSING '<a><b>zoe</b><b>max</b><b>ann</b></a>' COLUMNS x text PATH '.')",
    'TABLE "a {view}"',
    'TABLE U&"b\\0065st"',
    "TABLE called",
    "TABLE stored",
    "VALUES ('zoe'), ('max'), ('ann')",
    "WITH a AS (TABLE best) SELECT * FROM (TABLE a) b",
    "SELECT name, rank() OVER w FROM scores WINDOW w AS (ORDER BY points DESC)",
    'SELECT name, game AS ":resjunk" FROM scores ORDER BY 2, points DESC',
    "SELECT name, points FROM scores ORDER BY points USING >",
    "SELECT 'zoe' FROM games UNION ALL SELECT 'max' UNION ALL SELECT 'ann'",
    DESCENT.format("UNION") + "TABLE steps",
    DESCENT.format("UNION ALL") + "SELECT name FROM steps, games",
]
OPEN = [
    "TABLE scores",
    "TABLE plain",
    "TABLE heap",
    'SELECT name AS best, 1 AS ordinality, 2 AS ") :sortClause (" FROM scores',
    "SELECT name FROM scores WHERE name IN (TABLE best)",
    "SELECT name FROM scores, lower(name)",
    "WITH a AS (TABLE scores) TABLE a",
    "UPDATE scores SET game = 1 RETURNING name",
    DESCENT.format("UNION") + "SELECT name FROM steps JOIN scores USING (name)",
    "TABLE best UNION TABLE best",
]


def _names(db, query, **options) -> str:
    return " ".join(row[0] for row in db.execute(query, **options))


def _copied(db, statement) -> str:
    with db.cursor().copy(statement) as copy:
        return " ".join(row[0] for row in copy.rows())


def test_a_stated_order_is_kept_and_an_open_one_is_the_same_on_all_replicas(db):
    db.execute(SCHEMA)
    for query, wanted in (dict.fromkeys(RANKED, "zoe max ann") | dict.fromkeys(OPEN, "ann max zoe")).items():
        found = [_names(db, query), _names(db, query, prepare=True), _copied(db, f"COPY ({query}) TO STDOUT")]
        assert found == [wanted] * 3, query
    assert _names(db, "SELECT s.*, 1 FROM scores s ORDER BY (s.game)") == "ann max zoe"
    assert _copied(db, 'COPY scores TO STDIN ("header")') == "name ann max zoe"
    assert _copied(db, "COPY scores TO STDOUT (HEADER off) -- header") == "ann max zoe"
    for query, wanted in ((RANKED[0], "zoe max ann"), (OPEN[0], "ann max zoe")):
        db.execute(f"PREPARE p AS {query}; DECLARE c CURSOR WITH HOLD FOR {query}")
        assert [_names(db, one) for one in ("EXECUTE p", "EXECUTE p", "FETCH ALL c")] == [wanted] * 3
        db.execute("DEALLOCATE p")
        db.execute("CLOSE c")
    with db.transaction():
        db.execute("CREATE TEMP VIEW fresh AS TABLE best; DECLARE s SCROLL CURSOR FOR TABLE scores")
        assert _names(db, "TABLE fresh") == "zoe max ann"
        assert rows(db, "FETCH ALL s") == rows(db, "FETCH BACKWARD ALL s")[::-1]
        db.execute("DROP VIEW fresh")
    assert "Identifier" not in str(rows(db, "EXPLAIN (VERBOSE, COSTS OFF) TABLE scores"))


SORTED_VIEWS = [
    "SELECT * FROM t ORDER BY n DESC",
    'SELECT pad AS ":resjunk", n AS "a {%s}", nullif(n % 3, 0) FROM t ORDER BY 3 NULLS FIRST, 2 DESC',
    "SELECT pad, n FROM m0 WHERE n > 5",
    "WITH a AS (TABLE t ORDER BY n) SELECT pad, n FROM (TABLE a) b",
    "SELECT n, md5(n::text)::varchar FROM t ORDER BY 2 USING ~>~, pad",
    "SELECT n, rank() OVER (ORDER BY n DESC) FROM t",
    "SELECT ARRAY[n] FROM t UNION SELECT ARRAY[-n] FROM t ORDER BY 1",
    "SELECT pad FROM t ORDER BY n DESC",
]
UNEVEN_ROWS = """
    CREATE TABLE t AS SELECT n, repeat('x', n * 7919 % 1500) pad FROM generate_series(1, 120) n
    UNION ALL SELECT 0, string_agg(md5(n::text), '') FROM generate_series(1, 200) n;
"""


@pytest.mark.long
def test_copies_of_a_materialized_view_have_its_order(replicas, db):
    db.execute(
        UNEVEN_ROWS
        + "".join(f"CREATE MATERIALIZED VIEW m{at} AS {query};" for at, query in enumerate(SORTED_VIEWS))
        + "CREATE FUNCTION f(int) RETURNS int IMMUTABLE LANGUAGE plpgsql AS 'BEGIN RETURN -$1; END';"
        "CREATE INDEX ON m0 (f(n)); CREATE UNIQUE INDEX i ON m0 (n); ALTER MATERIALIZED VIEW m0 CLUSTER ON i"
    )
    db.execute("UPDATE t SET n = -1 WHERE n = 1; REFRESH MATERIALIZED VIEW m0")
    queries = [f"TABLE m{at}" for at in range(len(SORTED_VIEWS))]
    filled = [rows(db, query) for query in queries]
    assert filled[0] == rows(db, SORTED_VIEWS[0])
    use_copies(replicas)
    for query, wanted in zip(queries, filled, strict=True):
        assert rows(db, query) == wanted, query
    replicas.do(replicas.adapters[0]._store.schema.reorder, b"m0")
    replicas.do(replicas.restart)
    assert value(db, "TABLE m0 LIMIT 1") == 120
    db.execute("DELETE FROM t WHERE n = 7; REFRESH MATERIALIZED VIEW CONCURRENTLY m0; SET enable_seqscan = off")
    assert rows(db, "SELECT n FROM m0 WHERE f(n) IN (-7, -8)") == [(8,)]


@pytest.mark.long
def test_unusual_materialized_views_have_the_same_order_in_all_copies(replicas, db):
    db.execute(f"""{UNEVEN_ROWS}
        CREATE MATERIALIZED VIEW long_key AS TABLE t ORDER BY pad;
        CREATE MATERIALIZED VIEW untoasted AS SELECT n::text FROM t ORDER BY 1;
        ALTER MATERIALIZED VIEW untoasted ALTER n SET STORAGE PLAIN;
        CREATE MATERIALIZED VIEW hidden AS SELECT FROM t ORDER BY n;
        CREATE MATERIALIZED VIEW joined AS SELECT n, u.pad FROM long_key JOIN t u USING (n);
        CREATE MATERIALIZED VIEW tied AS SELECT pad, n % 2 FROM t ORDER BY 2;
        CREATE TYPE pair AS (n int); CREATE MATERIALIZED VIEW composite AS SELECT ROW(n)::pair FROM t ORDER BY 1;
        ALTER TYPE pair ADD ATTRIBUTE j json;
        CREATE MATERIALIZED VIEW called AS SELECT * FROM generate_series(0, 120);
        CREATE MATERIALIZED VIEW listed AS VALUES (1), (2);
        CREATE MATERIALIZED VIEW unfilled AS TABLE t ORDER BY n WITH NO DATA""")
    names = ("long_key", "untoasted", "hidden", "joined", "tied", "composite", "called")
    filled = [rows(db, "TABLE " + name) for name in names]
    assert filled[0] == rows(db, "TABLE t ORDER BY pad")
    use_copies(replicas)
    assert [rows(db, "TABLE " + name) for name in names] == filled


@pytest.mark.long
def test_replicas_agree_on_the_order_of_a_materialized_view_after_every_change(replicas, db):
    define = "CREATE OR REPLACE FUNCTION f(n int) RETURNS int IMMUTABLE LANGUAGE plpgsql AS 'BEGIN RETURN {}; END';"
    db.execute(f"""{UNEVEN_ROWS} {define.format("n")} CREATE VIEW v AS TABLE t;
        CREATE MATERIALIZED VIEW m AS TABLE v; CREATE UNIQUE INDEX ON m (n); CREATE INDEX ON m (f(n))""")
    for change, is_fresh in (
        ("CREATE OR REPLACE VIEW v AS TABLE t ORDER BY -n", False),
        ("UPDATE t SET pad = '' WHERE n % 7 = 1; REFRESH MATERIALIZED VIEW CONCURRENTLY m", False),
        ("REFRESH MATERIALIZED VIEW m", True),
        (define.format("1 / (n % 2)"), True),
        ("DROP INDEX m_f_idx; CREATE OR REPLACE VIEW v AS TABLE t ORDER BY pad", False),
        ("REFRESH MATERIALIZED VIEW m", True),
    ):
        db.execute(change)
        filled = rows(db, "TABLE m")
        assert not is_fresh or [pad for _, pad in filled] == [pad for (pad,) in rows(db, "SELECT pad FROM v")]
        use_copies(replicas)
        assert rows(db, "TABLE m") == filled, change


TIED_VIEWS = {
    "SELECT name FROM scores ORDER BY points DESC": "zoe bob eve max ann",
    "SELECT name || '', '1'::json FROM scores GROUP BY name ORDER BY sum(points) DESC": "zoe bob eve max ann",
    "SELECT name, rank() OVER (PARTITION BY game ORDER BY game, points) FROM scores": "ann bob eve max zoe",
    'TABLE "a {view}"': "zoe bob eve max ann",
    "WITH a AS (SELECT 1 / (game - 1), * FROM scores ORDER BY points) SELECT name FROM a": "ann bob eve max zoe",
    "SELECT name FROM scores ORDER BY points LIMIT 3": "ann bob eve",
    "SELECT DISTINCT ON (points) name FROM scores ORDER BY points": "ann bob zoe",
    "SELECT left(name, 0) FROM (TABLE scores ORDER BY points FETCH FIRST 2 ROWS WITH TIES) s": " " * 3,
    "SELECT unnest(ARRAY[name, '-']), name FROM scores WHERE points = 7 ORDER BY game": "bob - eve - max -",
}


@pytest.mark.long
def test_replicas_whose_files_differ_agree_on_the_ties_of_a_key_that_a_view_does_not_store(replicas, db):
    db.execute(SCHEMA + "INSERT INTO scores VALUES ('eve', 7), ('bob', 7)")
    replicas.do(replicas.rotate)
    for command in ("CREATE MATERIALIZED VIEW m{} AS {};", "REFRESH MATERIALIZED VIEW m{};"):
        db.execute("".join(command.format(*view) for view in enumerate(TIED_VIEWS)))
        assert not replicas.differences
        assert {query: _names(db, f"TABLE m{at}") for at, query in enumerate(TIED_VIEWS)} == TIED_VIEWS


@pytest.mark.long
@pytest.mark.parametrize(("order", "wanted"), [("name DESC", "d c a"), ("upper(name)", "a c d")])
def test_concurrent_refreshes_of_release_0_3_0_give_one_order_however_they_are_batched(replicas, db, order, wanted):
    db.execute(f"CREATE MATERIALIZED VIEW m AS SELECT * FROM unnest('{{b,c}}'::text[]) name ORDER BY {order}")

    def replay(store, is_batched):
        for kind, row in ((b"rows", b"(d)"), (b"delete", b"(b)"), (b"rows", b"(a)")):
            (store.defer if is_batched else store.apply)(pack_fields(list(row_records(kind, "public.m", [row]))))
        store.apply(b"")

    for at, one in enumerate(replicas.adapters):
        replicas.do(replay, one._store, at == 0)
    assert _names(db, "TABLE m") == wanted


def test_only_built_in_objects_are_refused_however_they_are_named(db):
    db.execute("""
        CREATE TABLE pg_stat_history (pg_locks int); CREATE TABLE public.pg_stats (x int); CREATE TABLE setseed (x int);
        CREATE FUNCTION public.txid_current() RETURNS int LANGUAGE plpgsql AS 'BEGIN RETURN 7; END';
        CREATE TABLE lo_import (x int); CREATE VIEW activity AS SELECT pid FROM pg_stat_replication""")
    assert rows(db, "SELECT pg_locks AS pg_stats_total FROM pg_stat_history, public.pg_stats") == []
    assert value(db, "SELECT public.txid_current()") == 7
    for query in (
        'TABLE "pg_locks"',
        "TABLE activity",
        "SELECT lo_create(0)",
        "TABLE pg_stats",
        "TABLE pg_statio_user_tables",
        'SELECT "txid_current"()',
        "COPY (SELECT setseed(0)) TO STDOUT",
        "ALTER TABLE setseed ADD y bigint DEFAULT txid_current()",
    ):
        assert sqlstate(db, query) == "0A000", query


def test_a_union_all_keeps_the_order_of_its_branches_and_sorts_each(replicas, db):
    both = "SELECT n FROM t UNION ALL SELECT 0 UNION ALL (SELECT n FROM t ORDER BY n DESC)"
    db.execute(f"CREATE TABLE t (n int); INSERT INTO t VALUES (2), (1); CREATE VIEW v AS {both}")
    replicas.do(replicas.rotate)
    for query, expected in {
        both: [1, 2, 0, 2, 1],
        "SELECT n FROM v WHERE n < 9": [1, 2, 0, 2, 1],
        f"WITH w AS ({both}) TABLE w": [1, 2, 0, 2, 1],
        "SELECT DISTINCT n, 1 FROM t UNION ALL SELECT n, count(*) FROM t GROUP BY n": [1, 2, 1, 2],
        "SELECT n, to_json(n) FROM t UNION ALL SELECT max(n), NULL FROM t": [1, 2, 2],
        "SELECT n FROM (TABLE t UNION ALL TABLE t) u JOIN t USING (n)": [1, 1, 2, 2],
    }.items():
        assert [row[0] for row in rows(db, query)] == expected, query
