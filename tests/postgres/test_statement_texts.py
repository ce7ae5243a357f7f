"""A text keeps the meaning that it had when it was sent, although the replicas get it in parts or parse it again."""

import psycopg
import pytest
from psycopg.pq import TransactionStatus

from tests.postgres.conftest import rows, sqlstate, value

pytestmark = pytest.mark.db
ESCAPES = "SET standard_conforming_strings = off"


def test_a_syntax_error_prevents_all_transactions_of_its_query(connect):
    db, text = connect(), "BEGIN; INSERT INTO t VALUES ('é'); COMMIT; SELEC"
    db.execute("CREATE TABLE t (a text)")
    with pytest.raises(psycopg.errors.SyntaxError) as caught:
        db.execute(text)
    assert int(caught.value.diag.statement_position) == text.index("SELEC") + 1
    assert db.info.transaction_status == TransactionStatus.IDLE
    db.execute("BEGIN; INSERT INTO t VALUES ('kept'); SAVEPOINT s")
    assert sqlstate(db, "COMMIT; SELEC") == "42601"
    assert db.info.transaction_status == TransactionStatus.INERROR
    assert sqlstate(db, "ROLLBACK TO s; COMMIT; TABLE missing") == "42P01"
    assert rows(db, "TABLE t") == [("kept",)]


def test_a_query_is_split_with_the_current_meaning_of_backslashes(connect):
    db = connect()
    db.execute("CREATE TABLE t (a text)")
    db.execute(f"BEGIN; {ESCAPES}")
    for _ in range(2):
        db.execute(r"INSERT INTO t VALUES ('\'; COMMIT; '); COMMIT; SELECT")
    db.execute("RESET ALL")
    db.execute(f"BEGIN; {ESCAPES}")
    db.execute("ROLLBACK")
    assert db.info.parameter_status("standard_conforming_strings") == "on"
    db.execute(r"INSERT INTO t VALUES ('\'); COMMIT; SELECT ''")
    assert sorted(rows(db, "TABLE t")) == [("'; COMMIT; ",), ("'; COMMIT; ",), ("\\",)]


@pytest.mark.parametrize(("change", "text"), [(ESCAPES, r"a\n"), ("SET client_encoding = LATIN1", "é")])
def test_a_text_is_refused_once_its_meaning_has_changed(db, change, text):
    db.pgconn.prepare(b"q", f"SELECT '{text}'".encode())
    assert sqlstate(db, f"{change}; COMMIT; SELECT '{text}'") == "0A000"
    assert db.pgconn.exec_prepared(b"q", []).error_field(ord("C")) == b"0A000"
    db.execute("RESET ALL")
    assert db.pgconn.exec_prepared(b"q", []).get_value(0, 0) == text.encode()


def test_prepare_fixes_the_result_type(connect):
    db, other = connect(), connect()
    db.execute('CREATE TABLE t AS SELECT 1 a; PREPARE "q é" AS SELECT * FROM t WHERE a = $1::int')
    other.execute("ALTER TABLE t ADD b int")
    for _ in range(2):
        with pytest.raises(psycopg.NotSupportedError, match="cached plan must not change result type"):
            db.execute('EXECUTE "q é" (1)')
        db.execute("SET work_mem = '5MB'")
    other.execute("ALTER TABLE t DROP b")
    assert value(db, 'EXECUTE "q é" (1)') == 1
    db.execute("PREPARE p AS TABLE t; ALTER TABLE t RENAME a TO c")
    assert sqlstate(db, "EXECUTE p") == "0A000"
    db.execute("DEALLOCATE p;PREPARE p AS TABLE t;")
    assert value(db, "EXECUTE p") == 1


@pytest.mark.parametrize("change", [ESCAPES, "ALTER TABLE t ALTER a TYPE numeric"])
def test_prepare_fixes_the_meaning_of_its_inputs(db, change):
    db.execute(r"CREATE TABLE t (a int, b text); PREPARE p AS INSERT INTO t VALUES ($1, '\n')")
    db.execute(change)
    assert sqlstate(db, "EXECUTE p (1.5)") == "0A000"
