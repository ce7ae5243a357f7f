"""What a history runs against."""

import random
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from typing import NamedTuple

from tests.postgres.plain import Environment
from tests.postgres.replicas import CONCURRENT_WRITERS, Replicas


class Subject(NamedTuple):
    """The cell under test."""

    environment: Environment
    idle_s: float
    """The `--postgres-idle-s` of its proxy."""
    replace_replica: Callable[[float], object]
    """It gets a random number below 1."""
    patient: Environment
    """A second proxy, at which no transaction gives way. A needless wait there never ends, so no clock must judge."""
    concurrent_writers: bool
    is_cell: bool = True
    """Otherwise it is another PostgreSQL, which tests the checker."""
    topics: Sequence[str] = ()
    """Those of each crowd, instead of random ones."""
    disturbed: Callable[[random.Random, list[str]], AbstractContextManager] = lambda *_: nullcontext()
    """Sets the conditions for a crowd with these topics."""


def subject_of(replicas: Replicas, idle_s: float = 0.2, concurrent_writers: bool = CONCURRENT_WRITERS) -> Subject:
    def replace(chance: float) -> None:
        replicas.do(replicas.restart if chance < 0.02 else replicas.reload if chance < 0.1 else replicas.rotate)
        replicas.distrusts_next_read = chance > 0.7

    def front(seconds: float) -> Environment:
        return replicas.environment | {"PGPORT": str(replicas.add_front(seconds, concurrent_writers))}

    @contextmanager
    def disturbed(chance: random.Random, topics: list[str]) -> Iterator[None]:
        count, replicas.orders_reads = len(replicas.differences), chance.random() < 0.25
        try:
            yield
        finally:
            replicas.orders_reads = False
        if "unordered cursors" in topics:  # Their results depend on the stored order. The states must still be equal.
            del replicas.differences[count:]

    return Subject(front(idle_s), idle_s, replace, front(3600), concurrent_writers, disturbed=disturbed)


def plain_subject(environment: Environment) -> Subject:
    return Subject(environment, 0.1, lambda _: None, environment, concurrent_writers=True, is_cell=False)
