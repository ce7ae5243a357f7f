"""A threaded server with event streams. `/events?CODE` runs the code; any other page names the process."""

import os
import socket
import sys
import time
from http.server import BaseHTTPRequestHandler
from pathlib import Path
from socketserver import ThreadingUnixStreamServer
from urllib.parse import unquote

NOTES = Path(os.environ["NOTES"])
STARTED = str(time.time_ns()).encode()


class Handler(BaseHTTPRequestHandler):
    connection: socket.socket

    def do_GET(self) -> None:
        if not self.path.startswith("/events?"):
            self.wfile.write(b"HTTP/1.1 200 OK\r\n\r\n" + STARTED)
            return

        def head(kind: bytes = b"text/event-stream; charset=utf-8") -> None:
            self.wfile.write(b"HTTP/1.1 200 OK\r\nContent-Type: %b\r\n\r\n" % kind)

        def send(count: int = 1, pause_s: float = 0) -> None:
            for _ in range(count):
                self.wfile.write(b"data: 1\n\n")
                if pause_s:
                    time.sleep(pause_s)

        def compute(seconds: float) -> None:
            """The shim's clocks stand still, but the kernel's uptime does not."""
            until_s = _uptime_s() + seconds
            while _uptime_s() < until_s:
                pass

        names = {"head": head, "send": send, "compute": compute, "notes": NOTES, "sleep": time.sleep}
        eval(unquote(self.path.partition("?")[2]), names | {"await_close": lambda: self.connection.recv(1)})


def _uptime_s() -> float:
    return float(Path("/proc/uptime").read_text().split()[0])


ThreadingUnixStreamServer(sys.argv[1], Handler).serve_forever()
