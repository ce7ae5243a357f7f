"""A service that runs the commands of `benchmarks.stores.cases` on its store, and replies with the last result.

The path names the store. A POST has a JSON list of commands as its body, and a GET as its query.
"""

import json
import os
import shlex
import sqlite3
from collections.abc import Iterable
from contextlib import closing
from functools import cache
from pathlib import Path
from typing import Any
from urllib.parse import unquote
from wsgiref.types import StartResponse, WSGIEnvironment

STATE = Path("/var/lib/site")


@cache
def connect(store: str) -> Any:
    """Keep the connection to a server, since a new one would cost more than the command."""
    if store == "redis":
        import redis

        return redis.Redis()
    if store == "mariadb":
        import pymysql

        return pymysql.connect(unix_socket="/run/mysqld/mysqld.sock", user="www-data", database="site", autocommit=True)
    import psycopg2

    connection = psycopg2.connect(dbname="site")
    connection.autocommit = True
    return connection


def run_sql(connection: Any, script: str) -> object:
    with closing(connection.cursor()) as cursor:
        for statement in script.split(";"):
            cursor.execute(statement)
        return cursor.fetchall() if cursor.description else None


def run_on_files(command: str) -> object:
    match command.split():
        case ["mkdir", name]:
            (STATE / name).mkdir()
        case ["create", name]:
            (STATE / name).touch()
        case ["save", name]:
            (STATE / f"{name}.new").write_bytes(os.urandom(100))
            (STATE / f"{name}.new").rename(STATE / name)
        case ["write", name, offset, count]:
            with (STATE / name).open("r+b") as file:
                os.pwrite(file.fileno(), os.urandom(int(count)), int(offset))
        case ["read", name, offset]:
            with (STATE / name).open("rb") as file:
                return os.pread(file.fileno(), 100, int(offset))
        case _:
            with closing(sqlite3.connect(STATE / "site.db", isolation_level=None)) as connection:
                return run_sql(connection, command)
    return None


def run(store: str, command: str) -> object:
    if store == "redis":
        return connect(store).execute_command(*shlex.split(command))
    return run_on_files(command) if store == "state" else run_sql(connect(store), command)


def application(environ: WSGIEnvironment, start_response: StartResponse) -> Iterable[bytes]:
    commands = json.loads(environ["wsgi.input"].read() or unquote(environ["QUERY_STRING"]) or "[]")
    results = [run(environ["PATH_INFO"][1:], command) for command in commands]
    start_response("200 OK", [("Content-Type", "text/plain")])
    return [repr(results[-1:]).encode()]
