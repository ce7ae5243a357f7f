"""A WSGI site that evaluates the Python expression in its query, and swallows every error."""

import ctypes
import os
import random
import sqlite3
import time
from collections.abc import Callable
from contextlib import closing
from pathlib import Path
from typing import Any
from urllib.parse import unquote

ROOT = Path(os.environ["ROOT"])
kept: dict[str, Any] = {}


def connect() -> Any:
    if os.environ["DATABASE"] == "postgresql":
        import psycopg2

        connection = psycopg2.connect(host=f"{ROOT}/sockets", dbname="site", user="www-data")
        connection.autocommit = True
        return connection
    import pymysql

    return pymysql.connect(unix_socket=f"{ROOT}/sockets/mysqld.sock", db="site", user="www-data", autocommit=True)


def sql(*statements: str, connection: Any = None) -> Any:
    if connection is None:
        with closing(connect()) as connection:
            return sql(*statements, connection=connection)
    with connection.cursor() as cursor:
        for statement in statements:
            cursor.execute(statement)
        return cursor.description and list(cursor.fetchall())


def sql_at(kind: str, login: dict[str, Any], *statements: str) -> Any:
    if kind == "postgresql":
        import psycopg2

        connection = psycopg2.connect(**login, password="any")
        connection.autocommit = True
    else:
        import pymysql

        connection = pymysql.connect(**login, autocommit=True)
    with closing(connection):
        return sql(*statements, connection=connection)


def sqlite(statement: str) -> Any:
    with closing(sqlite3.connect(ROOT / "notes/db", isolation_level=None)) as connection:
        return connection.execute(statement).fetchall()


def mapped(name: str) -> Any:
    """Return the bytes of a file as an array. The mapping lasts, but no descriptor does."""
    if name not in kept:
        library = ctypes.CDLL(None)
        library.mmap.restype = ctypes.c_void_p
        with (ROOT / "notes" / name).open("r+b") as file:
            size = os.fstat(file.fileno()).st_size
            address = library.mmap(None, ctypes.c_size_t(size), 3, 1, file.fileno(), ctypes.c_long(0))
        kept[name] = (ctypes.c_uint8 * size).from_address(address)
    return kept[name]


def increase(name: str, at: int = 0, step: int = 1) -> int:
    mapped(name)[at] += step
    return mapped(name)[at]


def meet(name: str, count: int) -> None:
    """Return when `count` workers are inside this function."""
    directory = ROOT / "meetings" / name
    directory.mkdir(parents=True, exist_ok=True)
    (directory / os.readlink("/proc/self")).touch()
    while len(os.listdir(directory)) < count:
        os.sched_yield()  # A sleep would advance the agreed clock.


if os.environ.get("MAPS_AT_START") or (ROOT / "notes/early").exists():
    with (ROOT / "notes/early").open("ab") as early:
        early.truncate(9)
    increase("early", 8)


def application(environment: dict[str, Any], start_response: Callable[..., Any]) -> list[bytes]:
    names = {**globals(), "notes": ROOT / "notes", "random": random, "time": time}
    try:
        result = eval(unquote(environment["QUERY_STRING"]), names)
    except Exception as error:  # noqa: BLE001 - as a careless application would
        result = f"swallowed {error!r}"
    start_response("200 OK", [])
    return [repr(result).encode()]
