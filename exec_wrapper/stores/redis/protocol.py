"""The wire format of Redis in versions 2 and 3, and a blocking connection that uses it.

Source: https://redis.io/docs/latest/develop/reference/protocol-spec/
"""

import socket
from collections.abc import Iterable, Sequence
from typing import Any

from exec_wrapper.stores.store import StoreError

Command = Sequence[bytes]
OK = b"+OK\r\n"
COMMAND_BYTES_MAX = 64 << 20
UNREAD_BYTES_MAX = 256 << 20
"""A connection with more replies or messages that the service has not read is closed."""
_LINE_BYTES_MAX = 64 << 10


class CommandFailed(StoreError):
    """An error reply. The message starts with its code, such as `ERR`."""


class ConnectionLost(StoreError):
    """Raised when the server or the relay has exited, or does not answer in time."""


def encode(value: Any, protocol: int = 2) -> bytes:
    """Encode a command or a reply. Version 2 has no map, so there a dictionary becomes a flat array."""
    if isinstance(value, bytes):
        return b"$%d\r\n%s\r\n" % (len(value), value)
    if value is None:
        return b"$-1\r\n" if protocol == 2 else b"_\r\n"
    if isinstance(value, int):
        return b":%d\r\n" % value
    if isinstance(value, float):
        return b",%r\r\n" % value
    if isinstance(value, CommandFailed):
        return b"-%s\r\n" % " ".join(str(value).split()).encode()
    head = b"*%d\r\n" % len(value)
    if isinstance(value, dict):
        head = b"*%d\r\n" % (2 * len(value)) if protocol == 2 else b"%%%d\r\n" % len(value)
        value = [item for pair in value.items() for item in pair]
    return head + b"".join([encode(item, protocol) for item in value])


def encode_push(items: Sequence[Any], protocol: int) -> bytes:
    """Encode a message for a subscriber. Only version 3 tells it from a reply."""
    return (b"*" if protocol == 2 else b">") + encode(items, protocol)[1:]


def parse_command(data: bytearray, start: int) -> tuple[list[bytes], int] | None:
    """Return the command at `start` and its end, or None if it is incomplete. An empty line gives an empty command.

    Raises:
        CommandFailed: the data is not a command, or the command is too large.
    """
    line, position = _line(data, start)
    if line is None:
        return None
    if not line.startswith(b"*"):
        if b'"' in line or b"'" in line:
            raise CommandFailed("ERR Protocol error: an inline command cannot have quotes; send an array")
        return line.split(), position
    command = []
    for _ in range(_length(line, b"*")):
        line, position = _line(data, position)
        if line is None:
            return None
        end = position + _length(line, b"$")
        if end - start > COMMAND_BYTES_MAX:
            raise CommandFailed(f"ERR Protocol error: a command has more than {COMMAND_BYTES_MAX >> 20} MiB")
        if end + 2 > len(data):
            return None
        command.append(bytes(data[position:end]))
        position = end + 2
    return command, position


def _line(data: bytearray, start: int) -> tuple[bytes | None, int]:
    end = data.find(b"\n", start, start + _LINE_BYTES_MAX)
    if end >= 0:
        return bytes(data[start:end]).rstrip(b"\r"), end + 1
    if len(data) - start >= _LINE_BYTES_MAX:
        raise CommandFailed("ERR Protocol error: a line is too long")
    return None, start


def _length(line: bytes, kind: bytes) -> int:
    if not (line.startswith(kind) and line[1:].isdigit() and len(line) < 12):
        raise CommandFailed(f"ERR Protocol error: expected {kind.decode()} and a length")
    return int(line[1:])


class Connection:
    """A connection to a Unix socket. Every method raises `ConnectionLost`."""

    def __init__(self, path: str, timeout_s: float | None = None) -> None:
        """Connect. `timeout_s` limits each wait."""
        self.socket = socket.socket(socket.AF_UNIX)
        self._stream = self.socket.makefile("rb")
        try:
            self.socket.settimeout(timeout_s)
            self.socket.connect(path)
        except OSError as error:
            self.close()
            raise ConnectionLost(f"cannot connect to Redis at {path}: {error}") from error

    def close(self) -> None:
        """Close the connection."""
        self._stream.close()
        self.socket.close()

    def call(self, *command: bytes) -> Any:
        """Return the reply to a command, or raise it if it is an error."""
        return self.call_all([command])[0]

    def call_all(self, commands: Sequence[Command]) -> list[Any]:
        """Like `call`, for a pipeline. All commands have run when the first error is raised."""
        self.send(commands)
        replies = [self.read() for _ in commands]
        for reply in replies:
            if isinstance(reply, CommandFailed):
                raise reply
        return replies

    def send(self, commands: Iterable[Command]) -> None:
        """Send commands without reading their replies."""
        try:
            self.socket.sendall(b"".join(map(encode, commands)))
        except OSError as error:
            raise ConnectionLost(f"cannot send to Redis: {error}") from error

    def read(self) -> Any:
        """Return a reply as bytes, a number, a list, None or a `CommandFailed`."""
        line, body, count = self._read_element()
        if body is not None:
            return body[:-2]
        if count is not None:
            return [self.read() for _ in range(count)]
        if line.startswith(b"-"):
            return CommandFailed(line[1:-2].decode(errors="replace"))
        if line.startswith(b":"):
            return int(line[1:])
        return line[1:-2] if line.startswith(b"+") else None

    def read_encoded(self) -> bytes:
        """Return a reply of either version as it was sent."""
        pieces, missing = [], 1
        while missing:
            line, body, count = self._read_element()
            pieces += [line, body or b""]
            missing += (count or 0) - 1
        return b"".join(pieces)

    def _read_element(self) -> tuple[bytes, bytes | None, int | None]:
        """Return the first line, the content of a string with its line break, and the length of an aggregate."""
        try:
            line = self._stream.readline()
            if not line.endswith(b"\n"):
                raise EOFError("it has closed the connection")
            if line[0] not in b"$=!*~>%" or line[1:2] == b"-":
                return line, None, None
            length = int(line[1:])
            if line[0] in b"*~>%":
                return line, None, 2 * length if line.startswith(b"%") else length
            body = self._stream.read(length + 2)
            if len(body) < length + 2:
                raise EOFError("it has closed the connection")
            return line, body, None
        except (OSError, EOFError) as error:
            raise ConnectionLost(f"Redis does not answer: {error}") from error
