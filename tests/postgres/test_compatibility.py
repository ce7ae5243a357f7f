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


def test_a_prepared_statement_outlives_its_table(db):
    db.execute('CREATE TABLE t (a int); PREPARE "a b" (int) AS SELECT a + $1 FROM t')
    db.execute("DROP TABLE t")
    assert sqlstate(db, 'EXECUTE "a b" (1)') == "42P01"
    db.execute("CREATE TABLE t AS SELECT 2 a")
    assert value(db, 'EXECUTE "a b" (1)') == 3


def test_a_transaction_that_has_only_read_is_still_read_write(db):
    for statement in ("BEGIN", "SELECT 1", "SAVEPOINT a", "SET TRANSACTION READ WRITE", "COMMIT"):
        db.execute(statement)


@pytest.mark.long
def test_replicas_come_to_agree_on_the_order_of_a_table_that_a_statement_does_not_name(replicas, db):
    db.execute("""CREATE TABLE parent (a int) PARTITION BY LIST (a); CREATE TABLE child PARTITION OF parent DEFAULT;
        CREATE VIEW shown AS TABLE parent; CREATE FUNCTION first() RETURNS int RETURN (TABLE shown LIMIT 1);
        INSERT INTO parent VALUES (2), (1); PREPARE ask AS SELECT first()""")
    replicas.do(replicas.rotate)
    assert rows(db, "EXECUTE ask") == [(1,)]
    assert replicas.differences.pop()
