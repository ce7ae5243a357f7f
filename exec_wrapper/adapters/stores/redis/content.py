"""Reads the content of a database as canonical records. The server's own `DUMP` depends on how a value is stored."""

from typing import Any, Iterable, Iterator, List, Sequence

from exec_wrapper.adapters.stores.redis.protocol import Command, Connection
from exec_wrapper.adapters.stores.redis.recorder import record
from exec_wrapper.adapters.stores.store import StoreError

RECORD_BYTES = 1 << 19
_READERS = {
    b"string": (b"GET",),
    b"list": (b"LRANGE", b"0", b"-1"),
    b"set": (b"SMEMBERS",),
    b"hash": (b"HGETALL",),
    b"zset": (b"ZRANGE", b"0", b"-1", b"WITHSCORES"),
    b"stream": (b"XRANGE", b"-", b"+"),
}


def read_records(server: Connection, database: int, keys: Sequence[bytes]) -> List[bytes]:
    """Return the records that create `keys`. The server's clock must be at `EARLIEST_US`."""
    questions = [(question, key) for key in keys for question in (b"TYPE", b"PEXPIRETIME")]
    answers = server.call_all([(b"SELECT", b"%d" % database), *questions])
    kinds, expiries = answers[1::2], answers[2::2]
    readers = []
    for index, key in enumerate(keys):
        if kinds[index] not in _READERS:
            raise StoreError("the key %r has the type %s, which a cell cannot hold" % (key[:60], kinds[index].decode()))
        name, *arguments = _READERS[kinds[index]]
        readers.append((name, key, *arguments))
    commands: List[Command] = []
    for index, value in enumerate(server.call_all(readers)):
        key = keys[index]
        commands += _stream(server, key, value) if kinds[index] == b"stream" else _value(kinds[index], key, value)
        if expiries[index] >= 0:
            commands.append((b"PEXPIREAT", key, b"%d" % expiries[index]))
    return [record(database, command) for command in commands]


def _value(kind: bytes, key: bytes, value: Any) -> Iterable[Command]:
    if kind == b"string":
        starts = range(0, len(value) or 1, RECORD_BYTES)
        return [(b"APPEND" if start else b"SET", key, value[start : start + RECORD_BYTES]) for start in starts]
    if kind == b"list":
        return _in_parts(b"RPUSH", key, ([item] for item in value))
    if kind == b"set":
        return _in_parts(b"SADD", key, ([item] for item in sorted(value)))
    pairs = sorted(value[index : index + 2] for index in range(0, len(value), 2))
    if kind == b"hash":
        return _in_parts(b"HSET", key, pairs)
    # Versions of the server print a score differently, and some encodings drop the sign of a zero.
    return _in_parts(b"ZADD", key, ([b"%r" % (float(score) + 0.0), member] for member, score in pairs))


def _in_parts(name: bytes, key: bytes, elements: Iterable[List[bytes]]) -> Iterator[Command]:
    part: List[bytes] = []
    size = 0
    for element in elements:
        if size > RECORD_BYTES:
            yield (name, key, *part)
            part, size = [], 0
        part += element
        size += sum(len(item) + 4 for item in element)
    yield (name, key, *part)


def _stream(server: Connection, key: bytes, entries: List[Any]) -> Iterator[Command]:
    reply = server.call(b"XINFO", b"STREAM", key)
    info = {reply[index]: reply[index + 1] for index in range(0, len(reply), 2)}
    if info[b"groups"]:
        raise StoreError("the stream %r has a consumer group, which a cell cannot hold; use XGROUP DESTROY" % key[:60])
    for identifier, fields in entries:
        yield (b"XADD", key, identifier, *fields)
    if not entries:
        yield (b"XADD", key, b"MAXLEN", b"0", b"0-1", b"", b"")
    counters = (b"ENTRIESADDED", b"%d" % info[b"entries-added"], b"MAXDELETEDID", info[b"max-deleted-entry-id"])
    yield (b"XSETID", key, info[b"last-generated-id"], *counters)
