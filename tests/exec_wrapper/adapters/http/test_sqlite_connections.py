"""A connection to SQLite that stays open must not remember a request that was undone."""

import sqlite3
from contextlib import closing
from dataclasses import replace

import pytest

from tests.exec_wrapper.adapters.http.conftest import Sites, execute, post

pytestmark = pytest.mark.slow
SITE = """
import functools, os, sqlite3

@functools.cache
def connection(name):
    return sqlite3.connect(os.environ["NOTES"] + "/site.db", isolation_level=None)

def late(request, start_response):
    rows = connection(request["PATH_INFO"]).execute(request["wsgi.input"].read().decode()).fetchall()
    start_response("200 OK", [])
    return [repr(rows).encode()]
"""
INSERT, DEFINE = b"INSERT INTO t VALUES ('%s')", b"CREATE VIEW v AS SELECT '%s'"


@pytest.mark.parametrize(
    ("mode", "write", "table"),
    [
        ("DELETE", INSERT, b"t"),
        pytest.param("WAL", INSERT, b"t", marks=pytest.mark.long),
        pytest.param("WAL", DEFINE, b"v", marks=pytest.mark.long),
    ],
)
def test_a_connection_sees_the_write_that_took_the_place_of_its_own(sites: Sites, mode, write, table):
    description = sites.describe()
    with closing(sqlite3.connect(description.environment["NOTES"] + "/site.db")) as database:
        database.executescript(f"PRAGMA journal_mode = {mode}; CREATE TABLE t (a)")
    (sites.root / "sample_site.py").write_text(SITE)
    process = replace(description.processes[0], working_directory=str(sites.root))
    adapter = sites.start(replace(description, processes=[process]))
    cursor = adapter.cursor()
    assert execute(adapter, post("/first", write % b"undone")).update
    adapter.rewind(cursor)
    execute(adapter, post("/second", write % b"kept"))
    assert execute(adapter, post("/first", b"SELECT * FROM " + table)).reply.endswith(b"[('kept',)]")
