"""What grows in each case, and the commands that fill, write and read the store.

A command is SQL, a command of Redis, or one of the following, in which a path has at most one directory:

    mkdir PATH, create PATH     make a directory, or an empty file
    save PATH                   replace a file by renaming a new one
    write PATH OFFSET COUNT     write random bytes
    read PATH OFFSET            read one value

In a command, `{value}` is a new value of `VALUE_BYTES`. In a fill, `{first}` and `{last}` are the numbers of the first
and the last item, counted from 1. In a write or a read, `{item}` is an item that exists at both sizes.
"""

# ruff: noqa: S608 - the statements are put together from constants

from collections.abc import Iterator, Sequence
from typing import Final, NamedTuple

VALUE_BYTES: Final = 100
FACTOR: Final = 10
_MIB: Final = 1 << 20


class Case(NamedTuple):
    """One quantity that grows in one store."""

    store: str
    """A key of `cells.STORES`."""
    size: int
    """The usual number of items."""
    fill: str
    writes: Sequence[str]
    """The requests of a session take turns among these."""
    read: str
    set_up: Sequence[str] = ()
    step: int = 1
    """The number of items that one `fill` adds."""
    batch: int = 1000
    """The number of fills in one request."""
    starts_empty: bool = False
    """Whether `size` is compared with an empty store, instead of with `FACTOR` times as much."""

    @property
    def sizes(self) -> dict[str, int]:
        """The two numbers of items, by the names that figures give them."""
        if self.starts_empty:
            return {"empty": 0, "full": self.size}
        return {"usual": self.size, "tenfold": FACTOR * self.size}

    def fills(self, size: int) -> Iterator[list[str]]:
        """Yield the commands of each request that builds a store with `size` items."""
        yield from ([command.format(value=value_of(0))] for command in self.set_up)
        starts = range(1, size + 1, self.step)
        for at in range(0, len(starts), self.batch):
            spans = ((first, min(size, first + self.step - 1)) for first in starts[at : at + self.batch])
            yield [
                self.fill.format(first=first, last=last, offset=(first - 1) * _MIB, value=value_of(first))
                for first, last in spans
            ]

    def command(self, load: str, number: int) -> str:
        """Return a `write` or a `read`. No two numbers give the same value."""
        template = self.read if load == "read" else self.writes[number % len(self.writes)]
        item = 1 + number * 7919 % self.size  # A prime, so that the items are scattered.
        return template.format(item=item, offset=(item - 1) * _MIB, value=value_of(-number))


def value_of(number: int) -> str:
    """Return a value of `VALUE_BYTES`."""
    return f"{number:0{VALUE_BYTES}}"


def _file_cases(store: str, files: int, directories: int) -> dict[str, Case]:
    set_up = ("mkdir 0", "save 0/saved")
    small = (["save 0/saved"], "read 0/saved 0", set_up)
    large = (["write large {offset} 100"], "read large {offset}", ["create large"])
    return {
        f"{store}-files": Case(store, files, "create 0/{first}", *small),
        f"{store}-directories": Case(store, directories, "mkdir {first}", *small),
        f"{store}-file-size": Case(store, 4, f"write large {{offset}} {_MIB}", *large, batch=1),
    }


def _rows(store: str, key: str, numbers: str, size: int = 10_000) -> Case:
    """`numbers` selects one row for each number from `{first}` to `{last}`, with that number as its key."""
    writes = ("INSERT INTO t (body) VALUES ('{value}')", "UPDATE t SET body = '{value}' WHERE id = {item}")
    set_up = [f"CREATE TABLE t (id {key}, body text)"]
    return Case(store, size, f"INSERT INTO t {numbers}", writes, _SELECT, set_up, step=10_000, batch=1)


def _sql_cases(store: str, key: str, numbers: str) -> dict[str, Case]:
    rows = _rows(store, key, numbers)
    # As in most databases, some of the other tables have drawn a key, and some have not.
    table = f"CREATE TABLE t{{first}} (id {key}, body text)"
    fill = f"{table}; {table.replace('first', 'last')}; INSERT INTO t{{first}} (body) VALUES ('')"
    set_up = [command for request in rows.fills(rows.size) for command in request]
    tables = rows._replace(size=50, fill=fill, set_up=set_up, step=2, batch=1000)
    return {f"{store}-rows": rows, f"{store}-tables": tables}


def _redis(size: int, add: str, writes: Sequence[str], read: str) -> Case:
    fill = f'EVAL "for n = {{first}}, {{last}} do redis.call({add}, ARGV[1]) end" 0 {{value}}'
    return Case("redis", size, fill, writes, read, step=10_000, batch=1)


_SELECT: Final = "SELECT body FROM t WHERE id = {item}"
_THERE_AND_BACK: Final = "RPOPLPUSH large taken", "RPOPLPUSH taken large"
_SERIAL: Final = "serial PRIMARY KEY", "(body) SELECT '{value}' FROM generate_series({first}, {last})"
_SQLITE: Final = (
    "WITH RECURSIVE n (id) AS (SELECT {first} UNION ALL SELECT id + 1 FROM n WHERE id < {last})"
    " SELECT id, '{value}' FROM n"
)

CASES: Final = {
    **_file_cases("state", files=1000, directories=200),
    "state-sqlite": _rows("state", "integer PRIMARY KEY", _SQLITE, size=40_000),
    **_sql_cases("mariadb", "int AUTO_INCREMENT PRIMARY KEY", "SELECT seq, '{value}' FROM seq_{first}_to_{last}"),
    **_sql_cases("postgresql", *_SERIAL),
    "redis-keys": _redis(10_000, "'SET', 'key' .. n", ["SET key{item} {value}"], "GET key{item}"),
    "redis-hash": _redis(
        500, "'HSET', 'large', n", ["HSET large {item} {value}", "HSETNX large {value} 1"], "HGET large {item}"
    ),
    "redis-list": _redis(
        500,
        "'RPUSH', 'large'",
        ["LPUSH large {value}", "LTRIM large 0 -2", "LSET large 0 {value}", *_THERE_AND_BACK],
        "LINDEX large 0",
    ),
    **_file_cases("nfs", files=400, directories=200),
    **_sql_cases("sql", *_SERIAL),
    # An item is half a MiB, because a request may have 1 MiB.
    "shop": Case("shop", 192, "item=" + "x" * (_MIB // 2), ["item={value}"], "", batch=1, starts_empty=True),
}
