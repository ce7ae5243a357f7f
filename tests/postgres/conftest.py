from collections.abc import Iterator
from contextlib import closing

import psycopg
import pytest

from tests.postgres.replicas import Replicas, running_replicas

SETTING = (
    "CREATE FUNCTION setting(int) RETURNS text IMMUTABLE LANGUAGE plpgsql"
    " AS $$ BEGIN RETURN coalesce(current_setting('my.number', true), 'none'); END $$"
)


@pytest.fixture(scope="session")
def _running() -> Iterator[Replicas]:
    with running_replicas() as running:
        yield running


@pytest.fixture
def replicas(_running: Replicas) -> Iterator[Replicas]:
    """An empty database. The test fails if its replicas ever differ, or end with different states."""
    try:
        yield _running
        _running.assert_equal()
    finally:
        _running.reset()


@pytest.fixture
def db(replicas: Replicas) -> Iterator[psycopg.Connection]:
    """A connection in autocommit mode."""
    with closing(replicas.connect()) as connection:
        yield connection


def rows(connection: psycopg.Connection, query: str, *parameters) -> list[tuple]:
    return connection.execute(query, parameters or None).fetchall()


def value(connection: psycopg.Connection, query: str, *parameters):
    return rows(connection, query, *parameters)[0][0]


def sqlstate(connection: psycopg.Connection, query: str) -> str | None:
    with pytest.raises(psycopg.Error) as caught:
        connection.execute(query)
    return caught.value.sqlstate


def use_copies(replicas) -> None:
    """Activate a replica that has applied the updates, and one that has loaded a snapshot into an empty database."""
    replicas.assert_equal()
    replicas.do(replicas.rotate)
    replicas.do(replicas.rotate)
    replicas.do(lambda: replicas.adapters[1].set_state(1, 1, iter(replicas._initial)))
    replicas.do(replicas.reload)
