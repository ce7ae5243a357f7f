"""Keeps each note in MariaDB and in a file, with whatever would differ between replicas without the shim."""

import json
import os
import random
import subprocess
import time
import uuid
from pathlib import Path
from wsgiref.simple_server import make_server

import pymysql


def add(cursor, text):
    mark = f"{uuid.uuid4()} {random.random()} {time.time()} {os.getpid()}"
    cursor.execute("INSERT INTO notes (text, mark) VALUES (%s, CONCAT(%s, NOW(6), RAND()))", (text, mark))
    subprocess.run('cat >"$(mktemp -p /data)"', shell=True, input=text.encode(), check=True)
    subprocess.run(["/usr/sbin/sendmail", "ann@home.test"], input=mark.encode(), check=True)


def application(environment, start_response):
    with pymysql.connect(host="db", user="root", database="notes", autocommit=True) as connection:
        cursor = connection.cursor()
        if environment["REQUEST_METHOD"] == "POST":
            add(cursor, environment["QUERY_STRING"])
        cursor.execute("SELECT text, mark FROM notes ORDER BY id")
        rows = cursor.fetchall()
    files = [(path.read_text(), path.name, tuple(path.stat())) for path in Path("/data").iterdir()]
    start_response("200 OK", [])
    is_musl = "ld-musl-" in Path("/proc/self/maps").read_text()
    return [json.dumps({"rows": rows, "files": files, "is_musl": is_musl}).encode()]


if __name__ == "__main__":
    make_server("", 8000, application).serve_forever()
