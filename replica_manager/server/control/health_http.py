"""Serves `/metrics` and `/healthz` on a member's admin address.

A separate thread with its own event loop answers the requests. A scrape therefore never delays a vote, and if the
replica manager's loop hangs, the health check reports that instead of hanging too.

Only the part of HTTP/1.1 that scrapers and load balancers need is supported: GET and HEAD, one request per connection.
"""

import asyncio
import contextlib
import json
import threading
from collections.abc import Callable
from http import HTTPStatus
from typing import Any, NamedTuple

from replica_manager.protocol.addresses import Address, parse_address
from replica_manager.protocol.control_errors import ProcessError
from replica_manager.protocol.health import SERVES
from replica_manager.protocol.status import Status
from replica_manager.server.control.metrics import Snapshot, new_registry, render
from replica_manager.system.event_loop import Report, cancel_all, close_server
from replica_manager.system.tcp import port_failure

REQUEST_HEAD_BYTES_MAX = 8 * 1024
CONNECTIONS_MAX = 32
READ_TIMEOUT_S = 5.0
"""The time allowed for receiving a whole request head."""
WRITE_TIMEOUT_S = 5.0
SNAPSHOT_TIMEOUT_S = 2.0
"""If the replica manager's loop does not return its status within this time, the server counts as not serving."""
SERVING_STATES = SERVES
_HEALTH_KEYS = ("cell", "server", "leader", "delivered", "stable", "faults_tolerated_now", "conditions")
_WITNESS_KEYS = ("cell", "witness", "links")

_TEXT = "text/plain; charset=utf-8"
_METRICS = "text/plain; version=0.0.4; charset=utf-8"
_JSON = "application/json"


class _Answer(NamedTuple):
    """An HTTP response."""

    status: HTTPStatus
    content_type: str
    body: bytes
    extra: str = ""
    """Additional header lines, each ending in CRLF."""


class AdminServer:
    """Serves one address from a daemon thread."""

    def __init__(
        self,
        address: Address,
        snapshot: Snapshot,
        read_timeout_s: float = READ_TIMEOUT_S,
        snapshot_timeout_s: float = SNAPSHOT_TIMEOUT_S,
        *,
        on_event: Callable[[str, dict[str, Any]], None],
    ) -> None:
        """Create the HTTP server; `open` starts it.

        Args:
            address: the address to listen on.
            snapshot: returns the status. It runs in the loop that calls `open`.
            read_timeout_s: the time allowed for receiving a whole request head.
            snapshot_timeout_s: the time allowed for `snapshot` to be scheduled and to return.
            on_event: logs `admin_refused` and `admin_failed`. It runs in the loop that calls `open`.
        """
        self._address = address
        self._snapshot = snapshot
        self._read_timeout_s = read_timeout_s
        self._snapshot_timeout_s = snapshot_timeout_s
        self._on_event = on_event
        self._main_loop: asyncio.AbstractEventLoop | None = None
        self._loop = asyncio.new_event_loop()
        self._thread = threading.Thread(target=self._loop.run_forever, name="spare-admin", daemon=True)
        self._server: asyncio.Server | None = None
        self._tasks: set[asyncio.Task[None]] = set()

    @property
    def port(self) -> int:
        """The listening port, which is useful when the configured port is 0."""
        assert self._server is not None, "open() has been awaited"
        return int(self._server.sockets[0].getsockname()[1])

    async def open(self) -> None:
        """Start the thread and listen.

        Raises:
            ProcessError: the address cannot be bound.
        """
        self._main_loop = asyncio.get_running_loop()
        self._thread.start()
        try:
            await self._in_thread(self._listen())
        except OSError as error:
            await self.close()
            raise ProcessError(*port_failure(f"admin_address {self._address.text}", error)) from error

    async def close(self) -> None:
        """Stop listening and stop the thread."""
        if not self._thread.is_alive():
            return
        await self._in_thread(self._stop())
        self._loop.call_soon_threadsafe(self._loop.stop)
        await asyncio.to_thread(self._thread.join)
        self._loop.close()

    async def _in_thread(self, coroutine: Any) -> None:
        await asyncio.wrap_future(asyncio.run_coroutine_threadsafe(coroutine, self._loop))

    async def _listen(self) -> None:
        self._server = await asyncio.start_server(
            self._accept, self._address.host, self._address.port, limit=REQUEST_HEAD_BYTES_MAX
        )

    async def _stop(self) -> None:
        if self._server is not None:
            await close_server(self._server)
        await cancel_all(self._tasks)

    def _accept(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        if len(self._tasks) >= CONNECTIONS_MAX:
            self._log_event("admin_refused", f"more than {CONNECTIONS_MAX} connections")
            writer.transport.abort()
            return
        task = self._loop.create_task(self._serve(reader, writer))
        self._tasks.add(task)
        task.add_done_callback(lambda _: self._end(task, writer))

    def _end(self, task: asyncio.Task[None], writer: asyncio.StreamWriter) -> None:
        self._tasks.discard(task)
        if not task.cancelled() and (error := task.exception()) is not None:
            # Only log the error. This thread makes no decisions and holds no state, so the server can keep serving.
            self._log_event("admin_failed", repr(error))
        if writer.transport.get_write_buffer_size():
            writer.transport.abort()
        else:
            writer.close()

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        try:
            async with asyncio.timeout(self._read_timeout_s):
                head = await reader.readuntil(b"\r\n\r\n")
        except TimeoutError:
            self._log_event("admin_refused", f"no request within {self._read_timeout_s:g} s")
            return
        except OSError, asyncio.IncompleteReadError:
            return  # the client is gone
        except asyncio.LimitOverrunError:
            head = b""
        method, answer = await self._route(head)
        if HTTPStatus.BAD_REQUEST <= answer.status < HTTPStatus.INTERNAL_SERVER_ERROR:
            self._log_event("admin_refused", answer.body.decode().strip())
        try:
            writer.write(_encode(answer, with_body=method != "HEAD"))
            async with asyncio.timeout(WRITE_TIMEOUT_S):
                await writer.drain()
        except OSError, TimeoutError:
            return

    def _log_event(self, kind: str, reason: str) -> None:
        """Log an event through the main loop, which owns the event log."""
        if self._main_loop is not None:
            with contextlib.suppress(RuntimeError):  # the main loop is closed
                self._main_loop.call_soon_threadsafe(self._on_event, kind, {"reason": reason})

    async def _route(self, head: bytes) -> tuple[str, _Answer]:
        request = read_request_line(head)
        if request is None:
            return "", _plain(HTTPStatus.BAD_REQUEST, "not an HTTP/1.1 request\n")
        method, target = request
        if method not in ("GET", "HEAD"):
            return method, _plain(HTTPStatus.METHOD_NOT_ALLOWED, "only GET and HEAD\n", "Allow: GET, HEAD\r\n")
        if target == "/metrics":
            return method, await self._metrics()
        if target == "/healthz":
            return method, await self._health()
        return method, _plain(HTTPStatus.NOT_FOUND, "the only paths are /metrics and /healthz\n")

    async def _metrics(self) -> _Answer:
        status = await self._take_snapshot()
        if status is None:
            return _plain(HTTPStatus.SERVICE_UNAVAILABLE, "the replica manager does not answer\n")
        return _Answer(HTTPStatus.OK, _METRICS, render(new_registry(lambda: status)))

    async def _health(self) -> _Answer:
        status = await self._take_snapshot() or Status.of(state="not_answering")
        # With `pbft` and `rebft`, a former primary's servers still work as members.
        state = "not_serving" if status.is_retired else status.state
        shown = {key: status.document.get(key) for key in (_HEALTH_KEYS if status.witness is None else _WITNESS_KEYS)}
        body = json.dumps({"state": state, **shown}, default=str).encode() + b"\n"
        code = HTTPStatus.OK if state in SERVING_STATES else HTTPStatus.SERVICE_UNAVAILABLE
        return _Answer(code, _JSON, body)

    async def _take_snapshot(self) -> Status | None:
        """Return the status, computed in the replica manager's loop; None if that loop hangs or is closed."""

        async def take() -> Status:
            return self._snapshot()

        assert self._main_loop is not None, "connections come after open()"
        if self._main_loop.is_closed():
            return None
        taken = asyncio.run_coroutine_threadsafe(take(), self._main_loop)
        try:
            async with asyncio.timeout(self._snapshot_timeout_s):
                return await asyncio.wrap_future(taken)
        except TimeoutError:
            return None


async def serve_health(address: str, status: Snapshot, report: Report, stack: contextlib.AsyncExitStack) -> None:
    """Serve `status` on `address` until `stack` is closed. Raises `ProcessError` if the address cannot be bound."""
    admin = AdminServer(parse_address(address), status, on_event=report)
    await admin.open()
    stack.push_async_callback(admin.close)


def read_request_line(head: bytes) -> tuple[str, str] | None:
    """Return the method and the path, without the query, of a request head; None if it is not HTTP/1."""
    parts = head.split(b"\r\n", 1)[0].decode("latin-1").split(" ")
    if len(parts) != 3 or not parts[2].startswith("HTTP/1."):
        return None
    return parts[0], parts[1].partition("?")[0]


def _plain(status: HTTPStatus, text: str, extra: str = "") -> _Answer:
    return _Answer(status, _TEXT, text.encode(), extra)


def _encode(answer: _Answer, *, with_body: bool) -> bytes:
    head = (
        f"HTTP/1.1 {answer.status.value} {answer.status.phrase}\r\n"
        f"Content-Type: {answer.content_type}\r\n"
        f"Content-Length: {len(answer.body)}\r\n"
        "Cache-Control: no-store\r\n"
        "Connection: close\r\n"
        f"{answer.extra}\r\n"
    )
    return head.encode("latin-1") + (answer.body if with_body else b"")
