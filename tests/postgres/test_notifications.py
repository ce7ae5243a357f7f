"""LISTEN and NOTIFY; see docs/internals/rules/postgresql.md, T12."""

from contextlib import closing, suppress

import psycopg
import pytest

from replica_manager.protocol.requests import Outcome
from replica_manager.proxy.postgresql import notifications
from tests.postgres.conftest import rows, sqlstate, value

pytestmark = pytest.mark.db


def heard(listener) -> list[str]:
    """Return the payloads that have been committed so far."""
    listener.execute("SELECT")
    return [one.payload for one in listener.notifies(timeout=0)]


def test_only_what_commits_is_delivered_in_order_and_once(connect):
    listener, sender = connect(), connect()
    listener.execute("LISTEN a")
    for statement in ("BEGIN", "SELECT pg_notify('a', '2')", "SAVEPOINT s; NOTIFY a, '0'", "ROLLBACK TO s"):
        sender.execute(statement)
    sender.execute("NOTIFY b, 'other'; NOTIFY a, '1'; NOTIFY a, '2'; RELEASE s; SELECT pg_notify('a', NULL)")
    sender.execute("DO $$ BEGIN NOTIFY a, 'caught'; RAISE 'x'; EXCEPTION WHEN OTHERS THEN NOTIFY a, '0'; END $$")
    assert heard(listener) == []
    sender.execute("COMMIT")
    assert heard(listener) == ["2", "1", "", "0"]
    for call in ("'', ''", "repeat('a', 64), ''", "'a', repeat('a', 8000)"):
        assert sqlstate(sender, f"NOTIFY a, 'failed'; SELECT pg_notify({call})") == "22023"
    assert sender.execute("NOTIFY a, 'idle'").statusmessage == "NOTIFY"
    assert list(listener.notifies(stop_after=1)) == [("a", "idle", sender.info.backend_pid)]


def test_listening_changes_at_the_commit_and_no_transaction_is_interrupted(connect):
    listener, sender = connect(), connect()
    listener.execute("BEGIN; LISTEN never; ROLLBACK; NOTIFY a, 'own'; LISTEN a; DO 'BEGIN LISTEN \"B\"; END'")
    assert heard(listener) == ["own"]
    listener.execute("BEGIN; UNLISTEN a")
    assert rows(listener, "SELECT pg_listening_channels()") == [("a",), ("B",)]
    sender.execute("SELECT pg_notify('a', 'dropped'), pg_notify('B', 'kept')")
    assert heard(listener) == []
    listener.execute("COMMIT")
    assert heard(listener) == ["kept"]
    for statement in ("UNLISTEN *", "DISCARD ALL"):
        listener.execute("LISTEN a")
        listener.execute(statement)
        assert rows(listener, "SELECT * FROM pg_listening_channels()") == []


def test_each_listener_has_its_own_encoding(connect):
    first, second = connect(client_encoding="WIN1252"), connect()
    first.execute("LISTEN süß")
    second.execute("LISTEN süß; SET client_encoding = LATIN9")
    first.execute("NOTIFY süß, '€'")
    assert heard(first) == heard(second) == ["€"]


@pytest.mark.long
def test_notifications_may_exceed_a_reply_and_a_procedure_may_commit_several_times(connect):
    db = connect()
    db.execute("LISTEN a; SELECT count(pg_notify('a', lpad(n::text, 7999))) FROM generate_series(0, 299) n")
    assert [*map(int, heard(db))] == [*range(300)]
    assert sqlstate(db, "DO 'BEGIN NOTIFY a; COMMIT; NOTIFY a; COMMIT; NOTIFY a; PERFORM 1 / 0; END'") == "22012"
    assert heard(db) == ["", ""]


@pytest.mark.parametrize("timing", ["IMMEDIATE", pytest.param("DEFERRED", marks=pytest.mark.long)])
def test_replicas_agree_on_the_notifications_of_rows_that_they_store_in_different_orders(replicas, db, timing):
    db.execute(f"""CREATE TABLE t (id int); CREATE FUNCTION tell() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
        PERFORM pg_notify('a', word || coalesce(NEW.id, OLD.id)) FROM unnest('{{z, a}}'::text[]) word; RETURN NULL;
        END $$; CREATE CONSTRAINT TRIGGER tell AFTER INSERT OR UPDATE OR DELETE ON t INITIALLY {timing}
        FOR EACH ROW EXECUTE FUNCTION tell(); LISTEN a; INSERT INTO t VALUES (2), (1)""")
    assert heard(db) == ["z2", "a2", "z1", "a1"]
    replicas.do(replicas.rotate)
    db.execute("UPDATE t SET id = id + 2")
    assert heard(db) == ["z3", "a3", "z4", "a4"]
    db.execute("DELETE FROM t WHERE id = 4; DELETE FROM t")
    assert heard(db) == ["z4", "a4", "z3", "a3"]


@pytest.mark.long
def test_a_commit_whose_notifications_differ_has_no_effect_until_they_agree(replicas, db):
    db.execute("CREATE TABLE t (id int); CREATE TABLE u (); INSERT INTO t VALUES (2), (1); LISTEN a")
    replicas.do(replicas.rotate)
    for statement in ("BEGIN", "INSERT INTO u SELECT", "SELECT pg_notify('a', id::text) FROM t", "COMMIT"):
        db.execute(statement)
    assert (heard(db), value(db, "SELECT count(*) FROM u")) == (["1", "2"], 1)
    assert replicas.differences
    replicas.differences.clear()


@pytest.mark.parametrize(("state", "code"), [("BEGIN", "54000"), ("SET client_encoding = LATIN1", "22P05")])
def test_a_listener_that_would_miss_a_notification_ends_alone(replicas, db, monkeypatch, state, code):
    monkeypatch.setattr(notifications, "QUEUE_BYTES_MAX", 3000)
    with closing(replicas.connect()) as listener:
        for connection, statement in ((db, "LISTEN a"), (listener, "LISTEN a"), (listener, state)):
            connection.execute(statement)
        for _ in range(4):
            db.execute("NOTIFY a, '€'")
        assert (heard(db), sqlstate(listener, "SELECT")) == (["€"] * 4, code)


def test_listeners_end_if_the_outcome_of_a_commit_is_unknown(replicas, db, monkeypatch):
    db.execute("CREATE TABLE t (); LISTEN a")
    with closing(replicas.connect()) as sender, monkeypatch.context() as changes, suppress(psycopg.OperationalError):
        order = replicas._order
        changes.setattr(replicas, "_order", lambda *request: order(*request) and (Outcome.UNDECIDED, b""))
        sender.execute("INSERT INTO t SELECT; NOTIFY a")
    assert sqlstate(db, "SELECT") == "57P01"


def test_a_transaction_cannot_fill_the_memory_with_notifications(db):
    query = "SELECT count(pg_notify('a', repeat('1234567890', 790) || {})) FROM generate_series(1, 9000) n"
    assert sqlstate(db, query.format("n")) == "54000"
    assert value(db, query.format(1)) == 9000


@pytest.mark.parametrize("dropped", ["a", "*"])
def test_a_transaction_that_renews_its_channels_misses_nothing(connect, dropped):
    listener, sender = connect(), connect()
    listener.execute("LISTEN a")
    for ending, expected in (("LISTEN a; COMMIT", ["sent"]), ("COMMIT; LISTEN a", [])):
        listener.execute(f"BEGIN; UNLISTEN {dropped}")
        sender.execute("NOTIFY a, 'sent'")
        for statement in ending.split(";"):
            listener.execute(statement)
        assert heard(listener) == expected


def test_the_trigger_of_the_extension_tcn_notifies(connect):
    db = connect()
    db.execute("""CREATE EXTENSION tcn; CREATE TABLE t (id int PRIMARY KEY); LISTEN tcn;
        CREATE TRIGGER tell AFTER INSERT OR DELETE ON t
        FOR EACH ROW EXECUTE FUNCTION triggered_change_notification()""")
    db.execute("BEGIN; INSERT INTO t VALUES (2); ROLLBACK; INSERT INTO t VALUES (1); DELETE FROM t")
    assert heard(db) == ['"t",I,"id"=\'1\'', '"t",D,"id"=\'1\'']
