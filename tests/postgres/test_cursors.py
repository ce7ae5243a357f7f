"""The proxy answers for a cursor WITH HOLD with that cursor's rows, or with an error."""

import psycopg
import pytest

from tests.postgres.conftest import rows, sqlstate, value

pytestmark = pytest.mark.db


def test_a_row_that_cannot_be_sent_fails_the_fetch_and_nothing_else(db):
    db.execute("CREATE TABLE t AS SELECT chr(8364) a; SET client_encoding = LATIN1")
    db.execute("BEGIN; DECLARE bad CURSOR WITH HOLD FOR TABLE t; DECLARE good CURSOR WITH HOLD FOR SELECT 1")
    db.execute("COMMIT; INSERT INTO t VALUES ('b')")
    assert value(db, "SELECT count(*) FROM t") == 2
    with pytest.raises(psycopg.NotSupportedError, match="has no equivalent"):
        db.execute("FETCH ALL bad")
    assert value(db, "FETCH good") == 1
    db.execute("CLOSE bad")


def test_a_name_is_in_use_until_its_cursor_is_closed(db):
    db.execute("DECLARE c CURSOR WITH HOLD FOR SELECT 1")
    db.execute("BEGIN")
    assert sqlstate(db, 'DECLARE "c" CURSOR FOR SELECT 2') == "42P03"
    assert db.execute("COMMIT").statusmessage == "ROLLBACK"
    assert value(db, "FETCH c") == 1
    db.execute("CLOSE ALL; DECLARE c CURSOR WITH HOLD FOR SELECT 3")
    assert value(db, "FETCH c") == 3


def test_a_held_cursor_fails_rather_than_give_rows_of_another_format_or_cursor(db):
    db.execute("DECLARE c CURSOR WITH HOLD FOR SELECT date '2020-01-02'; DECLARE d CURSOR WITH HOLD FOR SELECT 1")
    db.execute("SET DateStyle = German")
    assert (sqlstate(db, "FETCH c"), value(db, "FETCH d")) == ("0A000", 1)
    db.execute("RESET DateStyle")
    opening = "DO $$ DECLARE d refcursor := 'd'; BEGIN OPEN d FOR SELECT 2; END $$"
    for statement, cursor in (("SET LOCAL client_encoding = LATIN1", "c"), (opening, "d")):
        db.execute(f"BEGIN; {statement}")
        assert sqlstate(db, f"FETCH {cursor}") == "0A000"
        db.execute("ROLLBACK")
    assert str(value(db, "FETCH c")) == "2020-01-02"


def test_the_views_of_a_session_include_what_the_proxy_keeps(connect):
    db = connect()
    db.execute("DECLARE held CURSOR WITH HOLD FOR SELECT 1; PREPARE own AS SELECT 1")
    db.pgconn.prepare(b"driver", b"SELECT $1::int")
    db.execute("BEGIN; DECLARE open CURSOR FOR SELECT 1")
    assert rows(db, "SELECT name, is_holdable FROM pg_cursors ORDER BY 1") == [("held", True), ("open", False)]
    assert rows(db, "SELECT name, parameter_types::text, from_sql FROM pg_prepared_statements ORDER BY 1") == [
        ("driver", "{integer}", False),
        ("own", "{}", True),
    ]
