"""Reads in the generic adapter's lanes, over a real gunicorn with files, SQLite, MariaDB and PostgreSQL."""

from collections.abc import Iterator
from contextlib import ExitStack
from urllib.parse import quote

import pytest

from exec_wrapper.adapter_contract import check_reads, state_parts
from exec_wrapper.adapters.http import lanes
from exec_wrapper.protocol.description import (
    NO_READS_VARIABLE,
    Request,
)
from exec_wrapper.service_adapter import ConcurrentReader, SequencedUpdate
from tests.exec_wrapper.adapters.http.lanes import LANES, Site, body, get, running
from tests.exec_wrapper.database_servers import SERVERS

pytestmark = [pytest.mark.slow, pytest.mark.netns]


@pytest.fixture(scope="module")
def files(shim_library: str) -> Iterator[Site]:
    with running(shim_library) as site:
        site.execute("(notes / 'a').write_text('a'), (notes / 'empty').mkdir(), sqlite('CREATE TABLE t AS SELECT 1 n')")
        yield site


@pytest.fixture(
    scope="module", params=[pytest.param(kind, marks=[pytest.mark.db, pytest.mark.long]) for kind in SERVERS]
)
def database(request: pytest.FixtureRequest, shim_library: str) -> Iterator[Site]:
    with running(shim_library, request.param) as site:
        assert site.execute(
            "sql('CREATE TABLE t (id serial PRIMARY KEY, n int)', 'INSERT INTO t (n) VALUES (1)')"
        ).update
        yield site


def test_each_lane_has_its_own_time_and_seed(files: Site) -> None:
    assert isinstance(files.adapter, ConcurrentReader)
    for expression in ("time.time_ns()", "(random.random(), os.urandom(8))"):
        assert len(set(files.assert_reads_like_execute(expression))) == LANES


@pytest.mark.parametrize(
    "expression",
    [
        "((notes / 'a').read_text(), os.listdir(notes), os.access(notes, os.W_OK), os.makedirs(notes, exist_ok=True))",
        "sqlite('SELECT n, random() FROM t')",
        "(ROOT / 'scratch/file').write_text('scratch')",
    ],
)
def test_a_request_that_leaves_the_stores_alone_is_read(files: Site, expression: str) -> None:
    files.assert_reads_like_execute(expression)


@pytest.mark.parametrize(
    "expression",
    [
        "(notes / 'new').write_text('x')",
        "(notes / 'a').open('r+').write('x')",
        "(notes / 'a').unlink()",
        "(notes / 'a').rename(notes / 'b')",
        "(notes / 'a').chmod(0o600)",
        "os.utime(notes / 'a', (5, 5))",
        "os.truncate(notes / 'a', 0)",
        "(notes / 'link').symlink_to('a')",
        "(notes / 'directory').mkdir()",
        "(notes / 'empty').rmdir()",
        "((ROOT / 'scratch/moved').touch(), (ROOT / 'scratch/moved').rename(notes / 'moved'))",
        "os.system(f'echo x >> {notes}/a')",
        "sqlite('INSERT INTO t VALUES (2)')",
    ],
)
def test_a_swallowed_write_to_a_file_is_prevented_and_declined(files: Site, expression: str) -> None:
    files.assert_is_prevented(expression)


def test_keeping_warm_runs_the_warm_up_requests_and_prevents_their_writes(shim_library: str) -> None:
    warm_up = ["open(notes.parent / 'scratch/count', 'a', 1).write('x\\n')", "(notes / 'new').write_text('x')"]
    pages = [Request("/?" + quote(expression)) for expression in warm_up]
    with running(shim_library, replace_workers=True, warm_up=pages) as site:
        before = state_parts(site.adapter), site.adapter.cursor()
        site.adapter.keep_warm()
        assert (state_parts(site.adapter), site.adapter.cursor()) == before
        assert body(site.execute("(notes.parent / 'scratch/count').read_text().count('x')").reply) == "2"
        assert site.execute(warm_up[1]).update


def test_a_refused_request_gets_the_same_reply_and_the_cursor_moves(files: Site) -> None:
    [reply] = files.read("'forbidden'")
    assert (reply, b"") == files.execute("'forbidden'")
    up_to = files.adapter.cursor() + 5
    files.adapter.begin_reads()
    files.adapter.end_reads(up_to)
    assert files.adapter.cursor() == up_to + 1


def test_a_file_that_stays_open_is_neither_written_nor_left_read_only(files: Site) -> None:
    connection = "(kept.get('db') or kept.setdefault('db', sqlite3.connect(notes / 'db', isolation_level=None)))"
    assert body(files.read(f"{connection}.execute('SELECT n FROM t').fetchall()")[0]) == "[(1,)]"
    write = f"{connection}.execute('UPDATE t SET n = n + 1').rowcount"
    assert files.execute(write).update
    assert files.read(write) == [None]
    assert body(files.execute("kept.pop('db').close() or sqlite('SELECT n FROM t')").reply) == "[(2,)]"
    assert body(files.read("1")[0]) == "1"


@pytest.mark.long
@pytest.mark.parametrize("expression", ["os.kill(os.getpid(), 9)", "time.sleep(3600)"])
def test_lanes_work_again_after_a_crash_or_timeout(shim_library: str, expression: str) -> None:
    with running(shim_library, request_timeout_ms=5000) as site:
        assert site.read_in_every_lane(expression) == [None] * LANES
        site.assert_reads_like_execute("time.time()")


@pytest.mark.long
def test_the_adapter_contract_for_reads(shim_library: str) -> None:
    requests = [get("time.time()"), get("(notes / 'a').touch()"), get("os.listdir(notes)"), b"GET /malformed"]
    with ExitStack() as stack:
        check_reads(lambda: stack.enter_context(running(shim_library)).adapter, requests)


@pytest.mark.long
def test_a_variable_switches_reads_off(shim_library: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(NO_READS_VARIABLE, "1")
    with running(shim_library) as site:
        assert not site.adapter.read_prefixes


@pytest.mark.db
@pytest.mark.long
@pytest.mark.parametrize("caches_only_files", [False, True])
def test_a_lane_keeps_its_worker_unless_a_store_that_it_caches_changes(
    shim_library: str, caches_only_files: bool
) -> None:
    with running(shim_library, "postgresql", replace_workers=True, caches_only_files=caches_only_files) as site:

        def survives(expression: str) -> bool:
            site.read_in_every_lane("kept.setdefault('mark', 1)")
            site.execute(expression)
            site.adapter.sync()
            return list(map(body, site.read_in_every_lane("'mark' in kept"))) == ["True"] * LANES

        assert survives("1")
        assert survives("sql('CREATE TABLE t (n int)')") == caches_only_files
        assert not survives("(notes / 'a').touch()")


@pytest.mark.long
def test_no_lane_answers_from_a_stale_cache(shim_library: str) -> None:
    cached = "kept.setdefault('names', sorted(os.listdir(notes)))"
    with running(shim_library, replace_workers=True) as site:

        def assert_lanes_see(names: list[str]) -> None:
            assert list(map(body, site.read_in_every_lane(cached))) == [repr(names)] * LANES

        assert_lanes_see([])
        empty, start = state_parts(site.adapter), site.adapter.cursor()
        update = site.execute("(kept.clear(), (notes / 'a').touch())").update
        assert_lanes_see(["a"])
        assert site.read_in_every_lane("(kept['names'].append('b'), (notes / 'b').touch())") == [None] * LANES
        assert_lanes_see(["a"])
        site.adapter.rewind(start)
        assert_lanes_see([])
        site.adapter.apply_updates([SequencedUpdate(start, update)], start)
        assert_lanes_see(["a"])
        site.adapter.set_state(start, 1, iter(empty))
        assert_lanes_see([])


@pytest.mark.long
@pytest.mark.parametrize(("memory_mib", "reason"), [(0, "would share the address"), (1 << 40, "raise memory_mib")])
def test_one_lane_serves_all_reads_if_no_other_can_start(
    shim_library: str, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch, memory_mib: int, reason: str
) -> None:
    monkeypatch.setattr(lanes, "MEMORY_MIB_MIN", memory_mib)
    with running(shim_library, lane_directories=[]) as site:
        while reason not in caplog.text:
            assert list(map(body, site.read("time.sleep(0.05)", "time.sleep(0.05)"))) == ["None", "None"]
        assert list(map(body, site.read("1", "2"))) == ["1", "2"]


def test_the_database_uses_the_time_and_seed_of_each_lane(database: Site) -> None:
    random = {"mariadb": "RAND()", "postgresql": "random()"}[database.adapter.service]
    for value in ("current_timestamp(6)", random) * 3:  # Which thread serves a connection is a matter of chance.
        assert len(set(database.assert_reads_like_execute(f"sql('SELECT {value}, n FROM t')"))) == LANES


WRITES = {
    "mariadb": [
        ("INSERT IGNORE INTO t (n) VALUES (2)",),
        ("START TRANSACTION READ WRITE", "INSERT INTO t (n) VALUES (2)", "ROLLBACK"),
        ("BEGIN NOT ATOMIC DECLARE CONTINUE HANDLER FOR SQLEXCEPTION BEGIN END; DELETE FROM t; END",),
    ],
    "postgresql": [
        ("SELECT nextval('t_id_seq')",),
        ("SELECT setval('t_id_seq', 70)",),
        ("BEGIN READ WRITE; INSERT INTO t (n) VALUES (2); ROLLBACK",),
        ("SET default_transaction_read_only = off", "BEGIN READ WRITE; TRUNCATE t; COMMIT"),
        ("DO $$ BEGIN DELETE FROM t; EXCEPTION WHEN OTHERS THEN NULL; END $$",),
    ],
}


def test_a_swallowed_write_to_a_database_is_prevented_and_declined(database: Site) -> None:
    for statements in [("UPDATE t SET n = 5",), ("CREATE TABLE u (n int)",), *WRITES[database.adapter.service]]:
        database.assert_is_prevented(f"sql(*{statements!r})")


def test_a_read_sends_no_notification(database: Site) -> None:
    for statement in ("NOTIFY orders", "SELECT pg_notify('orders', '')") * (database.adapter.service == "postgresql"):
        assert database.read_in_every_lane(f"sql({statement!r})") == [None] * LANES
        assert body(database.execute(f"sql({statement!r}) and None").reply) == "None"


def test_a_kept_connection_alternates_between_reads_and_writes(database: Site) -> None:
    on_kept = "sql({!r}, connection=kept.get('c') or kept.setdefault('c', connect()))".format
    for value in (7, 8):
        assert database.read_in_every_lane(on_kept(f"UPDATE t SET n = {value}")) == [None] * LANES
        assert database.execute(on_kept(f"UPDATE t SET n = {value}")).update
        assert database.assert_reads_like_execute(on_kept("SELECT n FROM t")) == [f"[({value},)]"] * LANES


def test_a_transaction_that_a_read_leaves_open_is_ended(database: Site) -> None:
    database.read_in_every_lane("sql('BEGIN', 'SELECT n FROM t', connection=kept.setdefault('open', connect()))")
    assert database.execute("sql('UPDATE t SET n = 20')").update


def test_a_statement_that_outlives_its_read_is_ended(database: Site) -> None:
    sleep = {"mariadb": "SLEEP", "postgresql": "pg_sleep"}[database.adapter.service]
    alarm = "__import__('signal').alarm(1)"
    assert database.read_in_every_lane(f"({alarm}, sql('SELECT {sleep}(3600) FROM t'))") == [None] * LANES
    assert database.execute("sql('ALTER TABLE t ADD m int')").update  # The statement would still hold a lock.
