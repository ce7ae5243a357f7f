"""A threaded server that evaluates the body of each request, and remembers `notes`. Its start takes a number."""

import os
import signal
import socketserver
import sys
import threading
import time
import urllib.request
from http.server import BaseHTTPRequestHandler
from pathlib import Path
from urllib.parse import unquote

DATA = Path(os.environ["DATA"])
SAVED, STARTS = DATA / "notes", DATA / "starts"
notes = SAVED.read_text().split() if SAVED.exists() else []
with STARTS.open("a") as file:
    file.write("x")


def save() -> None:
    SAVED.write_text(" ".join(notes))


def later(delay_s: float, action) -> None:
    timer = threading.Timer(delay_s, action)
    timer.daemon = True
    timer.start()


def call(path: str) -> str:
    """Make an effect, whose answer is its own body."""
    try:
        with urllib.request.urlopen("http://shop-api.test/charge", path.encode()) as answer:
            return answer.read().decode()
    except OSError:
        return "failed"


class Handler(BaseHTTPRequestHandler):
    def do_POST(self) -> None:
        body = self.rfile.read(int(self.headers["Content-Length"]))
        expression, _, data = body.partition(b"\n")
        reply = repr(eval(expression, globals() | {"time": time, "data": data, "self": self})).encode()
        self.wfile.write(b"HTTP/1.1 200 OK\r\nContent-Length: %d\r\n\r\n%b" % (len(reply), reply))

    def do_GET(self) -> None:
        self.wfile.write(b"HTTP/1.1 %d Status\r\nContent-Length: 0\r\n\r\n" % eval(unquote(self.path[1:])))


exec(os.environ.get("AT_START", ""))
signal.signal(signal.SIGTERM, lambda *_: sys.exit(save()))
server = socketserver.ThreadingUnixStreamServer(sys.argv[1], Handler)
server.daemon_threads = True
while True:
    server.handle_request()
