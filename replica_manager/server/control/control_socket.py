"""A member's end of the control socket. It dispatches the operator's requests to handlers by name.

Access is controlled by file permissions: the socket has mode 0600, in a directory of mode 0700. A bad request ends at
most its own connection. The management port passes its connections to the same dispatcher.
"""

import asyncio
import contextlib
import inspect
import os
import pwd
import socket
import struct
import time
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import msgspec

from replica_manager.protocol.control_errors import AlreadyRuns, RequestRefused
from replica_manager.protocol.control_messages import (
    REQUEST_BYTES_MAX,
    RESPONSE_BYTES_MAX,
    Failure,
    GarbageRequest,
    Request,
    Response,
    decode_request,
    encode,
)
from replica_manager.protocol.control_methods import Handler, is_allowed, rule_of
from replica_manager.protocol.control_roles import ADMIN, FOLLOWER, FORBIDDEN, LOCAL, MEMBER, VIA
from replica_manager.records.audit.chain import COMMAND, COMMAND_REFUSED
from replica_manager.server.storage.audit_log import AuditLog
from replica_manager.system.event_loop import cancel_all, close_server

# -- who may use a method; the audit log records each decision -------------------------------------------------

REPEAT_S = 3600.0
"""A caller's repeated reads and refusals are recorded once per method in this time, which bounds the log's growth."""
SYNC_WAIT_S = 2.0
"""How long a command waits for its record to be synced. An operator must be able to act on a stalled disk."""
VALUE_CHARACTERS_MAX = 500


@dataclass(slots=True)
class Caller:
    """The other end of a control connection."""

    name: str
    """The operator or member in the certificate, or the Unix user. Empty if the caller is not authenticated."""
    role: str
    address: str = ""
    key_id: str = ""
    via: str = ""
    """A note that the caller supplied. It is not verified."""
    is_peer: bool = False
    """Whether it is a server of a cell in which servers do not lie."""


def local_caller(connection: socket.socket) -> Caller:
    """Return the Unix user at the other end of a local connection."""
    _, user, _ = struct.unpack("iII", connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, 12))
    try:
        return Caller(pwd.getpwuid(user).pw_name, LOCAL)
    except KeyError:
        return Caller(f"uid {user}", LOCAL)


class AccessControl:
    """Applies `control_methods.RULES` on one member."""

    def __init__(self, audit: AuditLog, clock_s: Callable[[], float] = time.monotonic) -> None:
        self._audit, self._clock_s = audit, clock_s
        self._repeats: dict[tuple[str, ...], tuple[float, int]] = {}
        """When a call was last recorded, and how many like it were not recorded since. The keys consist of certified
        names and existing methods, so a caller cannot make this grow."""

    async def admit(self, caller: Caller, request: Request) -> None:
        """Return once `request` may be executed and its record, if it needs one, is written.

        Raises:
            RequestRefused: the caller's role is too low, or a remote command cannot be recorded. Local commands run
                even then, so that a full disk can be repaired; they are recorded when the disk works again.
        """
        rule, method = rule_of(request.method), request.method
        if not (is_allowed(caller.role, method) or (caller.is_peer and rule.is_for_peers)):
            needed = "a login on the member's host" if rule.role == LOCAL else "the role admin"
            self.note_refusal(caller, method, f"it needs {needed}")
            raise RequestRefused(FORBIDDEN, f"{method} needs {needed}, but {caller.name} has the role {caller.role}")
        if rule.audit == "remote" and caller.role in (LOCAL, MEMBER):
            return
        parameters = {name: _short(request.params[name]) for name in rule.recorded if name in request.params}
        if rule.audit != "always":
            self._note_once(COMMAND, caller, method, {"parameters": parameters})
            return
        data = {**_identify(caller, method), "parameters": parameters}
        if not self._audit.note_command(COMMAND, data, may_wait=caller.role == LOCAL) and caller.role != LOCAL:
            hint = "see the event audit_failed; commands on the member's own host still work"
            raise RequestRefused("audit_failed", f"{method} was not executed: the audit log cannot be written", hint)
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(self._audit.tend(), SYNC_WAIT_S)

    def note_refusal(self, caller: Caller, method: str, reason: str) -> None:
        """Record that `caller` was refused. `method` is empty if the connection itself was refused."""
        self._note_once(COMMAND_REFUSED, caller, method, {"reason": reason})

    def _note_once(self, kind: str, caller: Caller, method: str, data: dict[str, Any]) -> None:
        key, now_s = (kind, caller.name, caller.role, method), self._clock_s()
        last_s, omitted = self._repeats.get(key, (now_s - REPEAT_S - 1, 0))
        record = {**_identify(caller, method), **data, "omitted": omitted}
        is_written = now_s - last_s >= REPEAT_S and self._audit.note_command(kind, record)
        self._repeats[key] = (now_s, 0) if is_written else (last_s, omitted + 1)


def _identify(caller: Caller, method: str) -> dict[str, Any]:
    return {"method": method, "by": caller.name, "role": caller.role, "from": caller.address, "via": caller.via}


def _short(value: Any) -> Any:
    """Return `value` as it is if it is short, and otherwise the beginning of its JSON form."""
    text = msgspec.json.encode(value).decode()
    return value if len(text) <= VALUE_CHARACTERS_MAX else f"{text[:VALUE_CHARACTERS_MAX]}..."


# -- the socket ------------------------------------------------------------------------------------------------

CONNECTIONS_MAX = 64
IDLE_TIMEOUT_S = 600.0
"""A connection without a request is closed after this time."""
WRITE_TIMEOUT_S = 10.0
"""A client that does not read its response for this long is disconnected."""
PROBE_TIMEOUT_S = 2.0
TURN_S = 0.01
"""All callers who are not admins together get one request in this time, so that they cannot slow the service down."""
VIA_CHARACTERS_MAX = 100

_END = object()


class ControlSocket:
    """Listens on one Unix socket, and serves each connection one request at a time."""

    def __init__(
        self,
        path: Path,
        handlers: Mapping[str, Handler],
        on_event: Callable[[str, dict[str, Any]], None],
        access: AccessControl | None = None,
    ) -> None:
        """Create the control socket; `open` starts listening.

        `path` may have at most 107 bytes. A handler may raise `RequestRefused`. `on_event` logs `control_garbage`,
        `control_refused`, `control_full` and `control_handler_failed`.
        """
        self._path = path
        self._handlers = dict(handlers)
        self._on_event = on_event
        self._access = access
        self._turn = asyncio.Lock()
        self._server: asyncio.Server | None = None
        self._connections: set[asyncio.Task[None]] = set()

    async def open(self) -> None:
        """Start listening.

        Raises:
            AlreadyRuns: another process is listening on this socket.
            OSError: the directory or the socket cannot be created.
        """
        self._path.parent.mkdir(parents=True, exist_ok=True, mode=0o700)
        self._path.parent.chmod(0o700)
        require_unserved(self._path)
        self._path.unlink(missing_ok=True)
        listener = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
        listener.bind(str(self._path))
        self._path.chmod(0o600)
        self._server = await asyncio.start_unix_server(
            self._accept, sock=listener, limit=REQUEST_BYTES_MAX, start_serving=False
        )
        await self._server.start_serving()

    async def close(self) -> None:
        """Stop listening, close all connections and remove the socket file."""
        server, self._server = self._server, None
        if server is None:
            return
        await close_server(server)
        await cancel_all(self._connections)
        self._path.unlink(missing_ok=True)

    def _accept(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        if self._server is None:
            # The loop accepted this connection before `close`, but delivers it only now.
            writer.transport.abort()
            return
        if len(self._connections) >= CONNECTIONS_MAX:
            self._on_event("control_full", {"connections": CONNECTIONS_MAX})
            writer.transport.abort()
            return
        task = asyncio.create_task(self.serve(reader, writer, local_caller(writer.get_extra_info("socket"))))
        self._connections.add(task)
        task.add_done_callback(lambda _: self._end(task, writer))

    def _end(self, task: asyncio.Task[None], writer: asyncio.StreamWriter) -> None:
        """Close the connection. The task cannot do this: if it is cancelled before it starts, it runs no `finally`."""
        self._connections.discard(task)
        close_connection(writer)

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, caller: Caller) -> None:
        """Answer requests until the client disconnects, is idle for too long, or stops reading."""
        try:
            while (request := await self._read(reader, writer, caller)) is not None:
                if caller.role not in (LOCAL, ADMIN, FOLLOWER):
                    async with self._turn:
                        await asyncio.sleep(TURN_S)
                if request.method == VIA:
                    caller.via = str(request.params.get("note", ""))[:VIA_CHARACTERS_MAX]
                    await _write(writer, Response(request.id, result={"name": caller.name, "role": caller.role}))
                else:
                    await self._answer(request, reader, writer, caller)
        except OSError, TimeoutError:
            return  # the client is gone or stuck, so there is no one to notify

    async def _read(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, caller: Caller) -> Request | None:
        """Return the next request; None at the end of the input, or after a malformed request."""
        try:
            async with asyncio.timeout(IDLE_TIMEOUT_S):
                line = await reader.readuntil(b"\n")
        except asyncio.IncompleteReadError:
            return None
        except asyncio.LimitOverrunError:
            await self._refuse_garbage(writer, caller, f"a request may have at most {REQUEST_BYTES_MAX} bytes")
            return None
        try:
            return decode_request(line)
        except GarbageRequest as error:
            await self._refuse_garbage(writer, caller, str(error))
            return None

    def _log_mistake(self, caller: Caller, kind: str, data: dict[str, Any]) -> None:
        """Log only an admin's mistakes. A viewer could otherwise push all earlier events out of the log."""
        if caller.role in (LOCAL, ADMIN):
            self._on_event(kind, data)

    async def _refuse_garbage(self, writer: asyncio.StreamWriter, caller: Caller, message: str) -> None:
        self._log_mistake(caller, "control_garbage", {"reason": message})
        await _write(writer, Response(0, error=Failure("bad_request", message)))

    async def _answer(
        self, request: Request, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, caller: Caller
    ) -> None:
        handler = self._handlers.get(request.method)
        if handler is None:
            self._log_mistake(caller, "control_refused", {"method": request.method, "reason": "unknown method"})
            known = ", ".join(sorted(self._handlers))
            failure = Failure("not_found", f"unknown method {request.method!r}", f"known: {known}")
            await _write(writer, Response(request.id, error=failure))
            return
        result = await self._supervise(request, caller, lambda: self._access and self._access.admit(caller, request))
        if not isinstance(result, Failure):
            result = await self._supervise(request, caller, lambda: handler(request.params))
        if isinstance(result, AsyncIterator):
            await self._stream(request, caller, result, reader, writer)
        elif isinstance(result, Failure):
            await _write(writer, Response(request.id, error=result))
        else:
            await _write(writer, Response(request.id, result=result))

    async def _supervise(self, request: Request, caller: Caller, action: Callable[[], Any]) -> Any | Failure:
        """Run a handler and turn every exception into a `Failure`, so that a failing command cannot stop the server."""
        try:
            result = action()
            return await result if inspect.isawaitable(result) else result
        except RequestRefused as error:
            if error.code == "bad_request":
                self._log_mistake(caller, "control_refused", {"method": request.method, "reason": str(error)})
            return Failure(error.code, str(error), error.hint)
        except Exception as error:  # noqa: BLE001  (the failure is returned and logged)
            self._on_event("control_handler_failed", {"method": request.method, "error": repr(error)})
            return Failure("internal", f"{request.method} failed: {error!r}", "see the server's log")

    async def _stream(
        self,
        request: Request,
        caller: Caller,
        items: AsyncIterator[Any],
        reader: asyncio.StreamReader,
        writer: asyncio.StreamWriter,
    ) -> None:
        """Send items until the stream ends, or until the client disconnects or sends any byte."""
        hang_up: asyncio.Future[Any] = asyncio.ensure_future(reader.read(1))
        item: asyncio.Future[Any] = hang_up
        try:
            while True:
                item = asyncio.ensure_future(self._supervise(request, caller, lambda: anext(items, _END)))
                await asyncio.wait((item, hang_up), return_when=asyncio.FIRST_COMPLETED)
                if hang_up.done():
                    raise ConnectionResetError("the client has disconnected")
                if (result := item.result()) is _END or isinstance(result, Failure):
                    break
                await _write(writer, Response(request.id, item=result))
        finally:
            # Cancel the pending item too: a generator cannot be closed while it is running.
            await _cancel(item)
            await _cancel(hang_up)
            if isinstance(items, AsyncGenerator):
                await items.aclose()
        # The client may now send its next request, so `hang_up` must no longer be reading.
        last = Response(request.id, error=result) if isinstance(result, Failure) else Response(request.id, end=True)
        await _write(writer, last)


def close_connection(writer: asyncio.StreamWriter) -> None:
    """Close a connection without waiting for a client that does not read."""
    if writer.transport.is_closing() or writer.transport.get_write_buffer_size():
        writer.transport.abort()
    else:
        writer.close()


async def _cancel(task: asyncio.Future[Any]) -> None:
    """Cancel `task` and wait until it has finished."""
    task.cancel()
    await asyncio.wait((task,))
    if not task.cancelled():
        task.exception()  # retrieve it, or asyncio logs "exception was never retrieved"


async def _write(writer: asyncio.StreamWriter, response: Response) -> None:
    line = encode(response)
    if len(line) > RESPONSE_BYTES_MAX:
        message = f"the response has {len(line)} bytes, more than the limit of {RESPONSE_BYTES_MAX}"
        line = encode(Response(response.id, error=Failure("too_large", message, "request fewer items at a time")))
    if writer.transport.is_closing():
        raise ConnectionResetError("the client has disconnected")  # uvloop's `write` would raise RuntimeError
    writer.write(line)
    async with asyncio.timeout(WRITE_TIMEOUT_S):
        await writer.drain()


def require_unserved(path: Path) -> None:
    """Check that no other process is listening on the control socket `path`.

    Raises:
        AlreadyRuns: another process is listening.
    """
    if _answers(path):
        raise AlreadyRuns(
            f"another process is listening on {path}",
            "stop it first, with spare deploy --stop or through its systemd unit",
        )


def _answers(path: Path) -> bool:
    """Return whether a process is listening on `path`. A file left by a killed process refuses connections."""
    with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as probe:
        probe.settimeout(PROBE_TIMEOUT_S)
        try:
            probe.connect(os.fspath(path))
        except FileNotFoundError, ConnectionRefusedError:
            return False
        except TimeoutError:
            return True  # the backlog is full, so a process is listening
    return True
