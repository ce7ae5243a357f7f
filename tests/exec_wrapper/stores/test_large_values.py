"""The memory that a snapshot takes depends on the largest value, and not on how many there are."""

import hashlib
import tracemalloc
from contextlib import closing

import pytest

from exec_wrapper.adapters.state import make_store
from exec_wrapper.stores.redis.content import read_records
from exec_wrapper.stores.sql_records import spooled
from tests.exec_wrapper.database_servers import database_server
from tests.exec_wrapper.stores.redis.servers import running_instance
from tests.exec_wrapper.stores.sql_subjects import SUBJECTS

pytestmark = [pytest.mark.db, pytest.mark.long]
COUNT, SIZE = 50, 1_100_000


def digests(records) -> list[bytes]:
    return [hashlib.sha256(record).digest() for record in records]


def reload_in_little_memory(store) -> list[bytes]:
    tracemalloc.start()
    try:
        before = digests(store.snapshot_records())
        with spooled(store.snapshot_records()) as records:
            store.take_state(records)
        assert tracemalloc.get_traced_memory()[1] < COUNT * SIZE * 0.7
    finally:
        tracemalloc.stop()
    assert len(before) >= COUNT
    assert digests(store.snapshot_records()) == before
    return before


@pytest.mark.parametrize("key", ["PRIMARY KEY", ""])
@pytest.mark.parametrize("kind", SUBJECTS)
def test_large_rows(kind, key):
    with database_server(kind) as spec, closing((subject := SUBJECTS[kind](spec)).store) as store:
        subject.run(f"CREATE TABLE t (n int {key}, a {'longtext' if kind == 'mariadb' else 'text'})")
        store.open()
        for number in range(COUNT):
            subject.run_unlogged(f"INSERT INTO t VALUES ({number}, repeat('x', {SIZE if number else 4 * SIZE}))")
        reload_in_little_memory(store)
        assert subject.run("SELECT sum(length(a)) FROM t") == [((COUNT + 3) * SIZE,)]
        subject.disconnect()


def test_long_rows_without_a_key_are_in_the_order_of_their_text():
    with database_server("postgresql") as spec, closing((subject := SUBJECTS["postgresql"](spec)).store) as store:
        subject.run("CREATE TABLE t AS SELECT repeat('ü', n % 3 * 40000) || n * 7 % 5 FROM generate_series(1, 20) n")
        written = sorted(row.encode() for (row,) in subject.run("SELECT t::text FROM t"))
        subject.disconnect()
        store.open()
        assert list(store._session.read_rows("public.t")) == written


@pytest.mark.parametrize(
    "command", ["SET {}", "APPEND k", "RPUSH k", "SADD k", "HSET k {}", "ZADD k 0.{}", "XADD k 1-{} field"]
)
def test_large_values_of_redis(shim_library, command):
    with running_instance(shim_library) as instance:
        store = instance.store
        store.open()
        for number in range(COUNT):
            store._run([[*command.format(number).encode().split(), b"%d" % number + bytes(SIZE)]])
        store._run([(b"PEXPIREAT", b"k", b"1900000000000")])
        with store._server() as server:
            whole = digests(read_records(server, 0, sorted(server.call(b"KEYS", b"*"))))
        assert reload_in_little_memory(store) == whole


def test_a_large_file(tmp_path):
    (tmp_path / "files").mkdir()
    (tmp_path / "files/large").write_bytes(b"x" * COUNT * SIZE)
    with closing(make_store("files", "files", {"path": str(tmp_path / "files")}, tmp_path)) as store:
        store.open()
        reload_in_little_memory(store)
