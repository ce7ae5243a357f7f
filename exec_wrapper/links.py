"""Transports to the replica manager: a virtio-serial port, a Unix socket, or TCP.

A `Channel` is one connection with blocking reads and writes. A `Link` opens channels, one at a time. In a cell the
replica manager always connects and the domain listens; the `…-connect` links are for custom setups.
"""

import contextlib
import logging
import os
import socket
import stat
import time
from collections.abc import Callable
from pathlib import Path
from typing import Protocol

from exec_wrapper.errors import LinkClosed, UsageError
from exec_wrapper.restoring import become_domain, is_unnamed

_logger = logging.getLogger("exec_wrapper")

READ_BYTES = 64 * 1024
RETRY_S = 0.2
"""Delay before retrying when the peer or the device is missing.

A virtio port without a peer returns end-of-file immediately, so without the delay the wrapper would spin on a CPU.
"""
VIRTIO_PORTS = Path("/sys/class/virtio-ports")
UNIX_PATH_BYTES_MAX = 107


class Channel(Protocol):
    """One connection."""

    def read(self) -> bytes:
        """Block until bytes arrive and return them. Return `b""` when the connection has closed."""

    def write(self, data: bytes) -> None:
        """Send all of `data`.

        Raises:
            LinkClosed: the connection has closed.
        """

    def close(self) -> None:
        """Close the connection. Another thread may call this to interrupt a `read`."""


class Link(Protocol):
    """A source of connections."""

    def open_channel(self) -> Channel:
        """Wait for the next connection."""


class SocketChannel:
    """A connected stream socket. Implements `Channel`."""

    def __init__(self, connection: socket.socket) -> None:
        """Take ownership of `connection`."""
        self._connection = connection
        if connection.family in (socket.AF_INET, socket.AF_INET6):
            connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)

    def read(self) -> bytes:
        try:
            return self._connection.recv(READ_BYTES)
        except OSError:
            return b""

    def write(self, data: bytes) -> None:
        try:
            self._connection.sendall(data)
        except OSError as error:
            raise LinkClosed(f"the connection closed: {error}") from error

    def close(self) -> None:
        with contextlib.suppress(OSError):  # The peer has already closed it.
            self._connection.shutdown(socket.SHUT_RDWR)
        self._connection.close()


class PortChannel:
    """A connection over a virtio-serial port.

    The port stays open as long as the process runs; only the host connects and disconnects. While the host is
    disconnected, a read returns no bytes immediately and a write blocks.
    """

    def __init__(self, descriptor: int) -> None:
        """Use the open port `descriptor`, which the link owns."""
        self._descriptor = descriptor

    def read(self) -> bytes:
        """See `Channel`."""
        return os.read(self._descriptor, READ_BYTES)

    def write(self, data: bytes) -> None:
        """See `Channel`."""
        rest = memoryview(data)
        while rest:
            # The driver accepts at most 32 KiB per call.
            rest = rest[os.write(self._descriptor, rest) :]

    def close(self) -> None:
        """Do nothing. The port stays open, and the session discards any stale bytes before the next `Hello`."""


class VirtioLink:
    """A virtio-serial port, identified by the name that the hypervisor assigned."""

    def __init__(self, name: str, ports: Path = VIRTIO_PORTS, devices: Path = Path("/dev")) -> None:
        """`name` is the target name of the channel in the domain's definition."""
        self._name = name
        self._ports = ports
        self._devices = devices
        self._descriptor: int | None = None

    def open_channel(self) -> Channel:
        """Open the port on the first call. Later calls follow a disconnect of the host, and wait `RETRY_S` first."""
        if self._descriptor is None:
            self._descriptor = self._open_port()
            if is_unnamed():
                become_domain(self._descriptor)
        else:
            time.sleep(RETRY_S)
        return PortChannel(self._descriptor)

    def close(self) -> None:
        """Close the port. Only needed by programs that keep running after the wrapper stops."""
        if self._descriptor is not None:
            os.close(self._descriptor)
            self._descriptor = None

    def _open_port(self) -> int:
        while True:
            for entry in sorted(self._ports.glob("*/name")):
                if entry.read_text().strip() == self._name:
                    return os.open(str(self._devices / entry.parent.name), os.O_RDWR)
            # Ports appear some time after the driver is loaded.
            time.sleep(RETRY_S)


class ListeningLink:
    """Accepts one connection at a time, in arrival order, like the port of a virtual machine."""

    def __init__(self, listener: socket.socket) -> None:
        """Take ownership of a listening socket."""
        self._listener = listener

    @property
    def address(self) -> object:
        """The socket's local address, including the port if the kernel chose it."""
        return self._listener.getsockname()

    def open_channel(self) -> Channel:
        """See `Link`."""
        connection, _ = self._listener.accept()
        return SocketChannel(connection)

    def close(self) -> None:
        """Stop listening. Only needed by programs that keep running after the wrapper stops."""
        self._listener.close()


class ConnectingLink:
    """Connects to the manager, and retries until the connection is accepted."""

    def __init__(self, connect: Callable[[], socket.socket]) -> None:
        """`connect` makes one connection attempt and raises `OSError` if it fails."""
        self._connect = connect
        self._is_first = True

    def open_channel(self) -> Channel:
        """See `Link`."""
        if not self._is_first:
            time.sleep(RETRY_S)
        self._is_first = False
        while True:
            try:
                return SocketChannel(self._connect())
            except OSError:
                time.sleep(RETRY_S)


def open_link(spec: str) -> Link:
    """Return the link that `spec` describes.

    Args:
        spec: `virtio:NAME`; `unix:PATH` or `tcp:HOST:PORT` to listen; `unix-connect:PATH` or `tcp-connect:HOST:PORT` to
            connect; or `fd:NUMBER` for an inherited listening socket.

    Raises:
        UsageError: `spec` is invalid, or its address cannot be used.
    """
    kind, _, rest = spec.partition(":")
    if not rest or kind not in _OPENERS:
        raise UsageError(f"invalid link {spec!r}; use one of {', '.join(k + ':…' for k in _OPENERS)}")
    try:
        return _OPENERS[kind](rest)
    except OSError as error:
        raise UsageError(f"cannot open the link {spec}: {error}") from error


def _listen_unix(path: str) -> Link:
    if len(os.fsencode(path)) > UNIX_PATH_BYTES_MAX:
        raise UsageError(f"the socket path {path!r} has more than {UNIX_PATH_BYTES_MAX} bytes; use a shorter path")
    if os.path.exists(path) and stat.S_ISSOCK(os.stat(path).st_mode):
        os.unlink(path)  # Left behind by an earlier wrapper process.
    listener = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
    umask = os.umask(0o177)
    try:
        listener.bind(path)
        listener.listen(1)
    except OSError:
        listener.close()
        raise
    finally:
        os.umask(umask)
    return ListeningLink(listener)


def _listen_tcp(address: str) -> Link:
    listener = socket.create_server(_host_and_port(address), backlog=1)
    _logger.info("listening on port %d", listener.getsockname()[1])
    return ListeningLink(listener)


def _listen_inherited(number: str) -> Link:
    if not number.isdigit():
        raise UsageError(f"{number!r} is not a file descriptor number")
    return ListeningLink(socket.socket(fileno=int(number)))


def connect_unix(path: str, timeout_s: float | None = None) -> socket.socket:
    """Like `socket.create_connection`, for a Unix socket."""
    connection = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
    try:
        connection.settimeout(timeout_s)
        connection.connect(path)
    except OSError:
        connection.close()
        raise
    return connection


def _connect_tcp(address: str) -> Link:
    target = _host_and_port(address)
    return ConnectingLink(lambda: socket.create_connection(target))


def _host_and_port(address: str) -> tuple[str, int]:
    host, _, port = address.rpartition(":")
    if not host or not port.isdigit() or int(port) > 65535:
        raise UsageError(f"invalid address {address!r}; use HOST:PORT")
    return host.strip("[]"), int(port)


_OPENERS: dict[str, Callable[[str], Link]] = {
    "virtio": VirtioLink,
    "unix": _listen_unix,
    "tcp": _listen_tcp,
    "unix-connect": lambda path: ConnectingLink(lambda: connect_unix(path)),
    "tcp-connect": _connect_tcp,
    "fd": _listen_inherited,
}
