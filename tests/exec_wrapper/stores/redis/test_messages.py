"""Seeded commands that publish, subscribe and block, compared with a server without the relay.

Source: docs/internals/rules/daemons.md, Z10.
"""

import io
import random
import socket
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from itertools import groupby
from pathlib import Path

import pytest

from exec_wrapper.stores.redis import channels
from exec_wrapper.stores.redis.protocol import Connection, encode
from exec_wrapper.stores.redis.server import PORT
from exec_wrapper.stores.store import Change
from tests.exec_wrapper.stores.redis.servers import NOW_US, Instance, plain_server, words
from tests.tiers import long

pytestmark = pytest.mark.db

COMMAND = 0
"""In place of a daemon's number."""
LISTENING = """SUBSCRIBE $C; SUBSCRIBE $C $C; PSUBSCRIBE $P; PSUBSCRIBE $P $P; SSUBSCRIBE $C
UNSUBSCRIBE $C $C; UNSUBSCRIBE; PUNSUBSCRIBE $P; PUNSUBSCRIBE; SUNSUBSCRIBE $C; SUNSUBSCRIBE
PING; PING $V; GET a; PUBLISH $C $V; SUBSCRIBE; RESET; close"""
SENDING = """PUBLISH $C $V; PUBLISH $C $V; SPUBLISH $C $V; PUBLISH $C; PUBSUB NUMSUB $C $C; PUBSUB NUMPAT; FLUSHALL
PUBSUB CHANNELS; PUBSUB CHANNELS $P; PUBSUB SHARDNUMSUB $C; SELECT 3, PUBLISH $C $V; PUBLISH $C same, PUBLISH $C same
MULTI, PUBLISH $C $V, INCR n, PUBLISH $C $V, EXEC; MULTI, PUBLISH $C $V, DISCARD
EVAL return{redis.call('publish',ARGV[1],ARGV[2]),redis.pcall(ARGV[3],ARGV[1],ARGV[2])} 0 $C $V PUBLISH
EVAL return(redis.call('pubsub','numsub',ARGV[1])) 0 $C"""
BLOCKING = """BLPOP $L 0; BRPOP $L $L 0; BLMOVE $L l2 LEFT RIGHT 0; BRPOPLPUSH l0 l1 0; BLMPOP 0 2 $L $L LEFT COUNT 2
BZPOPMIN z 0; BZPOPMAX z 0; BZMPOP 0 1 z MIN; XREAD BLOCK 0 STREAMS x $; XREAD COUNT 1 BLOCK 0 STREAMS x y $ $"""
FILLING = "RPUSH $L $V; LPUSH $L $V; RPUSH $L $V; ZADD z $N $V $N $V; XADD x $N a $V; XADD y $N a $V; LLEN $L"
OVERTAKING = """RPUSH $L $V, LPOP $L; RPUSH l0 $V, DEL l0 l1 l2; ZADD z $N $V, ZCARD z; XADD x $N a $V, XTRIM x MAXLEN 0
MULTI, RPUSH l0 $V, LPOP l0, EXEC; EVAL redis.call('rpush','l1',ARGV[1]) 0 $V, LLEN l1"""


class Script:
    """Draws lines of commands."""

    def __init__(self, seed: int) -> None:
        self.source, self._count = random.Random(seed), 0

    def draw(self, templates: str) -> list[str]:
        template = self.source.choice(templates.replace("\n", ";").split(";"))
        return [" ".join(map(self._expand, line.split())) for line in template.split(", ")]

    def _expand(self, word: str) -> str:
        self._count += 1
        choices = {"$C": "a ab b *", "$P": "* a* ?b [^a] \\*", "$L": "l0 l1 l2", "$V": f"v{self._count}"}
        return self.source.choice(choices.get(word, word.replace("$N", str(self._count))).split())


class Frames(Connection):
    def __init__(self, data: bytes) -> None:
        self._stream = io.BufferedReader(io.BytesIO(data))

    def __iter__(self) -> Iterator[bytes]:
        while self._stream.peek(1):
            yield self.read_encoded()


class Clients(ExitStack):
    """Connections by their daemon and their number. Those with an odd number speak RESP3."""

    def __init__(self, connect: Callable[[], socket.socket], settle: Callable[[], object]) -> None:
        super().__init__()
        self._connect, self._settle = connect, settle
        self._sockets: dict[tuple[int, int], socket.socket] = {}

    def send(self, name: tuple[int, int], lines: list[str]) -> None:
        if name not in self._sockets:
            self._sockets[name] = self.enter_context(self._connect())
            self.send(name, [f"HELLO {2 + name[1] % 2}"])
            self._receive(name)
        if lines == ["close"]:
            self._sockets.pop(name).close()
        else:
            self._sockets[name].sendall(b"".join(encode(words(line)) for line in lines))
        self._settle()

    def _receive(self, name: tuple[int, int]) -> list[bytes]:
        with suppress(BlockingIOError):
            return [*Frames(self._sockets[name].recv(1 << 20, socket.MSG_DONTWAIT))]
        return []

    def received(self, daemon: int) -> dict[int, list[bytes]]:
        self._settle()
        found = {name[1]: self._receive(name) for name in self._sockets if name[0] == daemon}
        return {number: frames for number, frames in found.items() if frames}


@pytest.fixture
def plain(tmp_path: Path) -> Iterator[Clients]:
    def connect() -> socket.socket:
        connection = socket.socket(socket.AF_UNIX)
        connection.connect(path)
        return connection

    def settle() -> None:
        for _ in range(3):  # Each takes a round of the server's loop.
            own.call(b"PING")

    with plain_server(tmp_path) as path, closing(Connection(path)) as own, Clients(connect, settle) as clients:
        yield clients


def clients_of(instance: Instance) -> Clients:
    def settle() -> None:
        while instance.store.wake()[0]:
            pass

    return Clients(lambda: socket.create_connection((instance.host, PORT)), settle)


@contextmanager
def running(instance: Instance, daemon: int) -> Iterator[None]:
    with instance.service.shim.request(NOW_US, b""):
        instance.service.shim.name_daemon(daemon)
        yield
    if daemon:
        instance.store.end_run(daemon)


def comparable(lines: list[str], received: dict[int, list[bytes]]) -> dict[int, list[object]]:
    """Redis has no order of patterns or of channels. Its versions differ on when a sender gets its own message."""
    if lines and (lines[0].endswith("UNSUBSCRIBE") or lines[0].startswith("PUBSUB CHANNELS")):
        return {number: [sorted(b"".join(frames).split())] for number, frames in received.items()}
    result: dict[int, list[object]] = {}
    for number, frames in received.items():
        frames = sorted(frames, key=lambda frame: b"message\r" not in frame)
        result[number] = [sorted(group) for _, group in groupby(frames, lambda frame: frame.split()[-3:])]
    return result


@pytest.fixture(autouse=True)
def _kept(pair: tuple[Instance, Instance]) -> Iterator[None]:
    for instance in pair:
        instance.service.shim.keep_server(True)
        for daemon in (1, 2):
            instance.store.begin_life(daemon)
        instance.store.capture()
    yield
    for instance in pair:
        instance.service.shim.keep_server(False)


@pytest.mark.parametrize("has_daemons", [True, False])
@pytest.mark.parametrize(("seed", "count"), [(1, 150), long(2, 1000)])
def test_subscribers_get_what_a_plain_server_sends_for_the_kept_requests(
    pair: tuple[Instance, Instance], plain: Clients, seed: int, count: int, has_daemons: bool
) -> None:
    """The second replica also undoes, applies and rebuilds. Without daemons, it executes only commands."""
    script, (first, second) = Script(seed), pair
    source, snapshot, journal, message_count = script.source, second.content(), [], 0

    def execute(instance: Instance, daemon: int, steps: list[tuple[int, list[str]]]) -> tuple[list[object], Change]:
        with running(instance, daemon):
            seen = play(clients[instance], daemon, steps)
            assert not any(clients[instance].received(other) for other in (1, 2) if other != daemon)
        return seen, instance.store.capture()

    def play(own: Clients, daemon: int, steps: list[tuple[int, list[str]]]) -> list[object]:
        seen: list[object] = [comparable([], own.received(daemon))]
        for number, lines in steps:
            own.send((daemon, number), lines)
            seen.append(comparable(lines, own.received(daemon)))
        return seen

    def rebuild() -> None:
        second.store.take_state(iter(snapshot))
        for update in journal:
            second.store.apply(update)

    with clients_of(first) as first_clients, clients_of(second) as second_clients:
        clients = {first: first_clients, second: second_clients}
        for _ in range(count):
            daemon = source.choice([COMMAND, COMMAND, 1, 2])
            numbers = source.choices(range(5), k=source.randrange(6))
            steps = [(number, script.draw(SENDING if number < 2 else LISTENING)) for number in numbers]
            if daemon == COMMAND:
                steps += [(number, ["close"]) for number in sorted(set(numbers))]
            seen, change = execute(first, daemon, steps)
            assert seen == play(plain, daemon, steps), steps
            message_count += str(seen).count("message")
            if daemon == COMMAND and source.random() < 0.5:
                _, undone = execute(second, COMMAND, [(0, script.draw(SENDING)), (0, ["close"])])
                rebuild() if undone.undo is None or source.random() < 0.3 else second.store.apply(undone.undo)
            if source.random() < 0.7 if daemon == COMMAND else has_daemons:
                own_seen, own = execute(second, daemon, steps)
                assert (own_seen, own.update) == (seen, change.update), steps
            else:
                second.store.apply(change.update)
            journal.append(change.update)
            assert second.content() == first.content()
            if source.random() < 0.1:
                snapshot, journal = second.content(), []
    assert message_count > count / 4


@pytest.mark.parametrize(("seed", "count"), [(1, 300), long(2, 2000)])
def test_blocked_clients_are_served_as_by_a_plain_server(one: Instance, plain: Clients, seed: int, count: int) -> None:
    script, blocked, served_count = Script(seed), set(), 0
    with clients_of(one) as clients:
        for _ in range(count):
            number = script.source.randrange(24)
            fills = number in blocked or number > 11
            name = (script.source.choice([COMMAND, 1]), 12) if fills else (1, number)
            lines = script.draw(";".join([FILLING, OVERTAKING][: 1 + name[0]]) if fills else BLOCKING)
            blocked.add(name[1])
            plain.send(name, lines)
            with running(one, name[0]):
                clients.send(name, lines)
                assert name[0] or not clients.received(1)
            for daemon in (COMMAND, 1):
                with running(one, daemon):
                    received = clients.received(daemon)
                assert received == plain.received(daemon), lines
                served_count += fills and len(received) > 1
                blocked -= set(received)
    assert served_count > count / 20


def test_a_new_life_has_no_subscriptions(one: Instance) -> None:
    with clients_of(one) as clients, running(one, 1):
        clients.send((1, 0), ["SUBSCRIBE a"])
    one.store.capture()
    assert (one.store.capture().update, one.run("PUBSUB NUMSUB a")) == (b"", [b"a", 1])
    one.store.begin_life(1)
    assert (one.run("PUBLISH a b"), one.content()) == (0, [])


def test_only_living_daemons_keep_their_subscriptions(one: Instance) -> None:
    with clients_of(one) as clients:
        for daemon in (1, 2):
            with running(one, daemon):
                clients.send((daemon, 0), ["SUBSCRIBE a"])
        one.store.capture()
        one.store.retain([2])
        undo = one.store.capture().undo
        assert one.run("PUBSUB NUMSUB a") == [b"a", 1]
        one.store.apply(undo)
        assert one.run("PUBSUB NUMSUB a") == [b"a", 2]


def test_only_an_overflow_that_is_kept_costs_a_subscriber_its_messages(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(channels, "UNREAD_BYTES_MAX", 1000)
    for kept_count, expected in ((1, (1, False)), (9, (0, True))):
        subscriber = channels.Subscriber(1, -1)
        for number in range(1, 20):
            subscriber.add(number, channels._Message(channels.Topic(b"a", channels.CHANNEL), b"a", b"text"))
        subscriber.drop_after(kept_count)
        assert (subscriber.take(2, 1 << 20).count(b"text"), subscriber.has_overflowed) == expected


@pytest.mark.parametrize(
    "steps",
    [
        [(0, ["XREAD STREAMS block 0"])],
        [(0, ["BLPOP a 0"]), (1, ["SET a text"]), (1, ["DEL a", "RPUSH a b"])],
        [(0, ["BLPOP a 0"]), (1, ["RPUSH a b", "BLPOP a 0"]), (2, ["RPUSH a c"])],
        [(0, ["BLPOP a 0"]), (0, ["close"]), (1, ["RPUSH a b", "LPOP a"])],
        [(0, ["SELECT 2", "SET a b", "MULTI", "RESET", "GET a"])],
    ],
)
def test_special_cases_are_answered_as_by_a_plain_server(one: Instance, plain: Clients, steps) -> None:
    with clients_of(one) as clients, running(one, 1):
        for number, lines in steps:
            clients.send((1, number), lines), plain.send((1, number), lines)
            assert clients.received(1) == plain.received(1), lines


def test_a_dump_has_no_subscriptions(one: Instance, tmp_path: Path) -> None:
    with clients_of(one) as clients, running(one, 1):
        clients.send((1, 0), ["SET k v", "SUBSCRIBE a"])
    one.store.capture()
    assert len(list(one.store.describe_state(iter(one.content())))) == 2
    one.store.dump(tmp_path / "dump")
    one.store.load(tmp_path / "dump")
    assert (one.run("PUBLISH a b"), len(one.content())) == (0, 1)


def test_a_subscription_to_keyspace_notifications_is_refused(one: Instance) -> None:
    for line in ("SUBSCRIBE a __keyevent@0__:expired", "PSUBSCRIBE __key*__:*"):
        assert "is not available in a SPARE cell" in str(one.run(line))


def test_only_a_daemon_subscribes_beside_a_replaceable_server(one: Instance) -> None:
    one.service.shim.keep_server(False)
    for line in ("SUBSCRIBE a", "PSUBSCRIBE *", "SSUBSCRIBE a"):
        assert 'server = "kept"' in str(one.run(line))
    assert (one.run("PUBLISH a b"), one.store.capture().update) == (0, b"")
    with ExitStack() as stack:
        with running(one, 1):
            listener = stack.enter_context(one.connect())
            listener.call(*words("SUBSCRIBE a"))
        assert one.run("PUBLISH a b") == 1
        with running(one, 1):
            one.store.wake()
            assert listener.read() == words("message a b")
