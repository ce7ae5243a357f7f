"""Data, results and updates that exceed one request."""

import hashlib
import threading
from concurrent.futures import ThreadPoolExecutor

import psycopg
import pytest

from exec_wrapper.adapter_contract import state_parts
from exec_wrapper.adapters.sql.limits import Limits
from exec_wrapper.adapters.sql.server import sql_server
from exec_wrapper.errors import UsageError
from exec_wrapper.protocol.sql import requests
from tests.exec_wrapper.scrub.replicas import uncovered_by
from tests.postgres.conftest import rows, sqlstate, use_copies, value

pytestmark = pytest.mark.db
ROWS = [(number, hashlib.shake_128(b"%d" % number).hexdigest(5000)) for number in range(300)]


def load(db):
    db.execute("CREATE TABLE t (id int PRIMARY KEY, a text)")
    with db.cursor().copy("COPY t FROM STDIN") as copy:
        for row in reversed(ROWS):
            copy.write_row(row)


def test_data_goes_in_and_out_in_parts_and_a_new_column_copies_no_row(replicas, db):
    replicas.use_limits(Limits(sorted_bytes_max=1_000_000))
    load(db)
    assert [request.part for request, _ in replicas.log if request.part] == [1, 2, 3]
    replicas.before_request = replicas.rotate
    assert rows(db, "TABLE t") == ROWS
    replicas.log.clear()
    db.execute("ALTER TABLE t ADD b int DEFAULT 7; CREATE INDEX ON t (b)")
    assert not any(request.part for request, _ in replicas.log)
    assert value(db, "SELECT count(*) FROM t WHERE b = 7") == len(ROWS)


@pytest.mark.long
def test_a_replica_that_is_activated_during_a_large_commit_completes_it(replicas, db):
    load(db)
    replicas.before_request = lambda request: request.part == 2 and replicas.rotate()
    assert rows(db, "UPDATE t SET a = a || '!' RETURNING *") == [(number, a + "!") for number, a in ROWS]
    replicas.before_request = lambda request: request.part == 3 and replicas.restart()
    db.execute("ALTER TABLE t ALTER id TYPE bigint")
    assert value(db, "SELECT count(*) FROM t WHERE a ~ '[^!]!$'") == len(ROWS)


@pytest.mark.long
def test_queries_wait_for_a_large_commit_without_undoing_it(replicas, db, caplog):
    load(db)
    is_done = threading.Event()

    def count():
        with replicas.connect() as other:
            return {value(other, "SELECT count(*) FROM t WHERE id < 0") for _ in iter(is_done.is_set, True)}

    with ThreadPoolExecutor(1) as thread:
        counts = thread.submit(count)
        try:
            db.execute("UPDATE t SET id = -1 - id")
        finally:
            is_done.set()
    assert counts.result() <= {0, len(ROWS)}
    assert "rebuilding" not in caplog.text


@pytest.mark.long
def test_an_abandoned_large_commit_has_no_effect(replicas, db):
    load(db)
    replicas.before_request = lambda request: request.part == 2 and 1 / 0
    with pytest.raises(psycopg.OperationalError, match="not serving"):
        db.execute("DELETE FROM t")
    replicas.differences.clear()
    assert value(db, "SELECT count(*) FROM t") == len(ROWS)
    assert requests.UNSTAGE in [request.action for request, _ in replicas.log[-3:]]
    keys = replicas.do(replicas.adapters[2]._store._session.query, "SELECT key FROM spare_capture.staged")
    assert keys == [(requests.REVISION_KEY.hex(),)]


@pytest.mark.long
@pytest.mark.parametrize(
    ("change", "is_rebuilt"),
    [
        ("UPDATE t SET a = a || '!'; DELETE FROM t WHERE id = 7; INSERT INTO bag VALUES (1)", False),
        (
            "CREATE TABLE u (n serial, a text); INSERT INTO u (a) SELECT a FROM t ORDER BY id; ALTER TABLE t ADD b int",
            False,
        ),
        ("SELECT a FROM t", False),  # The update is small, but the result has several pages.
        ("CREATE TABLE u AS TABLE t; ALTER TABLE t DROP a, DROP id; ALTER TABLE t RENAME TO v", False),
        ("ALTER TABLE t ALTER id TYPE bigint", True),
        ("TRUNCATE t; SELECT repeat('x', 999) FROM generate_series(1, 2000)", True),
    ],
)
def test_a_scrub_during_a_large_commit_rebuilds_only_if_a_table_was_rewritten(replicas, db, caplog, change, is_rebuilt):
    load(db)
    db.execute("CREATE TABLE bag (n serial); INSERT INTO bag VALUES (1), (1)")
    states = []

    def scrub(request):
        if request.part == 2:  # The other active replica continues undisturbed.
            uncovered_by(replicas.adapters[0].check_disk())
            states.extend(hashlib.sha256(b"".join(state_parts(one))).digest() for one in replicas.adapters[::2])

    replicas.before_request = scrub
    db.execute("INSERT INTO bag DEFAULT VALUES; " + change)
    assert states[0] == states[1]
    assert value(db, "SELECT nextval('bag_n_seq')") == 2
    assert ("rebuilding" in caplog.text) == is_rebuilt


@pytest.mark.long
@pytest.mark.timeout(1800)
def test_the_row_limit_can_be_raised_and_spares_stored_rows(replicas, db):
    """Release 0.3.0 has stored rows of any size, in the same records."""
    insert = "INSERT INTO t VALUES (1, repeat('0123456789a', 3 << 20))"
    db.execute("CREATE TABLE t (id int PRIMARY KEY, a text)")
    replicas.do(replicas.configure, {"spare.row_mib_max": "34"})
    try:
        db.execute(insert)
    finally:
        replicas.do(replicas.configure, {})
    db.execute("ALTER TABLE t ADD b int DEFAULT 7; CREATE INDEX ON t (b)")
    use_copies(replicas)
    assert value(db, "SELECT a FROM t").encode() == b"0123456789a" * (3 << 20)
    assert sqlstate(db, "UPDATE t SET b = 8") == "0A000"
    assert rows(db, "UPDATE t SET a = right(a, 3) RETURNING *") == [(1, "89a", 7)]


@pytest.mark.parametrize("limit", ["64MB", "0", "-1", "1.5", "", "1025"])
def test_the_row_limit_is_a_number_of_mebibytes(limit):
    with pytest.raises(UsageError, match="from 1 to 1024"):
        sql_server("app", "secrets", {"spare.row_mib_max": limit})


def test_no_setting_limits_the_age_of_a_snapshot():
    assert sql_server("app", "secrets", {"old_snapshot_threshold": "1"}) == sql_server("app", "secrets")
