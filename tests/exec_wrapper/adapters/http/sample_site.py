"""A WSGI site that knows nothing of replication.  It keeps notes in the directory `$NOTES`."""

import os
import random
import signal
import tempfile
import time
import uuid
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

NOTES = Path(os.environ["NOTES"])
cached: list[str] = []


def application(environment: dict[str, Any], start_response: Callable[..., Any]) -> Iterator[bytes]:
    page, query = environment["PATH_INFO"], environment["QUERY_STRING"]
    body = environment["wsgi.input"].read()
    if environment["REQUEST_METHOD"] == "POST" or page == "/visit":
        (NOTES / uuid.uuid4().hex).write_bytes(body + str(time.time()).encode())
    start_response("200 OK", [("Content-Type", "text/plain"), ("Set-Cookie", "a=1"), ("Set-Cookie", "b=2")])
    if page == "/crash":
        yield b"half a reply"
        os.kill(os.getpid(), signal.SIGKILL)
    elif page == "/stop-server":
        os.kill(os.getppid(), signal.SIGKILL)
        os._exit(1)
    elif page == "/hang":
        time.sleep(3600)
    elif page == "/fifo":
        os.mkfifo(NOTES / "fifo")
    elif page == "/large":
        yield bytes(int(query))
    elif page == "/random":
        yield repr([random.random(), list(set("abcdefgh")), tempfile.mktemp(), time.time()]).encode()
    elif page == "/cached":
        cached[:] = cached or ["notes:", *os.listdir(NOTES)]
        yield " ".join(cached).encode()
    else:
        yield repr([(path.name, path.stat().st_size, path.stat().st_mtime) for path in NOTES.iterdir()]).encode()


def late(environment: dict[str, Any], start_response: Callable[..., Any]) -> Iterator[bytes]:
    """Like `application`, but `/late` writes after its reply is complete."""
    if environment["PATH_INFO"] != "/late":
        yield from application(environment, start_response)
        return
    start_response("200 OK", [("Content-Length", "2")])
    yield b"ok"
    time.sleep(0.2)
    (NOTES / "late").write_text(str(time.time()))
