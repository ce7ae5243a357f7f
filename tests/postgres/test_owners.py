"""Locks and listeners with two proxies; see docs/internals/rules/postgresql-concurrency.md, C12."""

import select
from contextlib import ExitStack, closing

import psycopg
import pytest
from psycopg.errors import AdminShutdown

from replica_manager.proxy.postgresql.limits import Limits
from tests.postgres.conftest import use_copies, value
from tests.postgres.sessions import command

pytestmark = pytest.mark.db
long = pytest.mark.long
SESSION, XACT = "SELECT pg_advisory_lock(1)", "SELECT pg_advisory_xact_lock(1)"
WEAK, ADD = "LOCK t IN SHARE UPDATE EXCLUSIVE MODE", "UPDATE t SET n = n + 10"


@pytest.fixture(params=[pytest.param(False, id="turns", marks=long), pytest.param(True, id="concurrent")])
def proxy(replicas, db, request):
    """Returns two sessions of a new proxy. By default, only their own statements tell it of a new owner."""
    db.execute("CREATE TABLE t AS SELECT 1 n; CREATE TABLE u (x text)")
    with ExitStack() as stack:

        def connect(owner_check_s=3600, handover_checks=0):
            limits = Limits(owner_check_s=owner_check_s, handover_checks=handover_checks)
            port = replicas.add_front(30, request.param, limits=limits)
            return [stack.enter_context(closing(replicas.connect(port=port))) for _ in range(2)]

        yield connect


def run(connection, *statements):
    for statement in statements:
        connection.execute(statement)


@pytest.mark.parametrize(
    ("held", "rival"),
    [
        ([SESSION], [SESSION, ADD]),
        (["BEGIN", XACT], [f"{XACT}; {ADD}"]),
        (["BEGIN", WEAK], [f"DO 'BEGIN {WEAK}; {ADD}; END'"]),
        pytest.param(["BEGIN", WEAK], ["BEGIN", WEAK, ADD, "COMMIT"], marks=long),
        pytest.param([SESSION], ["BEGIN", ADD, XACT, "COMMIT"], marks=long),
        pytest.param([f"INSERT INTO u VALUES (''); {SESSION}"], [f"{XACT}; {ADD}; CREATE TABLE v ()"], marks=long),
        pytest.param([SESSION], [f"{XACT}; {ADD}; INSERT INTO u VALUES (repeat('x', 3000000))"], marks=long),
        ([SESSION], f"{XACT}; {ADD}"),
        pytest.param(["BEGIN", WEAK], f"{WEAK}; {ADD}; CREATE TABLE v ()", marks=long),
    ],
)
def test_a_holder_ends_instead_of_overwriting_what_another_has_written_under_its_lock(proxy, replicas, held, rival):
    (holder, listener), (other, _) = proxy(), proxy()
    run(listener, "LISTEN jobs")
    run(holder, *held, "TABLE t")
    command(replicas, "psql", rival) if isinstance(rival, str) else run(other, *rival)
    replicas.do(replicas.rotate)
    with pytest.raises(AdminShutdown, match="has taken a lock"):
        run(holder, "UPDATE t SET n = 2", "COMMIT")
    assert value(listener, "TABLE t") == 11
    run(listener, SESSION, ADD)


@long
def test_a_holder_has_ended_before_another_proxy_grants_its_lock(proxy):
    (holder, _), (other, _) = (proxy(owner_check_s=1, handover_checks=3) for _ in range(2))
    run(holder, SESSION)
    run(other, SESSION)
    assert select.select([holder], [], [], 0)[0]
    with pytest.raises(AdminShutdown, match="has taken a lock"):
        run(holder, "SELECT")


def test_a_writer_does_not_commit_under_a_table_lock_that_another_proxy_has_granted_since(proxy):
    (writer, _), (other, _) = proxy(), proxy()
    run(writer, "BEGIN", ADD, WEAK)
    run(other, "BEGIN", WEAK)
    with pytest.raises(AdminShutdown):
        run(writer, "COMMIT")
    assert value(other, "TABLE t") == 1


@pytest.mark.parametrize("sent", ["NOTIFY jobs", "SELECT pg_notify('jobs', '')", None])
def test_an_idle_listener_ends_if_it_misses_a_notification(proxy, replicas, db, sent):
    listener, holder = proxy(owner_check_s=0.05)
    run(listener, "LISTEN jobs")
    run(holder, SESSION)
    run(db, sent) if sent else command(replicas, "psql", "NOTIFY jobs")
    with pytest.raises(psycopg.OperationalError):
        next(listener.notifies(timeout=20))
    assert value(holder, "SELECT pg_advisory_unlock(1)")


def test_other_work_and_new_replicas_end_no_session(proxy, replicas, db):
    session, _ = proxy()
    for one in (session, db, session, db):
        run(one, "NOTIFY jobs", "BEGIN", XACT, WEAK, "COMMIT", SESSION, "LISTEN jobs", "DISCARD ALL")
    run(session, SESSION, "LISTEN jobs")
    run(db, ADD, "SELECT pg_advisory_unlock_all()", "UNLISTEN *", "BEGIN", "LOCK t IN ACCESS SHARE MODE", "COMMIT")
    run(db, "SELECT FROM t FOR UPDATE", "BEGIN", "NOTIFY jobs", "ROLLBACK")
    command(replicas, "psql", f"{ADD}; CREATE TABLE v ()")
    use_copies(replicas)
    assert value(session, "SELECT pg_advisory_unlock(1)")
