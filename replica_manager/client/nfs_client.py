"""A small synchronous client of NFS version 3, for machines that cannot mount: one call at a time, and no cache.

It shares no code with the server, so that a test with it notices a wrong encoding on either side.

Source: RFC 1813 (NFS and MOUNT), RFC 5531 (RPC).
"""

import contextlib
import errno
import io
import os
import random
import secrets
import socket
import struct
from collections.abc import Callable, Iterator
from typing import Any, Final, NamedTuple

from replica_manager.client.errors import ClientError

Exchange = Callable[[bytes], bytes]
"""Sends a call record and returns the reply record, both without record marking."""
Name = str | bytes

_NFS: Final = 100003
_MOUNT: Final = 100005
_PROCEDURES: Final = {
    "MNT": 1,
    "GETATTR": 1,
    "SETATTR": 2,
    "LOOKUP": 3,
    "READLINK": 5,
    "READ": 6,
    "WRITE": 7,
    "CREATE": 8,
    "MKDIR": 9,
    "SYMLINK": 10,
    "REMOVE": 12,
    "RMDIR": 13,
    "RENAME": 14,
    "LINK": 15,
    "READDIR": 16,
}
_AUTH_SYS: Final = 1
_FILE_SYNC: Final = 2
_UNCHECKED: Final = 0
_LAST_FRAGMENT: Final = 1 << 31
_TRANSFER_BYTES: Final = 256 * 1024
_RECORD_BYTES_MAX: Final = 2 * _TRANSFER_BYTES
_SOURCE_PORTS: Final = range(665, 1024)
"""Those of Linux's client."""


class RpcError(ClientError):
    """Raised when the server rejects a call, or its reply is missing or malformed. A change may have happened."""


class NfsError(ClientError):
    """Raised when a procedure fails, for example because a file does not exist."""

    def __init__(self, procedure: str, status: int) -> None:
        """`status` is the `nfsstat3`. Up to 31, it equals Linux's error number."""
        reason = f" ({os.strerror(status)})" if status < 32 else ""
        super().__init__(f"{procedure} failed with NFS status {status}{reason}")
        self.status = status


class Attributes(NamedTuple):
    """A file's `fattr3`."""

    type: int
    mode: int
    link_count: int
    uid: int
    gid: int
    size: int
    used_bytes: int
    major: int
    minor: int
    file_system_id: int
    file_id: int
    atime_ns: int
    mtime_ns: int
    ctime_ns: int


class NfsClient:
    """Calls the procedures of one export. Files are named by handles; `root` and `resolve` provide the first ones."""

    def __init__(self, exchange: Exchange, export: str = "/files", *, uid: int = 1000, gid: int = 1000) -> None:
        """Mount `export` as this user."""
        self._exchange = exchange
        self._credential = _words(_AUTH_SYS) + _opaque(_words(0) + _opaque("spare") + _words(uid, gid, 0))
        # The server answers a repeated call from its stored replies, so two clients must not count alike.
        self._xid = secrets.randbits(32)
        self.root = self._call("MNT", _opaque(export)).opaque()

    def resolve(self, path: Name) -> bytes:
        """Return the handle for a path below the export. Symbolic links are not followed."""
        handle = self.root
        for name in filter(None, os.fsencode(path).split(b"/")):
            handle = self.lookup(handle, name)
        return handle

    def read_file(self, path: Name) -> bytes:
        """Return the content of a file."""
        return self.read(self.resolve(path))

    def write_file(self, path: Name, data: bytes) -> bytes:
        """Create or overwrite a file, and return its handle."""
        parent, _, name = os.fsencode(path).rpartition(b"/")
        handle = self.create(self.resolve(parent), name)
        self.write(handle, data)
        return handle

    def lookup(self, directory: bytes, name: Name) -> bytes:
        """Return the handle for a name in a directory."""
        return self._call("LOOKUP", _opaque(directory, name)).opaque()

    def getattr(self, handle: bytes) -> Attributes:
        """Return a file's attributes."""
        reply = self._call("GETATTR", _opaque(handle))
        return Attributes._make([*reply.take(">5I2Q2I2Q"), *(reply.word() * 10**9 + reply.word() for _ in range(3))])

    def setattr(self, handle: bytes, *, mode: int | None = None, size: int | None = None) -> None:
        """Change a file's mode or size."""
        self._call("SETATTR", _opaque(handle) + _settings(mode, size) + _words(0))

    def read(self, handle: bytes, offset: int = 0, count: int = 2**63) -> bytes:
        """Return `count` bytes, or fewer at the end of the file."""
        data, is_at_end = bytearray(), False
        while len(data) < count and not is_at_end:
            wanted = struct.pack(">QI", offset + len(data), min(count - len(data), _TRANSFER_BYTES))
            reply = self._call("READ", _opaque(handle) + wanted).skip_optional("84x")
            _, is_at_end = reply.take(">II")
            if not (part := reply.opaque()) and not is_at_end:
                raise RpcError("READ returned no data before the end of the file")
            data += part
        return bytes(data)

    def write(self, handle: bytes, data: bytes, offset: int = 0) -> None:
        """Write all of `data` durably."""
        done = 0
        while done < len(data):
            part = data[done : done + _TRANSFER_BYTES]
            arguments = _opaque(handle) + struct.pack(">QII", offset + done, len(part), _FILE_SYNC) + _opaque(part)
            if not (count := self._call("WRITE", arguments).skip_optional("24x").skip_optional("84x").word()):
                raise RpcError("WRITE accepted no data")
            done += count

    def create(self, directory: bytes, name: Name, mode: int = 0o644) -> bytes:
        """Create a file or truncate an existing one, and return its handle."""
        return self._make("CREATE", directory, name, _words(_UNCHECKED) + _settings(mode, 0))

    def mkdir(self, directory: bytes, name: Name, mode: int = 0o755) -> bytes:
        """Create a directory, and return its handle."""
        return self._make("MKDIR", directory, name, _settings(mode, None))

    def symlink(self, directory: bytes, name: Name, target: Name) -> bytes:
        """Create a symbolic link, and return its handle."""
        return self._make("SYMLINK", directory, name, _settings(0o777, None) + _opaque(target))

    def readlink(self, handle: bytes) -> bytes:
        """Return the target of a symbolic link."""
        return self._call("READLINK", _opaque(handle)).skip_optional("84x").opaque()

    def link(self, handle: bytes, directory: bytes, name: Name) -> None:
        """Give a file another name."""
        self._call("LINK", _opaque(handle, directory, name))

    def remove(self, directory: bytes, name: Name) -> None:
        """Remove a name that is not a directory's."""
        self._call("REMOVE", _opaque(directory, name))

    def rmdir(self, directory: bytes, name: Name) -> None:
        """Remove an empty directory."""
        self._call("RMDIR", _opaque(directory, name))

    def rename(self, directory: bytes, name: Name, new_directory: bytes, new_name: Name) -> None:
        """Move a file or a directory."""
        self._call("RENAME", _opaque(directory, name, new_directory, new_name))

    def listdir(self, directory: bytes) -> Iterator[bytes]:
        """Yield the names in a directory, without `.` and `..`."""
        cookie, verifier = 0, 0
        while True:
            reply = self._call("READDIR", _opaque(directory) + struct.pack(">QQI", cookie, verifier, 32 * 1024))
            (verifier,) = reply.skip_optional("84x").take(">Q")
            while reply.word():
                _, name, (cookie,) = reply.take(">Q"), reply.opaque(), reply.take(">Q")
                if name not in (b".", b".."):
                    yield name
            if reply.word():
                return

    def _make(self, procedure: str, directory: bytes, name: Name, arguments: bytes) -> bytes:
        reply = self._call(procedure, _opaque(directory, name) + arguments)
        return reply.opaque() if reply.word() else self.lookup(directory, name)

    def _call(self, procedure: str, arguments: bytes) -> _Reply:
        """Return a successful reply, positioned after its status."""
        self._xid = (self._xid + 1) % 2**32
        # A call (0) of RPC version 2, to version 3 of the program.
        head = _words(self._xid, 0, 2, _MOUNT if procedure == "MNT" else _NFS, 3, _PROCEDURES[procedure])
        reply = _Reply(self._exchange(head + self._credential + _words(0, 0) + arguments))
        if reply.take(">III4x") != (self._xid, 1, 0):
            raise RpcError(f"the server denied {procedure}, or answered another call; does this client run as root?")
        reply.opaque()  # the verifier
        if status := reply.word():
            raise RpcError(f"the server rejected {procedure} with RPC status {status}")
        if status := reply.word():
            raise NfsError(procedure, status)
        return reply


def connect(host: str, port: int, timeout_s: float | None) -> socket.socket:
    """Connect from a port below 1024, as NFS servers require. A process that may not bind one uses any port."""
    family, kind, _, _, address = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)[0]
    for source in random.sample(_SOURCE_PORTS, len(_SOURCE_PORTS)):
        connection = socket.socket(family, kind)
        try:
            connection.settimeout(timeout_s)
            connection.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            with contextlib.suppress(PermissionError):
                connection.bind(("", source))
            connection.connect(address)
        except OSError as error:
            connection.close()
            if error.errno not in (errno.EADDRINUSE, errno.EADDRNOTAVAIL):
                raise
        else:
            return connection
    raise OSError(errno.EADDRINUSE, f"no port below 1024 is free for a connection to {host}:{port}")


@contextlib.contextmanager
def over_tcp(host: str, port: int, timeout_s: float = 60.0) -> Iterator[Exchange]:
    """Yield an `Exchange` over one connection. It raises `OSError` or `RpcError` if that fails, and never retries."""
    with connect(host, port, timeout_s) as connection, connection.makefile("rb") as stream:
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)

        def exchange(call: bytes) -> bytes:
            connection.sendall(_words(_LAST_FRAGMENT | len(call)) + call)
            record, is_last = b"", 0
            while not is_last:
                is_last, size = divmod(int.from_bytes(_exactly(stream, 4)), _LAST_FRAGMENT)
                if len(record) + size > _RECORD_BYTES_MAX:
                    raise RpcError(f"the reply exceeds {_RECORD_BYTES_MAX} bytes; is {host}:{port} an NFS server?")
                record += _exactly(stream, size)
            return record

        yield exchange


class _Reply(io.BytesIO):
    def take(self, layout: str) -> tuple[Any, ...]:
        return struct.unpack(layout, _exactly(self, struct.calcsize(layout)))

    def word(self) -> int:
        return int.from_bytes(_exactly(self, 4))

    def opaque(self) -> bytes:
        size = self.word()
        return _exactly(self, size + -size % 4)[:size]

    def skip_optional(self, layout: str) -> _Reply:
        """Skip attributes that the server may leave out: a `fattr3` has 84 bytes, and a `wcc_attr` 24."""
        if self.word():
            self.take(layout)
        return self


def _exactly(stream: io.BufferedIOBase, size: int) -> bytes:
    if len(data := stream.read(size)) < size:
        raise RpcError("the server's reply is missing or incomplete")
    return data


def _words(*values: int) -> bytes:
    return struct.pack(f">{len(values)}I", *values)


def _opaque(*values: Name) -> bytes:
    return b"".join(_words(len(value)) + value + bytes(-len(value) % 4) for value in map(os.fsencode, values))


def _settings(mode: int | None, size: int | None) -> bytes:
    """Encode a `sattr3` that leaves the owner and the times alone."""
    new_mode = _words(0) if mode is None else _words(1, mode)
    return new_mode + _words(0, 0) + (_words(0) if size is None else struct.pack(">IQ", 1, size)) + _words(0, 0)
