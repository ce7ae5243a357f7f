"""Keeps the order of a hash's fields equal on all replicas, and that of a small hash as on a plain server.

The server stores a *small* hash as a list, in the order of the insertions, and any other as a table, whose fields the
relay sorts. By itself, it turns a table that has become small into a list only when it loads it. The relay does that at
once, so that the content alone decides how a hash is stored, and a snapshot or an undo changes no order.
"""

from collections.abc import Callable, Iterator
from typing import Any

from exec_wrapper.stores.redis.protocol import Command

FIELDS_MAX, BYTES_MAX = 512, 64
"""The limits of a small hash. The second applies to each field and each value."""
SHRINKING = (b"HSET", b"HMSET", b"HDEL", b"RENAME", b"RENAMENX", b"COPY")
"""The commands in the server's log after which a key may hold a small table."""
_READ_SMALL_TABLE = b"""
local key, call = KEYS[1], redis.call
if call('TYPE', key).ok ~= 'hash' or call('HLEN', key) > %d or call('OBJECT', 'ENCODING', key) == 'listpack' then
  return {}
end
local fields, items = call('HKEYS', key), {}
table.sort(fields)
for index, field in ipairs(fields) do
  if math.max(#field, call('HSTRLEN', key, field)) > %d then return {} end
  items[2 * index - 1], items[2 * index] = field, call('HGET', key, field)
end
return items""" % (FIELDS_MAX, BYTES_MAX)


def is_small(items: list[bytes]) -> bool:
    """Return whether these fields and values are those of a small hash."""
    return len(items) <= 2 * FIELDS_MAX and all(len(item) <= BYTES_MAX for item in items)


def repacking(ask: Callable[[Command], Any], key: bytes) -> Iterator[Command]:
    """Yield the commands that turn a small table into a list, or none for any other key."""
    if items := ask([b"EVAL_RO", _READ_SMALL_TABLE, b"1", key]):
        expiry = ask([b"PEXPIRETIME", key])
        yield from ([b"DEL", key], [b"HSET", key, *items])
        if expiry >= 0:
            yield [b"PEXPIREAT", key, b"%d" % expiry]
