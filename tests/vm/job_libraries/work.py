"""What the Python applications share. `POST /?NAME=DELAY_S&...` queues jobs, and `GET /` lists what was done."""

import time
import uuid
from pathlib import Path
from urllib.parse import parse_qsl

DONE = Path("/data/done")


def note(name):
    with DONE.open("a") as file:
        file.write(f"{name} {time.time():.3f} {uuid.uuid4()}\n")


def site(enqueue):
    def application(environ, start_response):
        if environ["REQUEST_METHOD"] == "POST":
            for name, delay_s in parse_qsl(environ["QUERY_STRING"]):
                enqueue(name, int(delay_s))
            body = f"{time.time():.3f}".encode()
        elif environ["PATH_INFO"] == "/source":
            body = Path(__file__).read_bytes()
        else:
            body = DONE.read_bytes() if DONE.exists() else b""
        start_response("200 OK", [("Content-Length", str(len(body)))])
        return [body]

    return application
