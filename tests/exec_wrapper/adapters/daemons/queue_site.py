"""`calling_site` with a queue in `$BACKEND`. As a program, it is the worker. A job is an expression.

A job leaves the queue in the transaction that records its result. With `$TAKES_FIRST`, it leaves before it runs, so a
crash loses it. A second thread records every multiple of `$TICK_S`.
"""

import os
import signal
import sqlite3
import sys
import threading
import time

sys.path.insert(0, os.path.join(os.path.dirname(__file__), "../outside"))
import calling_site
from calling_site import DATA, application  # noqa: F401

BACKEND = os.environ["BACKEND"]
_local = threading.local()


def connect():
    if BACKEND == "redis":
        return __import__("redis").Redis(os.environ["REDIS_HOST"], decode_responses=True)
    if BACKEND == "sqlite":
        return sqlite3.connect(DATA / "queue.db", isolation_level=None, timeout=60)
    connection = __import__("psycopg2").connect(os.environ["DSN"])
    connection.autocommit = True
    return connection


def db():
    _local.db = getattr(_local, "db", None) or connect()
    return _local.db


def query(statement, *values):
    cursor = db().cursor()
    cursor.execute(statement if BACKEND == "sqlite" else statement.replace("?", "%s"), values)
    return cursor.fetchall() if cursor.description else []


def push(table, text):
    if BACKEND == "redis":
        db().rpush(table, text)
    else:
        query(f"INSERT INTO {table} SELECT coalesce(max(id), 0) + 1, ? FROM {table}", text)


def rows(table):
    if BACKEND == "redis":
        return db().lrange(table, 0, -1)
    return [text for (text,) in query(f"SELECT text FROM {table} ORDER BY id")]


def take():
    if BACKEND == "redis":
        return db().blmove("jobs", "jobs", 2, "LEFT", "LEFT")
    found = query("SELECT text FROM jobs ORDER BY id LIMIT 1")
    return found[0][0] if found else time.sleep(0.2)


def remove():
    db().lpop("jobs") if BACKEND == "redis" else query("DELETE FROM jobs WHERE id = (SELECT min(id) FROM jobs)")


def finish(result):
    if BACKEND == "redis":
        db().pipeline().lpop("jobs").rpush("done", result).execute()
    else:
        query("BEGIN"), remove(), push("done", result), query("COMMIT")


def tick(period_s):
    while True:
        time.sleep(period_s - time.time() % period_s + 0.001)
        push("ticks", str(int(time.time() // period_s)))


def create_tables():
    for table in ("jobs", "done", "ticks", "lives") if BACKEND != "redis" else ():
        query(f"CREATE TABLE {table} (id int PRIMARY KEY, text text)")


def work():
    stops = []
    signal.signal(signal.SIGTERM, lambda *_: stops.append(1))
    push("lives", "start")
    if "TICK_S" in os.environ:
        threading.Thread(target=tick, args=[int(os.environ["TICK_S"])], daemon=True).start()
    while not stops:
        if (job := take()) and "TAKES_FIRST" in os.environ:
            remove(), push("done", str(eval(job, vars(calling_site))))
        elif job:
            finish(str(eval(job, vars(calling_site))))
    push("lives", "stop")


vars(calling_site).update(connect=connect, db=db, push=push, rows=rows, query=query, create_tables=create_tables)
if __name__ == "__main__":
    work()
