"""Rounds, pins and the window under faults; see docs/internals/rules/postgresql-concurrency.md."""

import threading

import psycopg
import pytest

from exec_wrapper.adapter_contract import make_context
from exec_wrapper.adapters.sql import postgresql_window
from exec_wrapper.adapters.sql.limits import Limits
from exec_wrapper.protocol.operator_requests import COMMAND, OperatorRequest
from exec_wrapper.protocol.sql import requests, rounds
from exec_wrapper.protocol.sql.requests import ORDERED_ROUND, ROUND
from replica_manager.protocol.requests import Outcome
from replica_manager.proxy.postgresql.payloads import Signer
from replica_manager.proxy.postgresql.rounds import Rounds
from tests.postgres.conftest import rows, sqlstate, value
from tests.postgres.lock_waits import ALL, BUMP, await_lock_wait, move_first_row
from tests.postgres.replicas import KEY
from tests.postgres.sessions import run

pytestmark = pytest.mark.db
long = pytest.mark.long
READER, DRAW = "BEGIN ISOLATION LEVEL REPEATABLE READ", "SELECT nextval('s')"


def head(replicas):
    return replicas.do(lambda: replicas.adapters[0]._store.window.head)


def test_a_step_on_which_replicas_differ_spares_the_commits_of_its_round(replicas, sessions, threads, monkeypatch):
    first, second, third, odd = sessions(4)
    replicas.do(move_first_row, replicas)
    run(second, "BEGIN", "INSERT INTO notes VALUES ('second')")
    queued, is_held, may_continue, submit = threading.Semaphore(0), threading.Event(), threading.Event(), Rounds.submit
    replicas.before_request = lambda _: is_held.set() or may_continue.wait()
    answers = [threads.submit(first.execute, "INSERT INTO notes VALUES ('first')")]
    is_held.wait()
    monkeypatch.setattr(Rounds, "submit", lambda *arguments: (submit(*arguments), queued.release())[0])
    texts = {second: "COMMIT", third: "INSERT INTO notes VALUES ('third')", odd: f"{DRAW}, id FROM t LIMIT 1"}
    for session, text in texts.items():
        answers.append(threads.submit(session.execute, text))
        queued.acquire()
    may_continue.set()
    assert [one.result() for one in answers][-1].fetchone()[0] == 1
    assert rows(first, "TABLE notes ORDER BY 1") == [("first",), ("second",), ("third",)]
    assert 3 in [len(rounds.split_round(one)[1]) for one, _ in replicas.log if one.action == ORDERED_ROUND]
    assert replicas.differences
    replicas.differences.clear()


@long
def test_a_transaction_whose_query_was_reordered_can_change_the_schema(replicas, sessions):
    [session] = sessions(1)
    replicas.do(move_first_row, replicas)
    run(session, "BEGIN", "TABLE t LIMIT 1", "ALTER TABLE notes ADD added int", "COMMIT")
    assert any(one.reorders for one, _ in replicas.log)
    replicas.differences.clear()


def test_repeated_late_and_missed_rounds_change_no_result(replicas, sessions):
    writer, other = sessions(2)
    run(writer, "BEGIN", BUMP(1), DRAW)
    assert [is_ordered for one, is_ordered in replicas.log if one.action == ROUND] == [False, False]
    other.execute(BUMP(2))
    replicas.distrusts_next_read = True
    assert value(writer, BUMP(1)) == 2
    for count, late in enumerate([one for one, _ in replicas.log if one.action == ROUND], 2):
        assert value(writer, DRAW) == count
        replicas.do(replicas._order, late, Signer(KEY).encode(late))
    for count in range(3, 7):  # Without an update, the passive replica keeps its connections, and misses rounds.
        replicas.do(replicas.rotate)
        assert value(writer, BUMP(1)) == count
    writer.execute("COMMIT")
    assert replicas.log[-1][0].action == ORDERED_ROUND
    assert (value(other, ALL), value(other, DRAW)) == ([6, 1, 0], 5)


@long
def test_a_blocked_step_draws_nothing_and_a_rollback_keeps_its_values(replicas, sessions, threads):
    holder, waiter, other = sessions(3)
    run(holder, "BEGIN", DRAW, BUMP(1))
    run(waiter, "BEGIN", DRAW)
    blocked = threads.submit(value, waiter, f"{DRAW}; {BUMP(1)}")
    await_lock_wait(other)
    assert value(other, DRAW) == 3
    replicas.do(replicas.rotate)
    holder.execute("ROLLBACK")
    assert blocked.result() == 4
    waiter.execute("ROLLBACK")
    assert (value(other, DRAW), value(holder, "SELECT lastval()")) == (5, 1)


@long
@pytest.mark.parametrize("crashing_call", [1, 2], ids=["undone", "partly redone"])
def test_a_crash_in_the_middle_of_a_rebuild_loses_nothing(replicas, sessions, monkeypatch, crashing_call):
    reader, writer, other = sessions(3)
    run(reader, READER + " READ ONLY", ALL)
    other.execute(BUMP(2))
    run(writer, "BEGIN", BUMP(1), ALL)
    other.execute(BUMP(2))
    adapter, calls = replicas.adapters[0], []
    repeat_rows = adapter._store.repeat_rows

    def crash(*arguments, **options):
        repeat_rows(*arguments, **options)
        calls.append(options)
        if len(calls) == crashing_call:
            adapter._service.kill_databases()

    monkeypatch.setattr(adapter._store, "repeat_rows", crash)
    replicas.do(adapter.forget_transactions)
    assert [value(one, ALL) for one in (other, reader, writer)] == [[0, 2, 0], [0, 0, 0], [1, 2, 0]]
    assert len(calls) > crashing_call
    writer.execute("COMMIT")
    reader.execute("COMMIT")


@pytest.mark.parametrize("concurrent_writers", [pytest.param(False, marks=long), True])
def test_a_full_window_stops_writers_and_is_then_removed(replicas, sessions, threads, concurrent_writers):
    replicas.use_limits(Limits(window_bytes_max=2000, removed_bytes_max=500))
    (reader, writer, other), window = sessions(3, 600, concurrent_writers), replicas.adapters[0]._store.window
    run(reader, READER + " READ ONLY", ALL)
    while not replicas.do(lambda: window.is_full):
        count = value(writer, BUMP(1))
    waiting = threads.submit(value, writer, BUMP(1))
    await_lock_wait(other)
    assert (value(reader, ALL), value(other, ALL)) == ([0, 0, 0], [count, 0, 0])
    reader.execute("COMMIT")
    assert waiting.result() == count + 1
    while replicas.do(lambda: window.has_unused_parts):
        other.execute("SELECT 1")
    assert replicas.do(lambda: window._execute(postgresql_window._RANGE, 0, 2**62)) == []


def test_after_a_management_command_only_unaffected_transactions_continue(replicas, sessions):
    reader, outdated_reader, writer, outdated_writer, locker, drawer, other = sessions(7)
    run(reader, READER + " READ ONLY", "SELECT count(*) FROM t")
    run(outdated_reader, READER + " READ ONLY", ALL)
    run(writer, "BEGIN", DRAW, BUMP(1))
    run(outdated_writer, "BEGIN", BUMP(2))
    run(locker, "BEGIN", "SELECT FROM t WHERE id = 3 FOR UPDATE")
    other.execute("INSERT INTO notes VALUES ('')")
    run(drawer, "BEGIN", DRAW)
    command = OperatorRequest(COMMAND, "psql", [BUMP(2)]).encode()
    assert (
        len(replicas.do(lambda: {one.execute(command, make_context(one.cursor())) for one in replicas.adapters})) == 1
    )
    assert not head(replicas).starts
    assert (value(reader, ALL), sqlstate(outdated_reader, ALL)) == ([0, 1, 0], "40001")
    reader.execute("COMMIT")
    assert [sqlstate(one, "COMMIT") for one in (locker, outdated_writer, drawer)] == ["40001"] * 3
    writer.execute("COMMIT")
    assert value(other, ALL) == [1, 1, 0]


@long
def test_a_new_proxy_removes_the_window_of_one_that_has_fallen_silent(replicas, sessions):
    reader, writer, other = sessions(3)
    run(reader, READER + " READ ONLY", ALL)
    run(writer, "BEGIN", BUMP(1), DRAW)
    other.execute(BUMP(2))
    assert len(head(replicas).starts) == 2
    [successor] = sessions(1)
    assert (value(successor, BUMP(1)), value(successor, DRAW)) == (1, 2)
    assert not head(replicas).starts
    assert [sqlstate(one, ALL) for one in (reader, writer)] == ["40001"] * 2


@pytest.mark.parametrize("has_effect", [pytest.param(False, marks=long), True])
def test_an_unknown_outcome_ends_only_the_session_that_was_committing(replicas, sessions, monkeypatch, has_effect):
    (committer, writer, locker, rival), order = sessions(4), replicas._order
    run(committer, "BEGIN", BUMP(1))
    run(writer, "BEGIN", BUMP(2))
    run(locker, "BEGIN", "SELECT FROM t WHERE id = 3 FOR UPDATE")

    def lose_reply(*arguments):
        monkeypatch.undo()
        if has_effect:
            order(*arguments)
        return Outcome.UNDECIDED, b""

    monkeypatch.setattr(replicas, "_order", lose_reply)
    with pytest.raises(psycopg.OperationalError, match="may have committed"):
        committer.execute("COMMIT")
    assert sqlstate(rival, "SET lock_timeout = 300;" + BUMP(3)) == "55P03"
    assert sqlstate(locker, "COMMIT") == "40001"
    writer.execute("COMMIT")
    assert value(writer, ALL) == [has_effect, 1, 0]


@long
def test_more_writers_than_a_replica_keeps_open_wait_for_a_place(sessions, threads):
    *members, late, other = sessions(rounds.WRITERS_MAX + 2)
    for one in members:
        run(one, "BEGIN", DRAW)
    run(late, "BEGIN", "SET LOCAL lock_timeout = 1")
    assert sqlstate(late, DRAW) == "55P03"
    waiting = threads.submit(run, late, "ROLLBACK", "BEGIN", DRAW, "COMMIT")
    assert value(other, DRAW) == rounds.WRITERS_MAX + 1
    for one in members:
        one.execute("COMMIT")
        waiting.result()


@long
def test_a_member_keeps_its_locks_while_it_changes_to_the_turn(sessions, threads):
    member, waiter, other = sessions(3)
    run(member, "BEGIN", "SELECT n FROM t WHERE id = 1 FOR UPDATE")
    waiting = threads.submit(value, waiter, BUMP(1))
    await_lock_wait(other)
    run(member, "TRUNCATE notes", "UPDATE t SET n = 10", "COMMIT")
    assert waiting.result() == 11


@long
@pytest.mark.parametrize("concurrent_writers", [False, True])
def test_a_reader_that_waits_for_the_turn_gives_way_to_its_exclusive_holder(sessions, threads, concurrent_writers):
    reader, writer, other = sessions(3, 2, concurrent_writers)
    run(reader, READER + " READ ONLY", ALL)
    run(writer, "BEGIN", "SELECT FROM t FOR UPDATE")
    waiting = threads.submit(run, reader, "SELECT pg_advisory_xact_lock(1)", "COMMIT")
    await_lock_wait(other)
    run(writer, "TRUNCATE notes", "COMMIT")
    waiting.result()


def test_a_write_passes_a_slow_read(replicas, sessions, threads):
    (reader, writer), has_started = sessions(2), threading.Event()
    replicas.before_request = lambda request: b"pg_sleep" in request.tail and has_started.set()
    slow = threads.submit(sqlstate, reader, "SELECT pg_sleep(600) FROM t")
    has_started.wait()
    assert value(writer, BUMP(1)) == 1
    reader.cancel_safe()
    assert slow.result() == "57014"


def test_a_pin_is_stored_only_when_a_commit_passes_its_reader(replicas, sessions):
    reader, writer = sessions(2)
    replicas.log.clear()
    run(reader, READER, ALL, "COMMIT", READER + " READ ONLY", ALL)
    run(writer, BUMP(1), BUMP(1))
    assert [one.action for one, _ in replicas.log if one.must_be_ordered] == [requests.PIN, *[ORDERED_ROUND] * 2]
    replicas.do(replicas.rotate)
    assert value(reader, ALL) == [0, 0, 0]
    reader.execute("COMMIT")
    while head(replicas).pins:
        reader.execute("SELECT 1")


@pytest.mark.parametrize("text", [BUMP(1), pytest.param("SELECT pg_advisory_xact_lock(1)", marks=long)])
def test_a_retry_keeps_the_turn(sessions, text):
    slow, other = sessions(2, concurrent_writers=False)
    run(slow, "BEGIN", ALL)
    run(other, BUMP(1), "SET lock_timeout = 700")
    assert sqlstate(slow, text) == "40001"
    run(slow, "ROLLBACK", "BEGIN", ALL)
    assert sqlstate(other, BUMP(1)) == "55P03"
    run(slow, text, "COMMIT")


def test_with_readers_keep_turn_a_slow_reader_needs_no_retry(sessions, threads):
    slow, other, observer = sessions(3, concurrent_writers=False, readers_keep_turn=True)
    run(slow, "BEGIN", ALL)
    second = threads.submit(run, other, "BEGIN", ALL, BUMP(1), "COMMIT")
    await_lock_wait(observer)
    observer.execute("SET lock_timeout = 700")
    assert sqlstate(observer, BUMP(1)) == "55P03"
    run(slow, BUMP(1), "COMMIT")
    second.result()
    run(slow, "BEGIN ISOLATION LEVEL REPEATABLE READ READ ONLY", ALL)
    other.execute(BUMP(1))
    assert value(other, "SELECT n FROM t WHERE id = 1") == 3


@long
def test_with_readers_keep_turn_an_idle_reader_still_gives_way(sessions):
    idle, other = sessions(2, idle_s=1, concurrent_writers=False, readers_keep_turn=True)
    run(idle, "BEGIN", ALL)
    other.execute(BUMP(1))
    run(idle, BUMP(1), "COMMIT")
    assert value(other, "SELECT n FROM t WHERE id = 1") == 2


@long
def test_a_result_is_checked_if_its_transaction_was_read_only_just_under_a_savepoint(sessions):
    slow, other = sessions(2, concurrent_writers=False)
    run(slow, "BEGIN", "SAVEPOINT a", "SET TRANSACTION READ ONLY", "RELEASE a", f"{ALL}, s")
    other.execute(BUMP(1))
    assert sqlstate(slow, "UPDATE t SET n = 1") == "40001"


@pytest.mark.parametrize(
    ("concurrent_writers", "first"), [(True, BUMP(1)), (False, BUMP(1)), (False, ALL)], ids=["round", "turn", "pin"]
)
def test_replicas_agree_on_a_cancellation_that_comes_too_late_for_one(replicas, sessions, concurrent_writers, first):
    replicas.use_limits(Limits(cancel_grace_s=600))
    [session] = sessions(1, concurrent_writers=concurrent_writers)
    run(session, "BEGIN", first)
    before = value(session, ALL)

    def finish_on_one_and_cancel(request):
        replicas.before_request = lambda _: None
        reply, _ = replicas._lanes[replicas.adapters[0]].start(Signer(KEY).encode(request), replicas._context())
        assert reply.result()
        step = rounds.split_round(request)[1][0] if request.action == ROUND else request
        replicas.adapters[1]._engine.cancel(step.attempt)

    replicas.before_request = finish_on_one_and_cancel
    assert value(session, "SELECT 1 FROM pg_sleep(0.2)") == 1
    assert not replicas.log[-1][1], "a real cell also uses a lane for a read that it has ordered"
    session.execute("COMMIT")
    assert value(session, ALL) == before


@pytest.mark.long
def test_a_round_that_only_one_replica_has_canceled_is_ordered_and_takes_effect_once(replicas, sessions, monkeypatch):
    replicas.use_limits(Limits(cancel_grace_s=600))
    [session], late = sessions(1, concurrent_writers=True), replicas.adapters[1]._engine
    run(session, "BEGIN", BUMP(1), BUMP(1))
    expected = value(session, ALL)
    run(session, "ROLLBACK", "BEGIN", BUMP(1))

    def start_and_cancel(attempt):
        watch = late._watch(attempt)
        if attempt:
            late.cancel(attempt)
            monkeypatch.setattr(late._writers, "_watch", late._watch)
        return watch

    monkeypatch.setattr(late._writers, "_watch", start_and_cancel)
    session.execute(f"{BUMP(1)}; SELECT pg_sleep(1)")
    request, was_ordered = [one for one in replicas.log if b"pg_sleep" in one[0].tail][-1]
    assert (request.action, was_ordered) == (ROUND, True)
    session.execute("COMMIT")
    assert value(session, ALL) == expected


def test_two_members_get_advisory_locks_if_one_also_sets_a_savepoint(replicas, sessions, threads, monkeypatch):
    first, second, third = sessions(3)
    run(first, "BEGIN", BUMP(1))
    run(second, "BEGIN", BUMP(2))
    queued, is_held, may_continue, submit = threading.Semaphore(0), threading.Event(), threading.Event(), Rounds.submit
    replicas.before_request = lambda _: is_held.set() or may_continue.wait()
    answers = [threads.submit(third.execute, BUMP(3))]
    is_held.wait()
    monkeypatch.setattr(Rounds, "submit", lambda *arguments: (submit(*arguments), queued.release())[0])
    texts = {first: "SELECT pg_advisory_xact_lock(1)", second: "SAVEPOINT s; SELECT pg_advisory_xact_lock(2)"}
    for session, text in texts.items():
        answers.append(threads.submit(run, session, text, "COMMIT"))
        queued.acquire()
    may_continue.set()
    for answer in answers:
        answer.result(30)
    assert value(third, ALL) == [1, 1, 1]


def test_a_migration_runs_beside_the_advisory_lock_of_its_other_connection(replicas, sessions):
    (holder, migration), lock = sessions(2, 0.5), "SELECT pg_try_advisory_xact_lock(1)"
    run(holder, "BEGIN", lock, ALL)
    run(migration, "BEGIN", "ALTER TABLE notes ADD added int", BUMP(1), "COMMIT")
    replicas.do(replicas.rotate)
    assert value(holder, ALL) == [1, 0, 0]
    assert not value(migration, lock)
    assert value(holder, BUMP(1)) == 2
    assert not value(migration, lock)
    run(holder, "COMMIT")
    assert value(migration, lock)
