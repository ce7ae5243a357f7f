"""A pytest plug-in that names the tests that leave an SQLite connection open, at the end of the run.

Python itself warns when it collects the connection, which fails some later test. It may also warn of one that a
suspended generator is about to close, if both are collected together. Holding each connection prevents both.
"""

import gc
import os
import sqlite3
from collections.abc import Iterator

import pytest

_connect = sqlite3.connect
_opened_by: dict[sqlite3.Connection, str] = {}


def pytest_configure() -> None:
    sqlite3.connect = sqlite3.dbapi2.connect = _recording_connect


def _recording_connect(*arguments, **options) -> sqlite3.Connection:
    connection = _connect(*arguments, **options)
    _opened_by[connection] = os.environ.get("PYTEST_CURRENT_TEST", "the collection")
    return connection


def _is_open(connection: sqlite3.Connection) -> bool:
    try:
        return connection.total_changes >= 0
    except sqlite3.ProgrammingError:
        return False


@pytest.fixture(autouse=True, scope="session")
def _closed_databases() -> Iterator[None]:
    yield
    gc.collect()
    left = [test for connection, test in _opened_by.items() if _is_open(connection)]
    assert not left, f"these have left an SQLite connection open: {left}"
