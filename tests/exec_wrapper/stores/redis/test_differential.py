"""Seeded random requests on two replicas with different histories, and on a server without the relay.

The replicas must agree on every reply, update and snapshot, whether they execute, apply, undo or load.  Their replies
must be those of the plain server, except for the order of elements and for random choices.
"""

import random
import re
import struct
from collections.abc import Iterator
from contextlib import ExitStack, closing
from dataclasses import replace
from pathlib import Path

import pytest

from exec_wrapper.adapters.http.service import Service
from exec_wrapper.stores.fields import unpack_fields
from exec_wrapper.stores.redis.protocol import Command, Connection
from exec_wrapper.stores.redis.server import CLOCK_FILE, EARLIEST_US, SERVER_SOCKET
from exec_wrapper.stores.store import Change
from tests.exec_wrapper.stores.redis.servers import NOW_US, Instance, words
from tests.tiers import long, release

pytestmark = [pytest.mark.db, pytest.mark.timeout(900)]

# Keys: K any, T string, L list, S set, H hash, Z sorted set, X stream, P HyperLogLog, G locations.
# Values: M member, MM many members, FF many pairs, N small number, F float, D duration, A absolute time, V value.
# In a list: R position, E end. Either may be invalid.
EXACT = """
SET $T $V; SET $K $N; SET $T $N PX $D; SET $T $V PXAT $A; SET $T $V NX EX 1; SET $T $V XX GET KEEPTTL; SETEX $T 2 $V
SET $T 1 PXAT 1; GET $T; GETEX $T PX $D; GETEX $T PERSIST; GETDEL $T; MSET $T $N $T $V; MGET $T $K; APPEND $T $M
INCR $T; INCRBYFLOAT $T $F; SETRANGE $T 7 $M; SETBIT $T 70 1; BITOP OR $T $T $T; BITFIELD $T INCRBY u8 0 $N; STRLEN $K
DEL $K $K; UNLINK $K; EXISTS $K $K; TYPE $K; RENAME $K $K; RENAMENX $K $K; COPY $K $K REPLACE; COPY $K $K DB 1
MOVE $K 1; PEXPIRE $K $D; PEXPIRE $K $D GT; EXPIRE $K $N; PEXPIREAT $K $A; PERSIST $K; PTTL $K; TOUCH $K; TIME
RPUSH $L $M $V; LPUSH $L $M; RPUSH $L $MM; LPOP $L; RPOP $L; LPOP $L 2; LMOVE $L $L LEFT RIGHT; LREM $L $N $M
LTRIM $L 1 -2; LSET $L 0 $V; LINSERT $L BEFORE $M $M; LRANGE $L 0 -1; LMPOP 2 $L $L LEFT; SORT $L ALPHA LIMIT 0 9
LTRIM $L $R $R; LSET $L $R $V; RPOPLPUSH $L $K; LMOVE $L $L $E $E; BLMOVE $L $K $E $E $N
BLPOP $L $L 0; BRPOPLPUSH $L $L 0; BZPOPMIN $Z 0; XREAD BLOCK 0 COUNT 2 STREAMS $X 0
SADD $S $M $N; SADD $S $N $N; SADD $S $MM; SREM $S $M $N; SMOVE $S $S $M; SCARD $S; SISMEMBER $S $M
SINTERSTORE $S $S $S; SUNIONSTORE $S $S $S; SDIFFSTORE $S $S $S; SORT $S ALPHA DESC STORE $L; SORT $S BY t* GET #
HSET $H $M $V $M $N; HSET $H $FF; HMSET $H $M $V; HSETNX $H $M $V; HDEL $H $M $M; HINCRBY $H $M $N; HLEN $H
HINCRBYFLOAT $H $M $F; HMGET $H $M $M; HSET $H $M
ZADD $Z $F $M $N $M; ZADD $Z GT CH $F $M; ZADD $Z $FF; ZINCRBY $Z $F $M; ZREM $Z $M $M; ZPOPMAX $Z 2; ZSCORE $Z $M
ZRANGE $Z 0 -1 WITHSCORES; ZREMRANGEBYSCORE $Z -inf $F; ZUNIONSTORE $Z 2 $Z $S; ZRANGESTORE $Z $Z 0 3; ZADD $Z inf $M
XADD $X * $M $V; XADD $X MAXLEN ~ 3 * $M $V; XADD $X MAXLEN ~ 1 LIMIT 2 * limit $V; XTRIM $X MAXLEN 0; XLEN $X
XTRIM $X MINID ~ $A LIMIT 1; XRANGE $X - +; XDEL $X $I; XADD $X NOMKSTREAM MINID $A * a b
PFADD $P $MM; PFCOUNT $P; PFCOUNT $P $P; PFMERGE $P $P; GEOADD $G $F $F $M
GEOSEARCH $G FROMLONLAT 0 0 BYRADIUS 900 km ASC
PING; GET; SELECT 0; SELECT 1; SELECT 15; SELECT 16
EVAL return(redis.call('incrby',KEYS[1],#ARGV)) 1 $T $M; EVAL return{redis.pcall('lpush',ARGV[1],1)} 0 $K
EVAL redis.call('set',KEYS[1],redis.call('time')[2],'px',ARGV[1])return(redis.call('pttl',KEYS[2])) 2 $T $K $D
EVAL_RO return(redis.call('exists',KEYS[1])) 1 $K
"""
UNORDERED = """
SMEMBERS $S; SINTER $S $S; SUNION $S $S; SDIFF $S $S; HGETALL $H; HKEYS $H; HVALS $H; KEYS *; SMEMBERS $K
SCAN 0 COUNT 9999; SCAN 0 MATCH [a-s]* COUNT 9999 TYPE set; SSCAN $S 0 COUNT 9999; HSCAN $H 0 MATCH m1* COUNT 9999
SRANDMEMBER $S 9999; HRANDFIELD $H 9999 WITHVALUES; ZRANDMEMBER $Z 9999; SPOP $S 9999; SORT $S BY nosort
EVAL return(redis.call('hgetall',KEYS[1])) 1 $H
"""
CHOSEN = """
SPOP $S; SPOP $S 2; SRANDMEMBER $S; SRANDMEMBER $S -3; HRANDFIELD $H; HRANDFIELD $H 2 WITHVALUES; RANDOMKEY; DBSIZE
ZRANDMEMBER $Z -2 WITHSCORES; ZSCAN $Z 0; SPARE.EXPIRE; SPARE.EXPIRE; INFO; SWAPDB 0 1; SORT $S BY t* ALPHA
SORT $Z BY t* ALPHA
EVAL return(redis.call('rpush',KEYS[2],math.random(99),unpack(redis.call('smembers',KEYS[1])))) 2 $S $L
EVAL redis.call('set',KEYS[2],table.concat(redis.call('hvals',KEYS[1]))..tostring(redis.call('spop','s0'))) 2 $H $T
"""
KINDS = {
    kind: [line.strip() for line in re.split("[;\n]", text) if line.strip()]
    for kind, text in (("exact", EXACT), ("unordered", UNORDERED), ("chosen", CHOSEN))
}


class Generator:
    def __init__(self, seed: int) -> None:
        self.source = random.Random(seed)
        self.time_us = NOW_US

    def request(self) -> tuple[bool, list[tuple[str, Command]]]:
        """Advance the time.  Return whether the request has a chosen command, and the commands with their kinds."""
        source = self.source
        self.time_us += source.choice([0, 1000, 50_000, 400_000])
        kinds = source.choices(list(KINDS), [20, 4, 1], k=source.randint(1, 8))
        commands = [(kind, self._command(source.choice(KINDS[kind]))) for kind in kinds]
        if source.random() < 0.005:
            commands.append(("exact", [b"FLUSHDB"]))
        if source.random() < 0.3:
            watch = [("exact", self._command("WATCH $K $K")), ("exact", self._command("DEL $K"))]
            end = ("unordered" if "unordered" in kinds else "exact", [source.choice([b"EXEC"] * 5 + [b"DISCARD"])])
            commands = [*watch[: source.randrange(3)], ("exact", [b"MULTI"]), *commands, end]
        start = [("none", [b"HELLO", source.choice([b"2", b"3"])]), ("exact", [b"SELECT", b"0"])]
        return "chosen" in kinds, [*start, *commands]

    def _command(self, template: str) -> Command:
        return [part.encode("latin-1") for word in template.split() for part in self._expand(word)]

    def _expand(self, word: str) -> list[str]:
        source, now_ms = self.source, self.time_us // 1000
        name = word.removeprefix("$")
        if name == word:
            return [word]
        if name in "KTLSHZXPG":
            letter = source.choice("tlshzxpg") if name == "K" or source.random() < 0.02 else name.lower()
            return [f"{letter}{source.randrange(2)}"]
        if name == "MM":
            return [f"m{number}" for number in source.sample(range(200), source.choice([3, 3, 140]))]
        if name == "FF":
            return [str(number) for number in source.sample(range(300), source.choice([4, 4, 280]))]
        choices = {
            "M": [f"m{source.randrange(12)}", str(source.randrange(2))],
            "N": [source.randint(-2, 5)],
            "R": [*range(-4, 5), -99, 99, "01", "1.0", "-0"],
            "E": ["LEFT", "left", "RIGHT", "right", "left\0", "up"],
            "F": [0.1, -1.5, 3, round(source.random(), 9)],
            "D": [1, 100, 1000, 100_000],
            "A": [now_ms - 100, now_ms, now_ms + 300],
            "I": [f"{now_ms}-0", f"{now_ms - 1}-0"],
            "V": ["", "a\r\n\0\xff", "v" * 100, source.randrange(99)],
        }
        return [str(source.choice(choices[name]))]


class Plain:
    """The server alone, which removes expired keys by itself."""

    def __init__(self, directory: Path) -> None:
        self._clock = directory / CLOCK_FILE
        self.connection = Connection(str(directory / SERVER_SOCKET), 60)

    def run(self, time_us: int, commands: list[Command]) -> list[bytes]:
        with self._clock.open("r+b") as clock:
            clock.write(struct.pack("=q", time_us))
        replies, is_queued = [], False
        for command in commands:
            is_queued = command[0] == b"MULTI" or (is_queued and command[0] not in (b"EXEC", b"DISCARD"))
            blocks = not is_queued and re.fullmatch(rb"B.*POP.*|BLMOVE|XREAD", command[0])
            self.connection.send([[b"MULTI"], command, [b"EXEC"]] if blocks else [command])
            reply = [self.connection.read_encoded() for _ in range(3 if blocks else 1)][-1]
            replies.append(reply.removeprefix(b"*1\r\n") if blocks else reply)
        return replies

    def apply(self, update: bytes) -> None:
        records = map(unpack_fields, unpack_fields(update))
        commands = [one for database, *command in records for one in ([b"SELECT", database], command)]
        self.run(EARLIEST_US, commands)


@pytest.fixture
def plain(shim_library: str, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Plain]:
    description = Instance(tmp_path_factory.mktemp("plain"), shim_library).description
    with closing(Service(replace(description, processes=description.processes[:1]))) as service:
        service.start_databases()
        server = Plain(Path(description.stores[0].options["socket_directory"]))
        with closing(server.connection):
            yield server


def comparable(kind: str, reply: bytes) -> list[bytes]:
    """The message of an error in a script names the script by its hash."""
    lines = [line.partition(b" script: ")[0] for line in reply.split(b"\r\n")]
    return {"exact": lines, "unordered": sorted(lines), "none": []}[kind]


@pytest.mark.parametrize(("seed", "count"), [(1, 60), long(2, 150), release(2, 500), release(3, 500)])
def test_replicas_agree_with_each_other_and_with_a_plain_server(
    pair: tuple[Instance, Instance], plain: Plain, seed: int, count: int
) -> None:
    generator, (first, second) = Generator(seed), pair
    undone = 0
    with ExitStack() as stack:
        clients = {instance: stack.enter_context(instance.connect()) for instance in pair}

        def execute(instance: Instance) -> tuple[list[bytes], Change]:
            instance.set_request(generator.time_us, number)
            return clients[instance].exchange(commands), instance.store.capture()

        before = second.content()
        for number in range(count):
            is_chosen, request = generator.request()
            commands = [command for _, command in request]
            where = f"request {number}: {[b' '.join(command)[:120] for command in commands]}"
            replies, change = execute(first)
            if is_chosen:
                plain.apply(change.update)
            else:
                expected = plain.run(generator.time_us, commands)
                for (kind, command), reply, wanted in zip(request, replies, expected, strict=True):
                    assert comparable(kind, reply) == comparable(kind, wanted), f"{command[0]} in {where}"
            step = generator.source.choices(["execute", "undo", "apply", "load"], [8, 8, 3, 1])[0]
            if step in ("execute", "undo"):
                own_replies, own = execute(second)
                assert (own_replies, own.update) == (replies, change.update), where
                if step == "undo" and own.undo is not None:
                    second.store.apply(own.undo)
                    assert second.content() == before, where
                    second.store.apply(change.update)
                    undone += 1
            elif step == "apply":
                second.store.apply(change.update)
            else:
                second.store.take_state(first.store.snapshot_records())
            before = second.content()
            assert before == first.content(), f"{step} of {where}"
    assert undone > count / 4


def test_the_undo_of_each_write_to_a_list_or_a_hash_restores_the_content(one: Instance) -> None:
    """Most of these are reverted by an inverse, which must also be right if the write has failed."""
    generator = Generator(1)
    templates = [line for line in KINDS["exact"] if re.match(r"\w+ \$[LH]", line)]
    filling = ["RPUSH l0 a b c d e", "RPUSH l1 f", "PEXPIRE l1 9000", "HSET h0 m1 1 1 a", "SET t0 a"]
    one.run(*filling)
    one.store.capture()
    before = one.content()
    with one.connect() as client:
        for _ in range(600):
            commands = list(map(generator._command, generator.source.choices(templates, k=2)))
            client.exchange(commands)
            one.store.apply(one.store.capture().undo)
            assert one.content() == before, commands


@pytest.mark.parametrize(
    "lines",
    [
        ["HSET h c 1 a 2 b 3", "HDEL h a", "HSET h a 4 c 5", "HINCRBY h 0 1", "HKEYS h", "HVALS h", "HGETALL h"],
        ["HSET h c 1 a 2", "HSCAN h 0", "EVAL return(redis.call('hkeys',KEYS[1])) 1 h"],
        ["SADD s 10 9 -1 0 -20", "SMEMBERS s", "SSCAN s 0", "SINTER s s"],
        ["AUTH wrong", "AUTH shop wrong", "AUTH default any"],
    ],
)
def test_a_reply_is_that_of_a_plain_server(one: Instance, plain: Plain, lines: list[str]) -> None:
    commands: list[Command] = [*map(words, lines)]
    with one.connect() as client:
        assert client.exchange(commands) == plain.run(NOW_US, commands)


@pytest.mark.parametrize("shrinking", ["HDEL h long", "HSET h long 1", "EVAL redis.call('hdel','h','long') 1 h"])
def test_a_hash_that_has_become_small_has_one_order_on_all_replicas(
    pair: tuple[Instance, Instance], shrinking: str
) -> None:
    first, second = pair
    first.run("HSET h c 1 b 2 long " + "v" * 65, "PEXPIRE h 9000", shrinking)
    second.store.take_state(first.store.snapshot_records())
    for instance in pair:
        fields = instance.run("HSET h a 3", "HKEYS h")
        assert (fields[:2], fields[-1], instance.run("PTTL h")) == ([b"b", b"c"], b"a", 9000)
