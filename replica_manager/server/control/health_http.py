"""Serves `/metrics` and `/healthz` on a member's admin address.

Separate threads answer the requests. A scrape therefore never delays a vote, and if the replica manager's loop hangs,
the health check reports that instead of hanging too.

A connection carries one GET or HEAD. `http.server` limits neither the number of clients nor the time that one may take,
so this module does.
"""

import asyncio
import contextlib
import io
import json
import socket
import socketserver
import sys
import threading
import time
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler
from typing import Any, NamedTuple, override

from replica_manager.protocol.addresses import Address, parse_address
from replica_manager.protocol.control_errors import ProcessError
from replica_manager.protocol.health import SERVES
from replica_manager.protocol.status import Status
from replica_manager.server.control.metrics import Snapshot, new_registry, render
from replica_manager.system.event_loop import Report
from replica_manager.system.tcp import port_failure

REQUEST_HEAD_BYTES_MAX = 8 * 1024
CONNECTIONS_MAX = 32
READ_TIMEOUT_S = 5.0
"""The time allowed for receiving a whole request head."""
WRITE_TIMEOUT_S = 5.0
SNAPSHOT_TIMEOUT_S = 2.0
"""If the replica manager's loop does not return its status within this time, the server counts as not serving."""
_ACCEPT_PAUSE_S = 0.05
_HEALTH_KEYS = ("cell", "server", "leader", "delivered", "stable", "faults_tolerated_now", "conditions")
_WITNESS_KEYS = ("cell", "witness", "links")

_TEXT = "text/plain; charset=utf-8"
_METRICS = "text/plain; version=0.0.4; charset=utf-8"
_JSON = "application/json"


class _Answer(NamedTuple):
    status: HTTPStatus
    body: bytes
    content_type: str = _TEXT


class AdminServer(socketserver.ThreadingTCPServer):
    """Serves one address. Create and close it in the replica manager's loop."""

    daemon_threads = True

    def __init__(self, address: Address, snapshot: Snapshot, report: Report) -> None:
        """Begin to serve. `snapshot` and `report` are called in the present loop.

        Raises:
            ProcessError: the address cannot be bound.
        """
        try:
            family, *_, place = min(socket.getaddrinfo(address.host, address.port, type=socket.SOCK_STREAM))
            self.socket = socket.create_server(place, family=family)
        except OSError as error:
            raise ProcessError(*port_failure(f"admin_address {address.text}", error)) from error
        socketserver.BaseServer.__init__(self, self.socket.getsockname(), _Handler)
        self._snapshot = snapshot
        self._report = report
        self._loop = asyncio.get_running_loop()
        self._connections: set[object] = set()
        threading.Thread(target=self.serve_forever, args=[None], name="spare-admin", daemon=True).start()

    async def close(self) -> None:
        """Stop listening."""
        self.socket.shutdown(socket.SHUT_RDWR)  # This wakes the thread.
        await asyncio.to_thread(self.shutdown)
        self.server_close()

    @override
    def get_request(self) -> tuple[socket.socket, Any]:
        try:
            return self.socket.accept()
        except OSError:
            time.sleep(_ACCEPT_PAUSE_S)  # The caller tries again at once, even if descriptors have run out.
            raise

    @override
    def verify_request(self, request: object, client_address: object) -> bool:
        if len(self._connections) >= CONNECTIONS_MAX:
            self.log_event("admin_refused", f"more than {CONNECTIONS_MAX} connections")
            return False
        self._connections.add(request)
        return True

    @override
    def shutdown_request(self, request: Any) -> None:
        self._connections.discard(request)
        super().shutdown_request(request)

    @override
    def handle_error(self, request: object, client_address: object) -> None:
        """Only log the error. These threads make no decisions and hold no state, so the server can keep serving."""
        self.log_event("admin_failed", repr(sys.exception()))

    def log_event(self, kind: str, reason: str) -> None:
        """Log an event through the loop, which owns the event log."""
        with contextlib.suppress(RuntimeError):  # the loop is closed
            self._loop.call_soon_threadsafe(self._report, kind, {"reason": reason})

    def status(self) -> Status | None:
        """Return the status, computed in the replica manager's loop; None if that loop hangs or is closed."""

        async def take() -> Status:
            return self._snapshot()

        if self._loop.is_closed():
            return None
        taken = asyncio.run_coroutine_threadsafe(take(), self._loop)
        try:
            return taken.result(SNAPSHOT_TIMEOUT_S)
        except TimeoutError:
            taken.cancel()
            return None


class _Handler(BaseHTTPRequestHandler):
    server: AdminServer
    protocol_version = "HTTP/1.1"

    @override
    def handle(self) -> None:
        try:
            head = _read_head(self.connection)
        except TimeoutError:
            self.server.log_event("admin_refused", f"no request within {READ_TIMEOUT_S:g} s")
            return
        except OSError, EOFError:
            return  # the client is gone
        self.connection.settimeout(WRITE_TIMEOUT_S)
        self.rfile.close()
        self.rfile = io.BytesIO(head)
        with contextlib.suppress(ConnectionError):
            if len(head) > REQUEST_HEAD_BYTES_MAX:
                self.command = ""
                self.send_error(HTTPStatus.BAD_REQUEST)
            else:
                self.handle_one_request()

    def do_GET(self) -> None:
        match self.path.partition("?")[0]:
            case "/metrics":
                self._send(_metrics(self.server.status()))
            case "/healthz":
                self._send(_health(self.server.status()))
            case _:
                self._refuse(HTTPStatus.NOT_FOUND, "the only paths are /metrics and /healthz")

    def do_HEAD(self) -> None:
        self.do_GET()

    @override
    def send_error(self, code: int, message: str | None = None, explain: str | None = None) -> None:
        """Refuse what the base class cannot handle. Its own texts quote the client, so they must not reach the log."""
        if code == HTTPStatus.NOT_IMPLEMENTED:
            self._refuse(HTTPStatus.METHOD_NOT_ALLOWED, "only GET and HEAD")
        else:
            self._refuse(HTTPStatus.BAD_REQUEST, "not an HTTP/1.1 request")

    @override
    def log_message(self, format: str, *args: Any) -> None:
        """Write nothing to the standard error; refusals are events."""

    def _refuse(self, status: HTTPStatus, reason: str) -> None:
        self.server.log_event("admin_refused", reason)
        self._send(_Answer(status, f"{reason}\n".encode()))

    def _send(self, answer: _Answer) -> None:
        self.request_version = self.protocol_version  # The base class sends no head if it has found no version.
        self.send_response_only(answer.status)
        self.send_header("Content-Type", answer.content_type)
        self.send_header("Content-Length", str(len(answer.body)))
        self.send_header("Cache-Control", "no-store")
        self.send_header("Connection", "close")
        if answer.status == HTTPStatus.METHOD_NOT_ALLOWED:
            self.send_header("Allow", "GET, HEAD")
        self.end_headers()
        if self.command != "HEAD":
            self.wfile.write(answer.body)


async def serve_health(address: str, status: Snapshot, report: Report, stack: contextlib.AsyncExitStack) -> None:
    """Serve `status` on `address` until `stack` is closed. Raises `ProcessError` if the address cannot be bound."""
    stack.push_async_callback(AdminServer(parse_address(address), status, report).close)


def _read_head(connection: socket.socket) -> bytes:
    """Receive a request's head, or enough to exceed its limit. Raises `TimeoutError`, `EOFError` and `OSError`."""
    head = b""
    deadline_s = time.monotonic() + READ_TIMEOUT_S
    while b"\r\n\r\n" not in head and len(head) <= REQUEST_HEAD_BYTES_MAX:
        if (left_s := deadline_s - time.monotonic()) <= 0:
            raise TimeoutError
        connection.settimeout(left_s)
        if not (received := connection.recv(2 * REQUEST_HEAD_BYTES_MAX)):
            raise EOFError
        head += received
    return head


def _metrics(status: Status | None) -> _Answer:
    if status is None:
        return _Answer(HTTPStatus.SERVICE_UNAVAILABLE, b"the replica manager does not answer\n")
    return _Answer(HTTPStatus.OK, render(new_registry(lambda: status)), _METRICS)


def _health(status: Status | None) -> _Answer:
    status = status or Status.of(state="not_answering")
    # With `pbft` and `rebft`, a former primary's servers still work as members.
    state = "not_serving" if status.is_retired else status.state
    shown = {key: status.document.get(key) for key in (_HEALTH_KEYS if status.witness is None else _WITNESS_KEYS)}
    body = json.dumps({"state": state, **shown}, default=str).encode() + b"\n"
    return _Answer(HTTPStatus.OK if state in SERVES else HTTPStatus.SERVICE_UNAVAILABLE, body, _JSON)
