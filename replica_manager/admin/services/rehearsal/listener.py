"""Takes the traffic of a rehearsal from real clients. It frames their requests as a cell does."""

import selectors
import signal
import socket
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import Final

from replica_manager.admin.services.errors import ServiceError
from replica_manager.intake.forwarding import ForwardedHeaders, Origin, parse_ip
from replica_manager.intake.http_framing import HttpFramer
from replica_manager.intake.http_head import HttpRejected
from replica_manager.intake.http_replies import ends_connection, error_reply
from replica_manager.protocol.addresses import Address

REQUEST_BYTES_MAX: Final = 64 << 20
_SEND_TIMEOUT_S: Final = 60.0
_READ_BYTES: Final = 1 << 18


def listen_at(address: Address) -> socket.socket:
    """Return a listening socket.

    Raises:
        ServiceError: the address cannot be used.
    """
    try:
        return socket.create_server(address, family=socket.AF_INET6 if ":" in address.host else socket.AF_INET)
    except OSError as error:
        raise ServiceError(f"Cannot listen at {address.text}: {error.strerror}.", "Name another address.") from error


def serve(listener: socket.socket, send: Callable[[bytes], bytes]) -> None:
    """Answer requests with `send`, one at a time, until the process gets SIGINT or SIGTERM."""
    with selectors.DefaultSelector() as selector, _interruption() as interrupted:
        selector.register(listener, selectors.EVENT_READ)
        selector.register(interrupted, selectors.EVENT_READ)
        try:
            while interrupted not in (ready := {key.fileobj: key.data for key, _ in selector.select()}):
                for connection, framer in ready.items():
                    assert isinstance(connection, socket.socket)
                    if connection is listener:
                        _accept(listener, selector)
                    elif not _answer(connection, framer, send):
                        selector.unregister(connection)
                        connection.close()
        finally:
            for key in selector.get_map().values():
                assert isinstance(key.fileobj, socket.socket)
                key.fileobj.close()


def _accept(listener: socket.socket, selector: selectors.BaseSelector) -> None:
    connection, (host, *_) = listener.accept()
    connection.settimeout(_SEND_TIMEOUT_S)
    framer = HttpFramer(REQUEST_BYTES_MAX, edit=ForwardedHeaders(Origin(parse_ip(host), False), ()))
    selector.register(connection, selectors.EVENT_READ, framer)


def _answer(connection: socket.socket, framer: HttpFramer, send: Callable[[bytes], bytes]) -> bool:
    """Handle what a client has sent; return whether its connection stays open."""
    try:
        data = connection.recv(_READ_BYTES)
        for request in framer.feed(data):
            payload = bytes(request.raw)
            connection.sendall(reply := send(payload))
            if request.is_last or ends_connection(reply, is_head_request=payload.startswith(b"HEAD ")):
                return False
        if framer.wants_continue:
            framer.wants_continue = False
            connection.sendall(b"HTTP/1.1 100 Continue\r\n\r\n")
    except HttpRejected as rejected:
        with suppress(OSError):
            connection.sendall(error_reply(rejected.status, rejected.reason, is_last=True))
        return False
    except (ConnectionError, TimeoutError):
        return False
    return bool(data)


@contextmanager
def _interruption() -> Iterator[socket.socket]:
    """Provide a socket that a signal makes readable, so that the current request is completed first."""
    reader, writer = socket.socketpair()
    former = {one: signal.signal(one, lambda *_: writer.send(b"!")) for one in (signal.SIGINT, signal.SIGTERM)}
    try:
        with reader, writer:
            yield reader
    finally:
        for number, handler in former.items():
            signal.signal(number, handler)
