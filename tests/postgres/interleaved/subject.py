"""What a history runs against."""

from collections.abc import Callable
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


def subject_of(replicas: Replicas, idle_s: float = 0.2, concurrent_writers: bool = CONCURRENT_WRITERS) -> Subject:
    def replace(chance: float) -> None:
        replicas.do(replicas.restart if chance < 0.02 else replicas.reload if chance < 0.1 else replicas.rotate)
        replicas.distrusts_next_read = chance > 0.7

    def front(seconds: float) -> Environment:
        return replicas.environment | {"PGPORT": str(replicas.add_front(seconds, concurrent_writers))}

    return Subject(front(idle_s), idle_s, replace, front(3600), concurrent_writers)


def plain_subject(environment: Environment) -> Subject:
    return Subject(environment, 0.1, lambda _: None, environment, concurrent_writers=True, is_cell=False)
