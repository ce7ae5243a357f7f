"""The wait-for graph of all transactions of a proxy, and the choice of the one that ends a cycle (C10). No I/O."""

from collections.abc import Hashable, Mapping, Sequence
from enum import Enum, auto
from graphlib import CycleError, TopologicalSorter
from itertools import pairwise
from typing import NamedTuple


class Awaited(Enum):
    """What a step waits for."""

    LOCK = auto()
    """An advisory lock or a table lock. The proxy keeps it even if its holder gives way."""
    ROW = auto()
    """A lock that a member of the rounds has in the replicas."""
    PLACE = auto()
    """The turn, room in the rounds, or the end of readers. PostgreSQL has no such wait."""


class Edges(NamedTuple):
    """The wait of one transaction."""

    awaited: Awaited
    holders: Sequence[object]
    waited_s: float
    can_give_way: bool = False
    """It has a pin or a place in the rounds, and loses no explicit lock with it."""


class Remedy(Enum):
    """What ends a cycle."""

    GIVE_WAY = auto()
    FAIL = auto()


def break_cycle[Node: Hashable](graph: Mapping[Node, Edges], deadlock_s: float) -> tuple[Node, Remedy] | None:
    """Choose a transaction in one cycle, and its remedy. Return None if there is no cycle, or it is too young.

    A cycle of locks alone is a deadlock in PostgreSQL too, and always ends with a failure. A cycle that includes a
    place ends at once if a holder can give way. A failure is due only when all in the cycle have waited `deadlock_s`.
    """
    if not any(holder in graph for edges in graph.values() for holder in edges.holders):
        return None
    locks = {node: edges for node, edges in graph.items() if edges.awaited is not Awaited.PLACE}
    if not (cycle := _cycle_of(locks)):
        cycle = _cycle_of(graph)
        for awaited in (Awaited.PLACE, Awaited.ROW):
            in_way = [holder for holder, waiter in pairwise(cycle) if graph[waiter].awaited is awaited]
            if movable := [node for node in in_way if graph[node].can_give_way]:
                return min(movable, key=lambda node: graph[node].waited_s), Remedy.GIVE_WAY
    if not cycle or any(graph[node].waited_s < deadlock_s for node in cycle):
        return None
    # The victim is the latest waiter, preferably among those that wait for a lock or a row.
    return min(cycle, key=lambda node: (node not in locks, graph[node].waited_s)), Remedy.FAIL


def _cycle_of[Node: Hashable](graph: Mapping[Node, Edges]) -> list[Node]:
    nodes: dict[object, Node] = {node: node for node in graph}
    waits = {node: [nodes[holder] for holder in edges.holders if holder in nodes] for node, edges in graph.items()}
    return find_cycle(waits)


def find_cycle[Node: Hashable](waits: dict[Node, list[Node]]) -> list[Node]:
    """Return nodes of which each waits for the one before, and the last is the first; or nothing."""
    try:
        TopologicalSorter(waits).prepare()
    except CycleError as error:
        return list(error.args[1])
    return []
