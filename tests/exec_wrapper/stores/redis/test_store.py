"""The Redis store and its relay, with real servers."""

import random
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, closing
from pathlib import Path

import pytest
import redis

from exec_wrapper.adapters import offline
from exec_wrapper.protocol.description import OUTSIDE_STORE
from exec_wrapper.stores.fields import pack_fields
from exec_wrapper.stores.labels import describe_update
from exec_wrapper.stores.redis.protocol import CommandFailed, Connection, ConnectionLost
from exec_wrapper.stores.redis.relay import CONNECTIONS_MAX
from exec_wrapper.stores.redis.session import SCRIPTS_MAX
from exec_wrapper.stores.store import StoreError
from tests.exec_wrapper.stores.contract import MakeSubject, StoreContract
from tests.exec_wrapper.stores.redis.servers import (
    NOW_US,
    Client,
    Instance,
    plain_dump,
    running_instance,
    words,
)

pytestmark = pytest.mark.db
SECOND_US = 10**6
CHANGES = (
    ("SET session:{n} data EX 5", "SET gone 1 PXAT 1"),
    ("SADD tags a b c {n}", "SPOP tags"),
    ("MULTI", "HSET user name {n} age 1", "ZADD scores 0.1 {n}", "EXEC"),
    ("SELECT 3", "INCRBYFLOAT total 0.{n}"),
    ("XADD events MAXLEN ~ 2 * number {n}",),
    ("EVAL redis.call('set','undeclared',math.random(99)) 0",),
    ("LPOP log", "SPARE.EXPIRE", "PFADD visitors {n}"),
    ("SELECT 3", "FLUSHDB"),
)


class RedisSubject:
    """See `contract.Subject`."""

    def __init__(self, instance: Instance, stack: ExitStack) -> None:
        self.store, self._instance, self._stack = instance.store, instance, stack

    def change(self, seed: int) -> None:
        number = random.Random(seed).randrange(10**6)
        self._instance.set_request(NOW_US + seed * SECOND_US, seed)
        lines = [line.format(n=number) for line in CHANGES[seed % len(CHANGES)]]
        assert not isinstance(self._instance.run(f"RPUSH log {number}", *lines), CommandFailed)

    def change_unsupported(self) -> str:
        self._stack.enter_context(self._instance.connect()).run("MULTI", "DEL log")
        return "transaction open"


class TestRedis(StoreContract):
    @pytest.fixture
    def make_subject(self, pair: tuple[Instance, Instance]) -> Iterator[MakeSubject]:
        unused = list(pair)
        with ExitStack() as stack:
            yield lambda: RedisSubject(unused.pop(), stack)


@pytest.mark.parametrize("protocol", [2, 3])
def test_a_real_client_works(one: Instance, protocol: int) -> None:
    with redis.Redis(one.host, db=2, client_name="site", protocol=protocol) as client:
        assert client.hset("user", mapping={"b": 1, "a": 2}) == 2
        assert list(client.hgetall("user").items()) == [(b"b", b"1"), (b"a", b"2")]
        assert list(client.scan_iter(count=1)) == [b"user"]
        assert client.transaction(lambda pipe: (pipe.multi(), pipe.incr("n")), "n") == [1]
        assert client.register_script("return {KEYS[1], #ARGV}")(["k"], [1, 2]) == [b"k", 2]
        assert client.blpop(["empty"], 0) is None
        assert client.info()["maxmemory_policy"] == "noeviction"
        assert client.time() == (NOW_US // SECOND_US, 0)
        with client.lock("lock", timeout=5):
            assert client.pttl("lock") == 5000
    assert one.run("KEYS *") == []


def test_a_password_is_checked(shim_library: str, tmp_path: Path) -> None:
    (tmp_path / "secret").write_text("right")
    with running_instance(shim_library, str(tmp_path / "secret")) as instance:
        instance.set_request()
        for line in ("SET a 1", "MULTI", "BLPOP a 0", "SPARE.EXPIRE", "HELLO 3", "HELLO 2 SETNAME AUTH"):
            assert "NOAUTH" in str(instance.run(line))
        for login in ("AUTH wrong", "AUTH other right", "AUTH default right x", "HELLO 2 AUTH default wrong"):
            assert "WRONGPASS" in str(instance.run(login))
            assert "NOAUTH" in str(instance.run(login, "GET a"))
        for login in ("AUTH right", "AUTH default right", "HELLO 2 SETNAME site AUTH default right"):
            assert instance.run(login, "SET a 1", "GET a") == b"1"
        with redis.Redis(instance.host, password="right", protocol=3) as client:
            assert client.get("a") == b"1"
        assert instance.store.call(NOW_US, b"GET", b"a") == b"1"


def test_expired_keys_are_hidden_from_reads_and_deleted_by_the_job(one: Instance) -> None:
    one.run("SET b 1 EX 1", "SET a 1 EX 1", "SET stays 1 EX 3", "SELECT 2", "SET c 1 EX 1")
    one.store.capture()
    before = one.content()
    one.set_request(NOW_US + 2 * SECOND_US)
    assert (one.run("MGET a b stays"), one.run("SCAN 0")) == ([None, None, b"1"], [b"0", [b"stays"]])
    assert one.store.call(NOW_US + 2 * SECOND_US, b"EXISTS", b"c", database=2) == 0
    assert (one.store.capture().update, one.content()) == (b"", before)
    assert one.run("SPARE.EXPIRE") == 3
    update = pack_fields([b"redis", one.store.capture().update])
    assert list(describe_update(update)) == [
        ("redis: database 0, key a", b"DEL b"),
        ("redis: database 2, key c", b"DEL"),
    ]


@pytest.mark.parametrize(
    ("line", "error"),
    [
        ("CONFIG SET maxmemory 1", "CONFIG is not available in a SPARE cell"),
        ("debug set-active-expire 1", "DEBUG is not available"),
        ("SHUTDOWN", "SHUTDOWN is not available"),
        ("MONITOR", "MONITOR is not available"),
        ("CLIENT UNPAUSE", "CLIENT UNPAUSE is not available"),
        ("FUNCTION LIST", "FUNCTION is not available"),
        ("XGROUP CREATE s g $ MKSTREAM", "XGROUP is not available"),
        ("EVAL redis.call('xgroup','create','s','g','$','mkstream') 0", "XGROUP is not available"),
        ("EVAL return(redis.pcall('dump','k')) 0", "ERR DUMP is not available"),
        ("EVAL nothing() 0", "user_script:1:"),
        ("EVAL return 1", "Number of keys"),
        ("EVAL_RO redis.call('pfcount','k') 0", "not allowed from read-only scripts"),
        ("EVALSHA 00 0", "NOSCRIPT"),
        ("SELECT 16", "out of range"),
        ("SPOP s x", "not an integer"),
        ("HELLO 4", "NOPROTO"),
        ("NOTHING", "unknown command 'NOTHING'"),
    ],
)
def test_a_refused_command_gets_a_clear_error_and_changes_nothing(one: Instance, line: str, error: str) -> None:
    with one.connect() as client:
        assert error in str(client.run(line))
        assert client.run("PING") == b"PONG"
    assert one.store.capture().update == b""


@pytest.mark.long
def test_no_command_of_the_server_stops_the_relay(one: Instance) -> None:
    directory = one.description.stores[0].options["socket_directory"]
    with closing(Connection(directory + "/server.sock")) as server:
        names = [entry[0] for entry in server.call(b"COMMAND") if entry[0] not in (b"post", b"host:")]
    for name in names:
        with one.connect() as client:
            # One write: `name` may be QUIT itself, and data that arrives after it resets the connection.
            client.send([*([name, *[b"1"] * count] for count in range(7)), [b"QUIT"]])
            while client.socket.recv(1 << 16):
                pass
    assert one.run("PING") == b"PONG"


@pytest.mark.parametrize("data", [b"*1\r\n+x\r\n", b"*1\r\n$999999999\r\n", b"POST / HTTP/1.1\r\nSET a 1\r\n"])
def test_a_connection_that_sends_no_commands_is_closed(one: Instance, data: bytes) -> None:
    with one.connect() as client:
        client.socket.sendall(data)
        assert client._stream.read()[:19] == (b"-ERR Protocol error" if data.startswith(b"*") else b"")
    assert one.run("DBSIZE") == 0


@pytest.mark.long
def test_connections_and_scripts_are_limited(one: Instance) -> None:
    with ExitStack() as stack:
        clients = [stack.enter_context(one.connect()) for _ in range(CONNECTIONS_MAX + 1)]
        assert "max number of clients" in str(clients[-1].read())
        digests = clients[0].call_all([words(f"SCRIPT LOAD return({number})") for number in range(SCRIPTS_MAX + 1)])
        assert clients[0].call(b"SCRIPT", b"EXISTS", *digests[:2]) == [0, 1]
        assert clients[0].call(b"EVALSHA", digests[7], b"0") == 7


def test_a_script_keeps_its_flags(one: Instance) -> None:
    with one.connect() as client, pytest.raises(CommandFailed, match="read-only scripts"):
        client.call(b"EVAL", b"#!lua flags=no-writes\nredis.call('set', 'a', 1)", b"0")


def test_a_script_cannot_hide_its_changes(one: Instance) -> None:
    assert one.run("EVAL redis.set_repl(redis.REPL_NONE)return(redis.call('incr','n')) 0") == 1
    assert one.store.capture().update


@pytest.mark.long
def test_a_change_that_is_too_large_is_not_reported_as_no_change(one: Instance) -> None:
    with pytest.raises(ConnectionLost):
        one.store.call(NOW_US, *words("EVAL redis.call('set','a',string.rep('x',2^26)) 0"))


def test_commands_whose_replies_are_never_read_belong_to_the_request(one: Instance) -> None:
    one.store.call(NOW_US, b"SET", b"large", bytes(1 << 20))
    with one.connect() as client:
        client.send([words("GET large")] * 20 + [words("INCR n")])
        assert one.store.describe_update(one.store.capture().update)[-1] == ("database 0, key n", b"INCR")


def test_a_large_key_can_be_undone_only_after_a_simple_write(one: Instance) -> None:
    one.store.call(NOW_US, b"RPUSH", b"queue", *(b"%0500d" % number for number in range(5000)))
    one.store.capture()
    before = one.content()
    one.run(
        "LPOP queue", "RPUSH queue next", "EXPIRE queue 5", "LTRIM queue 1 -2", "LSET queue 7 a", "RPOPLPUSH queue b"
    )
    undo = one.store.capture().undo
    assert len(undo) < 4000
    one.store.apply(undo)
    assert one.content() == before
    one.run("LTRIM queue 17 -1")
    assert one.store.capture().undo is None


def test_a_key_that_a_script_has_not_declared_cannot_be_undone(one: Instance) -> None:
    one.run("EVAL redis.call('set','a',1) 0", "SET a 2")
    assert one.store.capture().undo is None


def test_the_dump_of_a_plain_server_is_imported(one: Instance, tmp_path: Path) -> None:
    lines = ("SET a 1 EXAT 4000000000", "SELECT 9", "XADD s 1-1 a b", "XADD s 1-2 a b", "XADD s 1-3 a b")
    one.store.load(plain_dump(tmp_path, *lines))
    assert one.run("EXPIRETIME a") == 4_000_000_000
    assert one.run("SELECT 9", "XTRIM s MAXLEN ~ 1") == 2


@pytest.mark.parametrize(
    ("line", "error"),
    [("XGROUP CREATE s g $ MKSTREAM", "b's' has a consumer group"), ("SET cut short", "not a complete RDB file")],
)
def test_a_dump_that_a_cell_cannot_hold_is_refused(one: Instance, tmp_path: Path, line: str, error: str) -> None:
    path = plain_dump(tmp_path, line)
    path.write_bytes(path.read_bytes().partition(b"short")[0])
    with pytest.raises(StoreError, match=error):
        one.store.load(path)


@pytest.mark.long
def test_the_flushed_files_can_be_rescued_also_after_the_log_was_replaced(
    pair: tuple[Instance, Instance], shim_library: str, tmp_path: Path
) -> None:
    one, other = pair
    logs = set(one.data_directory.glob("*/*.incr.aof"))
    for number in range(10):
        one.store.call(NOW_US, b"SET", b"large", b"%d" % number * (1 << 20), database=1)
        one.store.capture()
        one.store.flush()
    one.run("SELECT 1", "SET expired 1 EX 1")
    assert one.store.describe_update(one.store.capture().update)[0][0] == "database 1, key expired"
    one.store.flush()
    assert set(one.data_directory.glob("*/*.incr.aof")) != logs
    content = one.content()
    one.service.kill_databases()
    with pytest.raises(ConnectionLost):
        one.store.capture()
    (tmp_path / offline.STORES / OUTSIDE_STORE).mkdir(parents=True)
    subprocess.run(["cp", "-a", one.data_directory, tmp_path / offline.STORES / "redis"], check=True)
    with running_instance(shim_library) as rescuer:
        rescuer.service.kill_databases()
        offline.rescue(rescuer.description, tmp_path, tmp_path / "dump")
    other.store.load(tmp_path / "dump/redis")
    assert other.content() == content


@pytest.mark.disk
@pytest.mark.long
def test_a_write_that_misses_the_log_is_never_reported_as_no_change(disk: Path, shim_library: str) -> None:
    instance = Instance(disk, shim_library)
    with closing(instance.service), closing(instance.store):
        instance.service.start_databases()
        with closing(Client(instance.host)) as client:
            assert client.run("SET a 1") == b"OK"
            instance.store.capture()
            subprocess.run(["sh", "-c", f"cat /dev/zero >{disk}/filler"], check=False)
            client.call(b"SET", b"b", bytes(1 << 22))
        with pytest.raises(StoreError):
            instance.store.capture()


def test_no_thread_of_the_allocator_waits_on_the_clock(one: Instance) -> None:
    names = [
        path.read_text()
        for server in one.service.database_servers()
        for path in Path(f"/proc/{server}/task").glob("*/comm")
    ]
    assert "bio_lazy_free\n" in names
    assert "jemalloc_bg_thd\n" not in names
