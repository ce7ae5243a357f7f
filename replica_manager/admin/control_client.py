"""A blocking client for a member's control socket or management port, used by the `spare` commands."""

import socket
import ssl
import time
from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from types import TracebackType
from typing import Any, overload

import msgspec

from replica_manager.protocol.control_errors import (
    AccessDenied,
    ControlTimeout,
    ControlUnavailable,
    InvalidAnswer,
    RequestRefused,
)
from replica_manager.protocol.control_messages import RESPONSE_BYTES_MAX, Request, Response, encode
from replica_manager.protocol.control_methods import Call
from replica_manager.protocol.control_roles import UNAUTHORIZED

ANSWER_TIMEOUT_S = 10.0
CHUNK_BYTES = 64 * 1024
ERROR_LENGTH_MAX = 300


class ControlClient:
    """A connection to the control socket of one process. Use it as a context manager."""

    def __init__(
        self, path: Path | str, timeout_s: float = ANSWER_TIMEOUT_S, connection: socket.socket | None = None
    ) -> None:
        """Connect to a control socket.

        Args:
            timeout_s: the timeout for each response.
            connection: an open connection to use instead. `path` then only names the other end in messages.

        Raises:
            ControlUnavailable: no process listens on the socket, or the socket belongs to another user.
        """
        self._path = path
        self.member = str(path)
        """Names the other end if its answer is invalid."""
        self._timeout_s = timeout_s
        self._received = bytearray()
        self._next_id = 0
        self.stream_timeout_s: float | None = None
        """The longest silence that `stream` waits for; `None` means no limit."""
        self.response_bytes_max = RESPONSE_BYTES_MAX
        if connection is not None:
            self._socket = connection
            return
        self._socket = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
        self._socket.settimeout(timeout_s)
        try:
            self._socket.connect(str(path))
        except OSError as error:
            self._socket.close()
            raise _unavailable(path, error) from error

    def __enter__(self) -> ControlClient:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self.close()

    @property
    def peer_certificate(self) -> str:
        """The member's certificate from the TLS handshake, in PEM form; empty on a local socket."""
        der = self._socket.getpeercert(binary_form=True) if isinstance(self._socket, ssl.SSLSocket) else None
        return ssl.DER_cert_to_PEM_cert(der) if der else ""

    def close(self) -> None:
        """Close the connection."""
        self._socket.close()

    @overload
    def call[ResultT](self, method: Call[ResultT]) -> ResultT: ...
    @overload
    def call(self, method: str, **params: Any) -> Any: ...
    def call(self, method: Call[Any] | str, **params: Any) -> Any:
        """Call a method of `Control`, and return its result. A method that is given by its name returns plain JSON.

        Raises:
            RequestRefused: the process responded with an error.
            ControlTimeout: the process did not respond in time.
            InvalidAnswer: the result does not have the declared type.
            ControlUnavailable: the process closed the connection or exited.
        """
        call = self._send(method, params)
        response = self._receive(self._timeout_s)
        return self._read(call, _value(response, response.result))

    @overload
    def stream[ResultT](self, method: Call[AsyncIterator[ResultT]]) -> Iterator[ResultT]: ...
    @overload
    def stream(self, method: str, **params: Any) -> Iterator[Any]: ...
    def stream(self, method: Call[Any] | str, **params: Any) -> Iterator[Any]:
        """Call a streaming method and yield its items as they arrive. See `stream_timeout_s`.

        Raises:
            RequestRefused: the process ended the stream with an error.
            ControlUnavailable: the process closed the connection or exited.
        """
        call = self._send(method, params)
        while True:
            response = self._receive(self.stream_timeout_s)
            if response.end:
                return
            yield self._read(call, _value(response, response.item))

    def _read(self, call: Call[Any], answer: object) -> Any:
        try:
            return call.read(answer)
        except msgspec.ValidationError as error:
            raise InvalidAnswer(f"{self.member} sent an invalid answer: {str(error)[:ERROR_LENGTH_MAX]}") from error

    def _send(self, method: Call[Any] | str, params: dict[str, Any]) -> Call[Any]:
        call: Call[Any] = Call(method, params, Any) if isinstance(method, str) else method
        self._next_id += 1
        try:
            self._socket.settimeout(self._timeout_s)
            self._socket.sendall(encode(Request(self._next_id, call.name, call.parameters)))
        except TimeoutError as error:
            raise ControlTimeout(f"sending a request to {self._path} timed out") from error
        except OSError as error:
            raise ControlUnavailable(f"the connection to {self._path} was lost: {error.strerror}") from error
        return call

    def _receive(self, timeout_s: float | None) -> Response:
        """Return the next response. `None` means no timeout."""
        deadline_s = None if timeout_s is None else time.monotonic() + timeout_s
        while (end := self._received.find(b"\n")) < 0:
            if len(self._received) > self.response_bytes_max:
                raise ControlUnavailable(f"the response from {self._path} exceeds {self.response_bytes_max} bytes")
            self._received += self._receive_chunk(deadline_s, timeout_s)
        line = bytes(self._received[:end])
        del self._received[: end + 1]
        try:
            response = msgspec.json.decode(line, type=Response)
        except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
            raise ControlUnavailable(
                f"the response from {self._path} is not a valid control message: {error}"
            ) from error
        if response.id not in (0, self._next_id):
            raise ControlUnavailable(f"{self._path} responded to request {response.id} instead of {self._next_id}")
        return response

    def _receive_chunk(self, deadline_s: float | None, timeout_s: float | None) -> bytes:
        remaining_s = None if deadline_s is None else max(0.001, deadline_s - time.monotonic())
        self._socket.settimeout(remaining_s)
        try:
            chunk = self._socket.recv(CHUNK_BYTES)
        except TimeoutError as error:
            hint = "the server's event loop may be blocked; see its log"
            raise ControlTimeout(f"{self._path} did not respond within {timeout_s:g} s", hint) from error
        except OSError as error:
            raise ControlUnavailable(f"the connection to {self._path} was lost: {error.strerror}") from error
        if not chunk:
            raise ControlUnavailable(
                f"{self._path} closed the connection",
                "the process exited or has too many control connections; see its log",
            )
        return chunk


def _value(response: Response, value: Any) -> Any:
    """Return `value`, a field of `response`, or raise `RequestRefused` if the response is an error."""
    if not isinstance(response.error, msgspec.UnsetType):
        if response.error.code == UNAUTHORIZED:
            raise AccessDenied(response.error.message, response.error.hint)
        raise RequestRefused(response.error.code, response.error.message, response.error.hint)
    return None if value is msgspec.UNSET else value


def _unavailable(path: Path | str, error: OSError) -> ControlUnavailable:
    if isinstance(error, PermissionError):
        return ControlUnavailable(f"{path} belongs to another user", "run as the user that started the cell")
    if isinstance(error, TimeoutError):
        return ControlTimeout(f"connecting to {path} timed out")
    return ControlUnavailable(
        f"no process is listening on {path}", "check the server with `spare status`, or start it with `spare deploy`"
    )
