"""Statements whose results depend on a connection or on a replica's files give what PostgreSQL alone gives."""

import pytest

from tests.postgres.conftest import rows, sqlstate, value

pytestmark = pytest.mark.db


def test_a_sequence_with_a_cache_skips_no_values_and_repeats_none(replicas, db):
    db.execute("CREATE SEQUENCE s CACHE 10")
    replicas.before_request = replicas.rotate
    assert [value(db, f"SELECT {call}('s')") for call in ("nextval", "nextval", "currval")] == [1, 2, 2]
    db.execute("SELECT nextval('s'), setval('s', 5, false)")
    assert value(db, "SELECT nextval('s')") == 5
    db.execute("BEGIN; SELECT nextval('s'); ALTER SEQUENCE s RESTART; SELECT nextval('s'); ROLLBACK")
    assert value(db, "SELECT nextval('s')") > 6


def test_a_key_whose_type_has_an_implicit_cast_can_be_updated(replicas, db):
    db.execute("""CREATE TYPE mood AS ENUM ('a', 'b'); CREATE CAST (mood AS text) WITH INOUT AS IMPLICIT;
        CREATE FUNCTION f(mood) RETURNS mood IMMUTABLE LANGUAGE plpgsql AS 'BEGIN RETURN $1; END';
        CREATE TABLE t (m mood PRIMARY KEY); CREATE INDEX ON t (f(m)); INSERT INTO t VALUES ('a')""")
    db.execute("UPDATE t SET m = 'b'")
    replicas.do(replicas.rotate)
    assert rows(db, "TABLE t") == [("b",)]


def test_a_prepared_statement_outlives_its_table(db):
    db.execute('CREATE TABLE t (a int); PREPARE "a b" (int) AS SELECT a + $1 FROM t')
    db.execute("DROP TABLE t")
    assert sqlstate(db, 'EXECUTE "a b" (1)') == "42P01"
    db.execute("CREATE TABLE t AS SELECT 2 a")
    assert value(db, 'EXECUTE "a b" (1)') == 3


@pytest.mark.parametrize(("encoding", "word"), [("LATIN1", "süß"), pytest.param("SJIS", "表a", marks=pytest.mark.long)])
def test_only_a_prepare_that_has_run_is_kept_in_any_encoding(replicas, encoding, word):
    with replicas.connect(client_encoding=encoding) as db:
        assert sqlstate(db, f"SELECT '{word}'; PREPARE q AS SELECT '{word}'; PREPARE q AS SELECT 'second'") == "42P05"
        db.execute("""DO $$ BEGIN EXECUTE 'PREPARE U&"r" AS SELECT 1; PREPARE r AS SELECT 2';
            EXCEPTION WHEN duplicate_prepared_statement THEN END $$""")
        replicas.do(replicas.rotate)
        assert [value(db, "EXECUTE q"), value(db, "EXECUTE r")] == [word, 1]


def test_a_transaction_that_has_only_read_is_still_read_write(db):
    for statement in ("BEGIN", "SELECT 1", "SAVEPOINT a", "SET TRANSACTION READ WRITE", "COMMIT"):
        db.execute(statement)
    assert value(db, "SELECT current_setting('transaction_read_only')") == "off"


@pytest.mark.long
def test_replicas_come_to_agree_on_the_order_of_a_table_that_a_statement_does_not_name(replicas, db):
    db.execute("""CREATE TABLE parent (a int) PARTITION BY LIST (a); CREATE TABLE child PARTITION OF parent DEFAULT;
        CREATE VIEW shown AS TABLE parent; CREATE FUNCTION first() RETURNS int RETURN (TABLE shown LIMIT 1);
        INSERT INTO parent VALUES (2), (1); PREPARE ask AS SELECT first()""")
    replicas.do(replicas.rotate)
    assert rows(db, "EXECUTE ask") == [(1,)]
    assert replicas.differences.pop()


@pytest.mark.long
def test_replicas_come_to_agree_on_the_order_of_a_system_catalog(replicas, db):
    db.execute("CREATE TYPE e AS ENUM ('x', 'b'); ALTER TYPE e RENAME VALUE 'x' TO 'a'")
    replicas.do(replicas.rotate)
    assert value(db, "SELECT string_agg(enumlabel, '') FROM pg_enum") == "ab"
    assert replicas.differences.pop()
    replicas.do(replicas.restart)
    db.execute("CREATE TABLE t (a e)")
    assert sqlstate(db, "ALTER TABLE t DISABLE TRIGGER ALL") == "0A000"


@pytest.mark.long
def test_replicas_agree_on_the_tables_that_analyze_skips(replicas, db):
    db.execute("CREATE TABLE t (); CREATE TABLE u (); CREATE ROLE guest ROLE app")
    replicas.do(replicas.reload)
    db.execute("SET ROLE guest")
    warnings = []
    db.add_notice_handler(lambda notice: warnings.append(notice.message_primary))
    db.execute("ANALYZE")
    db.execute("ANALYZE u, t")
    names = [text.split('"')[1] for text in warnings]
    assert {"pg_authid", "pg_database", "t", "u"} <= set(names[:-2])
    # Sorted as protocol messages, which begin with their length. The wording depends on the server's version.
    assert warnings[:-2] == sorted(warnings[:-2], key=lambda text: (len(text), text))
    assert names[-2:] == ["u", "t"]


@pytest.mark.long
def test_the_threshold_of_pg_trgm_belongs_to_its_session(replicas, db):
    db.execute("CREATE EXTENSION pg_trgm")
    db.execute("SELECT set_limit(0.5)")
    replicas.do(replicas.rotate)
    with replicas.connect() as other:
        assert [value(one, "SHOW pg_trgm.similarity_threshold") for one in (db, other)] == ["0.5", "0.3"]
