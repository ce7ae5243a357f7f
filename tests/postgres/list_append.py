"""Transactions that read lists and append unique numbers to them, and a checker of strict serializability.

A list records the order of its writes, and a read shows which of them it follows. The dependencies between
transactions are thus known, and a serial order exists exactly if they have no cycle.

Source: Kingsbury and Alvaro, "Elle: Inferring Isolation Anomalies from Experimental Observations", VLDB 2020.
"""

import random
import time
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext
from dataclasses import dataclass
from graphlib import CycleError, TopologicalSorter
from itertools import count, pairwise
from typing import NamedTuple

import psycopg

KEYS = 4
"""So few that most concurrent transactions conflict."""
Lists = Mapping[int, list[int]]
Connect = Callable[[], psycopg.Connection]
"""Opens a connection in autocommit mode."""


class Append(NamedTuple):
    key: int
    element: int


class Read(NamedTuple):
    key: int
    elements: list[int]


@dataclass(eq=False)
class Transaction:
    operations: list[Append | Read]
    is_committed: bool = True
    began_ns: int = 0
    ended_ns: int = 1


# -- the checker -----------------------------------------------------------------------------------------------


def anomalies(history: Sequence[Transaction], final: Lists) -> list[str]:
    """Return what is wrong with a history that has left the lists `final`. Each line begins with its kind."""
    committed = [one for one in history if one.is_committed]
    return [*_wrong_appends(history, final), *_wrong_reads(committed, final)] or _cycle(committed, final)


def _writers(history: Sequence[Transaction]) -> dict[Append, Transaction]:
    return {operation: one for one in history for operation in one.operations if isinstance(operation, Append)}


def _wrong_appends(history: Sequence[Transaction], final: Lists) -> Iterator[str]:
    writers, stored = _writers(history), Counter(Append(key, element) for key in final for element in final[key])
    yield from (f"invented: {append}" for append in stored if append not in writers)
    yield from (f"duplicated: {append}" for append in stored if stored[append] > 1)
    for append, writer in writers.items():
        if writer.is_committed != (append in stored):
            yield f"{'lost' if writer.is_committed else 'aborted'}: {append}"


def _wrong_reads(committed: Sequence[Transaction], final: Lists) -> Iterator[str]:
    for one in committed:
        own = _writers([one])
        for at, read in enumerate([*one.operations, *(Read(*item) for item in final.items())]):
            if not isinstance(read, Read):
                continue
            if read.elements != final[read.key][: len(read.elements)]:
                yield f"no prefix: {read}"
            earlier = [append for append in own if append.key == read.key and append in one.operations[:at]]
            if earlier != [(read.key, element) for element in read.elements if (read.key, element) in own]:
                yield f"own appends: {read} after {earlier}"


def _cycle(committed: Sequence[Transaction], final: Lists) -> list[str]:
    graph = TopologicalSorter()
    for earlier, later in _dependencies(committed, final):
        if earlier is not later:
            graph.add(later, earlier)
    try:
        graph.prepare()
    except CycleError as error:
        return [f"cycle: {[node for node in error.args[1][1:] if isinstance(node, Transaction)]}"]
    return []


def _dependencies(committed: Sequence[Transaction], final: Lists) -> Iterator[tuple[object, object]]:
    """Instants are nodes too, so that the order in real time needs no edge for each pair of transactions."""
    writer_of = _writers(committed)
    writers = {key: [writer_of[Append(key, element)] for element in final[key]] for key in final}
    for order in writers.values():
        yield from pairwise(order)
    yield from pairwise(sorted({instant for one in committed for instant in (one.began_ns, one.ended_ns)}))
    for one in committed:
        yield from pairwise([one.began_ns, one, one.ended_ns])
        for read in one.operations:
            if isinstance(read, Read):
                order, seen = writers[read.key], len(read.elements)
                yield from pairwise([*order[:seen][-1:], one, *order[seen:][:1]])


# -- the clients -----------------------------------------------------------------------------------------------


class Appenders:
    """Clients that never retry. Any error but a serialization failure fails the test."""

    def __init__(self, db: psycopg.Connection) -> None:
        db.execute("CREATE TABLE lists (key int PRIMARY KEY, elements int[] NOT NULL DEFAULT '{}')")
        db.execute("INSERT INTO lists SELECT generate_series(1, %s::int)", [KEYS])
        self._db, self._numbers = db, count()
        self.history: list[Transaction] = []
        self.conflicts: list[Transaction] = []

    def run(self, clients: Sequence[Connect], transactions: int) -> None:
        """Let each client try so many transactions, all at the same time."""

        def work(connect: Connect) -> None:
            chance = random.Random(next(self._numbers))
            with connect() as db:
                for _ in range(transactions):
                    self._transact(db, chance)

        with ThreadPoolExecutor(len(clients)) as pool:
            list(pool.map(work, clients))

    def anomalies(self) -> list[str]:
        return anomalies(self.history, dict(self._db.execute("SELECT key, elements FROM lists")))

    def _transact(self, db: psycopg.Connection, chance: random.Random) -> None:
        one, length = Transaction([], began_ns=time.monotonic_ns()), chance.randint(1, 4)
        one.is_committed = length == 1 or chance.random() < 0.9
        try:
            # A single statement takes another path: a query outside a block does not wait for its turn.
            with db.transaction(force_rollback=not one.is_committed) if length > 1 else nullcontext():
                for _ in range(length):
                    self._operate(db, one, chance)
        except psycopg.errors.SerializationFailure:
            one.is_committed = False
            self.conflicts.append(one)
        one.ended_ns = time.monotonic_ns()
        self.history.append(one)

    def _operate(self, db: psycopg.Connection, one: Transaction, chance: random.Random) -> None:
        key = chance.randint(1, KEYS)
        if chance.random() < 0.5:
            one.operations.append(Read(key, *db.execute("SELECT elements FROM lists WHERE key = %s", [key]).fetchone()))
        else:
            one.operations.append(Append(key, element := next(self._numbers)))
            db.execute("UPDATE lists SET elements = elements || %s::int WHERE key = %s", [element, key])
