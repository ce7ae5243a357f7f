"""A pytest plug-in that fails a test file that leaves an SQLite connection open.

Python itself warns only when it collects the connection, which fails some later test, and only in some runs.
"""

import os
import sqlite3
from collections.abc import Iterator

import pytest

_connect = sqlite3.dbapi2.connect
_connections: list[tuple[sqlite3.Connection, str]] = []


def _recording_connect(*arguments, **options) -> sqlite3.Connection:
    connection = _connect(*arguments, **options)
    _connections.append((connection, os.environ.get("PYTEST_CURRENT_TEST", "the collection")))
    return connection


def pytest_configure() -> None:
    sqlite3.connect = sqlite3.dbapi2.connect = _recording_connect


def _is_open(connection: sqlite3.Connection) -> bool:
    try:
        return connection.total_changes >= 0
    except sqlite3.ProgrammingError:
        return False


@pytest.fixture(autouse=True, scope="module")
def _closed_databases() -> Iterator[None]:
    yield
    left = [test for connection, test in _connections if _is_open(connection)]
    _connections[:] = []
    assert not left, f"these have left an SQLite connection open: {left}"
