"""What ends a statement that waits for a lock or for data; see docs/internals/rules/postgresql.md, T7 and T13."""

import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing

import psycopg
import pytest

from tests.postgres.conftest import sqlstate, value
from tests.postgres.test_waiting import run
from tests.waiting import until

pytestmark = pytest.mark.db
BUMP = "UPDATE t SET n = n + 1 WHERE id = 1"


@pytest.fixture
def writers(replicas, db):
    """Three concurrent writers and a thread. The first writer has locked the row of `BUMP`."""
    db.execute("CREATE TABLE t (id int PRIMARY KEY, n int); INSERT INTO t VALUES (1, 0), (2, 0)")
    options = {"port": replicas.add_front(600, True), "prepare_threshold": None, "options": "-c lock_timeout=20s"}
    with ThreadPoolExecutor(1) as pool, ExitStack() as stack:
        sessions = [stack.enter_context(closing(replicas.connect(**options))) for _ in range(3)]
        run(sessions[0], "BEGIN", BUMP)
        yield *sessions, pool.submit


@pytest.mark.parametrize(("function", "code"), [("pg_cancel_backend", "57014"), ("pg_terminate_backend", "57P01")])
def test_a_signal_ends_a_blocked_write_although_a_round_is_trying_it(replicas, writers, monkeypatch, function, code):
    holder, waiter, other, later = writers
    submit, held, is_held = replicas.submit, [], threading.Event()

    def hold(*arguments):
        monkeypatch.undo()
        held.extend(arguments)
        is_held.set()

    monkeypatch.setattr(replicas, "submit", hold)
    answer = later(sqlstate, waiter, BUMP)
    is_held.wait()
    assert value(other, f"SELECT {function}({waiter.info.backend_pid})")
    submit(*held)
    holder.execute("COMMIT")
    assert (answer.result(), value(other, "SELECT sum(n) FROM t")) == (code, 1)


@pytest.mark.parametrize(
    "text",
    [f"SELECT FROM t WHERE id = 2 FOR UPDATE NOWAIT; {BUMP}", "ALTER TABLE t ADD added int"],
    ids=["after NOWAIT", "for the turn"],
)
def test_a_writer_waits_and_is_shown_as_waiting(writers, text):
    holder, waiter, other, later = writers
    run(waiter, "BEGIN", "INSERT INTO t VALUES (3, 0)")
    answer = later(run, waiter, text, "COMMIT")
    until(lambda: answer.done() or value(other, "SELECT count(*) FROM pg_stat_activity WHERE wait_event_type = 'Lock'"))
    assert sqlstate(other, "BEGIN; SELECT FROM t FOR UPDATE NOWAIT") == "55P03"
    holder.execute("COMMIT")
    answer.result()


def test_a_copy_can_be_canceled_between_its_rows(connect):
    db, other = connect(), connect()
    db.execute("CREATE TABLE t (n int)")

    def load(between):
        with db.cursor().copy("COPY t FROM STDIN") as copy:
            copy.write_row([1])
            other.execute(between)
            copy.write_row([2])

    with pytest.raises(psycopg.errors.QueryCanceled):
        load(f"SELECT pg_cancel_backend({db.info.backend_pid})")
    load("SELECT")
    assert value(db, "SELECT sum(n) FROM t") == 3
