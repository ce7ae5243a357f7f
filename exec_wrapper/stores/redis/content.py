"""Reads the content of a database as canonical records. The server's own `DUMP` depends on how a value is stored."""

from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import groupby
from pathlib import Path
from typing import Any

from exec_wrapper.stores.redis import hashes
from exec_wrapper.stores.redis.protocol import Command, Connection
from exec_wrapper.stores.redis.recorder import record
from exec_wrapper.stores.sorting import sorted_on_disk
from exec_wrapper.stores.sql_records import Spool
from exec_wrapper.stores.store import StoreError

RECORD_BYTES = 1 << 19
_PAGE = Path(__file__).with_name("page.lua").read_bytes()
_KEY_OVERHEAD_BYTES = 1024
_READERS = {
    b"string": (b"GET",),
    b"list": (b"LRANGE", b"0", b"-1"),
    b"set": (b"SMEMBERS",),
    b"hash": (b"HGETALL",),
    b"zset": (b"ZRANGE", b"0", b"-1", b"WITHSCORES"),
    b"stream": (b"XRANGE", b"-", b"+"),
}


Call = Callable[..., Any]
"""Runs a command in one database, while the server's clock is at `EARLIEST_US`."""


def key_batches(call: Call, spool: Spool) -> Iterator[tuple[list[bytes], bool]]:
    """Yield the keys in order, in batches that can be read at once. A larger key is alone, and comes with True."""
    batch: list[bytes] = []
    total = 0
    for key, usage in _sorted_elements(call, b"keys", b"", spool):
        size = int(usage) + _KEY_OVERHEAD_BYTES
        if batch and total + size > RECORD_BYTES:
            yield batch, total > RECORD_BYTES
            batch, total = [], 0
        batch.append(key)
        total += size
    if batch:
        yield batch, total > RECORD_BYTES


def read_large_key(call: Call, database: int, key: bytes, spool: Spool) -> Iterator[bytes]:
    """Yield what `read_records` returns for a key, without holding its value in memory."""
    commands: Iterable[Command]
    if (kind := call(b"TYPE", key)) == b"string":
        starts = range(0, call(b"STRLEN", key) or 1, RECORD_BYTES)
        commands = _string(key, (call(b"GETRANGE", key, b"%d" % at, b"%d" % (at + RECORD_BYTES - 1)) for at in starts))
    elif kind == b"stream":
        commands = _stream(call, key, ((entry[0], entry[1:]) for entry in _elements(call, kind, key)))
    else:
        elements = _elements(call, kind, key) if kind == b"list" else _sorted_elements(call, kind, key, spool)
        commands = _collection(kind, key, elements)
    yield from (record(database, command) for command in commands)
    if (expiry := call(b"PEXPIRETIME", key)) >= 0:
        yield record(database, (b"PEXPIREAT", key, b"%d" % expiry))


def read_records(server: Connection, database: int, keys: Sequence[bytes]) -> list[bytes]:
    """Return the records that create `keys`. The server's clock must be at `EARLIEST_US`."""
    questions = [(question, key) for key in keys for question in (b"TYPE", b"PEXPIRETIME")]
    answers = server.call_all([(b"SELECT", b"%d" % database), *questions])
    kinds, expiries = answers[1::2], answers[2::2]
    readers = []
    for index, key in enumerate(keys):
        if kinds[index] not in _READERS:
            raise StoreError(f"the key {key[:60]!r} has the type {kinds[index].decode()}, which a cell cannot hold")
        name, *arguments = _READERS[kinds[index]]
        readers.append((name, key, *arguments))
    commands: list[Command] = []
    for index, value in enumerate(server.call_all(readers)):
        key = keys[index]
        commands += _stream(server.call, key, value) if kinds[index] == b"stream" else _value(kinds[index], key, value)
        if expiries[index] >= 0:
            commands.append((b"PEXPIREAT", key, b"%d" % expiries[index]))
    return [record(database, command) for command in commands]


def _elements(call: Call, kind: bytes, key: bytes) -> Iterator[list[bytes]]:
    cursor = None
    while cursor != b"0":
        cursor, found = call(b"EVAL_RO", _PAGE, b"0", kind, key, cursor or b"0", b"%d" % RECORD_BYTES)
        yield from found


def _sorted_elements(call: Call, kind: bytes, key: bytes, spool: Spool) -> Iterator[list[bytes]]:
    """A scan may return an element twice."""
    elements = sorted_on_disk(_elements(call, kind, key), spool)
    return (next(same) for _, same in groupby(elements, lambda element: element[0]))


def _value(kind: bytes, key: bytes, value: Any) -> Iterable[Command]:
    if kind == b"string":
        return _string(key, (value[at : at + RECORD_BYTES] for at in range(0, len(value) or 1, RECORD_BYTES)))
    width = 1 if kind in (b"list", b"set") else 2
    elements = (value[at : at + width] for at in range(0, len(value), width))
    has_order = kind == b"list" or (kind == b"hash" and hashes.is_small(value))
    return _collection(kind, key, elements if has_order else sorted(elements))


def _string(key: bytes, parts: Iterable[bytes]) -> Iterator[Command]:
    return ((b"APPEND" if index else b"SET", key, part) for index, part in enumerate(parts))


def _collection(kind: bytes, key: bytes, elements: Iterable[list[bytes]]) -> Iterator[Command]:
    if kind != b"zset":
        return _in_parts({b"list": b"RPUSH", b"set": b"SADD", b"hash": b"HSET"}[kind], key, elements)
    # Versions of the server print a score differently, and some encodings drop the sign of a zero.
    return _in_parts(b"ZADD", key, ([b"%r" % (float(score) + 0.0), member] for member, score in elements))


def _in_parts(name: bytes, key: bytes, elements: Iterable[list[bytes]]) -> Iterator[Command]:
    part: list[bytes] = []
    size = 0
    for element in elements:
        if size > RECORD_BYTES:
            yield (name, key, *part)
            part, size = [], 0
        part += element
        size += sum(len(item) + 4 for item in element)
    yield (name, key, *part)


def _stream(call: Call, key: bytes, entries: Iterable[Any]) -> Iterator[Command]:
    reply = call(b"XINFO", b"STREAM", key)
    info = {reply[index]: reply[index + 1] for index in range(0, len(reply), 2)}
    if info[b"groups"]:
        raise StoreError(f"the stream {key[:60]!r} has a consumer group, which a cell cannot hold; use XGROUP DESTROY")
    for identifier, fields in entries:
        yield (b"XADD", key, identifier, *fields)
    if not info[b"length"]:
        yield (b"XADD", key, b"MAXLEN", b"0", b"0-1", b"", b"")
    counters = (b"ENTRIESADDED", b"%d" % info[b"entries-added"], b"MAXDELETEDID", info[b"max-deleted-entry-id"])
    yield (b"XSETID", key, info[b"last-generated-id"], *counters)
