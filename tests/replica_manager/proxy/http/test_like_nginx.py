"""A cell and its proxy serve what nginx serves.

Every form goes to nginx directly, and to a cell whose service is that same nginx.  Behind nginx an application reports
what it has received.
"""

import hashlib
import http.client
import os
import re
import socket
import subprocess
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from socketserver import StreamRequestHandler, ThreadingTCPServer
from typing import BinaryIO, NamedTuple
from urllib.parse import unquote_to_bytes

import pytest

from exec_wrapper.adapters.http.exchange import accepts_connections
from replica_manager.deploy.machine.loopback_ports import free_port
from replica_manager.protocol.addresses import Address
from tests.replica_manager.proxy.http.request_forms import FILE_MODIFIED_S, FORMS, Form, get
from tests.replica_manager.proxy.web_cell import TIMEOUT_S, spare_proxy, web_cell
from tests.waiting import until

pytestmark = [pytest.mark.long, pytest.mark.needs("/usr/sbin/nginx")]

NGINX = """
daemon off; master_process off; pid nginx.pid; events {{}}
http {{
  access_log off; absolute_redirect off; gzip on; gzip_types text/plain;
  client_max_body_size 2m; large_client_header_buffers 4 20k;
  client_body_temp_path body; proxy_temp_path proxy; fastcgi_temp_path other; uwsgi_temp_path other;
  scgi_temp_path other;
  server {{
    listen 127.0.0.1:{port};
    location /files/ {{ root .; }}
    location = /empty {{ return 204; }}
    location / {{ proxy_pass http://127.0.0.1:{application}; proxy_set_header Host $host; }}
  }}
}}
"""
OF_THE_CONNECTION = {"connection", "content-length", "date", "http2-settings", "server", "transfer-encoding"}
HEAD_BYTES_MAX, TARGET_BYTES_MAX = 40_000, 20_000
"""Above the defaults, so that a limit that the proxy or a server ignores is noticed."""


class Application(StreamRequestHandler):
    def handle(self) -> None:
        method, target, _ = self.rfile.readline().split(b" ")
        lines = list(iter(self.rfile.readline, b"\r\n"))
        length = re.search(rb"(?im)^content-length: (\d+)", b"".join(lines))
        digest = hashlib.sha256(self.rfile.read(int(length[1]) if length else 0)).hexdigest()
        kept = [line for line in lines if line.partition(b":")[0].decode().lower() not in OF_THE_CONNECTION]
        self.wfile.write(b"HTTP/1.0 200 OK\r\n\r\n" + repr((method, unquote_to_bytes(target), kept, digest)).encode())


@contextmanager
def nginx(directory: Path) -> Iterator[Address]:
    (directory / "files/directory").mkdir(parents=True)
    for name in ("page.txt", "grüße.txt"):
        (directory / "files" / name).write_text("some text\n" * 500)
        os.utime(directory / "files" / name, (FILE_MODIFIED_S, FILE_MODIFIED_S))
    with ThreadingTCPServer(("127.0.0.1", 0), Application) as application:
        threading.Thread(target=application.serve_forever).start()
        port = free_port()
        (directory / "nginx.conf").write_text(NGINX.format(port=port, application=application.server_address[1]))
        process = subprocess.Popen(["/usr/sbin/nginx", "-e", "stderr", "-p", directory, "-c", "nginx.conf"])
        try:
            until(lambda: process.poll() is not None or accepts_connections(f"tcp:127.0.0.1:{port}"))
            yield Address("127.0.0.1", port)
        finally:
            process.kill()
            process.wait()
            application.shutdown()


class Reply(NamedTuple):
    status: int
    headers: list[tuple[str, str]]
    body: bytes


class Replies:
    """Lends one stream to several `HTTPResponse`s, each of which would close it."""

    def __init__(self, stream: BinaryIO) -> None:
        self.read, self.readline, self.flush = stream.read, stream.readline, stream.flush

    def makefile(self, _mode: str) -> Replies:
        return self

    def close(self) -> None:
        pass

    def next(self, method: str) -> Reply:
        reply = http.client.HTTPResponse(self, method=method)
        reply.begin()
        headers = [header for header in reply.getheaders() if header[0].lower() not in OF_THE_CONNECTION]
        return Reply(reply.status, headers, reply.read())


def ask(address: Address, form: Form) -> list[Reply]:
    with socket.create_connection(address, TIMEOUT_S) as link, link.makefile("rb") as stream:
        link.sendall(form.sent)
        if form.after_continue:
            assert stream.readline() + stream.readline() == b"HTTP/1.1 100 Continue\r\n\r\n"
            link.sendall(form.after_continue)
        if form.ends_input:
            link.shutdown(socket.SHUT_WR)
        methods = ["HEAD" if form.sent.startswith(b"HEAD") else "GET"] + ["GET"] * (len(form.statuses) - 1)
        return [Replies(stream).next(method) for method in methods]


def difference(form: Form, reference: list[Reply], replies: list[Reply]) -> str:
    statuses = tuple(reply.status for reply in replies)
    if form.cell_status or form.statuses[0] in (400, 413, 414, 501, 505):  # The text of a refusal is each server's own.
        is_right = statuses == (form.cell_status or form.statuses[0],)
    else:
        is_right = replies == reference
    return "" if is_right else f"{replies!r:.400} instead of {reference!r:.400}"


def test_a_server_and_the_proxy_answer_every_form_as_nginx_does(tmp_path: Path) -> None:
    """One test, since the cell takes longer to start than all forms together."""
    configured = Form(get("/" + "a" * (TARGET_BYTES_MAX - 1), "Cookie: " + "a" * 15_000))
    with (
        nginx(tmp_path) as reference,
        web_cell(
            service=f"tests.replica_manager.proxy.http.nginx_service tcp:{reference.host}:{reference.port}",
            limits="request_bytes_max = 2097152",
            rest=f"[http]\nhead_bytes_max = {HEAD_BYTES_MAX}\ntarget_bytes_max = {TARGET_BYTES_MAX}",
        ) as cell,
        spare_proxy(cell.file) as proxy,
    ):
        wrong = []
        for name, form in {**FORMS, "configured limits": configured}.items():
            expected = ask(reference, form)
            if tuple(reply.status for reply in expected) != form.statuses:
                wrong.append(f"{name}, nginx: {expected!r:.200}")
            for place, address in (("server", cell.http_address(0)), ("proxy", proxy.address)):
                if found := difference(form, expected, ask(address, form)):
                    wrong.append(f"{name}, {place}: {found}")
    assert not wrong, "\n".join(wrong)
